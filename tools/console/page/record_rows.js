// Table rows of one record: its summary, and its details when it is expanded.

import { href, request } from "./api.js";
import { cell, el, fragment, link, number, plainTable, row, size, visible, when } from "./dom.js";
import { decode, fromBase64, headerText, labelText, render } from "./values.js";

const PREVIEW_BYTES = 1024;
const LOADED_BYTES_MAX = 256 << 10;
const COLUMNS = 8;

const dim = (textContent) => el("span", { className: "dim", textContent });
const headerValue = (header) => (header.value === null ? dim("null") : visible(headerText(header)));

export function timeText(iso) {
  const date = new Date(iso ?? NaN);
  return Number.isNaN(date.getTime()) ? "invalid" : `${when(date)}.${String(date.getMilliseconds()).padStart(3, "0")}`;
}

function valueNodes(record, bytes, view, isExpanded) {
  if (record.holds) {
    const shown = record.first.map((each) =>
      fragment([isExpanded ? "\n" : " ", ...render(fromBase64(each), view, { isTruncated: true, isExpanded })]));
    return [dim(`Kafka batch of ${number(record.holds)}, starting with:`), ...shown];
  }
  if (!record.bytes) {
    return [dim(record.is_null ? "null" : "empty")];
  }
  return [fragment(render(bytes, view, { isTruncated: bytes.length < record.bytes, isExpanded }))];
}

export const previewNodes = (record, view) => valueNodes(record, fromBase64(record.data).subarray(0, PREVIEW_BYTES), view, false);

function keyNodes(record, query) {
  if (record.key === null || !record.key_bytes) {
    return record.key === null ? [] : [dim("empty")];
  }
  const key = labelText(record.key, record.key_bytes);
  const isWhole = atob(record.key).length === record.key_bytes;
  return isWhole ? [el("a", { href: href("records", { stream: query.stream, key }), title: "Show the records with this key" }, visible(key))]
    : [visible(key)];
}

// A dead letter keeps its job's time, and is appended when the job fails.
const failureNodes = ({ failure, time }) => (failure === null ? []
  : [el("span", { className: "bad" }, visible(failure)), dim(`failed at ${timeText(time)}`)]);

export function summaryRow(record, view, query) {
  const headers = record.headers.slice(0, 1).map((each) =>
    el("span", { className: "tag" }, visible(each.name), "=", headerValue(each)));
  const more = record.header_count - headers.length;
  const made = row(
    el("td", {}, el("button", { className: "expands", ariaExpanded: "false", textContent: record.position })),
    cell(timeText(record.record_time), "dim"),
    el("td", { className: "stream" }, ...(record.stream === null ? [] : [link(record.stream, href("records", { stream: record.stream }))])),
    el("td", { className: "key" }, ...keyNodes(record, query)),
    el("td", { className: "data value" }, ...previewNodes(record, view)),
    el("td", { className: "failure" }, ...failureNodes(record)),
    el("td", { className: "headers" }, ...headers, ...(more ? [dim(`+${number(more)}`)] : [])),
    cell(size(record.bytes), "count dim"));
  made.dataset.position = record.position;
  return made;
}

export function detailsRow(record, view, query) {
  const address = { position: record.position, raw: query.raw ?? "" };
  let bytes = fromBase64(record.data);
  const value = el("pre", { className: "value", tabIndex: 0 });
  const note = el("span", { className: "dim", role: "status" });
  const copy = el("button", { textContent: "copy" });

  function showValue() {
    const isWhole = bytes.length === record.bytes;
    value.replaceChildren(...valueNodes(record, bytes, view, true));
    note.textContent = isWhole ? "" : `the first ${size(bytes.length)} of ${size(record.bytes)}`;
    // Browsers offer the clipboard only on HTTPS and localhost.
    copy.hidden = !isWhole || !navigator.clipboard || decode(bytes) === null;
  }

  showValue();
  if (bytes.length < record.bytes && record.bytes <= LOADED_BYTES_MAX) {
    request("record", address).then((response) => response.arrayBuffer()).then((whole) => {
      bytes = new Uint8Array(whole);
      showValue();
    }, (error) => note.append(`: ${error.message}`));
  }
  copy.addEventListener("click", () => navigator.clipboard.writeText(decode(bytes))
    .then(() => "copied", (error) => error.message).then((text) => { note.textContent = text; }));
  const download = el("a", { className: "button", href: `record?${new URLSearchParams(address)}`, download: `record-${record.position}.bin`, textContent: "download" });
  return row(el("td", { colSpan: COLUMNS, className: "details" }, el("div", { className: "record" },
    el("div", {}, el("div", { className: "bar" }, el("h3", { textContent: "Value" }), note, copy, download), value),
    el("div", {}, ...metadata(record, query)))));
}

function metadata(record, query) {
  const facts = {
    position: link(record.position, href("records", { from: record.position, raw: query.raw })),
    stream: record.stream ?? dim("none"),
    key: record.key === null ? dim("none") : fragment(keyNodes(record, query)),
    time: timeText(record.record_time),
    appended: timeText(record.time),
    size: `${number(record.bytes)} bytes`,
  };
  const hidden = record.header_count - record.headers.length;
  return [
    el("dl", {}, ...Object.entries(facts).flatMap(([name, fact]) => [el("dt", {}, name), el("dd", {}, fact)])),
    plainTable(["header", "value"], record.headers.map((each) => [each.name, headerValue(each)])),
    ...(hidden ? [dim(`and ${number(hidden)} more headers`)] : []),
  ];
}
