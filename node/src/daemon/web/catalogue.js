"use strict";

/** Repositories to add to the list at a time. */
const ROWS = 200;
/** Files to list until the visitor wants all. */
const FILES = 20;
/** The largest file whose content can be viewed. */
const VIEWED_MAX = 2 ** 20;
const GIB = 2 ** 30;
const SETUP = 'eval "$(hfcache env)" || exit 1';

const query = new URLSearchParams(location.search);
const time = (repo) => (repo.used ? Date.parse(repo.used) : 0);
const age = (repo) => (Date.now() - time(repo)) / DAY;
const lastUse = (repo) => ago(repo.used ? (Date.now() - time(repo)) / 1000 : null);

const SIZE = ["Size", "", (row) => bytes(row.bytes)];

/** What to say about a repository whose files a job would first have to fetch. */
const NOT_STORED = {
  in_place: "not stored (imported in place)",
  evicted: "not stored (evicted)",
  described: "not stored",
};
const isStored = (repo) => repo.availability === "stored";

/** Such as 135M or 7.2B, and nothing if the number is unknown. */
const parameters = (repo) => (repo.parameters ? repo.parameters.toLocaleString("en", { notation: "compact" }) : "");

/** Browsers only offer `navigator.clipboard` to pages from localhost or with TLS. */
async function copy(text) {
  if (navigator.clipboard) return navigator.clipboard.writeText(text);
  const box = Object.assign(create("textarea", "unseen"), { value: text });
  document.body.append(box);
  box.select();
  const isCopied = document.execCommand("copy");
  box.remove();
  if (!isCopied) throw new Error("the browser has refused to copy");
}

function copyButton(label, text) {
  const button = Object.assign(create("button", "copy", label), { type: "button" });
  button.onclick = async () => {
    button.textContent = await copy(text).then(() => "Copied", () => "Not copied");
    setTimeout(() => button.replaceChildren(label), 2000);
  };
  return button;
}

/** Shows lines to copy, without those that have no text. Each has an ID, a caption and its text. */
function snippets(id, all) {
  const snippet = ([id, caption, text]) =>
    create("div", "snippet", create("p", "quiet", caption), Object.assign(create("pre", "", text), { id }), copyButton("Copy", text));
  byId(id).replaceChildren(...all.filter(([, , text]) => text).map(snippet));
}

/** Filters whose choices come from the repositories: the values that one has. */
const VALUES = {
  kind: (repo) => [repo.kind],
  task: (repo) => [repo.task ?? "unknown"],
  license: (repo) => [repo.license ?? "unknown"],
  formats: (repo) => repo.formats.flatMap((format) => [format.replace(/ \S*\d\S*$/, ""), format]),
};
const RANGES = {
  stored: { yes: isStored, no: (repo) => !isStored(repo) },
  size: {
    "below 1 GiB": (repo) => repo.bytes < GIB,
    "below 10 GiB": (repo) => repo.bytes < 10 * GIB,
    "below 100 GiB": (repo) => repo.bytes < 100 * GIB,
    "from 10 GiB": (repo) => repo.bytes >= 10 * GIB,
    "from 100 GiB": (repo) => repo.bytes >= 100 * GIB,
  },
  used: {
    "in 7 days": (repo) => age(repo) < 7,
    "in 30 days": (repo) => age(repo) < 30,
    "not in 30 days": (repo) => age(repo) >= 30,
  },
};
/** What is unknown comes last. */
const byText = (key) => (a, b) => !a[key] - !b[key] || (a[key] ?? "").localeCompare(b[key] ?? "");
const ORDERS = {
  name: byText("name"),
  kind: byText("kind"),
  task: byText("task"),
  licence: byText("license"),
  largest: (a, b) => b.bytes - a.bytes,
  smallest: (a, b) => a.bytes - b.bytes,
  "most parameters": (a, b) => b.parameters - a.parameters,
  "fewest parameters": (a, b) => !a.parameters - !b.parameters || a.parameters - b.parameters,
  "latest use": (a, b) => time(b) - time(a),
  "oldest use": (a, b) => time(a) - time(b),
};

