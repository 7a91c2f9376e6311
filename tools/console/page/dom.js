// DOM helpers. All text is inserted through `textContent`, so it is never parsed as markup.

export const $ = (id) => document.getElementById(id);

export function el(tag, properties = {}, ...children) {
  const made = Object.assign(document.createElement(tag), properties);
  made.append(...children);
  return made;
}

// Return the nodes as one. Unlike a spread, this works for any number of them.
export function fragment(nodes) {
  const made = document.createDocumentFragment();
  nodes.forEach((node) => made.append(node));
  return made;
}

// Change only the nodes that differ, so that the focus and the user's text selection survive.
export function put(parent, ...children) {
  update(parent, [...fragment(children).childNodes]);
}

function update(parent, children) {
  const present = [...parent.childNodes];
  present.slice(children.length).forEach((node) => node.remove());
  children.forEach((next, index) => {
    const old = present[index];
    if (!old) {
      parent.append(next);
    } else if (old.nodeName !== next.nodeName || (old instanceof Text && old.data !== next.data)) {
      old.replaceWith(next);
    } else if (!old.isEqualNode(next)) {
      old.getAttributeNames().filter((name) => !next.hasAttribute(name)).forEach((name) => old.removeAttribute(name));
      [...next.attributes].forEach(({ name, value }) => old.setAttribute(name, value));
      update(old, [...next.childNodes]);
    }
  });
}

// Invisible and bidirectional control characters are shown as marked hex codes.
const INVISIBLE = /([\u0000-\u0008\u000b-\u001f\u007f-\u009f\u061c\u200b-\u200f\u2028-\u202e\u2060-\u206f\ufeff])/;
export const visible = (text) => fragment(text.split(INVISIBLE).map((part, index) => (index % 2
  ? el("s", { textContent: part.charCodeAt(0).toString(16).padStart(part < "\u0100" ? 2 : 4, "0") }) : part)));

export const link = (textContent, href, className = "") => el("a", { textContent, href, className });

export const row = (...cells) => el("tr", {}, ...cells);
export const cell = (textContent, className = "") => el("td", { textContent, className });

export function box(kind, name, state, title, ...facts) {
  return el("div", { className: `box ${kind}`, title }, el("b", { textContent: name }), " ",
    el("i", { textContent: state }),
    ...facts.filter((fact) => fact).map((fact) => (fact instanceof Node ? fact : el("span", { textContent: fact }))));
}

// A table without sorting, hidden if it is empty. A title that starts with "#" is that of numbers.
export function plainTable(titles, rows) {
  const className = (index) => (titles[index].startsWith("#") ? "count" : "");
  return el("table", { className: "plain", hidden: !rows.length },
    el("thead", {}, row(...titles.map((title, index) => el("th", { className: className(index) }, title.replace("#", ""))))),
    el("tbody", {}, fragment(rows.map((cells) => row(...cells.map((content, index) =>
      el("td", { className: className(index) }, content instanceof Node ? content : visible(content))))))));
}

export function tiles(parent, figures) {
  put(parent, ...Object.entries(figures).map(([name, content]) => el("div", {}, el("dt", {}, name), el("dd", {}, content))));
}

// Show warnings and notes. In a note, text between backticks is a command.
export function messages(parent, warnings, notes) {
  put(parent, ...warnings.map((text) => el("p", { className: "late" }, visible(text))),
    ...notes.map((text) => el("p", {}, ...text.split("`").map((part, index) => (index % 2 ? el("code", {}, part) : part)))));
}

export const number = (value) => Math.round(value).toLocaleString("en");
export const perSecond = (value) => (value > 0 && value < 9.95 ? value.toFixed(value < 0.095 ? 2 : 1) : number(value));

export const counted = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;

// Sizes are in powers of 1,000, as in the commands.
export function size(bytes) {
  const [unit, factor] = [["TB", 1e12], ["GB", 1e9], ["MB", 1e6], ["kB", 1e3]].find(([, each]) => bytes >= each) ?? [];
  return unit ? `${Number((bytes / factor).toFixed(1))} ${unit}` : `${Math.round(bytes)} B`;
}

export function duration(seconds) {
  const rounded = Math.round(seconds);
  if (rounded < 60) {
    return `${rounded} s`;
  }
  return rounded < 3600 ? `${Math.floor(rounded / 60)} min` : `${Math.floor(rounded / 3600)} h ${Math.floor(rounded / 60) % 60} min`;
}

export function when(date) {
  const two = (value) => String(value).padStart(2, "0");
  const time = `${two(date.getHours())}:${two(date.getMinutes())}:${two(date.getSeconds())}`;
  return `${date.getFullYear()}-${two(date.getMonth() + 1)}-${two(date.getDate())} ${time}`;
}

// A count, which is only a lower bound if there is a problem.
export const lowerBound = (count, problem) => (problem ? el("span", { textContent: `${number(count)}+`, title: problem }) : number(count));
