// DOM helpers. All text is inserted through `textContent`, so it is never parsed as markup.

export const $ = (id) => document.getElementById(id);

export function el(tag, properties = {}, ...children) {
  const made = Object.assign(document.createElement(tag), properties);
  made.append(...children);
  return made;
}

// Replace the children only if they differ, so that the user's text selection survives.
export function put(parent, ...children) {
  const next = el(parent.tagName, {}, ...children);
  if (next.innerHTML !== parent.innerHTML) {
    parent.replaceChildren(...next.childNodes);
  }
}

export const row = (...cells) => el("tr", {}, ...cells);
export const cell = (textContent, className = "") => el("td", { textContent, className });

export function box(kind, name, state, title, ...facts) {
  return el("div", { className: `box ${kind}`, title }, el("b", { textContent: name }), " ",
    el("i", { textContent: state }),
    ...facts.filter((fact) => fact).map((fact) => (fact instanceof Node ? fact : el("span", { textContent: fact }))));
}

export const number = (value) => Math.round(value).toLocaleString("en");
export const perSecond = (value) => (value > 0 && value < 9.95 ? value.toFixed(1) : number(value));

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
