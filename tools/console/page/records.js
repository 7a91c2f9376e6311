// Record browser: searches by stream, key and text, pages in both directions, or follows the tail.

import { getJson, href, route } from "./api.js";
import { $, counted, messages, number } from "./dom.js";
import { detailsRow, summaryRow } from "./record_rows.js";

// Each request reads a limited part of the log. After this many, the user decides whether to go on.
const REQUESTS_PER_PAGE_MAX = 8;
const FIELDS = { stream: "filter-stream", key: "filter-key", text: "filter-text", from: "place" };

// The records shown, oldest first, and the range of the log that was searched for them.
let page = null;
let query = {};
let search = null;
let cluster = null;
let followedTail = null;
const expanded = new Set();

const pageSize = () => Number($("page-size").value);
const isNewestFirst = () => !query.from;

function ask(place, count) {
  const { stream = "", key = "", text = "", raw = "" } = query;
  return getJson("records", { stream, key, text, raw, count, ...place });
}

// Join two answers for adjacent ranges.
function joined(older, newer) {
  const { start, start_offset, has_older } = older;
  return {
    ...newer, start, start_offset, has_older, records: [...older.records, ...newer.records],
    skipped: older.skipped + newer.skipped, error: older.error ?? newer.error,
  };
}

// Replace the page with one that starts at `place`. A later search, or the stop button, ends this one.
async function load(place, isBackwards) {
  const own = search = {};
  let found = null;
  drawStatus();
  for (let requests = 1; ; requests += 1) {
    const answer = await ask(place, pageSize() - (found?.records.length ?? 0));
    if (search !== own) {
      return;
    }
    if (!answer.records) {
      search = null;
      drawStatus(answer.error);
      return;
    }
    page = found = !found ? answer : isBackwards ? joined(answer, found) : joined(found, answer);
    const isDone = found.records.length >= pageSize() || !(isBackwards ? answer.has_older : answer.has_newer);
    if (isDone || (answer.error && !answer.skipped) || requests === REQUESTS_PER_PAGE_MAX) {
      page.resume = isDone ? 0 : isBackwards ? -1 : 1;
      search = null;
      draw();
      return;
    }
    draw();
    place = isBackwards ? { before: answer.start } : { from: answer.end };
  }
}

// Called on each state event. Only the offsets after the page are searched.
export async function refresh(state) {
  const isNewCluster = cluster !== null && cluster !== state.cluster;
  cluster = state.cluster;
  if (isNewCluster) {
    start();
  }
  if (route().view !== "records" || !$("live").checked || search || document.hidden || (page && state.tail === followedTail)) {
    return;
  }
  const own = search = { isQuiet: true };
  const before = page;
  const answer = await ask(before ? { until: before.end } : {}, pageSize());
  if (search !== own) {
    return;
  }
  search = null;
  if (!$("live").checked) {
    return;
  }
  if (!answer.records || (answer.error && !answer.skipped)) {
    drawStatus(answer.error);
    return;
  }
  followedTail = state.tail;
  const isAdjacent = before?.end === answer.start;
  page = isAdjacent ? { ...joined(before, answer), resume: before.resume }
    : { ...answer, resume: answer.has_older && answer.records.length < pageSize() ? -1 : 0 };
  if (page.records.length > pageSize()) {
    const records = page.records.slice(-pageSize());
    page = { ...answer, records, start: records[0].position, start_offset: records[0].offset, has_older: true, resume: 0 };
  }
  isAdjacent && !answer.records.length ? drawStatus() : draw();
}

function summary() {
  const isFiltered = query.stream || query.key || query.text;
  const last = page.end.endsWith(".0") ? page.end_offset - 1 : page.end_offset;
  const range = `offsets ${number(page.start_offset)} to ${number(last)}`;
  if (page.records.length) {
    return `${counted(page.records.length, "record")} in ${range}, ${isNewestFirst() ? "newest" : "oldest"} first.`;
  }
  if (!page.tail) {
    return "Nothing has been appended yet.";
  }
  if (page.has_older || page.has_newer) {
    return page.start === page.end ? "No records here." : `No ${isFiltered ? "matching " : ""}records in ${range}.`;
  }
  return isFiltered ? "No record in the log matches." : "The log holds no records.";
}

