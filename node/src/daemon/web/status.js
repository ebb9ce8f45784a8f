"use strict";

/** Milliseconds between two updates. */
const EVERY = 2000;
/** The same for what the cache has saved, which takes longer to find out. */
const SAVING_EVERY = 10_000;
/** Most rows of a table until the user filters. */
const ROWS = 25;
/** Most nodes to list. Those with problems come first. */
const NODES = 50;

const SVG = "http://www.w3.org/2000/svg";

const rate = (count) => `${bytes(count)}/s`;
const percent = (share) => `${Math.round(share * 100)}%`;

/** A bar with parts between 0 and 1. */
function fill(bar, parts) {
  bar.replaceChildren(
    ...parts.map(([share, className]) => {
      const part = create("i", className);
      part.style.width = `${Math.min(Math.max(share, 0), 1) * 100}%`;
      return part;
    }),
  );
  return bar;
}

/** A small bar for a table, with its percentage. */
function meter(share, className) {
  const bar = fill(create("span", "bar"), [[share, className]]);
  bar.setAttribute("aria-hidden", "true");
  return create("span", "", bar, percent(share));
}

/** The level is empty, `bad` or `bad down`. */
function showHeadline(level, headline, summary, lines) {
  byId("health").className = `card health ${level}`;
  document.title = `${level ? "⚠ " : ""}hfcache`;
  write("headline", headline);
  write("summary", summary);
  write("problems", ...lines.map((text) => create("li", "", ...sentence(text))));
}

function showHealth({ status }) {
  const up = status.nodes.filter((node) => node.state === "up").length;
  const { running } = status.light_members;
  const light = running > 0 ? `, and ${plural(running, "light member is", "light members are")} running` : "";
  const { down_nodes: down, may_be_lost: spare, tolerates } = status.redundancy;
  let risk = down > 0 && spare === 0 ? " Files can be lost if one more node is lost." : "";
  if (down > tolerates) risk = " Files without a local copy may be unavailable until these nodes are back.";
  const summary = `${up} of ${plural(status.nodes.length, "node", "nodes")} ${up === 1 ? "is" : "are"} up${light}.${risk}`;
  const lines = [...status.problems, ...status.notes];
  if (status.healthy || status.checking) showHeadline("", "Healthy", summary, status.notes);
  else if (status.quorum) showHeadline("bad", "Needs attention", summary, lines);
  else showHeadline("bad down", "No quorum: nothing can be written", summary, lines);
}

function showSaving(saving) {
  write("saved-title", saving ? `Downloads saved in ${plural(saving.days, "day", "days")}` : "Downloads saved");
  write("saved", saving ? bytes(saving.saved_bytes) : "–");
  if (!saving) return write("saved-note", "This is only known for a managed cache that keeps a record of use.");
  const traffic = `Jobs loaded ${bytes(saving.loaded_bytes)}, and the cluster downloaded ${bytes(saving.downloaded_bytes)}.`;
  write("saved-note", `Compared with a private cache for each user. ${traffic}`);
}

function showStored({ status: { totals }, quota_left: left }) {
  write("stored", bytes(totals.bytes));
  const hasQuota = typeof left === "number";
  const [free, size] = hasQuota ? [left, totals.bytes + left] : [totals.free, totals.capacity];
  const used = size > 0 ? 1 - free / size : 0;
  fill(byId("stored-bar"), [[used, used > 0.9 ? "full" : ""]]);
  const compressed = totals.saved > 0 ? ` The data is compressed to ${bytes(totals.bytes - totals.saved)}.` : "";
  write("stored-note", `${bytes(free)} ${hasQuota ? "of the quota is left" : "is free"}.${compressed}`);
}

function showRedundancy({ status }) {
  const { redundancy } = status;
  const { may_be_off: off, may_be_lost: lost } = redundancy;
  const none = redundancy.tolerates === 0 ? "None" : "No node may fail";
  const losses = [none, "Any node may fail"][off] ?? `Any ${off} nodes may fail`;
  const isFull = redundancy.full || status.checking;
  const survives = lost > 0 ? `The data survives the loss of ${plural(lost, "node", "nodes")}. ` : "";
  let note = `${survives}New data is stored as ${redundancy.scheme}.`;
  if (off < lost) note = `Jobs would be interrupted if ${plural(off + 1, "more node", "more nodes")} failed. ${note}`;
  if (redundancy.tolerates === 0) note = "Add nodes to protect the data.";
  if (redundancy.missing_bytes > 0) {
    const { missing_bytes: missing, repair_bytes_per_second: speed, repair_seconds_left: left } = redundancy;
    // The speed is unknown at first.
    note = `${bytes(missing)} is left to rebuild${speed > 0 ? `, at ${rate(speed)}` : ""}.${left === null ? "" : ` This takes about ${duration(left)}.`}`;
  } else if (!isFull) {
    note = redundancy.at_risk_bytes > 0 ? `About ${bytes(redundancy.at_risk_bytes)} is on unreachable nodes.` : "The messages above say why.";
  }
  write("redundancy", isFull ? losses : redundancy.missing_bytes > 0 ? "Rebuilding" : "Reduced");
  write("redundancy-note", note);
}

