const $ = id => document.getElementById(id);
const count = number => number.toLocaleString("en");
const title = item => `${item.colour} ${item.kind}`;

let shopper = 0;
let department = "kitchen";
let page; // the server's last response
let click; // the click that the page does not reflect yet: { began, position }

async function fetchJson(path, options) {
  const response = await fetch(path, options);
  if (!response.ok) throw new Error(await response.text());
  return response.json();
}

// Updates an element only if its HTML changed, so that buttons keep their focus.
function show(id, parts) {
  const html = parts.join("");
  if ($(id).shown !== html) $(id).innerHTML = $(id).shown = html;
}

const card = item => `
  <div class="item ${item.colour} ${page.new.includes(item.id) ? "new" : ""}">
    <button data-action="clicks" data-item="${item.id}">
      <svg><use href="items.svg#${item.kind}"/></svg>${title(item)}
    </button>
    <button data-action="purchases" data-item="${item.id}">Buy</button>
  </div>`;

function draw() {
  $("because").textContent = page.trail.length
    ? `Because you looked at: ${page.trail.map(title).join(", ")}`
    : "The most popular items, until you click one.";
  show("recommended", page.recommended.map(card));
  show("catalogue", page.items.filter(item => item.department === department).map(card));
  show("departments", [...new Set(page.items.map(item => item.department))].map(name =>
    `<button data-department="${name}" aria-pressed="${name === department}">${name}</button>`));

  const workers = Object.keys(page.pids).filter(name => name.startsWith("worker"));
  show("workers", workers.map(name => `
    <div class="row ${page.pids[name] ? "" : "bad"}">
      <span>${name} ${name === page.worker ? "<strong>yours</strong>" : ""}</span>
      <span id="${name}"></span>
      <button data-worker="${name}">${page.pids[name] ? "Kill" : "Start"}</button>
    </div>`));
  for (const name of workers) $(name).textContent = count(page.handled[name] ?? 0);
  $("counts").textContent = `${count(page.events)} events`;
  timeClick();
}

// Stops the timer once the click has passed through the log and the page has been painted.
function timeClick() {
  if (!click || !page.position) return;
  const { began, position } = click;
  if ((page.position[0] - position[0] || page.position[1] - position[1]) < 0) return;
  click = null;
  requestAnimationFrame(() => setTimeout(() => {
    $("delay").textContent = `${Math.round(performance.now() - began)} ms`;
    $("click-status").textContent = `Record ${position.join(".")}, handled by ${page.worker}`;
  }));
}

async function act(action, item, began) {
  $("delay").textContent = "…";
  $("click-status").textContent = "Waiting for this shopper's worker";
  const body = JSON.stringify({ shopper, session: -1, action, item });
  click = { began, position: await fetchJson("events", { method: "POST", body }) };
  timeClick();
}

async function replay() {
  show("replayed", ["<p>Replaying…</p>"]);
  const { live, replayed, events } = await fetchJson("replay");
  show("replayed", [
    live === replayed ? "<strong>The same model</strong>" : "<b class=bad>A different model</b>",
    ` from ${count(events)} events`,
    `<p class="row"><span>workers</span><code>${live}</code></p>`,
    `<p class="row"><span>replay</span><code>${replayed}</code></p>`,
  ]);
}

async function measure() {
  const hits = await fetchJson("quality");
  const labels = { model: "this model", department: "most popular in department", popular: "most popular" };
  const best = Math.max(1, ...Object.keys(labels).map(method => hits[method]));
  show("quality", Object.entries(labels).map(([method, label]) => {
    const percent = (100 * hits[method] / (hits.guesses || 1)).toFixed(1);
    return `<div class="row"><span>${label}</span>${percent} %</div>
            <div class="bar ${method}" style="width: ${100 * hits[method] / best}%"></div>`;
  }));
}

$("replay").onclick = replay;
$("measure").onclick = measure;
$("shopper").onchange = ({ target }) => {
  if (target.reportValidity()) [shopper, click] = [target.valueAsNumber, null];
};
onunhandledrejection = ({ reason }) => { $("error").textContent = reason.message; };
onclick = async event => {
  const data = event.target.closest("button")?.dataset ?? {};
  $("error").textContent = "";
  if (data.action) await act(data.action, Number(data.item), event.timeStamp);
  if (data.worker) await fetchJson(`crew/${data.worker}`, { method: page.pids[data.worker] ? "DELETE" : "PUT" });
  if (data.department) {
    department = data.department;
    draw();
  }
};

for (let query = ""; ;) {
  try {
    page = await fetchJson(`shoppers/${shopper}${query}`);
    if (!query) $("error").textContent = "";
    query = `?shown=${JSON.stringify(page.position)}`;
    draw();
  } catch (error) {
    $("error").textContent = `The shop is not responding (${error.message}). Trying again…`;
    query = "";
    await new Promise(resolve => setTimeout(resolve, 1000));
  }
}
