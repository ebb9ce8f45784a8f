"use strict";

const DAY = 86_400_000;

/** Root proves who they are with a prefix of the address, so requests and links keep that. */
const BASE = location.pathname.match(/^\/-\/mounted[^/]*/)?.[0] ?? "";
document.querySelectorAll("nav a").forEach((element) => (element.pathname = BASE + element.pathname));

const byId = (id) => document.getElementById(id);

/** Creates an element. Text is never parsed as HTML. */
function create(tag, className, ...children) {
  const element = document.createElement(tag);
  if (className) element.className = className;
  element.append(...children);
  return element;
}

function bytes(count) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
  let unit = 0;
  while (count >= 1024 && unit < units.length - 1) {
    count /= 1024;
    unit += 1;
  }
  return `${unit === 0 || count >= 100 ? Math.round(count) : count.toFixed(1)} ${units[unit]}`;
}

const number = (count) => count.toLocaleString("en");

const plural = (count, one, many) => `${number(count)} ${count === 1 ? one : many}`;

function duration(seconds) {
  const [length, unit] = [[86400, "day"], [3600, "hour"], [60, "minute"]].find(([least]) => seconds >= 2 * least) ?? [1, "second"];
  return plural(Math.floor(Math.max(seconds, 0) / length), unit, `${unit}s`);
}

const ago = (seconds) => (seconds === null ? "–" : `${duration(seconds)} ago`);

/** Shows commands in a sentence as code. */
function sentence(text) {
  const parts = text.replace(/(?<=: )hfcache [^.`]+$/, "`$&`").split(/`([^`]+)`/);
  return parts.map((part, at) => (at % 2 === 1 ? create("code", "", part) : part));
}

/** Gives an element the content of another. What is the same stays in place, and so keeps the focus and the selection. */
function patch(element, model) {
  const [before, after] = [[...element.childNodes], [...model.childNodes]];
  after.forEach((fresh, at) => {
    const old = before[at];
    if (!old) element.append(fresh);
    else if (old.cloneNode().isEqualNode(fresh.cloneNode())) patch(old, fresh);
    else old.replaceWith(fresh);
  });
  before.slice(after.length).forEach((old) => old.remove());
}

const write = (id, ...children) => patch(byId(id), create("div", "", ...children));

/** A name that wraps after slashes. */
const name = ({ name: text }) => create("span", "", ...text.split(/(?<=\/)/).flatMap((part) => [part, create("wbr")]));

/** Like `patch`, for rows that may change places. A row is known by its first cell. */
function patchRows(body, models) {
  const key = (row) => row.cells[0].innerHTML;
  const known = new Map([...body.rows].map((row) => [key(row), row]));
  const rows = models.map((model) => {
    const row = known.get(key(model));
    if (!row) return model;
    known.delete(key(model));
    patch(row, model);
    return row;
  });
  if (rows.length === body.rows.length && rows.every((row, at) => row === body.rows[at])) return;
  // To move a row drops its focus and its selection, so the others move around such a one.
  const at = rows.findIndex((row) => row.contains(document.activeElement) || row.contains(getSelection().anchorNode));
  if (at < 0) return body.replaceChildren(...rows);
  [...body.rows].filter((row) => row !== rows[at]).forEach((row) => row.remove());
  rows[at].before(...rows.slice(0, at));
  rows[at].after(...rows.slice(at + 1));
}

/** Fills a table. A column is a title, a class, and what to show of a row. */
function table(id, columns, rows) {
  const head = columns.map(([title, className]) => Object.assign(create("th", className, title), { scope: "col" }));
  const cell = (row, [title, className, show]) => {
    const content = show(row);
    const element = create("td", content === "–" ? `${className} zero` : className, content);
    // A narrow window shows it in each cell.
    element.dataset.title = title;
    return element;
  };
  const element = byId(id);
  element.classList.add("list");
  patch(element.createTHead(), create("thead", "", create("tr", "", ...head)));
  patchRows(element.tBodies[0] ?? element.createTBody(), rows.map((row) => create("tr", "", ...columns.map((column) => cell(row, column)))));
}

/** The name of a repository, which leads to its page in the catalogue. */
function link(repo) {
  const element = create("a", "", name(repo));
  element.href = `${BASE}/catalogue?name=${encodeURIComponent(repo.name)}`;
  return element;
}

/** Asks the node. If it refuses, the error has its reason and its `status`. */
async function ask(address, options) {
  const response = await fetch(BASE + address, { cache: "no-store", ...options });
  if (!response.ok) throw Object.assign(new Error(await response.text()), { status: response.status });
  return response.json();
}

/** Puts the value of a control into the address, where it survives the way back from another page. */
function remember(query, { id, value }) {
  if (value) query.set(id, value);
  else query.delete(id);
  history.replaceState(null, "", `?${query}`);
}
