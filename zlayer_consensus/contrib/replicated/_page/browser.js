// Shows the data of a class, read-only, through the routes of "zconsensus replicated fields", "sql" and "timers".
// Nothing is fetched until the user asks for it, and all of it goes into the document as text.

import { authorization, forgetToken } from "../../ui/token.js";

const PAGE = 20; // items or rows
const CALLS = 10; // of each method
const TIMEOUT_MS = 15_000;
const LONGEST_CELL = 2000; // characters
const LARGEST_VALUE = 32_000; // bytes that are read from a column of a table
const TABLES = "SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT GLOB 'sqlite_*' AND name != 'zconsensus_records' ORDER BY name";

const find = (id) => document.getElementById(id);
const number = new Intl.NumberFormat("en");
const moment = new Intl.DateTimeFormat([], { dateStyle: "medium", timeStyle: "medium", hourCycle: "h23" });

function make(tag, ...children) {
  const element = document.createElement(tag);
  element.append(...children);
  return element;
}

/** Keep the digits of a large integer, which a double would round, or make infinite. Older browsers cannot, and get a mark. */
function exact(_key, value, context) {
  if (typeof value !== "number" || Math.abs(value) <= Number.MAX_SAFE_INTEGER) return value;
  return JSON.rawJSON ? JSON.rawJSON(context.source) : `about ${value}`;
}

/** Send a request to the node that has served this page. An error has the node's code. */
async function ask(route, options, body) {
  const response = await fetch(`../v1/${route}?${new URLSearchParams(options)}`, {
    method: body ? "POST" : "GET",
    headers: { ...authorization(), ...(body && { "Content-Type": "application/json" }) },
    body: body && JSON.stringify(body),
    cache: "no-store",
    signal: AbortSignal.timeout(TIMEOUT_MS),
  });
  const data = JSON.parse(await response.text(), exact);
  if (!response.ok) throw Object.assign(new Error(data.message), { code: data.code });
  return data;
}

// A source has a title, and reads the page at an offset. A page has columns, rows of texts, and the next offset if there is one.

function fieldSource({ name, type, items }) {
  async function read(offset, key) {
    const { total, items, attributes } = await ask("fields", key ? { name, key } : { name, offset, limit: PAGE });
    const columns = attributes ?? ["Value"];
    const text = (value) => (typeof value === "string" ? value : JSON.stringify(value));
    const cells = ({ value }) => attributes?.map((each) => text(value && value[each])) ?? [JSON.stringify(value)];
    if (total === null) return { columns, rows: items.map(cells), note: type };
    const end = offset + items.length;
    return {
      columns: ["Key", ...columns],
      rows: items.map((each) => [each.key, ...cells(each)]),
      next: !key && end < total ? end : undefined,
      note: key ? type : `${type} · ${range(offset, end)} of ${number.format(total)}`,
    };
  }
  return { title: name, hasKeys: items !== null, read };
}

const quoted = (name) => `"${name.replaceAll('"', '""')}"`;

/** Select a column so that it cannot exceed the limits of a response. Unlike substr, octet_length loads no value. */
const shortened = (column) => `CASE
  WHEN octet_length(${column}) > ${LARGEST_VALUE} THEN format('(%s of %,d bytes)', typeof(${column}), octet_length(${column}))
  WHEN length(${column}) > ${LONGEST_CELL} THEN substr(${column}, 1, ${LONGEST_CELL + 1})
  ELSE ${column} END AS ${column}`;

function tableSource([name]) {
  const cell = (value) => (value === null ? "NULL" : value.hex !== undefined ? `x'${value.hex}'` : (value.rawJSON ?? String(value)));
  async function read(offset) {
    const { columns } = await ask("sql", {}, { sql: `SELECT * FROM ${quoted(name)} LIMIT 0` });
    const sql = `SELECT ${columns.map(quoted).map(shortened).join(", ")} FROM ${quoted(name)} LIMIT ${PAGE + 1} OFFSET ${offset}`;
    const { rows, more } = await ask("sql", {}, { sql });
    if (more && !rows.length) return { columns, rows, next: offset + 1, note: `Row ${offset + 1} is too large to show` };
    const shown = rows.slice(0, PAGE);
    const end = offset + shown.length;
    return { columns, rows: shown.map((row) => row.map(cell)), next: more || rows.length > PAGE ? end : undefined, note: `Rows: ${range(offset, end)}` };
  }
  return { title: name, read };
}

