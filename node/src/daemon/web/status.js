"use strict";

/** Milliseconds between two updates. */
const EVERY = 2000;
/** Most rows of a table until the user filters. */
const ROWS = 25;
/** Most nodes to list. Those with problems come first. */
const NODES = 50;

const SVG = "http://www.w3.org/2000/svg";

const rate = (count) => `${bytes(count)}/s`;
const percent = (share) => `${Math.round(share * 100)}%`;

function duration(seconds) {
  if (seconds < 120) return plural(seconds, "second", "seconds");
  if (seconds < 7200) return `${Math.floor(seconds / 60)} minutes`;
  return `${Math.floor(seconds / 3600)} hours`;
}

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

/** Shows commands in a sentence as code. */
function sentence(text) {
  const parts = text.split(/`([^`]+)`|(?<=: )(hfcache [^.]+)$/).filter((part) => part);
  const isCommand = (part) => part.startsWith("hfcache ") || text.includes(`\`${part}\``);
  return parts.map((part) => (isCommand(part) ? create("code", "", part) : part));
}

/** Where reads come from, now or, if nothing is read, since the nodes started. */
function sources({ per_second: now, total }) {
  const flow = now.read > 0 ? now : total;
  if (flow.read === 0) return null;
  const fetched = Math.min(flow.from_disk + flow.from_nodes, flow.read);
  const part = (count) => (fetched === 0 ? 0 : (count / (flow.from_disk + flow.from_nodes)) * (fetched / flow.read));
  return { hot: 1 - fetched / flow.read, disk: part(flow.from_disk), nodes: part(flow.from_nodes), isNow: now.read > 0 };
}

function showHealth({ status }) {
  const up = status.nodes.filter((node) => node.state === "up").length;
  const isFine = status.healthy || status.checking;
  byId("health").classList.toggle("bad", !isFine);
  byId("health").classList.toggle("down", !status.quorum);
  byId("headline").textContent = isFine ? "Healthy" : status.quorum ? "Needs attention" : "No quorum: nothing can be written";
  document.title = `${isFine ? "" : "⚠ "}hfcache`;
  const { running } = status.light_members;
  const light = running > 0 ? `, and ${plural(running, "light member", "light members")}` : "";
  const nodes = `${up} of ${plural(status.nodes.length, "node", "nodes")} up${light}`;
  byId("summary").textContent = isFine ? `${nodes}. There is nothing to do.` : nodes;
  const lines = [...(isFine ? [] : status.problems), ...status.notes];
  byId("problems").replaceChildren(...lines.map((text) => create("li", "", ...sentence(text))));
}

function showFigures({ status, traffic, repositories, quota_left: left }) {
  const { totals, redundancy } = status;
  byId("stored").textContent = bytes(totals.bytes);
  const used = totals.capacity > 0 ? 1 - totals.free / totals.capacity : 0;
  fill(byId("stored-bar"), [[used, used > 0.9 ? "full" : ""]]);
  const compressed = totals.saved > 0 ? [`compressed to ${bytes(totals.bytes - totals.saved)}`] : [];
  const free = typeof left === "number" ? `${bytes(left)} left of the quota` : `${bytes(totals.free)} free`;
  byId("stored-note").textContent = [...compressed, free, ...(repositories ? [plural(repositories, "repository", "repositories")] : [])].join(", ");

  // A serving replica with an older program only tells the parity.
  const off = redundancy.may_be_off ?? redundancy.tolerates;
  const lost = redundancy.may_be_lost ?? redundancy.tolerates;
  const none = redundancy.tolerates === 0 ? "None" : "No more nodes may be off";
  const losses = [none, "Any node may fail"][off] ?? `Any ${off} nodes may fail`;
  const isFull = redundancy.full || status.checking;
  let note = `No data is lost with ${plural(lost, "node", "nodes")}. New data is stored as ${redundancy.scheme}.`;
  if (redundancy.tolerates === 0) note = "Add nodes to protect the data.";
  if (redundancy.missing_bytes > 0) {
    const { missing_bytes: missing, repair_bytes_per_second: speed, repair_seconds_left: left } = redundancy;
    // The speed is unknown at first.
    note = `${bytes(missing)} left${speed > 0 ? `, ${rate(speed)}` : ""}${left === null ? "" : `, about ${duration(left)}`}`;
  } else if (!isFull) {
    note = redundancy.at_risk_bytes > 0 ? `About ${bytes(redundancy.at_risk_bytes)} are on unreachable nodes.` : "See above.";
  }
  byId("redundancy").textContent = isFull ? losses : redundancy.missing_bytes > 0 ? "Rebuilding" : "Reduced";
  byId("redundancy-note").textContent = note;

  const from = sources(traffic);
  byId("hits").textContent = from ? percent(from.hot) : "–";
  fill(byId("sources-bar"), from ? [[from.hot, ""], [from.disk, "near"], [from.nodes, "far"]] : []);
  const key = (className, text) => create("span", `key ${className}`, text);
  byId("sources").replaceChildren(
    ...(from
      ? [key("near", `own disks ${percent(from.disk)}`), key("far", `other nodes ${percent(from.nodes)}`)]
      : ["Nothing was read yet."]),
    from && !from.isNow ? "since the start" : "",
  );
}

function line(points, top) {
  const step = 600 / Math.max(points.length - 1, 1);
  return points.map((value, i) => `${i === 0 ? "M" : "L"}${(i * step).toFixed(1)} ${(118 - (value / top) * 112).toFixed(1)}`).join("");
}