function line(points, top) {
  const step = 600 / Math.max(points.length - 1, 1);
  return points.map((value, i) => `${i === 0 ? "M" : "L"}${(i * step).toFixed(1)} ${(118 - (value / top) * 112).toFixed(1)}`).join("");
}

function showTraffic({ traffic, history, history_step_seconds: step }) {
  const { read, written } = traffic.per_second;
  write("read", rate(read));
  write("written", rate(written));
  const top = Math.max(1024 * 1024, ...history.flat());
  const path = (className, d) => {
    const element = document.createElementNS(SVG, "path");
    element.setAttribute("class", className);
    element.setAttribute("d", d);
    return element;
  };
  const reads = line(history.map((point) => point[0]), top);
  byId("chart").replaceChildren(
    path("grid", "M0 6H600M0 62H600M0 118H600"),
    ...(history.length > 1
      ? [path("area", `${reads}L600 118L0 118Z`), path("read", reads), path("written", line(history.map((point) => point[1]), top))]
      : []),
  );
  byId("chart").setAttribute("aria-label", `Now ${rate(read)} read and ${rate(written)} written; the highest value is ${rate(top)}.`);
  write("chart-start", ago((history.length - 1) * step));
  write("chart-top", rate(top));
  write("chart-middle", rate(top / 2));
}

const orNone = (count, text) => (count > 0 ? text(count) : "–");

/** The rate of a repository is an average that lags behind. It is scaled so that the rows do not exceed the total. */
function rateOfPlace(places, traffic, direction) {
  const sum = places.reduce((before, place) => before + place.per_second[direction], 0);
  const scale = Math.min(traffic.per_second[direction] / Math.max(sum, 1), 1);
  return (place) => orNone(Math.round(place.per_second[direction] * scale), rate);
}

function showPlaces({ status, traffic, places, repositories }) {
  const wanted = byId("filter").value.trim().toLowerCase();
  const found = places.filter((place) => place.name.toLowerCase().includes(wanted));
  const shown = found.slice(0, wanted ? found.length : ROWS);
  const columns = [
    ["Name", "", (place) => (place.is_repository ? link(place) : name(place))],
    ["Read now", "", rateOfPlace(places, traffic, "read")],
    ["Written now", "", rateOfPlace(places, traffic, "written")],
    ["Local copies", "", (place) => orNone(place.hot_nodes, (count) => `${bytes(place.hot)} on ${plural(count, "node", "nodes")}`)],
    ["Size", "", (place) => bytes(place.bytes)],
  ];
  table("places", columns, shown);
  const all = Math.max(repositories, places.length);
  let note = all > shown.length ? `This shows ${shown.length} of ${plural(all, "repository", "repositories")}. The catalogue has all of them.` : "";
  if (all === 0) note = "There are no repositories that you may read.";
  if (repositories === null) {
    note = status.quorum ? "Listing the repositories takes too long at the moment." : "Repositories can only be listed with a quorum.";
  }
  write("places-note", note);
}

function showDownloads({ status, downloads, repositories }) {
  const hasGateway = status.nodes.some((node) => node.facts?.gateway);
  // Without the list of repositories, the node cannot tell which downloads this visitor may see.
  byId("downloads-card").hidden = downloads.length === 0 && (!hasGateway || repositories === null);
  const columns = [
    ["Repository", "", (file) => create("span", "", link({ name: file.repo }), create("span", "tags", name({ name: file.path })))],
    ["Progress", "", (file) => meter(file.size > 0 ? file.done / file.size : 0, "")],
    ["Size", "", (file) => bytes(file.size)],
  ];
  table("downloads", columns, downloads.slice(0, ROWS));
  byId("downloads").hidden = downloads.length === 0;
  let note = downloads.length > ROWS ? `These are the ${ROWS} largest of ${number(downloads.length)} files.` : "";
  if (downloads.length === 0) note = "None of the repositories that you may read is being downloaded.";
  write("downloads-note", note);
}

