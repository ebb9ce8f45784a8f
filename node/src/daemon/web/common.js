"use strict";

const DAY = 86_400_000;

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

/** What the cache has saved. Downloads that no job has loaded yet can outweigh the loads. */
const savedBytes = ({ loaded_bytes: loaded, downloaded_bytes: downloaded }) => Math.max(loaded - downloaded, 0);

/** A name that wraps after slashes. */
const name = ({ name: text }) => create("span", "", ...text.split(/(?<=\/)/).flatMap((part) => [part, create("wbr")]));

/** Fills a table. A column is a title, a class, and what to show of a row. */
function table(id, columns, rows) {
  const head = columns.map(([title, className]) => {
    const cell = create("th", className, title);
    cell.scope = "col";
    return cell;
  });
  const body = rows.map((row) => {
    const cells = columns.map(([, className, show]) => {
      const content = show(row);
      return create("td", content === "–" ? `${className} zero` : className, content);
    });
    return create("tr", "", ...cells);
  });
  byId(id).replaceChildren(create("thead", "", create("tr", "", ...head)), create("tbody", "", ...body));
}

/** The name of a repository, which leads to its page in the catalogue. */
function link(repo) {
  const element = create("a", "", name(repo));
  element.href = `/catalogue?name=${encodeURIComponent(repo.name)}`;
  return element;
}