function offer(id, choices) {
  const option = (choice) => new Option(choice || "any", choice, false, choice === query.get(id));
  byId(id).replaceChildren(...choices.map(option));
}

function offerFilters(all) {
  for (const [id, values] of Object.entries(VALUES)) {
    offer(id, [...new Set(["", query.get(id) ?? "", ...all.flatMap(values)])].sort());
  }
  for (const [id, ranges] of Object.entries(RANGES)) offer(id, ["", ...Object.keys(ranges)]);
  offer("sort", Object.keys(ORDERS));
}

/** What the visitor searches for. Of an address on the Hub, that is the name of its repository. */
function searched() {
  const text = byId("search").value.trim();
  const path = text.match(/^(?:https?:\/\/[^/]+|hf:\/|(?:www\.)?huggingface\.co|hf\.co)\/([^?#@:]+)/i)?.[1];
  return path?.replace(/^models\//, "").match(/^(?:(?:datasets|spaces|kernels)\/)?[^/]+(?:\/(?!(?:tree|blob|resolve)\/)[^/]+)?/)?.[0] ?? text;
}

function isFound(repo, wanted) {
  const text = [repo.name, repo.task, repo.data_type, ...repo.formats].join(" ").toLowerCase();
  return wanted.toLowerCase().split(/\s+/).every((word) => text.includes(word));
}

function passesFilters(repo) {
  return (
    Object.entries(VALUES).every(([id, values]) => ["", ...values(repo)].includes(byId(id).value)) &&
    Object.entries(RANGES).every(([id, ranges]) => ranges[byId(id).value]?.(repo) ?? true)
  );
}

function tags(repo) {
  const lacksWeights = repo.kind === "model" && !repo.pending && repo.formats.length === 0;
  const here = NOT_STORED[repo.availability] ?? (lacksWeights ? "no weights in the cache" : repo.formats.join(", "));
  return [repo.is_private && "restricted", repo.task, here].filter(Boolean).join(" · ");
}

function showRows(all, limit) {
  const wanted = searched();
  const named = all.filter((repo) => isFound(repo, wanted));
  const found = named.filter(passesFilters).sort(ORDERS[byId("sort").value]);
  const columns = [
    ["Name", "", (repo) => create("span", "", link(repo), create("span", "tags", tags(repo)))],
    ["Parameters", "", parameters],
    ["Data type", "words", (repo) => repo.data_type ?? ""],
    ["Licence", "words", (repo) => repo.license ?? "–"],
    ["Last used", "", lastUse],
    ["Size", "", (repo) => (isStored(repo) ? bytes(repo.bytes) : "–")],
    ["", "", (repo) => copyButton("Copy name", repo.id)],
  ];
  table("repositories", columns, found.slice(0, limit));
  let note = plural(found.length, "repository", "repositories");
  if (found.length > limit) note = `${number(limit)} of ${note}`;
  if (found.length === 0) note = all.length === 0 ? "There are no repositories that you may read." : "Nothing matches.";
  const pending = all.filter((repo) => repo.pending).length;
  byId("repositories-note").textContent = pending ? `${note} (still reading ${number(pending)})` : note;
  byId("more").hidden = found.length <= limit;
  byId("repositories").hidden = found.length === 0;
  // A longer name that contains a full one is another repository.
  const isFullName = /^(\w+\/)?\w[\w.-]*\/\w[\w.-]*$/.test(wanted);
  const isKnown = (repo) => !isFullName || [repo.name, repo.id].some((text) => text.toLowerCase() === wanted.toLowerCase());
  byId("missing").hidden = !wanted || named.some(isKnown);
  showMissing(wanted, isFullName);
}

async function showList(all) {
  let limit = ROWS;
  snippets("setup", [["setup-line", "After this line, a job loads any of these repositories by its name.", SETUP]]);
  byId("search").value = query.get("search") ?? "";
  for (const control of document.querySelectorAll("#list input, #list select")) {
    control.addEventListener("input", () => {
      remember(query, control);
      limit = ROWS;
      showRows(all, limit);
    });
  }
  byId("more").addEventListener("click", () => {
    limit += ROWS;
    showRows(all, limit);
  });
  for (;;) {
    offerFilters(all);
    showRows(all, limit);
    if (!all.some((repo) => repo.pending)) break;
    await new Promise((done) => setTimeout(done, 500));
    all = await load();
  }
  // The node counts the parameters of some more models for each request. Those that it cannot read stay uncounted.
  const uncounted = () => all.filter((repo) => repo.uncounted).length;
  let before = Infinity;
  while (uncounted() > 0 && uncounted() < before) {
    before = uncounted();
    all = await load("?count=1");
    showRows(all, limit);
  }
}

/** Fills a list of terms, without those that have no text. */
function facts(id, pairs) {
  const shown = pairs.filter(([, text]) => text);
  byId(id).replaceChildren(...shown.flatMap(([term, text]) => [create("dt", "", term), create("dd", "", text)]));
}

function cachedPart({ file_count: here, missing, dangling, is_sample: isSample }) {
  if (dangling > 0) return `${plural(dangling, "file is", "files are")} damaged. Run hfcache verify.`;
  if (isSample) return "This page only looks at a sample of the files. hfcache ls with the name of the repository lists all.";
  if (missing === null) return `${plural(here, "file", "files")}. The repository may have more.`;
  if (missing === 0) return "all files";
  return `${number(here)} of ${plural(here + missing, "file", "files")}. Only the files that somebody asks for are fetched.`;
}

function availability({ cached, files }) {
  if (cached === files) return create("span", "state", "here");
  return create("span", "quiet", cached > 0 ? `${cached} of ${files} shards` : "could be fetched");
}

const STATE = ["State", "", availability];

/** Names of repositories and commits need no quoting, but those of files do. */
const forPython = JSON.stringify;
const forShell = (text) => (/^[\w./-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`);

/** The end of a class name in transformers and peft, with the architectures and the task that need it. */
const HEADS = [
  ["ForImageTextToText", null, "image-text-to-text"],
  ["ForCausalLM", /ForCausalLM$|LMHeadModel$|^CAUSAL_LM$/, "text-generation"],
  ["ForSpeechSeq2Seq", /^WhisperForConditional/, null],
  ["ForSeq2SeqLM", /(T5|Bart|Pegasus|M2M100)ForConditional|^MarianMT|^SEQ_2_SEQ_LM$/, "text2text-generation"],
  ["ForSequenceClassification", /ForSequenceClassification$|^SEQ_CLS$/, "text-classification"],
  ["ForTokenClassification", /ForTokenClassification$|^TOKEN_CLS$/, "token-classification"],
  ["ForQuestionAnswering", /ForQuestionAnswering$|^QUESTION_ANS$/, "question-answering"],
  ["ForMaskedLM", /ForMaskedLM$/, "fill-mask"],
  ["ForImageClassification", /ForImageClassification$/, "image-classification"],
];

function modelHead({ architecture, task }) {
  const exact = HEADS.find(([, pattern]) => pattern?.test(architecture));
  return (exact ?? HEADS.find(([, , usual]) => task && usual === task))?.[0] ?? "";
}

function python(repo, { commit, refs, files, uncached }, gguf) {
  const { id, kind } = repo;
  const args = `"${id}"${refs.includes("main") ? "" : `, revision="${commit}"`}`;
  const call = (module, item, result, rest) => `from ${module} import ${item}\n${result} = ${item}${rest}`;
  const download = (more) => call("huggingface_hub", "snapshot_download", "path", `(${args}${more})`);
  const has = (path) => [...files, ...uncached].some((file) => file.name === path);
  const pretrained = `.from_pretrained(${args})`;
  const head = modelHead(repo);
  if (kind === "dataset") return call("datasets", "load_dataset", "rows", `(${args})`);
  if (kind !== "model") return download(`, repo_type="${kind}"`);
  if (gguf?.files > 1) return `${download(`, allow_patterns=${forPython(gguf.pattern)}`)} + ${forPython(`/${gguf.first}`)}`;
  if (gguf) return call("huggingface_hub", "hf_hub_download", "path", `(${args}, filename=${forPython(gguf.first)})`);
  if (has("modules.json")) return call("sentence_transformers", "SentenceTransformer", "model", `(${args})`);
  if (has("model_index.json")) return call("diffusers", "DiffusionPipeline", "pipeline", pretrained);
  if (has("pytorch_lora_weights.safetensors")) return `# With the pipeline of its base model:\npipeline.load_lora_weights(${args})`;
  if (has("adapter_config.json")) {
    return call("peft", `AutoPeftModel${/Image|Speech|Masked/.test(head) ? "" : head}`, "model", pretrained);
  }
  if (!has("config.json")) return download("");
  const parts = [["model", `AutoModel${head}`]];
  if (has("preprocessor_config.json")) parts.push(["processor", "AutoProcessor"]);
  else if (has("tokenizer_config.json") || has("tokenizer.json")) parts.push(["tokenizer", "AutoTokenizer"]);
  const lines = parts.map(([result, item]) => `${result} = ${item}${pretrained}`);
  return [`from transformers import ${parts.map(([, item]) => item).join(", ")}`, ...lines].join("\n");
}

/** Nothing unless it is a whole model that generates text. */
function vllm(repo, { commit, refs, files, uncached }) {
  const has = (path) => [...files, ...uncached].some((file) => file.name === path);
  const generatesText = ["ForCausalLM", "ForImageTextToText"].includes(modelHead(repo));
  if (repo.kind !== "model" || !generatesText || !has("config.json") || has("adapter_config.json")) return "";
  return `vllm serve ${repo.id}${refs.includes("main") ? "" : ` --revision ${commit}`}`;
}

const isHere = (set) => set.cached === set.files;

/** The folder shows one commit. */
const folder = (repo, { commit }) => (commit === repo.path_commit ? repo.path : "");

function showLines(repo, revision) {
  const rank = (set) => 4 * isHere(set) + 2 * (set.format !== "GGUF") + (set.quantisation === "Q4_K_M");
  const sets = revision.weights.filter((set) => !/mmproj|imatrix/.test(set.first)).sort((a, b) => rank(b) - rank(a));
  // All other formats have the same lines.
  const choices = [...new Set(sets.map((set) => (set.format === "GGUF" ? set : null)))];
  const label = (set) => (set ? `${set.pattern}${isHere(set) ? "" : " (not here)"}` : "without GGUF");
  const choice = byId("gguf");
  choice.replaceChildren(...choices.map((set) => new Option(label(set))));
  choice.hidden = choices.length < 2;
  choice.oninput = () => {
    const gguf = choices[choice.selectedIndex];
    // llama.cpp knows no other revision.
    const llama = gguf && revision.refs.includes("main") && `llama-cli -hf ${repo.id} --hf-file ${forShell(gguf.first)}`;
    snippets("lines", [
      ["shell", "At the start of your job script", SETUP],
      ["python", "In Python", python(repo, revision, gguf)],
      ["vllm", "With vLLM", !gguf && vllm(repo, revision)],
      ["llama", "With llama.cpp", llama],
      ["path", "For programs that need a folder", folder(repo, revision)],
    ]);
  };
  choice.oninput();
}

const some = (names) => names.slice(0, 3).join(", ") + (names.length > 3 ? ` and ${number(names.length - 3)} more` : "");

function showCode({ code_files: files }) {
  const isPython = (file) => file.toLowerCase().endsWith(".py");
  const warnings = [
    ["Pickles and similar formats can run code when they are loaded", files.filter((file) => !isPython(file))],
    ["Remote code runs with your rights if you pass trust_remote_code", files.filter(isPython)],
  ];
  const shown = warnings.filter(([, names]) => names.length > 0);
  byId("code-warnings").replaceChildren(...shown.map(([text, names]) => create("li", "state bad", `${text}: ${some(names)}.`)));
}

/** The page does not wait for the Hub. */
async function showVerdict(repo, { commit }) {
  const element = Object.assign(byId("verdict"), { textContent: "", title: commit });
  const verdict = await ask(`/verdict.json?name=${encodeURIComponent(`${repo.name}@${commit}`)}`);
  if (!verdict || element.title !== commit) return;
  const issues = [verdict.filesWithIssues ?? []].flat().map((file) => `${file.path} (${file.level})`);
  element.className = issues.length > 0 ? "warnings state bad" : "warnings quiet";
  if (issues.length > 0) element.textContent = `The Hub's scanners have flagged ${some(issues)}.`;
  else element.textContent = verdict.scansDone ? "The Hub's scanners have flagged no file." : "The Hub has not finished scanning this commit.";
}

const revisionName = ({ refs, commit }) => refs.join(", ") || commit.slice(0, 8);

function showRevision(repo, revision) {
  showCode(revision);
  showVerdict(repo, revision).catch(() => {});
  const described = repo.revisions.find(({ commit }) => commit === repo.described_commit) ?? revision;
  for (const note of document.querySelectorAll(".other-revision")) {
    note.hidden = described === revision;
    note.textContent = `This describes ${revisionName(described)}. It may differ for ${revisionName(revision)}.`;
  }
  facts("revision", [
    ["Commit", revision.commit],
    ["In the cache", cachedPart(revision)],
    ["Origin", revision.origin ?? "unknown"],
    ["Pins", revision.pins.join(", ") || "none"],
    ["Last used", revision.used && lastUse(revision)],
  ]);
  const format = (set) => `${set.format} ${set.quantisation ?? ""}`;
  const weights = (set) => create("span", "", format(set), create("span", "tags", set.pattern));
  table("weights", [["Weights", "", weights], SIZE, STATE], revision.weights);
  byId("weights").hidden = revision.weights.length === 0;
  showLines(repo, revision);
  byId("file").hidden = true;
  showFiles(repo, revision, FILES);
}

/** The node has removed everything from this HTML that could run or load something. */
function showCard({ card_html: html }) {
  if (html === null) byId("card").textContent = "The cluster has no README.md of this repository.";
  else byId("card").innerHTML = html;
}

/** The text of a stored file, or why there is none. */
async function preview(repo, { commit }, path) {
  const response = await fetch(`${BASE}/preview.txt?name=${encodeURIComponent(`${repo.name}@${commit}`)}&path=${encodeURIComponent(path)}`);
  return response.text();
}

/** Gets the card of a repository that came without one. It asks as `hfcache pull` does, which counts as no load. */
async function fetchCard(repo, { commit }) {
  byId("card").textContent = "Fetching…";
  for (;;) {
    const response = await fetch(`${BASE}/api/${repo.kind}s/${repo.id}/pull/${commit}/README.md`, { method: "POST" });
    const answer = await response.json();
    if (!response.ok) throw new Error(answer.error);
    if (answer.stored) break;
    await new Promise((done) => setTimeout(done, 200));
  }
  showCard(await load());
  byId("fetch-card").hidden = true;
}

function viewButton(repo, revision, file) {
  const button = Object.assign(create("button", "copy", "View"), { type: "button" });
  button.onclick = async () => {
    byId("file").hidden = false;
    byId("file-name").textContent = file.name;
    byId("file-text").textContent = "Loading…";
    const text = await preview(repo, revision, file.name).catch((error) => error.message);
    if (byId("file-name").textContent !== file.name) return;
    byId("file-text").textContent = text.includes("\0") ? "This is not a text file." : text;
    byId("file").scrollIntoView({ block: "nearest" });
  };
  return button;
}

function downloadLink(repo, { commit }, file) {
  const parts = file.name.split("/");
  const href = `${BASE}/${repo.name}/resolve/${commit}/${parts.map(encodeURIComponent).join("/")}`;
  return Object.assign(create("a", "", name(file)), { href, download: parts.at(-1) });
}

function showFiles(repo, revision, limit) {
  const rows = (files, cached) => files.map((file) => ({ ...file, files: 1, cached }));
  const files = [...rows(revision.files, 1), ...rows(revision.uncached, 0)];
  const isOpen = (file) => file.cached && !repo.withdrawn;
  const columns = [
    ["Name", "", (file) => (isOpen(file) ? downloadLink(repo, revision, file) : name(file))],
    SIZE,
    STATE,
    ["", "", (file) => (isOpen(file) && file.bytes <= VIEWED_MAX ? viewButton(repo, revision, file) : "")],
  ];
  table("files", columns, files.slice(0, limit));
  const [shown, all] = [Math.min(files.length, limit), Math.max(revision.listed ?? revision.file_count, files.length)];
  const notes = [
    all > shown && `This shows ${number(shown)} of ${number(all)} files.`,
    files.some(isOpen) && `The name of a file that is here downloads it. Files of up to ${bytes(VIEWED_MAX)} can also be viewed, which counts as no use.`,
  ];
  byId("files-note").textContent = notes.filter(Boolean).join(" ");
  byId("more-files").hidden = files.length <= limit;
  byId("more-files").onclick = () => showFiles(repo, revision, Infinity);
}

/** Says how to get a repository. For words of a search, it first says how to find its full name. */
function showMissing(wanted, isFullName = true) {
  write("missing-title", ...(isFullName ? [name({ name: wanted }), " is not here yet"] : ["How to get a repository that is not here"]));
  const repo = isFullName ? forShell(wanted) : "ORG/NAME";
  const search = `hf ${byId("kind").value === "dataset" ? "datasets" : "models"} ls --search ${forShell(wanted)}`;
  snippets("remedies", [
    ["find", "To find its full name, run this after the line above. It also searches the Hub if the cluster can reach that", !isFullName && search],
    ["pull", "To download it now, run this on any node", `hfcache pull ${repo}`],
    ["bundle", "To make a bundle, run this on a machine with internet access", `hfcache bundle create ${repo} --download --output DIR`],
  ]);
}

function showRepository(repo) {
  byId("title").replaceChildren(name(repo));
  byId("withdrawn").hidden = !repo.withdrawn;
  byId("withdrawn").textContent = repo.withdrawn ? `${repo.withdrawn}.` : "";
  byId("loading").hidden = Boolean(repo.withdrawn) || repo.revisions.length === 0;
  facts("about", [
    ["Parameters", parameters(repo)],
    ["Data type", repo.data_type],
    ["Size", NOT_STORED[repo.availability] ?? bytes(repo.bytes)],
    ["Task", repo.task],
    ["Licence", repo.license ?? "unknown"],
    ["Readers", repo.is_private && `Restricted. hfcache share repo ${repo.name} shows who may read it.`],
    ["Quantisation", repo.quantisation],
    ["Adapter for", repo.base_model && link({ name: repo.base_model })],
    ["Also called", repo.aliases.join(", ")],
    ["Local copies", repo.copies.map((copy) => `${copy.percent}% on ${copy.name}`).join(", ") || "on no node"],
  ]);
  showCard(repo);
  const rank = ({ refs }) => (refs.includes("main") ? 2 : Math.min(refs.length, 1));
  const revisions = [...repo.revisions].sort((a, b) => rank(b) - rank(a));
  if (revisions.length === 0) return;
  const wanted = query.get("revision");
  const named = revisions.findIndex(({ refs }) => refs.includes(wanted));
  const index = named < 0 ? revisions.findIndex(({ commit }) => commit.startsWith(wanted ?? "")) : named;
  if (index < 0) say(`The cluster has no revision ${wanted} of this repository.`);
  const choice = byId("revisions");
  choice.replaceChildren(...revisions.map((revision) => new Option(revisionName(revision))));
  choice.selectedIndex = Math.max(index, 0);
  showRevision(repo, revisions[choice.selectedIndex]);
  choice.onchange = () => {
    const revision = revisions[choice.selectedIndex];
    remember(query, { id: "revision", value: revision.refs[0] ?? revision.commit });
    showRevision(repo, revision);
  };
  byId("fetch-card").hidden = !revisions[0].uncached.some((file) => file.name === "README.md");
  byId("fetch-card").onclick = () => fetchCard(repo, revisions[0]).catch((error) => byId("card").replaceChildren(error.message));
}

function say(text) {
  byId("message").textContent = text;
  byId("message").hidden = !text;
}

const fail = (error) => say(`No answer from this node: ${error.message}`);

const load = (search = location.search) => ask(`/catalogue.json${search}`);

async function run() {
  const wanted = query.get("name");
  const found = await load();
  const [id, show] = !wanted ? ["list", showList] : found ? ["repository", showRepository] : ["missing", showMissing];
  if (wanted) document.title = `${found?.name ?? wanted} · hfcache`;
  say("");
  byId(id).hidden = false;
  return show(found ?? wanted);
}

run().catch(fail);
