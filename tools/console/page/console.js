// Cluster overview, updated once a second, and the navigation between views.

import { getJson, href, route } from "./api.js";
import { showArchive } from "./archive.js";
import { $, box, cell, counted, duration, el, messages, number, perSecond, put, row, tiles, when } from "./dom.js";
import { followState } from "./health.js";
import { showKafka } from "./kafka.js";
import { refresh, turn } from "./records.js";
import { suggestStreams } from "./streams.js";
import "./queues.js";
import "./tables.js";

const LATE_MS = 700;
const SPAN_S = 120;

let layout = "";
let admin = null;

function show(state) {
  showRates(state);
  showChains(state);
  showOlderChains(state);
  if (state.listing) {
    suggestStreams(state.listing.streams);
  }
  showArchive(state);
  showMirrors(state.mirrors);
  showKafka(state.kafka);
  showKinesis(state.kinesis);
  showPulsar(state.pulsar);
  showKeys(state.keys);
  showServers(state);
  showSlowClients(state.slow_clients);
  if (layout !== `${state.cluster} ${state.epoch}`) {
    showHistory(`${state.cluster} ${state.epoch}`);
  }
  refresh(state);
  if (state.deeds) {
    admin ??= import("./admin.js");
    admin.then((loaded) => loaded.showActions(state));
  }
}

// Rates.

const milliseconds = (value) => `${value < 9.95 ? value.toFixed(1) : number(value)} ms`;
const bytesRate = (bytes) => (bytes < 1e5 ? `${number(bytes / 1e3)} KB/s` : `${(bytes / 1e6).toFixed(1)} MB/s`);
const gigabytes = (bytes) => `${(bytes / 1e9).toFixed(1)} GB`;

function showRates(state) {
  const rate = state.past.at(-1)?.entries_s;
  $("entries").textContent = rate === undefined ? "" : rate === null ? "unknown" : perSecond(rate);
  $("writes").textContent = state.write_p99_ms ? milliseconds(state.write_p99_ms) : "no recent writes";
  $("p50").textContent = state.write_p50_ms ? `, p50 ${milliseconds(state.write_p50_ms)}` : "";
  draw("entries", state.past, "entries_s", perSecond);
  draw("writes", state.past, "write_p99_ms", milliseconds);
  const open = state.tail === null ? null : Math.max(0, state.tail - state.closed);
  tiles($("tiles"), {
    "tail": state.tail === null ? "unknown" : number(state.tail),
    "open offsets": open === null ? "unknown" : number(open),
    "trimmed below": number(state.trimmed),
    "sent by servers": bytesRate(state.bytes_s),
    "retransmits/s": perSecond(state.again_s),
    "drops/s": perSecond(state.dropped_s),
  });
}

function draw(id, past, name, text) {
  const known = past.filter((each) => each[name] !== null && each.ago_s <= SPAN_S);
  const most = Math.max(1e-9, ...known.map((each) => each[name]));
  $(`${id}-most`).textContent = most < 0.05 ? "" : `peak ${text(most)}`;
  const points = known.map((each) => `${SPAN_S - each.ago_s},${38 - 35 * each[name] / most}`);
  const [area, line] = $(`${id}-graph`).children;
  line.setAttribute("points", points.join(" "));
  area.setAttribute("points", points.length
    ? [`${SPAN_S - known[0].ago_s},40`, ...points, `${SPAN_S - known.at(-1).ago_s},40`].join(" ") : "");
}

// Diagram of the replicas and chains.

function showChains(state) {
  const replicas = state.replicas.map((each) => {
    const kind = each.role === "down" ? "bad" : each.role === "leads" || each.role === "follows" ? "" : "late";
    return box(kind, `replica ${each.id}`, each.role, each.address,
      each.behind ? `${number(each.behind)} behind` : "");
  });
  const rows = [line("sequencer", replicas, "apart"), ...state.chains.map((chain, place) =>
    line(`chain ${place}`, chain.length ? linked(chain.map(unit))
      : [el("span", { className: "bad", textContent: "LOST: this chain was abandoned" })]))];
  if (!state.chains.length) {
    rows.push(line("chains", [el("span", { className: "bad", textContent: "none: nothing can be appended" })]));
  }
  const away = state.left.map((each) => box("bad away", `unit ${each.unit}`, "left", "", "restart it"));
  if (state.others.length || away.length) {
    rows.push(line("others", [...state.others.map(unit), ...away], "apart"));
  }
  put($("chains"), ...rows);
}

