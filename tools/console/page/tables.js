// The list of tables, and the rows of the selected one in the order of their keys.

import { getJson, href, poll, route } from "./api.js";
import { $, cell, counted, el, link, messages, number, put, row, size, tiles, visible } from "./dom.js";
import { detailsRow, previewNodes, timeText } from "./record_rows.js";
import { figureColumn } from "./streams.js";
import { sortableTable } from "./table.js";
import { labelText } from "./values.js";

const PAGE_ROWS = 50;
const TYPING_MS = 250;
const FILTERS = ["prefix", "key", "text"];

let page = null;
let shownName = null;
let drawn = new Map();
let typing = null;
const expanded = new Set();

const selected = () => (route().view === "tables" ? route().query : {});
const selectedFilter = () => FILTERS.find((each) => selected()[each]);

const showList = sortableTable("tables", [
  { title: "table", sortKey: (each) => each.name, cell: (each) => [link(each.name, href("tables", { name: each.name }))] },
  figureColumn("records", "records"),
  figureColumn("size", "bytes"),
  figureColumn("records/s", "records_s"),
]);

async function updateList() {
  const { tables, error, problems, notes } = await getJson("tables");
  if (tables) {
    showList(tables);
  }
  messages($("tables-messages"), error ? [`Not up to date: ${error}`] : problems,
    !tables ? [] : tables.length ? notes : ["There is no table yet. `corfu table put NAME KEY VALUE` creates one."]);
}

function summaryRow(record) {
  const key = record.key_bytes ? visible(labelText(record.key, record.key_bytes)) : el("span", { className: "dim", textContent: "empty" });
  const made = row(
    el("td", { className: "key" }, el("button", { className: "expands", ariaExpanded: String(expanded.has(record.key)) }, key)),
    el("td", { className: "data value" }, ...previewNodes(record, $("rows-view").value)),
    cell(timeText(record.record_time), "dim"),
    cell(size(record.bytes), "count dim"));
  made.dataset.position = record.position;
  return made;
}

// Rows that have not changed keep their nodes, and so their focus, selection and scroll position.
function drawRows() {
  const view = $("rows-view").value;
  drawn = new Map((page?.rows ?? []).map((each) => {
    const id = `${each.position} ${view} ${expanded.has(each.key)}`;
    return [id, drawn.get(id) ?? [summaryRow(each), ...(expanded.has(each.key) ? [detailsRow(each, view, { stream: shownName })] : [])]];
  }));
  const body = $("rows").tBodies[0];
  const rows = [...drawn.values()].flat();
  [...body.rows].filter((each) => !rows.includes(each)).forEach((each) => each.remove());
  rows.forEach((each, index) => body.rows[index] === each || body.insertBefore(each, body.rows[index] ?? null));
  $("rows").hidden = !rows.length;
  $("rows-previous").disabled = !page?.skip;
  $("rows-next").disabled = !page || page.skip + page.rows.length >= page.matching;
}

function statusText() {
  if (!page.matching) {
    return page.row_count !== 0 ? "No row matches the filter." : "The table is empty.";
  }
  return `${number(page.skip + 1)} to ${number(page.skip + page.rows.length)} of ${counted(page.matching, selectedFilter() ? "matching row" : "row")}`;
}

async function updateRows() {
  const [address, { name, key }] = [location.hash, selected()];
  const answer = await getJson("table", { ...selected(), count: PAGE_ROWS });
  if (location.hash !== address) {
    return;
  }
  messages($("rows-problems"), answer.error ? [`${page ? "Not up to date: " : ""}${answer.error}`] : [], []);
  if (answer.rows) {
    page = answer;
    tiles($("table-figures"), {
      ...(key ? {} : { "rows": number(page.row_count), "keys and values": size(page.bytes), "as of offset": number(page.offset) }),
      "history": link("all changes", href("records", { stream: name })),
    });
    drawRows();
  }
  $("rows-status").textContent = "loaded" in answer ? `Loading the table: ${Math.floor(100 * answer.loaded)} %` : page ? statusText() : "";
}

function showRoute() {
  const [{ name = null }, filter] = [selected(), selectedFilter()];
  $("table-list").hidden = name !== null;
  $("table-summary").hidden = $("table-rows").hidden = name === null;
  if (name !== shownName) {
    [shownName, page] = [name, null];
    expanded.clear();
    put($("table-name"), visible(name ?? ""));
    ["table-figures", "rows-problems"].forEach((id) => put($(id)));
    $("rows-status").textContent = "Loading the table…";
    drawRows();
  }
  if (document.activeElement !== $("rows-filter")) {
    $("rows-filter").value = filter ? selected()[filter] : "";
  }
  $("rows-match").value = filter ?? $("rows-match").value;
}

const turn = (pages) => {
  location.hash = href("tables", { ...selected(), skip: Math.max(0, page.skip + pages * PAGE_ROWS) });
};
$("rows-previous").addEventListener("click", () => turn(-1));
$("rows-next").addEventListener("click", () => turn(1));
$("rows-view").addEventListener("change", drawRows);
function applyFilter() {
  if (selected().name) {
    location.replace(href("tables", { name: shownName, [$("rows-match").value]: $("rows-filter").value }));
  }
}
$("rows-match").addEventListener("change", applyFilter);
$("rows-filter").addEventListener("input", () => {
  clearTimeout(typing);
  typing = setTimeout(applyFilter, TYPING_MS);
});
$("rows").tBodies[0].addEventListener("click", ({ target }) => {
  const position = target.closest("tr[data-position]")?.dataset.position;
  if (position && (target.closest("button") || getSelection().isCollapsed)) {
    const { key } = page.rows.find((each) => each.position === position);
    if (!expanded.delete(key)) {
      expanded.add(key);
    }
    drawRows();
    $("rows").querySelector(`[data-position="${position}"] button`).focus({ preventScroll: true });
  }
});

addEventListener("hashchange", showRoute);
showRoute();
poll(({ view, query }) => view === "tables" && !query.name, updateList);
poll(({ view, query }) => view === "tables" && query.name, async () => {
  // The address may change while a request runs, and the poll ignores that.
  for (let address = null; address !== location.hash && selected().name;) {
    address = location.hash;
    await updateRows();
  }
});
