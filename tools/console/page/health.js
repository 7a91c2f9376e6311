// Polling of the cluster's state, and its summary above every view: health, copies and problems.
//
// An event stream would hold one of the six connections that a browser allows to the console for all its tabs.

import { getJson } from "./api.js";
import { $, el, put, when } from "./dom.js";

const POLL_MS = 1000;
// The console's replies are slow while it waits for failed servers, so a degraded state may be older.
const HEALTHY_AGE_MS_MAX = 5000;
const DEGRADED_AGE_MS_MAX = 15000;

// The last state without an error, and the time at which it was requested, which bounds its age.
let state = null;
let stateAt = 0;
let error = null;
let isRequesting = false;
let pageHash = null;

const copiesText = (count) => `${count} ${count === 1 ? "copy" : "copies"}`;

function showCopies({ copies: { least, most }, segments, archive, trimmed }) {
  const longest = Math.max(...segments.at(-1).chains.map((chain) => chain.length));
  const hasEvicted = archive?.evicted_until > trimmed;
  const evicted = !hasEvicted ? "" : archive.store ? "; evicted ones are in object storage"
    : `; ${archive.copies === null ? "an unknown number" : copiesText(archive.copies)} of evicted ones`;
  $("copies").textContent = `${least === most ? "" : `${least} to `}${copiesText(most)} of each record${evicted}`;
  $("copies").className = least < Math.max(2, most, longest) ? "late" : "";
}

function showHealth(kind, text, problems, notes) {
  $("health").className = `state ${kind}`;
  $("health").textContent = text;
  document.title = kind === "good" ? "corfu-log" : `${text}: corfu-log`;
  put($("problems"), ...problems.map((textContent) => el("li", { textContent })),
    ...notes.map((textContent) => el("li", { className: "note", textContent })));
}

function draw() {
  const isDegraded = state?.problems.length > 0;
  // The wall clock counts the time for which the machine has slept, and a step in either direction is noticed.
  const isOld = state !== null && Math.abs(Date.now() - stateAt) > (isDegraded ? DEGRADED_AGE_MS_MAX : HEALTHY_AGE_MS_MAX);
  document.body.classList.toggle("stale", isOld || error !== null);
  const notes = [`${state ? `The last update was at ${when(new Date(stateAt))}. ` : ""}This page keeps retrying.`];
  if (error !== null) {
    showHealth("bad", "unreachable", [error], notes);
  } else if (isOld) {
    showHealth("bad", "out of date", ["The console does not respond, or is waiting for the cluster.", ...state.problems], notes);
  } else if (state) {
    const label = state.findings.some((each) => each.severity === "outage") ? "outage" : "degraded";
    showHealth(isDegraded ? "bad" : "good", isDegraded ? label : "healthy", state.problems, [
      ...state.holes, ...state.remarks,
      ...state.goals.map((each) => `in progress: ${each.text}: ${each.progress}`),
    ]);
  }
}

async function update(show) {
  const requestedAt = Date.now();
  isRequesting = true;
  const answer = await getJson("state");
  isRequesting = false;
  pageHash ??= answer.page;
  if (answer.page && answer.page !== pageHash) {
    // The console was upgraded while this page was open.
    location.reload();
    return;
  }
  error = answer.error ?? null;
  if (error === null) {
    document.body.classList.remove("new");
    const leader = answer.leader === null ? "no leader" : `replica ${answer.leader} leads`;
    $("who").textContent = `epoch ${answer.epoch}, ${leader}, cluster ${answer.cluster.slice(0, 8)}`;
    showCopies(answer);
    show(answer);
    // A state that could not be shown does not count as an update.
    [state, stateAt] = [answer, requestedAt];
  }
  draw();
}

// Call `show` with each new state.
export function followState(show) {
  function tick() {
    // A hidden tab's timers may run only once a minute, so its age alone does not indicate a failure.
    if (!document.hidden || isRequesting) {
      draw();
    }
    if (!isRequesting) {
      update(show);
    }
  }
  setInterval(tick, POLL_MS);
  document.addEventListener("visibilitychange", tick);
  tick();
}
