"use strict";

/** Most rows of a table. */
const ROWS = 25;

/** For each reason its label, what it means, and the command that helps. */
const REASONS = {
  pinned: ["Pinned", "Held by a pin, a volume or a standing order", "hfcache unpin"],
  uploads: ["Uploads", "Uploaded or imported, and stored nowhere else", "hfcache prune"],
  kept: ["Kept", "Cannot be downloaded again, or eviction is off", "hfcache rm"],
  in_use: ["In use", "Used by jobs now, or a short time ago"],
  skipped: ["Skipped", "Could not be evicted, and will be tried again soon"],
  evictable: ["Evictable", "Evicted when the space is needed"],
  unfinished: ["Unfinished", "Deleted unless somebody continues the transfer"],
  reserved: ["Reserved", "Set aside for transfers that are running"],
  trash: ["Trash", "Deleted, but can still be restored", "hfcache trash empty"],
  mirror: ["Mirror", "Below imported, and stays until somebody deletes it"],
  other: ["Other files", "Not part of any repository", "hfcache du"],
};

const present = (reasons) => Object.keys(REASONS).filter((reason) => reasons[reason] > 0);
const labels = (reasons) => present(reasons).map((reason) => REASONS[reason][0].toLowerCase()).join(", ") || "–";

/** A bar with one part for each reason. */
function stack(reasons, whole) {
  const parts = present(reasons).map((reason) => {
    const part = create("i", reason);
    part.style.width = `${(100 * reasons[reason]) / Math.max(whole, 1)}%`;
    part.title = `${REASONS[reason][0]}: ${bytes(reasons[reason])}`;
    return part;
  });
  return create("div", "bar", ...parts);
}

/** Fills a table, and hides its card if it has no rows. */
function section(id, columns, rows) {
  table(id, columns, rows.slice(0, ROWS));
  byId(id).parentElement.hidden = rows.length === 0;
}

function showTotals({ size, free, room, logical, stored, is_quota: isQuota, evict_above: level, reasons, problem, silent_nodes: silent }) {
  const warnings = [
    problem && `Warning: ${problem}.`,
    silent.length > 0 && `The disks have less room than usual, because there is no answer from ${silent.join(", ")}.`,
  ].filter(Boolean);
  byId("problem").hidden = warnings.length === 0;
  byId("problem").textContent = warnings.join(" ");
  const used = size - free;
  byId("headline").textContent = `${bytes(used)} of ${bytes(size)} used`;
  byId("summary").textContent = `There is room for a download of ${bytes(room)}. The limit is ${isQuota ? "the quota of the cache" : "the size of the disks"}.`;
  const counted = isQuota ? "The quota counts their full size" : "The disks count the compressed size";
  if (stored < logical) byId("summary").append(` ${bytes(logical)} of files are compressed to ${bytes(stored)}. ${counted}.`);
  const mark = create("span", "level quiet", `eviction above ${level}%`);
  mark.style.width = `${level}%`;
  byId("picture").replaceChildren(level === null ? "" : mark, stack(reasons, size));
  table("reasons", [
    ["Reason", "", (reason) => create("span", `key ${reason}`, REASONS[reason][0])],
    ["Meaning", "words", (reason) => REASONS[reason][1]],
    ["To free it", "words", (reason) => (REASONS[reason][2] ? create("code", "", REASONS[reason][2]) : "–")],
    // The parts are estimates, and only the whole is exact.
    ["Used", "", (reason) => bytes(Math.min(reasons[reason], used))],
  ], present(reasons));
}

function showRows({ viewer, owners, repos, next }) {
  const repository = ["Name", "", (row) => row.path ?? link({ name: row.repo })];
  const why = ["Reason", "words", (row) => labels(row.reasons)];
  const unused = ["Last used", "", (row) => ago(row.unused_seconds)];
  const size = ["Size", "", (row) => bytes(row.bytes)];
  byId("owners-title").textContent = viewer === null ? "Owners" : "Your share";
  const whole = (owner) => (viewer === null ? owners[0].bytes : owner.limit ?? owner.bytes);
  const limit = ["Limit", "", (owner) => (owner.limit === null ? "–" : bytes(owner.limit))];
  section("owners", [["Name", "", name], why, limit, ["", "", (owner) => stack(owner.reasons, whole(owner))], size], owners);
  const stored = ["Compressed", "", (repo) => (repo.stored < repo.bytes ? bytes(repo.stored) : "–")];
  section("repos", [repository, why, unused, ["", "", (repo) => stack(repo.reasons, repos[0].bytes)], size, stored], repos);
  const what = ["Commit", "", (row) => row.commit?.slice(0, 8) ?? (row.path ? "copies" : "unfinished file")];
  section("next", [repository, what, unused, size], next);
}

async function run() {
  const report = await ask("/space.json");
  showTotals(report);
  showRows(report);
  byId("message").hidden = true;
  byId("main").hidden = false;
}

run().catch((error) => {
  write("message", ...sentence(`No report from this node: ${error.message}. The status page says what is wrong with the cluster.`));
});
