// Record browser: pages by offset or time, or follows the tail; shows text, JSON or hex.

import { $, cell, el, number, row, when } from "./dom.js";

const VIEW = { text: asText, JSON: asJson, hex: asHex };
const PAGE = 25;
const NARROW = matchMedia("(max-width: 40rem)");

let shown = [];
const live = { end: null, loading: false };
const opened = new Set();

async function load(query) {
  let answer;
  try {
    answer = await (await fetch(`records?${new URLSearchParams({ count: PAGE, raw: $("raw").checked, ...query })}`)).json();
  } catch {
    answer = { error: "the console does not answer" };
  }
  // Keep showing the previous records if the read failed and returned none.
  if (answer.records && (answer.records.length || !answer.error)) {
    shown = answer.records;
    draw();
  }
  $("records-message").textContent = answer.error ?? summary(answer);
  return !answer.error;
}

function summary(answer) {
  if (shown.length) {
    return $("live").checked ? `the last ${shown.length === 1 ? "record" : `${shown.length} records`}, newest first`
      : `${shown[0].position} to ${shown.at(-1).position}, oldest first`;
  }
  return answer.tail ? `no records: the log ends before offset ${number(answer.tail)}` : "nothing has been appended yet";
}

function draw() {
  $("records").hidden = !shown.length;
  const view = VIEW[$("view").value];
  const newestFirst = $("live").checked ? [...shown].reverse() : shown;
  $("records").tBodies[0].replaceChildren(...newestFirst.map((each) => {
    const parts = (each.first ?? [each.data]).map((part) => Uint8Array.from(atob(part), (one) => one.charCodeAt(0)));
    const text = parts.map((bytes) => view(bytes)).join("\n");
    const data = el("div", { tabIndex: 0 }, ...markInvisible(text), el("small", { textContent: remark(each, parts[0]) }));
    const made = row(cell(each.position), cell(when(new Date(each.time))), cell(number(each.bytes), "count"),
      el("td", { className: "data" }, data));
    made.dataset.position = each.position;
    made.classList.toggle("open", opened.has(each.position));
    return made;
  }));
}

function remark(record, bytes) {
  if (record.holds) {
    return `\n… from a Kafka batch of ${number(record.holds)}`;
  }
  return bytes.length < record.bytes ? `\n… the first ${number(bytes.length)} of ${number(record.bytes)} bytes` : "";
}

// Invisible and bidirectional control characters are shown as marked hex codes.
const INVISIBLE = /([\u0000-\u0008\u000b-\u001f\u007f-\u009f\u200b-\u200f\u2028-\u202e\u2060-\u206f\ufeff])/;
const markInvisible = (text) => text.split(INVISIBLE).map((part, index) => (index % 2
  ? el("s", { textContent: part.charCodeAt(0).toString(16).padStart(part < "\u0100" ? 2 : 4, "0") }) : part));

function asText(bytes) {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(completeCharacters(bytes));
  } catch {
    return asHex(bytes);
  }
}

// Drop an incomplete UTF-8 character at the end of a truncated record.
function completeCharacters(bytes) {
  let end = bytes.length;
  while (end > bytes.length - 4 && end > 0 && (bytes[end - 1] & 0xc0) === 0x80) {
    end -= 1;
  }
  const first = bytes[end - 1];
  const wanted = first >= 0xf0 ? 4 : first >= 0xe0 ? 3 : first >= 0xc0 ? 2 : 1;
  return bytes.length - end + 1 < wanted ? bytes.subarray(0, end - 1) : bytes;
}

function asJson(bytes) {
  try {
    return JSON.stringify(JSON.parse(new TextDecoder().decode(bytes)), null, 2);
  } catch {
    return asText(bytes);
  }
}

function asHex(bytes) {
  const width = NARROW.matches ? 8 : 16;
  const lines = [];
  for (let start = 0; start < bytes.length; start += width) {
    const part = Array.from(bytes.subarray(start, start + width));
    const hex = part.map((byte) => byte.toString(16).padStart(2, "0")).join(" ").padEnd(3 * width);
    const text = part.map((byte) => (byte > 0x1f && byte < 0x7f ? String.fromCharCode(byte) : "·")).join("");
    lines.push(`${start.toString(16).padStart(4, "0")}  ${hex} ${text}`);
  }
  return lines.join("\n");
}

// Called on each event; `end` identifies the tail. A fetch may outlast the event interval.
export async function refresh(end) {
  if (!$("live").checked || live.loading || end === live.end || document.hidden) {
    return;
  }
  live.loading = true;
  if (await load({})) {
    live.end = end;
  }
  live.loading = false;
}

function go(query) {
  $("live").checked = false;
  return load(query);
}

export function turn(direction) {
  if (!shown.length) {
    return;
  }
  if (direction < 0) {
    go({ before: shown[0].position });
  } else {
    const [offset, index] = shown.at(-1).position.split(".").map(Number);
    go({ from: `${offset}.${index + 1}` });
  }
}

function openRow(target) {
  const at = target.closest("tr");
  const isOpen = at.classList.toggle("open");
  opened[isOpen ? "add" : "delete"](at.dataset.position);
}

$("find").addEventListener("submit", (event) => {
  event.preventDefault();
  const text = $("place").value.trim();
  go(/^[0-9]+(\.[0-9]+)?$/.test(text) ? { from: text } : text ? { time: text } : {});
});
$("older").addEventListener("click", () => turn(-1));
$("newer").addEventListener("click", () => turn(1));
$("raw").addEventListener("change", () => {
  load($("live").checked || !shown.length ? {} : { from: shown[0].position.split(".")[0] });
});
$("view").addEventListener("change", draw);
NARROW.addEventListener("change", draw);
$("live").addEventListener("change", () => {
  live.end = null;
  draw();
  if ($("live").checked) {
    load({});
  }
});
$("records").tBodies[0].addEventListener("click", (event) => {
  // Selecting text does not count as a click.
  if (event.target.matches(".data div") && getSelection().isCollapsed) {
    openRow(event.target);
  }
});
$("records").tBodies[0].addEventListener("keydown", (event) => {
  if (event.key === "Enter" && event.target.matches(".data div")) {
    openRow(event.target);
  }
});