function drawStatus(error = page?.error) {
  const isSearching = search !== null && !search.isQuiet;
  const skipped = error === page?.error && page?.skipped ? `Skipped ${counted(page.skipped, "unreadable offset")}: ` : "";
  messages($("records-problems"), error ? [`${skipped}${error}`] : [], []);
  $("records-message").textContent = `${page ? summary() : ""}${isSearching ? " Searching…" : ""}`;
  $("stop").hidden = !isSearching;
  $("resume").hidden = isSearching || !page?.resume;
  $("older").disabled = !page?.has_older;
  $("newer").disabled = !page || $("live").checked;
}

function draw() {
  const records = page?.records ?? [];
  $("records").hidden = !records.length;
  for (const [name, has] of Object.entries({
    stream: (each) => each.stream !== null && !query.stream, key: (each) => each.key !== null, headers: (each) => each.header_count,
  })) {
    $("records").classList.toggle(`no-${name}`, !records.some(has));
  }
  $("records").tBodies[0].replaceChildren(...(isNewestFirst() ? [...records].reverse() : records).flatMap((each) => {
    const first = summaryRow(each, $("view").value, query);
    first.querySelector("button").ariaExpanded = String(expanded.has(each.position));
    return expanded.has(each.position) ? [first, detailsRow(each, $("view").value, query)] : [first];
  }));
  drawStatus();
}

function toggle(first) {
  const position = first.dataset.position;
  if (expanded.delete(position)) {
    first.nextElementSibling.remove();
  } else {
    expanded.add(position);
    first.after(detailsRow(page.records.find((each) => each.position === position), $("view").value, query));
  }
  first.querySelector("button").ariaExpanded = String(expanded.has(position));
}

// Start the search that the address describes.
function start() {
  if (route().view !== "records") {
    search = null;
    return;
  }
  query = route().query;
  Object.entries(FIELDS).forEach(([name, id]) => { $(id).value = query[name] ?? ""; });
  $("raw").checked = query.raw === "true";
  $("live").checked = !query.from;
  page = followedTail = null;
  expanded.clear();
  draw();
  const isPosition = /^(oldest|[0-9]+(\.[0-9]+)?)$/.test(query.from);
  load(!query.from ? {} : isPosition ? { from: query.from } : { time: query.from }, !query.from);
}

function submit(changes = {}) {
  const fields = Object.fromEntries(Object.entries(FIELDS).map(([name, id]) => [name, $(id).value]));
  const from = fields.from.trim().replace(/^newest$/, "");
  const before = location.hash;
  location.hash = href("records", { ...fields, stream: fields.stream.trim(), from, raw: $("raw").checked && "true", ...changes });
  if (location.hash === before) {
    start();
  }
}

function pause() {
  $("live").checked = false;
  $("newer").disabled = !page;
}

export function turn(direction) {
  if (page && !$(direction < 0 ? "older" : "newer").disabled) {
    pause();
    load(direction < 0 ? { before: page.start } : { from: page.end }, direction < 0);
  }
}

$("find").addEventListener("submit", (event) => {
  event.preventDefault();
  submit();
});
$("oldest").addEventListener("click", () => submit({ from: "oldest" }));
$("newest").addEventListener("click", () => submit({ from: "" }));
$("older").addEventListener("click", () => turn(-1));
$("newer").addEventListener("click", () => turn(1));
$("resume").addEventListener("click", () => turn(page.resume));
$("stop").addEventListener("click", () => {
  search = null;
  pause();
  drawStatus();
});
$("raw").addEventListener("change", () => submit());
$("page-size").addEventListener("change", () => submit());
$("view").addEventListener("change", draw);
$("live").addEventListener("change", () => ($("live").checked ? submit({ from: "" }) : pause()));
// New records would move the rows under the pointer, and end a selection.
$("records").addEventListener("pointerdown", pause);
$("records").addEventListener("focusin", pause);
$("records").addEventListener("click", ({ target }) => {
  const first = target.closest("tr[data-position]");
  if (first && !target.closest("a") && (target.matches("button") || getSelection().isCollapsed)) {
    pause();
    toggle(first);
  }
});
addEventListener("hashchange", start);
start();