const line = (name, boxes, kind = "") => el("div", { className: "chain" },
  el("span", { className: "name", textContent: name }), el("div", { className: `boxes ${kind}` }, ...boxes));

const linked = (boxes) => boxes.flatMap((each, index) =>
  index ? [el("span", { className: "arrow", textContent: "→" }), each] : [each]);

function unit(each) {
  const spare = ["spare", "drained", "old entries"].includes(each.state);
  const silent = !each.answers || each.heard_ms === null || each.heard_ms > LATE_MS;
  const copied = each.rebuild;
  const kind = copied ? "late" : !spare && each.state !== "up" ? "bad" : silent ? "late" : spare ? "spare" : "";
  const state = !silent || each.heard_ms === null ? each.state
    : each.heard_ms > LATE_MS ? `silent for ${duration(each.heard_ms / 1000)}` : "does not answer";
  const facts = [`${gigabytes(each.free_bytes)} free`];
  if (copied) {
    const left = copied.left_s === null ? "" : `, ${duration(copied.left_s)} to go`;
    facts.unshift(copied.percent === 100 ? "copied, waiting for the next layout" : `copying old entries: ${copied.percent} %${left}`, el("progress", { max: 100, value: copied.percent }));
  } else if (!spare) {
    facts.unshift(each.behind ? `${number(each.behind)} behind` : `holds up to ${number(each.holds_up_to)}`);
  }
  return box(`unit ${kind}`, `unit ${each.unit}`, state, each.address, ...facts);
}

function showOlderChains(state) {
  const older = state.segments.filter((each) => each.end !== null).reverse();
  $("older-chains").hidden = !older.length;
  $("older-chains").firstElementChild.textContent =
    `older entries are on ${older.length === 1 ? "another set of chains" : `${older.length} other sets of chains`}`;
  put($("older-chains").querySelector("tbody"), ...older.map((each) => row(
    cell(`${number(each.start)} to ${number(each.end - 1)}`),
    cell(each.chains.map((chain) => chain.join(" → ") || "LOST").join(",  "), "wide"))));
}

function showMirrors(mirrors) {
  $("mirrors").hidden = !mirrors.length;
  put($("mirror-boxes"), ...mirrors.map((each) => box(
    each.is_late ? "bad" : { following: "", promoted: "spare" }[each.phase] ?? "late", each.name, each.phase.replace("_", " "),
    (each.streams ?? []).join(", "), each.is_promoted ? "" : each.progress,
    each.streams && `${counted(each.streams.length, "stream")} and ${counted(each.groups.length, "group")}`,
    each.source && `from cluster ${each.source.slice(0, 8)}`)));
}

function showPulsar(gateways) {
  $("pulsar").hidden = !gateways.length;
  put($("pulsar-boxes"), ...gateways.map(({ url, version, topics, producers, consumers, counters }) => box(
    "", url, "up", `version ${version}`,
    `${counted(topics, "topic")}, ${counted(producers, "producer")}, ${counted(consumers, "consumer")}`,
    `${counted(counters.messages_in, "message")} in, ${number(counters.messages_out)} out`,
    `${counted(counters.refused, "command")} refused, ${number(counters.failed)} failed`)));
}

function showKinesis(gateways) {
  $("kinesis").hidden = !gateways.length;
  put($("kinesis-boxes"), ...gateways.map(({ url, version, subscriptions, counters }) => box(
    "", url, "up", `version ${version}`, counted(subscriptions, "subscription"),
    `${counted(counters.records_put, "record")} put, ${number(counters.records_read)} read`,
    `${counted(counters.requests, "request")}: ${number(counters.refused)} refused, ${number(counters.failed)} failed`)));
}

