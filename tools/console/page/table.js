// A table that can be sorted by each column and filtered by name, and that shows more rows on request.

import { $, el, number, put, row } from "./dom.js";

const ROWS_STEP = 100;

// `columns` have a `title`, a `sortKey(item)`, a `cell(item)` with the cell's children, and
// `isNumber`. The page has the elements ID, ID-filter and ID-more. `after(item)` returns extra rows.
export function sortableTable(id, columns, after = () => []) {
  let items = [];
  let order = { column: 0, sign: 1 };
  let rowsMax = ROWS_STEP;

  function compare(a, b) {
    const [x, y] = [a, b].map((each) => columns[order.column].sortKey(each) ?? -1);
    return order.sign * (x < y ? -1 : x > y ? 1 : 0);
  }

  function draw() {
    const wanted = $(`${id}-filter`).value.trim().toLowerCase();
    const found = items.filter((each) => each.name.toLowerCase().includes(wanted)).sort(compare);
    const className = (column) => (column.isNumber ? "count" : "");
    put($(id).tHead, row(...columns.map((column, index) => el("th", {
      className: className(column),
      ariaSort: index !== order.column ? "none" : order.sign > 0 ? "ascending" : "descending",
    }, el("button", { value: index, textContent: column.title })))));
    const rows = found.slice(0, rowsMax).flatMap((item) => [row(...columns.map((column) => {
      const made = el("td", { className: className(column) }, ...column.cell(item));
      made.dataset.label = column.title;
      return made;
    })), ...after(item)]);
    const none = row(el("td", { colSpan: columns.length, className: "dim", textContent: "No name matches the filter." }));
    put($(id).tBodies[0], ...(rows.length ? rows : [none]));
    $(id).hidden = !items.length;
    $(`${id}-more`).hidden = found.length <= rowsMax;
    $(`${id}-more`).textContent = `show more (${number(rowsMax)} of ${number(found.length)})`;
  }

  $(id).tHead.addEventListener("click", ({ target }) => {
    if (target.matches("button")) {
      const column = Number(target.value);
      order = { column, sign: column === order.column ? -order.sign : columns[column].isNumber ? -1 : 1 };
      draw();
    }
  });
  $(`${id}-filter`).addEventListener("input", draw);
  $(`${id}-more`).addEventListener("click", () => {
    rowsMax += ROWS_STEP;
    draw();
  });
  return (next) => {
    items = next;
    draw();
  };
}
