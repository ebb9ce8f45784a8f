"use strict";

/** Most repositories to list at a time. */
const ROWS = 200;

const SIZE = ["Size", "", (row) => bytes(row.bytes)];

function showList(all) {
  const words = byId("search").value.toLowerCase().split(/\s+/);
  const found = all.filter((repo) => words.every((word) => repo.name.toLowerCase().includes(word)));
  table("repositories", [["Name", "", link], SIZE], found.slice(0, ROWS));
  let note = found.length > ROWS ? `${ROWS} of ${found.length.toLocaleString("en")}` : "";
  if (found.length === 0) note = all.length === 0 ? "There are no repositories that you may read." : "Nothing matches.";
  byId("repositories-note").textContent = note;
}

/** Fills a list of terms, without those that have no text. */
function facts(id, pairs) {
  const shown = pairs.filter(([, text]) => text);
  byId(id).replaceChildren(...shown.flatMap(([term, text]) => [create("dt", "", term), create("dd", "", text)]));
}

function completeness(missing) {
  if (missing === null) return "unknown, because there is no list of its files";
  return missing === 0 ? "yes" : `no, ${plural(missing, "file is", "files are")} not here`;
}

/** Only valid names and commits get here, so that nothing in these lines needs quoting. */
function python({ id, kind }, { commit, refs, files }) {
  const args = `"${id}"${refs.includes("main") ? "" : `, revision="${commit}"`}`;
  if (kind === "dataset") return `from datasets import load_dataset\nrows = load_dataset(${args})`;
  const has = (path) => kind === "model" && files.some((file) => file.name === path);
  if (has("modules.json")) return `from sentence_transformers import SentenceTransformer\nmodel = SentenceTransformer(${args})`;
  if (has("model_index.json")) return `from diffusers import DiffusionPipeline\npipeline = DiffusionPipeline.from_pretrained(${args})`;
  if (has("config.json")) return `from transformers import AutoModel\nmodel = AutoModel.from_pretrained(${args})`;
  return `from huggingface_hub import snapshot_download\npath = snapshot_download(${args}${kind === "model" ? "" : `, repo_type="${kind}"`})`;
}

function showRevision(repo, revision) {
  facts("revision", [
    ["Commit", revision.commit],
    ["Complete", completeness(revision.missing)],
    ["Origin", revision.origin ?? "unknown"],
    ["Pins", revision.pins.join(", ") || "none"],
    ["Last used", revision.used && new Date(revision.used).toLocaleDateString()],
  ]);
  byId("shell").textContent = 'eval "$(hfcache env)" || exit 1';
  byId("python").textContent = python(repo, revision);
  table("files", [["Name", "", name], SIZE], revision.files);
  const { files, file_count: all } = revision;
  byId("files-note").textContent = all > files.length ? `${files.length.toLocaleString("en")} of ${all.toLocaleString("en")}` : "";
}

function showRepository(repo) {
  document.title = `${repo.name} · hfcache`;
  byId("title").replaceChildren(name(repo));
  facts("about", [
    ["Size", bytes(repo.bytes)],
    ["Licence", repo.license ?? "unknown"],
    ["Also called", repo.aliases.join(", ")],
    ["Local copies", repo.copies.map((copy) => `${copy.name} (${bytes(copy.bytes)}, ${copy.percent}%)`).join(", ") || "on no node"],
  ]);
  const rank = ({ refs }) => (refs.includes("main") ? 2 : Math.min(refs.length, 1));
  const revisions = [...repo.revisions].sort((a, b) => rank(b) - rank(a));
  const choice = byId("revisions");
  choice.replaceChildren(...revisions.map(({ refs, commit }) => create("option", "", refs.join(", ") || commit.slice(0, 8))));
  choice.addEventListener("change", () => showRevision(repo, revisions[choice.selectedIndex]));
  if (revisions.length > 0) showRevision(repo, revisions[0]);
  byId("card").textContent = repo.card ?? "The cluster has no README.md of this repository.";
}

async function run() {
  const wanted = new URLSearchParams(location.search).get("name");
  const response = await fetch(`/catalogue.json${location.search}`, { cache: "no-store" });
  if (!response.ok) throw new Error(await response.text());
  const found = await response.json();
  if (found === null) {
    byId("message").textContent = `The cluster has no repository ${wanted} that you may read.`;
    return;
  }
  if (wanted === null) {
    byId("search").addEventListener("input", () => showList(found));
    showList(found);
  } else {
    showRepository(found);
  }
  byId("message").hidden = true;
  byId(wanted === null ? "list" : "repository").hidden = false;
}

run().catch((error) => {
  byId("message").textContent = `No answer from this node: ${error.message}`;
});