function callSource(title, failing) {
  function due({ due_seconds: seconds, held }) {
    if (held) return "held until zconsensus replicated timers --run";
    const date = new Date(Date.now() + 1000 * seconds);
    return seconds <= 0 ? "now" : Number.isNaN(date.getTime()) ? "far in the future" : moment.format(date);
  }
  async function read(offset) {
    const { groups } = await ask("timers", { failing, offset, limit: CALLS });
    return {
      columns: ["Call", "Type", "Next run", "Failures", "Last error"],
      rows: groups.flatMap(({ type, calls }) => calls.map((each) => [each.call, type, due(each), String(each.failures), each.error])),
      next: groups.some((each) => each.total > offset + CALLS) ? offset + CALLS : undefined,
      note: groups.map((each) => `${each.method}: ${number.format(each.total)}`).join(" · ") || "None",
    };
  }
  return { title, read };
}

const range = (offset, end) => (end > offset ? `${number.format(offset + 1)}–${number.format(end)}` : "none");

async function findSources() {
  try {
    return (await ask("fields", {})).fields.map(fieldSource);
  } catch (error) {
    if (error.code !== "wrong_kind") throw error;
    return (await ask("sql", {}, { sql: TABLES })).rows.map(tableSource);
  }
}

// The view. The page's security policy does not allow markup in a string, so each element is made here.

function element(tag, attributes, ...children) {
  const made = make(tag, ...children);
  for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, value);
  return made;
}

const quietButton = (id, text) => element("button", { id, class: "quiet", type: "button" }, text);

document.head.append(element("link", { rel: "stylesheet", href: new URL("browser.css", import.meta.url) }));

find("data").append(
  element("h2", { id: "data-title" }, "Data"),
  element("button", { id: "data-open", type: "button" }, "Show the data"),
  element("nav", { id: "data-sources", "aria-labelledby": "data-title" }),
  element(
    "form",
    { id: "data-search", hidden: "" },
    element("input", { id: "data-key", "aria-label": "Key", placeholder: "Key", autocomplete: "off", spellcheck: "false" }),
    make("button", "Find"),
  ),
  element("p", { id: "data-error", role: "status" }),
  quietButton("data-token", "Use another token"),
  element(
    "div",
    { id: "data-page", hidden: "" },
    make("div", element("table", { id: "data-rows", "aria-labelledby": "data-title" })),
    make(
      "footer",
      element("p", { id: "data-note" }),
      quietButton("data-reload", "Reload"),
      quietButton("data-previous", "Previous"),
      quietButton("data-next", "Next"),
    ),
  ),
);
find("data-token").hidden = true;
find("data").hidden = false;

let latest = 0; // counts requests, so that a late response does not replace a newer one

/** Fetch something, and show it or the error. */
async function load(read, render) {
  const mine = ++latest;
  try {
    const result = await read();
    if (mine !== latest) return;
    find("data-error").textContent = "";
    render(result);
  } catch (error) {
    if (mine !== latest) return;
    find("data-page").hidden = true;
    find("data-error").textContent = typeof error.code === "string" ? error.message : `${location.host} does not respond. Open the page of another member.`;
    find("data-token").hidden = error.code !== "forbidden";
  }
}

/** Show a page of a source. The offsets are those of the pages that have led to it, and its own. */
function show(source, offsets = [0], key = "") {
  find("data-search").hidden = !source.hasKeys;
  find("data-search").onsubmit = (event) => {
    event.preventDefault();
    show(source, [0], find("data-key").value);
  };
  find("data-key").value = key;
  load(() => source.read(offsets.at(-1), key), ({ columns, rows, next, note }) => {
    const cut = (text) => (text.length > LONGEST_CELL ? `${text.slice(0, LONGEST_CELL)}… (cut)` : text);
    const line = (tag, texts) => make("tr", ...texts.map((text) => make(tag, make("div", cut(text)))));
    find("data-rows").replaceChildren(make("thead", line("th", columns)), make("tbody", ...rows.map((row) => line("td", row))));
    find("data-note").textContent = note;
    Object.assign(find("data-previous"), { disabled: offsets.length < 2, onclick: () => show(source, offsets.slice(0, -1)) });
    Object.assign(find("data-next"), { disabled: next === undefined, onclick: () => show(source, [...offsets, next]) });
    find("data-reload").onclick = () => show(source, offsets, key);
    find("data-page").hidden = false;
  });
}

find("data-open").addEventListener("click", () => load(findSources, (sources) => {
  const all = [...sources, callSource("Timers, schedules and tasks", "no"), callSource("Failing calls", "yes")];
  const buttons = all.map((source) => {
    const button = make("button", source.title);
    button.addEventListener("click", () => {
      for (const each of buttons) each.setAttribute("aria-pressed", each === button);
      show(source);
    });
    return button;
  });
  find("data-sources").replaceChildren(...buttons);
  find("data-open").hidden = true;
  buttons[0].click();
}));

find("data-token").addEventListener("click", () => {
  forgetToken();
  location.reload();
});