function showTraffic({ history, history_step_seconds: step }) {
  const [read, written] = history.at(-1) ?? [0, 0];
  byId("read").textContent = rate(read);
  byId("written").textContent = rate(written);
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
  byId("chart-start").textContent = `${duration(Math.max(history.length - 1, 0) * step)} ago`;
  byId("chart-top").textContent = rate(top);
}

const orNone = (count, text) => (count > 0 ? text(count) : "–");

function showPlaces({ places, repositories }) {
  const wanted = byId("filter").value.trim().toLowerCase();
  const found = places.filter((place) => place.name.toLowerCase().includes(wanted));
  const shown = found.slice(0, wanted ? found.length : ROWS);
  const columns = [
    ["Name", "", (place) => (place.is_repository ? link(place) : name(place))],
    ["Read now", "", (place) => orNone(place.per_second.read, rate)],
    ["Written now", "wide", (place) => orNone(place.per_second.written, rate)],
    ["Hits", "wide", (place) => { const from = sources(place); return from ? percent(from.hot) : "–"; }],
    ["Copies on", "wide", (place) => orNone(place.hot_nodes, (count) => plural(count, "node", "nodes"))],
    ["Size", "", (place) => bytes(place.bytes)],
  ];
  table("places", columns, shown);
  const all = Math.max(repositories, places.length);
  let note = all > shown.length ? `${shown.length} of ${all.toLocaleString("en")}, the busiest and largest first` : "";
  if (all === 0) note = "There are no repositories that you may read.";
  if (repositories === null) note = "Repositories can only be listed with a quorum.";
  byId("places-note").textContent = note;
}

function showDownloads({ downloads }) {
  byId("downloads-card").hidden = downloads.length === 0;
  const columns = [
    ["File", "", (file) => name({ name: `${file.repo}/${file.path}` })],
    ["Done", "", (file) => percent(file.size > 0 ? file.done / file.size : 0)],
    ["Size", "", (file) => bytes(file.size)],
  ];
  table("downloads", columns, downloads.slice(0, ROWS));
}

function showMissing({ missing }) {
  byId("missing-card").hidden = missing.length === 0;
  const columns = [
    ["Name", "", name],
    ["Users", "", (repo) => String(repo.users)],
    ["Last asked", "wide", (repo) => new Date(repo.last_asked).toLocaleString()],
  ];
  table("missing", columns, missing.slice(0, ROWS));
}

function showNodes({ status }) {
  const flow = (node) => node.facts?.traffic ?? { read: 0, written: 0 };
  const disk = (node) => {
    if (!node.storage) return "mount only";
    if (!node.facts || node.capacity === 0) return "–";
    const used = 1 - node.facts.free / node.capacity;
    const bar = fill(create("span", "bar"), [[used, used > 0.9 ? "full" : ""]]);
    bar.setAttribute("aria-hidden", "true");
    return create("span", "", bar, percent(used));
  };
  const state = (node) => create("span", node.state === "up" ? "state" : "state bad", node.state);
  const version = ({ facts }) => (facts?.commit ? `${facts.version} (${facts.commit})` : (facts?.version ?? ""));
  const label = (node) => create("span", "", name(node), node.facts?.gateway ? create("span", "quiet", " (gateway)") : "");
  const columns = [
    ["Name", "", label],
    ["State", "", state],
    ["Role", "wide", (node) => node.role],
    ["Version", "wide", version],
    ["Read now", "wide", (node) => orNone(flow(node).read, rate)],
    ["Written now", "wide", (node) => orNone(flow(node).written, rate)],
    ["Disk used", "", disk],
  ];
  const rank = (node) => (node.state === "up" ? flow(node).read + flow(node).written : Infinity);
  // Infinity - Infinity is not a number, and falsy.
  const sorted = [...status.nodes].sort((a, b) => rank(b) - rank(a) || a.id - b.id);
  table("nodes", columns, sorted.length > NODES ? sorted.slice(0, NODES) : status.nodes);
  const shown = sorted.length > NODES ? `; ${NODES} of ${sorted.length} nodes, the busiest first` : "";
  byId("nodes-note").textContent = `Cluster version ${status.cluster_version}${shown}`;
}

let newest = null;
let newestTime = 0;

function show() {
  [showHealth, showFigures, showTraffic, showDownloads, showPlaces, showMissing, showNodes].forEach((part) => part(newest));
  byId("main").hidden = false;
}

async function update() {
  try {
    const response = await fetch("/status.json", { cache: "no-store", signal: AbortSignal.timeout(10000) });
    if (!response.ok) throw new Error(await response.text());
    newest = await response.json();
    newestTime = Date.now();
    show();
    byId("updated").textContent = `Live, from ${newest.status.nodes.find((node) => node.id === newest.status.node)?.name ?? "this node"}`;
  } catch (error) {
    const age = newest ? `, facts are ${duration(Math.round((Date.now() - newestTime) / 1000))} old` : "";
    byId("updated").textContent = `No answer from this node${age}`;
    console.error(error);
  }
}

/** Rests while nobody looks. */
async function run() {
  if (!document.hidden) await update();
  setTimeout(run, EVERY);
}

byId("filter").addEventListener("input", () => newest && showPlaces(newest));
document.addEventListener("visibilitychange", () => document.hidden || update());
run();
