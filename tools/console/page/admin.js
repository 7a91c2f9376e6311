// Admin actions: show the plan, ask for confirmation, submit the action, and list its progress.

import { $, el, put, when } from "./dom.js";

const spares = (state) => state.others.filter((each) => each.state === "spare").map((each) => each.unit);
const units = (state) => [...state.chains.flat(), ...state.others].map((each) => each.unit).sort((a, b) => a - b);

const FIELDS = {
  unit: { name: "unit", among: units },
  spare: { name: "with spare", among: spares },
  replica: { name: "replica", among: (state) => state.replicas.filter((each) => each.role !== "leads").map((each) => each.id) },
  offset: { name: "offset" },
};
const ACTIONS = {
  drain: { text: "drain a unit", fields: ["unit"] },
  undrain: { text: "return a drained unit to use", fields: ["unit"] },
  replace: { text: "replace a unit with a spare", fields: ["unit", "spare"] },
  scrub: { text: "scrub all units", fields: [] },
  transfer: { text: "transfer leadership", fields: ["replica"] },
  fill: { text: "fill a hole", fields: ["offset"] },
  trim: { text: "trim: delete everything below an offset", fields: ["offset"] },
};

let newest = null;

const choice = el("select", { ariaLabel: "action" },
  ...Object.entries(ACTIONS).map(([value, { text }]) => el("option", { value, textContent: text })));
const fields = el("span", { className: "together" });
const errorText = el("p", { id: "refused", className: "bad" });
const actionList = el("ul", { id: "actions" });
const form = el("form", { id: "action-form" }, choice, fields, el("button", { textContent: "show the plan" }));
$("admin").append(el("h2", { textContent: "Change the cluster" }), form, errorText, actionList);
$("admin").hidden = false;

function showFields() {
  fields.replaceChildren(...ACTIONS[choice.value].fields.map((id) => {
    const { name, among } = FIELDS[id];
    const input = among ? el("select", { name: id })
      : el("input", { name: id, inputMode: "numeric", pattern: "[0-9]+", placeholder: "17", size: 12, autocomplete: "off" });
    input.required = true;
    return el("label", {}, `${name} `, input);
  }));
  showOptions();
}

function showOptions() {
  for (const select of fields.querySelectorAll("select")) {
    const chosen = select.value;
    const ids = FIELDS[select.name].among(newest);
    put(select, ...(ids.length ? ids.map((id) => el("option", { value: id, textContent: id }))
      : [el("option", { value: "", textContent: "none available" })]));
    select.value = chosen;
    if (select.selectedIndex < 0) {
      select.selectedIndex = 0;
    }
  }
}

async function post(path, request) {
  const answer = await fetch(path, {
    method: "POST", headers: { "content-type": "application/json" }, body: JSON.stringify(request),
  });
  const text = await answer.text();
  if (!answer.ok) {
    throw new Error(text.startsWith("{") ? JSON.parse(text).error : text);
  }
  return JSON.parse(text);
}

async function submit(event) {
  event.preventDefault();
  const request = { do: choice.value };
  for (const [name, value] of new FormData(form)) {
    request[name] = Number(value);
  }
  const button = form.querySelector("button");
  button.disabled = true;
  errorText.textContent = "";
  try {
    const { steps } = await post("plan", request);
    if (await confirmed(ACTIONS[request.do].text, steps)) {
      await post("deeds", request);
    }
  } catch (error) {
    errorText.textContent = error.message;
  } finally {
    button.disabled = false;
  }
}

function confirmed(title, steps) {
  const go = el("button", { value: "go", className: "go", textContent: "apply" });
  const dialog = el("dialog", {}, el("form", { method: "dialog" },
    el("h2", { textContent: `Plan: ${title}` }),
    el("ol", {}, ...steps.map((textContent) => el("li", { textContent }))),
    el("menu", {}, el("button", { value: "", textContent: "cancel", autofocus: true }), go)));
  document.body.append(dialog);
  dialog.showModal();
  return new Promise((resolve) => {
    dialog.addEventListener("close", () => {
      dialog.remove();
      resolve(dialog.returnValue === "go");
    });
  });
}

export function showActions(state) {
  const isFirst = newest === null;
  newest = state;
  isFirst ? showFields() : showOptions();
  put(actionList, ...state.deeds.map((each) => el("li", {}, el("time", { textContent: when(new Date(each.at * 1000)) }),
    el("b", { textContent: each.what }),
    el("span", { className: { done: "good", failed: "bad" }[each.ended] ?? "late", textContent: each.said }))));
}

choice.addEventListener("change", showFields);
form.addEventListener("submit", submit);
