// Renders the event stream on the page.

import { isUnknown, judge, lags, quantile, responds, sampleOf, withNames } from "./cluster.js";
import { askForToken, endAttempt, hideForm, onToken } from "./login.js";
import { Plot, colourOf } from "./plots.js";
import { follow } from "./stream.js";

const MAX_EVENTS = 100;
const FIRST_EVENTS = 12; // shown before "Show all" is clicked
const MIN_RATE_SECONDS = 0.5; // a rate over a shorter interval is too noisy
const SAME_EVENT_MS = 10_000; // members log the same thing within moments

const names = new Map(); // by member id
const find = (id) => document.getElementById(id);
const number = new Intl.NumberFormat("en");
const clock = new Intl.DateTimeFormat([], { hour: "2-digit", minute: "2-digit", second: "2-digit", hourCycle: "h23" });

/** Make an element with a class and children. */
function make(tag, name = "", ...children) {
  const element = document.createElement(tag);
  if (name) element.className = name;
  element.append(...children);
  return element;
}

/** Set a text, and leave the document alone if it is the same. */
function write(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

function bytes(count) {
  const units = ["B", "KB", "MB", "GB", "TB", "PB"];
  const power = Math.min(units.length - 1, Math.floor(Math.log10(Math.max(1, count)) / 3));
  const value = count / 1000 ** power;
  return `${value < 10 && power ? value.toFixed(1) : Math.round(value)} ${units[power]}`;
}

/** Durations in milliseconds, in ascending order, with one unit for all. */
function durations(values) {
  if (values.includes(null)) return "–";
  const [divisor, unit] = values.at(-1) < 1000 ? [1, "ms"] : [1000, "s"];
  const scaled = values.map((each) => each / divisor);
  return `${scaled.map((each) => (each < 10 ? each.toFixed(1) : Math.round(each))).join(" · ")} ${unit}`;
}

/** A number of seconds, roughly. */
function period(seconds) {
  if (seconds < 120) return `${Math.round(seconds)} s`;
  return seconds < 7200 ? `${Math.round(seconds / 60)} min` : `${Math.round(seconds / 3600)} h`;
}

// The state of the whole cluster.

/** Link to the pages of some members. They open in new tabs, because this tab has the token. */
function showLinks(members) {
  const list = find("member-pages");
  const labels = members.map(({ name, client_address: address }) => `${name} at ${address}`);
  if (list.textContent === labels.join("")) return; // a link that is replaced loses the focus
  list.replaceChildren(...members.map(({ client_address: address }, at) => {
    const link = make("a", "", labels[at]);
    link.href = `${location.protocol}//${address}/ui/`;
    link.target = "_blank";
    return make("li", "", link);
  }));
}

function showHealth({ health, verdict, summary, remarks, remedy, links = [] }, cluster) {
  find("health").dataset.health = health;
  write(find("verdict"), verdict);
  write(find("summary"), summary);
  write(find("remedy"), remedy ? `What to do: ${remedy}` : "");
  showLinks(links);
  const list = find("remarks");
  remarks = remarks.map((each) => withNames(each, names));
  if ([...list.children].map((each) => each.textContent).join("\n") !== remarks.join("\n")) {
    list.replaceChildren(...remarks.map((each) => make("li", "", each)));
  }
  document.title = `${verdict} · ${cluster}`;
}

// The plots.

const plots = {
  commits: new Plot(find("commits"), { least: 10, fill: true, show: ([[, rate]]) => (rate == null ? "–" : number.format(Math.round(rate))) }),
  latency: new Plot(find("latency"), {
    least: 10,
    fill: true,
    show: (values) => durations([...values.values()]),
    scale: (ms) => (!ms ? "0" : ms < 1000 ? `${ms} ms` : `${ms / 1000} s`),
  }),
  lag: new Plot(find("lag"), {
    least: 100,
    show: (values, incomplete) => {
      const known = [...values.values()].filter((each) => each != null);
      return incomplete ? "unknown" : known.length ? number.format(Math.max(...known)) : "–";
    },
  }),
};
let history; // with which a stream starts, until it is plotted
let before; // the last sample of this stream
let offset = 0; // from the clock of the node that serves the stream to ours

function showPlots(state) {
  if (history) {
    before = undefined;
    offset = Date.now() / 1000 - state.seconds;
    history.forEach(plot);
    history = undefined;
  }
  plot(sampleOf(state));
}

/**
 * Plot what has happened since the last sample. A sample from a time without a leader has only its time, and leaves a gap.
 * So does a change of the leader, because only the counts of one leader can be subtracted.
 */
function plot(sample) {
  const { seconds, commit_index: commit, term, writes, lags = [] } = sample;
  if (before && seconds - before.seconds < MIN_RATE_SECONDS) return;
  const time = seconds + offset;
  const hasSameLeader = term !== undefined && term === before?.term;
  const rate = hasSameLeader ? Math.max(0, commit - before.commit_index) / (seconds - before.seconds) : null;
  plots.commits.add(time, new Map([["accent", rate]]));
  const counts = hasSameLeader ? writes.map((count, at) => count - before.writes[at]) : [];
  plots.latency.add(time, new Map([["accent", quantile(counts, 0.5)], ["tail", quantile(counts, 0.99)]]));
  plots.lag.add(time, new Map(lags.map(([id, entries]) => [colourOf(id), entries])), lags.some(([, entries]) => entries === null));
  before = sample;
}

// The members.

const rows = new Map();
const lastHeard = new Map(); // by member id: its status, and when it arrived

/** Cache each member's last status: after a failover, the new node may never have heard from one that is silent. */
function remember(member) {
  if (member.status) {
    lastHeard.set(member.id, { status: member.status, at: Date.now() - 1000 * member.age });
  } else if (member.silence && lastHeard.has(member.id)) {
    const { status, at } = lastHeard.get(member.id);
    Object.assign(member, { status, age: (Date.now() - at) / 1000 });
  }
}

function makeRow(id) {
  const part = (name, label) => {
    const cell = make("td", name);
    cell.setAttribute("role", "cell");
    if (label) cell.dataset.label = label;
    return cell;
  };
  const row = {
    element: make("tr"),
    name: make("strong"),
    address: make("span", "address"),
    role: make("span"),
    note: make("span", "note"),
    term: part("number term", "Term"),
    kept: make("i", "kept"),
    snapshot: make("i", "snapshot"),
    positions: make("span", "positions"),
    lag: part("number lag", "Lag"),
    disk: part("number disk", "Disk free"),
    version: part("number version", "App version"),
  };
  row.element.setAttribute("role", "row");
  const [who, role, log] = [part("who"), part("role"), part("log")];
  const swatch = make("i", `swatch ${colourOf(id)}`);
  who.append(swatch, make("span", "names", row.name, row.address));
  role.append(row.role, row.note);
  log.append(make("span", "track", row.kept, row.snapshot), row.positions);
  row.element.append(who, role, row.term, log, row.lag, row.disk, row.version);
  return row;
}

/** A member's role, as a short label. */
function roleOf(member, { quorums }) {
  if (member.data_lost) return "no data";
  if (isUnknown(member)) return "unknown";
  if (!responds(member)) return "silent";
  if (!quorums.length) return "waiting";
  return member.status.role === "follower" && !member.votes ? "learner" : member.status.role;
}

function showMembers(state) {
  const { members } = state;
  const logs = members.map((each) => each.status).filter((each) => each && each.last.index > each.purged);
  const lowest = Math.min(...logs.map((each) => each.purged));
  const highest = Math.max(...logs.map((each) => each.last.index));
  const place = (index) => `${(100 * (index - lowest)) / Math.max(1, highest - lowest)}%`;
  const lag = lags(members);
  const versionLabel = members.some((each) => each.status?.release) ? "Release" : "App version";
  write(find("version-label"), versionLabel);
  for (const member of members) {
    const row = rows.get(member.id) ?? makeRow(member.id);
    rows.set(member.id, row);
    const status = member.data_lost ? null : member.status;
    const present = responds(member);
    row.element.dataset.state = present ? status.role : "silent";
    write(row.name, member.name);
    write(row.address, member.client_address || member.peer_address);
    const role = roleOf(member, state);
    write(row.role, role);
    row.role.className = `badge ${member.silence ? "silent" : role}`;
    write(row.note, present || member.data_lost ? "" : since(member));
    row.note.title = member.silence ?? "";
    write(row.term, status ? number.format(status.term) : "–");
    const lacks = lag.get(member.id);
    write(row.lag, lacks === undefined ? "–" : lacks === null ? "?" : number.format(lacks));
    write(row.disk, status?.needed_bytes ? bytes(status.free_bytes ?? 0) : "–");
    row.disk.classList.toggle("full", Boolean(status?.full));
    const release = status?.release;
    write(row.version, release ? describeRelease(release) : status ? String(status.application_version) : "–");
    row.version.dataset.label = versionLabel;
    row.version.title = release?.id ?? "";
    row.kept.hidden = !logs.includes(status);
    row.snapshot.hidden = !status?.snapshot;
    if (status) {
      row.kept.style.left = place(status.purged);
      row.kept.style.width = `calc(${place(status.last.index)} - ${place(status.purged)})`;
      row.snapshot.style.left = place(Math.max(lowest, status.snapshot?.index ?? 0));
      const snapshot = status.snapshot ? `snapshot ${number.format(status.snapshot.index)}` : "no snapshot";
      write(row.positions, status.last.index ? `entry ${number.format(status.last.index)} · ${snapshot}` : "empty");
    } else {
      write(row.positions, member.data_lost ? "empty" : "unknown");
    }
  }
  for (const id of rows.keys()) if (!members.some((each) => each.id === id)) rows.delete(id);
  const elements = members.map((each) => rows.get(each.id).element);
  const body = find("members");
  if (elements.length !== body.children.length || elements.some((each, at) => each !== body.children[at])) {
    body.replaceChildren(...elements);
  }
}

function describeRelease(release) {
  const name = String(release.number ?? "new");
  if (release.failure) return `${name}, failed`;
  if (release.is_migrating) return `${name}, migrating for ${Math.round(release.migration_seconds ?? 0)} s`;
  if (release.probation_seconds != null) return `${name}, on probation for ${Math.ceil(release.probation_seconds)} s`;
  return release.is_on_probation ? `${name}, on probation` : name;
}

function since({ age, silence }) {
  if (age == null) return silence ? "has not responded" : "";
  return `for ${period(age)}`;
}

// The application, as the node that serves the stream has it.

/** How far a deploy has come, as a field; none if all members run the version at which the cluster works. */
function deployOf(members) {
  const known = members.map((each) => each.status).filter((each) => each?.applied_version);
  const newest = Math.max(...known.map((each) => each.application_version));
  const count = (field) => `${known.filter((each) => each[field] === newest).length} of ${members.length}`;
  if (known.every((each) => each.applied_version === newest)) return [];
  const isRisen = known.some((each) => each.cluster_version === newest);
  return [[`version ${newest}`, isRisen ? `applied at ${count("applied_version")}` : `deployed at ${count("application_version")}`]];
}

/** The migrations of a class that have not run, as fields. The error of one that has failed is among the problems. */
function migrationsOf(members) {
  return members.filter(responds).flatMap(({ name, status: { release } }) => {
    if (!release?.pending) return [];
    const state = release.unfit ? "failed" : release.is_migrating ? "running" : "pending";
    return [[`migrations ${state} at ${name}`, release.pending.join(", ")]];
  });
}

let counted = {}; // the methods in the last state that a rate was taken from, and which node had them when

/** Fills a table that has a row for each method. Usually its last column counts failures. */
function fillMethods(table, rows, hasFailures = true) {
  const labels = [...table.tHead.rows[0].cells].map((each) => each.textContent);
  const made = rows.map((texts) => {
    const cells = texts.map((text, at) => {
      const cell = make("td", at ? "number" : "method", text);
      cell.setAttribute("role", "cell");
      cell.dataset.label = labels[at];
      return cell;
    });
    cells.at(-1).classList.toggle("failed", hasFailures && texts.at(-1) !== number.format(0));
    const row = make("tr", "", ...cells);
    row.setAttribute("role", "row");
    return row;
  });
  table.hidden = !rows.length;
  table.tBodies[0].replaceChildren(...made);
}

function showMethods(methods, node, seconds) {
  const elapsed = seconds - counted.seconds;
  if (counted.node === node && elapsed < MIN_RATE_SECONDS) return;
  const earlier = counted.node === node ? counted.methods : undefined;
  counted = { methods, node, seconds };
  const rows = Object.keys(methods).filter((name) => !name.startsWith("_zconsensus_")).sort().map((name) => {
    const { calls = 0, seconds: total = 0, refused = 0, failed = 0 } = methods[name];
    const rate = earlier ? number.format(Math.round(Math.max(0, calls - (earlier[name]?.calls ?? 0)) / elapsed)) : "–";
    const mean = !calls || !total ? "–" : total / calls < 0.001 ? `${Math.round((1e6 * total) / calls)} µs` : durations([(1000 * total) / calls]);
    return [name, rate, mean, ...[calls, refused, failed].map(number.format)];
  });
  fillMethods(find("methods"), rows);
  write(find("counted-since"), rows.length ? `${names.get(node)} counts these calls since its start.` : "");
  const live = Object.keys(methods).sort().filter((name) => methods[name].live_queries || methods[name].evaluations).map((name) => {
    const { live_queries: waiting = 0, evaluations = 0, unchanged = 0 } = methods[name];
    return [name, ...[waiting, evaluations, unchanged].map(number.format)];
  });
  fillMethods(find("live-queries"), live, false);
  const failures = Object.entries(methods).filter(([, each]) => each.failed);
  const [name, last] = failures.sort(([, a], [, b]) => b.failed_at_ms - a.failed_at_ms)[0] ?? [];
  const exception = last && [last.exception, last.text].filter(Boolean).join(": ");
  write(find("last-failure"), last ? `Last failure at ${clock.format(last.failed_at_ms)}, in ${name}: ${exception}` : "");
}

/** Only the leader knows which tasks are running, and the present cluster time. */
function showTasks(tasks, isLeader) {
  const sorted = Object.entries(tasks).sort(([a], [b]) => a.localeCompare(b));
  const rows = sorted.map(([name, { waiting = 0, running = 0, failing = 0, oldest_seconds: age = 0 }]) => {
    return [name, number.format(waiting), isLeader ? number.format(running) : "–", period(age), number.format(failing)];
  });
  fillMethods(find("tasks"), rows);
  const errors = sorted.filter(([, each]) => each.failing).map(([name, { exception, text }]) => `Last error of ${name}: ${[exception, text].filter(Boolean).join(": ")}`);
  write(find("task-errors"), errors.join("\n"));
}

let dataBrowser;

function showApplication({ application_status: added = {}, node, members, seconds }) {
  const { methods = {}, tasks = {}, role, pending_timers, waiting_queries, state_bytes } = members.find((each) => each.id === node)?.status ?? {};
  const ofClass = state_bytes == null ? {} : { pending_timers, waiting_queries, state_bytes };
  const fields = [...deployOf(members), ...migrationsOf(members), ...Object.entries({ ...ofClass, ...added })]
    .flatMap(([name, value]) => (value?.constructor === Object ? Object.entries(value) : [[name, value]]))
    .filter(([, value]) => typeof value !== "object");
  showMethods(methods, node, seconds);
  showTasks(tasks, role === "leader");
  // Only replicated classes have this field, and a script that shows their data.
  if (state_bytes != null) dataBrowser ??= import("../v1/fields/browser.js");
  const list = find("application-fields");
  find("application-status").hidden = !fields.length && find("methods").hidden;
  list.hidden = !fields.length;
  write(find("application-title"), `Application at ${names.get(node)}`);
  if (list.children.length !== fields.length) {
    list.replaceChildren(...fields.map(() => make("div", "", make("dt"), make("dd", "value"))));
  }
  fields.forEach(([name, value], position) => {
    const [title, text] = list.children[position].children;
    const format = name.endsWith("_bytes") ? bytes : number.format;
    write(title, name.replace(/_bytes$/, "").replaceAll("_", " ").replace(/^./, (first) => first.toUpperCase()));
    write(text, typeof value === "number" ? format(value) : String(value));
  });
}

// The events.

let events = [];

function addEvents(news) {
  for (const { node, at_ms: at, level, text } of news) {
    // A persistent problem is logged repeatedly: show only its latest occurrence.
    const repeats = (each) => each.nodes.has(node) || Math.abs(each.at - at) < SAME_EVENT_MS;
    const same = events.find((each) => each.text === text && repeats(each));
    if (same) {
      same.at = Math.max(same.at, at);
      same.nodes.add(node);
    } else {
      events.push({ at, level, text, nodes: new Set([node]) });
    }
  }
  events = events.sort((a, b) => b.at - a.at).slice(0, MAX_EVENTS);
}

function showEvents() {
  const more = find("more-events");
  const open = more.getAttribute("aria-expanded") === "true";
  const shown = open ? events : events.slice(0, FIRST_EVENTS);
  more.hidden = events.length <= FIRST_EVENTS;
  write(more, open ? "Show fewer" : `Show all ${events.length}`);
  const items = shown.map(({ at, level, text, nodes }) => {
    const time = make("time", "", clock.format(at));
    time.dateTime = new Date(at).toISOString();
    const who = [...nodes].sort((a, b) => a - b).map((id) => names.get(id) ?? `node-${id}`);
    const by = who.length > 2 && who.length >= names.size ? "all members" : who.join(", ");
    const author = make("span", "by", by);
    author.title = by;
    return make("li", level, time, author, make("span", "text", withNames(text, names)));
  });
  find("events").replaceChildren(...items);
  find("no-events").hidden = items.length > 0;
}

find("more-events").addEventListener("click", () => {
  const more = find("more-events");
  more.setAttribute("aria-expanded", more.getAttribute("aria-expanded") !== "true");
  showEvents();
});

// The stream.

let shownAt; // when the last state arrived

/** Say how old the figures are, unless they are live. */
function showAge() {
  const isOld = shownAt !== undefined && document.body.dataset.live === "no";
  find("age").hidden = !isOld;
  if (isOld) write(find("age"), `These figures are from ${clock.format(shownAt)}, ${period((Date.now() - shownAt) / 1000)} ago.`);
}

setInterval(showAge, 1000);

/** Withdraw the verdict, also from the tab's title. It must not outlast what is known. */
function showUnknown(source, verdict, summary = "", links = []) {
  document.body.dataset.live = "no";
  find("health").hidden = false;
  write(find("source-text"), source);
  showHealth({ health: "unknown", verdict, summary, remarks: [], links }, find("cluster").textContent);
  showAge();
}

const retry = follow({
  message(event, data) {
    if (event === "history") {
      history = data; // the members and the node's clock come with the first state
      return;
    }
    if (event === "events") {
      addEvents(data);
      showEvents();
      return;
    }
    for (const { id, name } of data.members) {
      names.set(id, name);
      colourOf(id); // in the order of the table
    }
    data.members.forEach(remember);
    find("details").hidden = false; // first, because plots measure their container
    write(find("cluster"), data.cluster);
    const own = data.members.find((each) => each.id === data.node)?.status;
    const version = own?.release ? `release ${own.release.leading ?? "–"}` : `version ${own?.cluster_version}`;
    if (own) write(find("application"), `${own.application}, ${version}`);
    showHealth(judge(data), data.cluster);
    find("plots").hidden = !data.members.some((each) => each.votes); // a node alone has nothing to plot
    showPlots(data);
    showMembers(data);
    showApplication(data);
  },
  live(address) {
    hideForm();
    find("health").hidden = false;
    document.body.dataset.live = "yes";
    shownAt = Date.now();
    showAge();
    write(find("source-text"), `Live from ${address}`);
  },
  late(address) {
    showUnknown("Trying to connect", "Reconnecting", `${address} has stopped sending. What this page shows may be out of date.`);
  },
  switching(address) {
    showUnknown("Trying to connect", "Reconnecting", `The page switches to ${address}, which reaches more of the cluster.`);
  },
  lost({ reason, isTokenRefused, hasAskedAll, others }) {
    endAttempt(isTokenRefused);
    // A script cannot tell a certificate that the browser refuses from a node that is down.
    const mayDistrust = location.protocol === "https:" && others.length > 0;
    if (mayDistrust && !reason) {
      const summary = `${location.host} does not respond, and this browser may not trust the certificates of the other members. ` +
        "They may still work: open the page of one, and accept its certificate. This page then reconnects.";
      showUnknown("Trying to connect", "Not connected", summary, others);
      return;
    }
    let cause = `${location.host} does not respond. Other members may still work, but this page cannot ask them`;
    if (reason) cause = reason[0].toUpperCase() + reason.slice(1);
    else if (hasAskedAll) cause = "No member responds to this browser";
    showUnknown("Trying to connect", "Not connected", `${cause}. The page reconnects as soon as possible.`);
  },
  removed(addresses) {
    const summary = `The others serve only the pages of members. Open the page at ${addresses.join(" or ")}.`;
    showUnknown("Not connected", "This node was removed", summary);
  },
  replaced() {
    location.reload(); // the events, the plots and the members' names are all those of the former cluster
  },
  paused() {
    showUnknown("Paused", "Paused");
  },
  login() {
    showUnknown("Waiting for a token", "Token needed");
    find("health").hidden = true;
    askForToken();
  },
});

onToken(retry);
