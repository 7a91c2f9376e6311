// Kafka gateways and topics. Clicking a name expands its partitions.

import { $, box, cell, counted, el, number, perSecond, put, row, size } from "./dom.js";

const opened = new Set();
let last = null;

export function showKafka(kafka) {
  $("kafka").hidden = !kafka;
  if (!kafka) {
    return;
  }
  $("kafka-message").textContent = kafka.problem ? `Not up to date: ${kafka.problem}.`
    : !kafka.gateways.some((each) => each.up) ? "No gateway is running: corfu gateway kafka starts one."
    : kafka.leaderless ? `No gateway leads ${counted(kafka.leaderless, "partition")}.` : "";
  if (!kafka.problem) {
    last = kafka;
    draw();
  }
}

function draw() {
  put($("gateways"), ...last.gateways.map((each) => box(each.up ? "" : "bad", `gateway ${each.id}`,
    each.up ? "up" : "down", each.address, each.address,
    each.up ? `${counted(each.partitions, "partition")}, ${counted(each.groups, "group")}` : "")));
  fill("topics", last.topics, (each) => [
    cell(number(each.partition_count), "count"), cell(number(each.offsets), "count"),
    cell(each.records_s === null ? "" : perSecond(each.records_s), "count"), cell(each.compacted ? "compacted" : ""),
  ], (each) => `${each.partition}: ends at ${number(each.end)}, ${each.leader === null ? "no leader" : `gateway ${each.leader}`}`);
  $("kafka-unlisted").textContent = last.topic_count > last.topics.length ? `Showing the busiest of ${number(last.topic_count)} topics.` : "";
  $("key-usage").hidden = !last.keys.length;
  put($("key-usage").tBodies[0], ...last.keys.map((each) => row(cell(each.name, "wraps"), ...[
    size(each.produced_bytes), size(each.fetched_bytes), throttled(each.produce_throttled_ms),
    throttled(each.fetch_throttled_ms), number(each.denials),
  ].map((text) => cell(text, "count")))));
}

function throttled(ms) {
  return ms ? `${number(Math.ceil(ms / 1000))} s` : "";
}

function fill(table, all, cells, partitionText) {
  $(table).hidden = !all.length;
  put($(table).tBodies[0], ...all.flatMap((each) => {
    const id = `${table}:${encodeURIComponent(each.name)}`;
    const button = el("button", { id, className: "expands", textContent: each.name, ariaExpanded: String(opened.has(id)) });
    const first = row(el("td", { className: "wraps" }, button), ...cells(each));
    if (!opened.has(id)) {
      return [first];
    }
    const more = each.partition_count - each.partitions.length;
    const texts = [...each.partitions.map(partitionText), ...(more ? [`and ${number(more)} more`] : [])];
    return [first, row(el("td", { colSpan: first.cells.length },
      el("ul", {}, ...texts.map((textContent) => el("li", { textContent })))))];
  }));
}

$("kafka").addEventListener("click", ({ target }) => {
  if (target.matches("button")) {
    if (!opened.delete(target.id)) {
      opened.add(target.id);
    }
    draw();
  }
});