function showKeys(keys) {
  if (keys === null) {
    $("keys-hint").textContent = "no leader responds: showing the last known state";
    return;
  }
  $("access").hidden = keys.summary[0] === "none";
  $("keys-hint").textContent = keys.used && !keys.listed.length ? "start the console with an admin key to list them" : "";
  put($("keys-summary"), ...keys.summary.map((text) =>
    el("p", { className: text === "required" ? "good" : "late", textContent: text })));
  $("keys").hidden = !keys.listed.length;
  put($("keys").tBodies[0], ...keys.listed.map((each) => row(
    cell(each.name), cell(each.role), cell(each.state, { valid: "good", old: "late", revoked: "bad" }[each.state]),
    cell(each.heard_ago_s === null ? "" : `${duration(each.heard_ago_s)} ago`),
    cell(each.heard_from ?? "", "address"), cell(each.made_by ?? ""))));
}

function showServers(state) {
  const rate = (value) => (value === null ? "" : perSecond(value));
  put($("servers").tBodies[0], ...state.servers.map((each) => row(
    cell(each.name), cell(each.address, "address"),
    cell(!each.answers ? "no answer" : milliseconds(each.median_ms), each.answers ? "count" : "count bad"),
    cell(each.p99_ms === null ? "" : milliseconds(each.p99_ms), "count"),
    cell(each.bytes_s === null ? "" : bytesRate(each.bytes_s), "count"),
    cell(rate(each.again_s), "count"), cell(rate(each.dropped_s), "count"), cell(rate(each.commits_s), "count"),
    cell(each.commit_ms === null ? "" : milliseconds(each.commit_ms), "count"),
    cell(each.loop_delay_ms === null ? "" : milliseconds(each.loop_delay_ms), each.overloaded ? "count bad" : "count"),
    cell(each.reads_queued === null ? "" : String(each.reads_queued), each.overloaded ? "count bad" : "count"))));
}

function showSlowClients(clients) {
  $("slow-clients").hidden = !clients.length;
  messages($("slow-client-list"), [], clients.map((each) => each.text));
}

async function showHistory(now) {
  layout = now;
  const past = await getJson("history");
  if (past.error) {
    // Retry with the next state.
    layout = "";
    return;
  }
  put($("history").tBodies[0], ...past.map((each) => row(
    cell(each.epoch), cell(each.activated_at ? when(new Date(each.activated_at * 1000)) : ""),
    cell(each.reason ?? ""), cell(each.changes.join("; "), "wide"))));
}

// Views, shortcuts and the theme.

function showView() {
  const { view } = route();
  for (const each of document.querySelectorAll("[data-view]")) {
    each.hidden = each.dataset.view !== view;
  }
  for (const each of document.querySelectorAll("nav a")) {
    each.ariaCurrent = each.hash === href(view) ? "page" : null;
  }
}
addEventListener("hashchange", showView);
showView();

function focusFilter() {
  if (route().view === "overview") {
    location.hash = href("records");
    showView();
  }
  const tables = route().query.name ? "rows-filter" : "tables-filter";
  $({ records: "filter-text", streams: "streams-filter", tables, groups: "groups-filter", queues: "queues-filter" }[route().view]).focus();
}

function theme(name) {
  document.documentElement.dataset.theme = name;
  localStorage.setItem("theme", name);
}

function nextFormat() {
  const select = $("view");
  select.selectedIndex = (select.selectedIndex + 1) % select.length;
  select.dispatchEvent(new Event("change"));
}

const SHORTCUTS = { "/": focusFilter, t: () => $("theme").click() };
const RECORD_SHORTCUTS = { j: () => turn(1), k: () => turn(-1), l: () => $("live").click(), v: nextFormat };
document.addEventListener("keydown", (event) => {
  if (event.target.matches("input, select, dialog *") || event.ctrlKey || event.metaKey || event.altKey) {
    if (event.key === "Escape") {
      event.target.blur();
    }
    return;
  }
  const action = SHORTCUTS[event.key] ?? (route().view === "records" ? RECORD_SHORTCUTS[event.key] : null);
  if (action) {
    event.preventDefault();
    action();
  }
});
$("theme").addEventListener("click", () => theme(document.documentElement.dataset.theme === "dark" ? "light" : "dark"));
theme(localStorage.getItem("theme") ?? (matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light"));

followState(show);