function showMissing({ missing }) {
  byId("missing-card").hidden = missing.length === 0;
  const columns = [
    ["Name", "", link],
    ["Users", "", (repo) => String(repo.users)],
    ["Last asked", "", (repo) => new Date(repo.last_asked).toLocaleString()],
  ];
  table("missing", columns, missing.slice(0, ROWS));
}

const flow = (node) => node.facts?.traffic ?? { read: 0, written: 0 };

/** One row for all light members. Their traffic is the part of the total that the other nodes do not have. */
function lightMembers({ status, traffic }) {
  const rest = (direction) => status.nodes.reduce((left, node) => left - flow(node)[direction], traffic.per_second[direction]);
  return {
    name: plural(status.light_members.running, "light member", "light members"),
    state: "up",
    role: "–",
    facts: { version: "–", traffic: { read: rest("read"), written: rest("written") } },
  };
}

function showNodes({ status, traffic }) {
  const disk = (node) => {
    if (!node.storage) return "mount only";
    if (!node.facts || node.capacity === 0) return "–";
    const used = 1 - node.facts.free / node.capacity;
    return meter(used, used > 0.9 ? "full" : "");
  };
  const state = (node) => create("span", node.state === "up" ? "state" : "state bad", node.state);
  const version = ({ facts }) => (facts?.commit ? `${facts.version} (${facts.commit})` : (facts?.version ?? ""));
  const label = (node) => create("span", "", name(node), node.facts?.gateway ? create("span", "quiet", " (gateway)") : "");
  const columns = [
    ["Name", "", label],
    ["State", "", state],
    ["Role", "", (node) => node.role],
    ["Version", "", version],
    ["Read now", "", (node) => orNone(flow(node).read, rate)],
    ["Written now", "", (node) => orNone(flow(node).written, rate)],
    ["Disk used", "", disk],
  ];
  const rank = (node) => (node.state === "up" ? flow(node).read + flow(node).written : Infinity);
  // Infinity - Infinity is not a number, and falsy.
  const sorted = [...status.nodes].sort((a, b) => rank(b) - rank(a) || a.id - b.id);
  const rows = sorted.length > NODES ? sorted.slice(0, NODES) : status.nodes;
  table("nodes", columns, status.light_members.running > 0 ? [...rows, lightMembers({ status, traffic })] : rows);
  const shown = sorted.length > NODES ? ` This shows ${NODES} of ${sorted.length} nodes: those with problems, and the busiest.` : "";
  write("nodes-note", `Cluster version ${status.cluster_version}.${shown}`);
}

let newest = null;
let newestTime = 0;

function show() {
  [showHealth, showStored, showRedundancy, showTraffic, showDownloads, showPlaces, showMissing, showNodes].forEach((part) => part(newest));
  write("updated", `Live, from ${newest.status.nodes.find((node) => node.id === newest.status.node)?.name ?? "this node"}`);
}

function showOutdated(error) {
  const age = newest ? ` What follows is from ${ago((Date.now() - newestTime) / 1000)}.` : "";
  const reason = error.status ? `This node cannot tell how the cluster is: ${error.message}.` : "This node does not answer.";
  const advice = "The page keeps trying. Meanwhile, open that of another node, or run `hfcache status` there.";
  showHeadline("bad down", newest ? "This page is out of date" : "The state of the cluster is unknown", reason + age, [advice]);
  write("updated", "Not live");
}

async function update() {
  let state = "live";
  try {
    newest = await ask("/status.json", { signal: AbortSignal.timeout(10000) });
    newestTime = Date.now();
    show();
  } catch (error) {
    state = newest ? "outdated" : "unknown";
    showOutdated(error);
    console.error(error);
  }
  Object.assign(byId("main"), { className: state, hidden: false });
}

async function updateSaving() {
  try {
    showSaving(await ask("/saving.json"));
  } catch (error) {
    write("saved", "–");
    write("saved-note", "The record of use cannot be read at the moment.");
    console.error(error);
  }
}

/** Rests while nobody looks. */
async function repeat(work, pause) {
  if (!document.hidden) await work();
  setTimeout(repeat, pause, work, pause);
}

byId("filter").addEventListener("input", () => newest && showPlaces(newest));
document.addEventListener("visibilitychange", () => document.hidden || update());
repeat(update, EVERY);
repeat(updateSaving, SAVING_EVERY);
