// Record browser: searches by stream, key and text, pages in both directions, or follows the tail.
//
// The address holds the whole view: the search, the edge of the page (`before` or `after`), the open records and the format.

import { getJson, href, route } from "./api.js";
import { $, counted, messages, number } from "./dom.js";
import { detailsRow, summaryRow, timeText } from "./record_rows.js";

// Each request reads a limited part of the log. After this many, the user decides whether to go on.
const REQUESTS_PER_PAGE_MAX = 8;
const FIELDS = { stream: "filter-stream", key: "filter-key", text: "filter-text" };
const SELECTS = { view: "view", count: "page-size" };
const POSITION = /^(oldest|[0-9][0-9,]*(\.[0-9]+)?)$/;
const DATE = /^[0-9]{4}-[0-9]{2}-[0-9]{2}/;

// The records shown, oldest first, and the range of the log that was searched for them.
let page = null;
let query = {};
let search = null;
let cluster = null;
let followedTail = null;
let expanded = new Set();

const pageSize = () => Number($("page-size").value);
const isNewestFirst = () => !query.from;
const hasFailed = (answer) => Boolean(answer.error) && !answer.skipped;

// Return a date and time in UTC, and other text as it is. Like the rows, a time without a zone is in the browser's zone.
function withZone(text) {
  const date = new Date(text.replace(" ", "T").replace(/^.{10}$/, "$&T00:00").replace(/T[0-9]{2}$/, "$&:00"));
  return DATE.test(text) && !Number.isNaN(date.getTime()) ? date.toISOString() : text;
}

async function ask(place, count) {
  // The console would read any other time in its own zone.
  if (place.time && !/^-|Z$/.test(place.time)) {
    return { error: `"${place.time}" is not an offset or a time: expected a value like 1,000, 17.3, -5m or 2026-05-01 12:00.` };
  }
  const { stream = "", key = "", text = "", raw = "", queue = "" } = query;
  return getJson("records", { stream, key, text, raw, queue, count, ...place });
}

// Change the address without starting a search.
function remember(changes, method = "replaceState") {
  query = { ...query, open: [...expanded].join(" "), ...changes };
  history[method](null, "", href("records", query));
}

// Join two answers for adjacent ranges.
function joined(older, newer) {
  const { start, start_offset, has_older } = older;
  return {
    ...newer, start, start_offset, has_older, note: "", records: [...older.records, ...newer.records],
    skipped: older.skipped + newer.skipped, error: older.error ?? newer.error,
  };
}

// Replace the page with one that starts at `place`. A later search, or the stop button, ends this one.
// Until a record is found, the adjacent page `kept` stays, and only its range grows.
async function load(place, isBackwards, kept = null) {
  const extend = (known, next) => (!known ? next : isBackwards ? joined(next, known) : joined(known, next));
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
    found = extend(found, answer);
    if (kept && found.records.length) {
      kept = null;
      expanded.clear();
      remember({ before: place.before && found.end, after: place.from && found.start }, "pushState");
    }
    page = extend(kept, found);
    const isDone = found.records.length >= pageSize() || !(isBackwards ? answer.has_older : answer.has_newer);
    if (isDone || hasFailed(answer) || requests === REQUESTS_PER_PAGE_MAX) {
      page.resume = isDone ? 0 : isBackwards ? -1 : 1;
      page.note = kept && isDone ? ` There are no ${isBackwards ? "older" : "newer"} ones.` : "";
      search = null;
      draw();
      return;
    }
    draw();
    place = isBackwards ? { before: answer.start } : { from: answer.end };
  }
}

// Called with each new state. Only the offsets after the page are searched.
export async function refresh(state) {
  const isNewCluster = cluster !== null && cluster !== state.cluster;
  cluster = state.cluster;
  if (isNewCluster) {
    start();
  }
  const before = page && !hasFailed(page) ? page : null;
  if (route().view !== "records" || !$("live").checked || search || document.hidden || (before && state.tail === followedTail)) {
    return;
  }
  const own = search = { isQuiet: true };
  const answer = await ask(before ? { until: before.end } : {}, pageSize());
  if (search !== own) {
    return;
  }
  search = null;
  if (!$("live").checked) {
    return;
  }
  if (hasFailed(answer)) {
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
    const what = query.queue ? `${counted(page.records.length, "dead letter")} of queue ${query.queue}, not yet replayed,`
      : counted(page.records.length, "record");
    return `${what} in ${range}, ${isNewestFirst() ? "newest" : "oldest"} first.${page.note ?? ""}`;
  }
  if (page.error) {
    return "The records could not be read.";
  }
  if (!page.tail) {
    return "Nothing has been appended yet.";
  }
  if (page.has_older || page.has_newer) {
    return page.start === page.end ? "No records here." : `No ${isFiltered ? "matching " : ""}records in ${range}.`;
  }
  if (query.queue && !query.key && !query.text) {
    return `This stream has no dead letters of queue ${query.queue} left to replay.`;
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
    failure: (each) => each.failure !== null,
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
  remember({});
}

// Start the search that the address describes.
function start() {
  if (route().view !== "records") {
    search = null;
    return;
  }
  query = route().query;
  const from = withZone(query.from ?? "");
  Object.entries(FIELDS).forEach(([name, id]) => { $(id).value = query[name] ?? ""; });
  Object.entries(SELECTS).forEach(([name, id]) => {
    $(id).selectedIndex = Math.max(0, [...$(id).options].findIndex((each) => each.value === query[name]));
  });
  $("place").value = DATE.test(from) && from.endsWith("Z") ? timeText(from) : from;
  $("raw").checked = query.raw === "true";
  // Following the tail would not remove the dead letters that are replayed.
  $("live").disabled = Boolean(query.queue);
  $("live").checked = !(from || query.before || query.after || query.queue);
  page = followedTail = null;
  expanded = new Set(query.open?.split(" "));
  draw();
  const first = query.after ?? from;
  const isBackwards = Boolean(query.before) || !first;
  load(isBackwards ? { before: query.before ?? "" } : POSITION.test(first) ? { from: first } : { time: first }, isBackwards);
}

function submit(changes = {}) {
  const fields = Object.fromEntries(Object.entries(FIELDS).map(([name, id]) => [name, $(id).value]));
  const [stream, from] = [fields.stream.trim(), withZone($("place").value.trim().replace(/^newest$/, ""))];
  const { view, count, queue } = query;
  const before = location.hash;
  location.hash = href("records", {
    ...fields, stream, from, raw: $("raw").checked && "true", view, count, queue: stream === query.stream && queue, ...changes,
  });
  if (location.hash === before) {
    start();
  }
}

// Stop following the tail, and tie the address to the page that is shown.
function pause() {
  $("live").checked = false;
  $("newer").disabled = !page;
  if (page && !hasFailed(page) && !query.before && !query.after) {
    remember(isNewestFirst() ? { before: page.end } : { after: page.start });
  }
}

export function turn(direction) {
  if (page && !$(direction < 0 ? "older" : "newer").disabled) {
    pause();
    load(direction < 0 ? { before: page.start } : { from: page.end }, direction < 0, hasFailed(page) ? { ...page, error: undefined } : page);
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
$("page-size").addEventListener("change", () => {
  remember({ count: $("page-size").value });
  start();
});
$("view").addEventListener("change", () => {
  remember({ view: $("view").value });
  draw();
});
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
