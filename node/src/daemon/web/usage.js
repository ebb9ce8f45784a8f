"use strict";

/** Most columns of the chart. A longer period has several days in each. */
const COLUMNS = 92;
const CONTROLS = ["by", "days", "search", "user", "job"];
/** Milliseconds without a change of the filters before the node is asked. */
const TYPING_PAUSE = 300;

const query = new URLSearchParams(location.search);
const date = (time) => new Date(time).toLocaleDateString(undefined, { dateStyle: "medium", timeZone: "UTC" });
const isFiltered = () => ["search", "user", "job"].some((id) => byId(id).value.trim());
const size = (count) => (count > 0 ? bytes(count) : "–");

function showChart(days, since) {
  const today = Math.floor(Date.now() / DAY);
  const numbers = days.map(({ day }) => Date.parse(day) / DAY);
  const first = since ?? Math.min(today - 6, ...numbers);
  const last = Math.max(today, ...numbers);
  const width = Math.ceil((last - first + 1) / COLUMNS);
  const sums = Array.from({ length: Math.ceil((last - first + 1) / width) }, () => [0, 0]);
  days.forEach((day, at) => {
    const sum = sums[Math.max(0, Math.floor((numbers[at] - first) / width))];
    sum[0] += day.loaded_bytes;
    sum[1] += day.downloaded_bytes;
  });
  const top = Math.max(1, ...sums.flat());
  const bar = (className, count) => {
    const element = create("i", className);
    element.style.height = count > 0 ? `max(1px, ${(100 * count) / top}%)` : "0";
    return element;
  };
  const column = ([loaded, downloaded], at) => {
    const title = `${date((first + at * width) * DAY)}: ${bytes(loaded)} loaded, ${bytes(downloaded)} downloaded`;
    return Object.assign(create("span", "", bar("", loaded), bar("written", downloaded)), { title });
  };
  byId("chart").replaceChildren(...sums.map(column));
  byId("top").textContent = `${bytes(top)} ${width === 1 ? "a day" : `in ${width} days`}`;
  byId("from").textContent = date(first * DAY);
  byId("to").textContent = date(last * DAY);
}

/** A link that narrows the report. */
function narrow(text, choices) {
  const href = `?${new URLSearchParams({ ...Object.fromEntries(query), ...choices })}`;
  return Object.assign(create("a", "", text), { href });
}

/** A list that may be cut short. Its tooltip has all of it. */
function listed(names, className = "") {
  if (names.length === 0) return "–";
  return Object.assign(create("span", className, names.join(", ")), { title: names.join("\n") });
}

function columns(by) {
  const licence = ["Licence", "words", (row) => listed(row.licenses)];
  const code = ["Can run code", "words", (row) => listed(row.code_files, "state bad")];
  const jobs = ["Jobs", "", (row) => narrow(number(row.jobs), { by: "job", ...(row.repo ? { name: row.repo } : { user: row.uid }) })];
  const last = ["Last load", "", (row) => (row.last ? date(row.last) : "–")];
  const loaded = ["Loaded", "", (row) => size(row.loaded_bytes)];
  const rest = [last, loaded, ["Downloaded", "", (row) => size(row.downloaded_bytes)]];
  const repository = (row) => link({ name: row.repo });
  if (by === "model") {
    const users = ["Users", "", (row) => narrow(number(row.users), { by: "user", name: row.repo })];
    return [["Repository", "", repository], licence, code, users, jobs, ...rest];
  }
  if (by === "user") {
    const repos = ["Models", "", (row) => narrow(number(row.repos), { by: "model", user: row.uid })];
    return [["User", "", (row) => row.user], licence, code, repos, jobs, ...rest];
  }
  const asked = (row) => [row.commit?.slice(0, 8), ...row.names.map((text) => text.replace(`${row.repo}@`, ""))].filter(Boolean);
  const commit = (row) => create("span", "", repository(row), create("span", "tags", asked(row).join(", ")));
  const job = (row) => create("span", "", listed([row.job]), create("span", "tags", row.user));
  return [["Repository", "", commit], ["Job", "words", job], licence, code, last, loaded];
}

function show(report, since) {
  const { total, rows, omitted, saved_bytes: saved, silent_nodes: silent, unreadable } = report;
  const loaded = `${bytes(total.loaded_bytes)} loaded`;
  // One job has no saving, and no downloads.
  const isOfJob = saved === undefined;
  byId("headline").textContent = isOfJob ? loaded : `${bytes(saved)} saved: ${loaded}, ${bytes(total.downloaded_bytes)} downloaded`;
  const who = report.is_own ? "yours" : plural(total.users, "user", "users");
  byId("summary").textContent = `${plural(total.jobs, "job", "jobs")} of ${who} loaded ${plural(total.repos, "repository", "repositories")}.`;
  if (!isOfJob) byId("summary").append(" The saving is compared with a private cache for each user, so a repeated load saves nothing.");
  showChart(report.days, since);
  table("rows", columns(report.by), rows);
  const notes = [
    omitted > 0 && `${plural(omitted, "more row is", "more rows are")} not shown; hfcache usage --json has them.`,
    silent.length > 0 && `The last loads on ${silent.join(", ")} may be missing.`,
    unreadable > 0 && `${plural(unreadable, "part", "parts")} of the record cannot be read.`,
  ];
  byId("note").textContent = notes.filter(Boolean).join(" ");
  byId("details").hidden = rows.length === 0;
  if (report.keep_seconds === 0) return "This cluster keeps no record of use.";
  if (rows.length > 0) return "";
  return isFiltered() ? "No load in this period matches these filters." : "Nothing was loaded in this period.";
}

/** Counts the requests, because the answer to an earlier one may come last. */
let requests = 0;

async function run() {
  const request = ++requests;
  const asked = new URLSearchParams(CONTROLS.map((id) => [id, byId(id).value.trim()]));
  // A link names one repository, and not all whose names contain that.
  if (query.has("name")) {
    asked.set("name", query.get("name"));
    asked.delete("search");
  }
  const days = Number(asked.get("days"));
  const since = days > 0 ? Math.floor(Date.now() / DAY) - days + 1 : null;
  if (since) asked.set("since", (since * DAY) / 1000);
  const answer = await ask(`/usage.json?${asked}`).catch((error) => error);
  if (request !== requests) return;
  const hasFailed = answer instanceof Error;
  const isRefused = answer.status === 403;
  byId("totals").hidden = byId("details").hidden = hasFailed;
  // Filters are of no use to a visitor who gets no report without them.
  byId("filters").hidden = isRefused && request === 1 && !isFiltered();
  const text = hasFailed ? `${isRefused ? "" : "No report from this node: "}${answer.message}.` : show(answer, since);
  write("message", ...sentence(text.charAt(0).toUpperCase() + text.slice(1)));
  byId("message").hidden = !text;
}

let typing;
for (const id of CONTROLS) {
  if (query.has(id)) byId(id).value = query.get(id);
  byId(id).addEventListener("input", () => {
    if (id === "search") query.delete("name");
    remember(query, byId(id));
    clearTimeout(typing);
    typing = setTimeout(run, TYPING_PAUSE);
  });
}
if (query.has("name")) byId("search").value = query.get("name");
run();
