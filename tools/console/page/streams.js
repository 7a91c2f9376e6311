// The list of streams with their sizes and rates, and the summary of the stream whose records are shown.

import { getJson, href, poll, route } from "./api.js";
import { $, counted, el, link, messages, number, perSecond, put, size, tiles, visible } from "./dom.js";
import { groupsOf, onGroups } from "./groups.js";
import { sortableTable } from "./table.js";

const GROUP_LINKS_MAX = 3;

let report = null;
let error = null;
let largest = 0;

// More than three digits of an estimate would suggest a precision that it does not have.
const figure = (value, isEstimate, text) => (value === null ? "unknown"
  : isEstimate ? `~${text(Number(value.toPrecision(3)))}` : text(value));
const bytesRate = (value) => `${size(value)}/s`;
const FIGURES = {
  "records": (each) => figure(each.records, each.records_estimated, number),
  "size": (each) => figure(each.bytes, each.estimated, size),
  "records/s": (each) => figure(each.records_s, each.rate_estimated, perSecond),
  "throughput": (each) => figure(each.bytes_s, each.rate_estimated, bytesRate),
};

function groupLinks(name, most) {
  const groups = groupsOf(name);
  const links = groups.slice(0, most).map((each) =>
    el("a", { className: "tag", href: href("groups", { name: each.name, kind: each.kind }) }, visible(each.name)));
  return groups.length > most ? [...links, `and ${groups.length - most} more`] : links;
}

export const figureColumn = (title, field, more = () => []) =>
  ({ title, isNumber: true, sortKey: (each) => each[field], cell: (each) => [FIGURES[title](each), ...more(each)] });

const showTable = sortableTable("streams", [
  { title: "stream", sortKey: (each) => each.name, cell: (each) => [link(each.name, href("records", { stream: each.name }))] },
  figureColumn("records", "records"),
  figureColumn("size", "bytes", (each) => [el("progress", { max: largest || 1, value: each.bytes ?? 0, ariaHidden: "true" })]),
  figureColumn("records/s", "records_s"),
  figureColumn("throughput", "bytes_s"),
  { title: "partitions", isNumber: true, sortKey: (each) => each.partitions, cell: (each) => (each.partitions ? [number(each.partitions)] : []) },
  { title: "groups", sortKey: (each) => -groupsOf(each.name).length, cell: (each) => groupLinks(each.name, GROUP_LINKS_MAX) },
]);

function total(streams) {
  const sum = (field) => (streams.some((each) => each[field] === null) ? null : streams.reduce((all, each) => all + each[field], 0));
  return {
    ...Object.fromEntries(["records", "bytes", "records_s", "bytes_s"].map((field) => [field, sum(field)])),
    estimated: streams.some((each) => each.estimated),
    records_estimated: streams.some((each) => each.records_estimated),
    rate_estimated: streams.some((each) => each.rate_estimated),
  };
}

const figuresOf = (stream) => Object.fromEntries(Object.entries(FIGURES).map(([title, text]) => [title, text(stream)]));

function drawList() {
  const problems = error ? [`Not up to date: ${error}`] : report?.problems ?? [];
  if (!report) {
    messages($("streams-messages"), problems, error ? [] : ["Reading the indexes…"]);
    return;
  }
  const { streams, no_stream: rest } = report;
  largest = Math.max(0, ...streams.map((each) => each.bytes ?? 0));
  tiles($("streams-totals"), { streams: number(streams.length), ...figuresOf(total(streams)) });
  showTable(streams);
  messages($("streams-messages"), problems, [
    ...(streams.length ? [] : ["There is no stream yet. `corfu stream create NAME` creates one."]),
    ...(rest.records ? [`The log also holds ${rest.estimated ? "about " : ""}${counted(rest.records, "record")} (${size(rest.bytes)}) without a stream.`] : []),
    ...report.notes,
  ]);
}

function drawSummary() {
  const name = route().query.stream;
  const stream = report?.streams.find((each) => each.name === name);
  $("stream-summary").hidden = !stream;
  if (stream) {
    const groups = groupLinks(name, 2 * GROUP_LINKS_MAX);
    $("stream-name").textContent = name;
    messages($("stream-messages"), error ? [`Not up to date: ${error}`] : report.problems, stream.estimated ? report.notes : []);
    tiles($("stream-figures"), {
      ...figuresOf(stream),
      ...(stream.partitions ? { partitions: number(stream.partitions) } : {}),
      groups: groups.length ? el("span", {}, ...groups) : "none",
    });
  }
}

function draw() {
  drawList();
  drawSummary();
}

export function suggestStreams(names) {
  put($("stream-names"), ...names.map((value) => el("option", { value })));
}

onGroups(draw);
addEventListener("hashchange", drawSummary);
draw();
poll(({ view, query }) => view === "streams" || (view === "records" && query.stream), async () => {
  const answer = await getJson("streams");
  error = answer.error;
  report = error ? report : answer;
  draw();
});
