// Native and Kafka consumer groups with their lag. The selected group also shows members and partitions.

import { getJson, href, poll, route } from "./api.js";
import { $, duration, el, link, lowerBound, messages, number, plainTable, row, tiles, visible } from "./dom.js";
import { sortableTable } from "./table.js";

const BEHIND_S = 10;
const KINDS = { native: "native", kafka: "Kafka" };

let groups = null;
let byStream = new Map();
let problems = [];
let details = null;
let listener = () => {};

export const groupsOf = (stream) => byStream.get(stream) ?? [];
export function onGroups(callback) {
  listener = callback;
}

const isSame = (a, b) => a?.name === b.name && (a.kind ?? "native") === b.kind;
const isSelected = (group) => route().view === "groups" && isSame(route().query, group);

const isQueue = (group) => "oldest_due_s" in group;
// Delayed jobs hold back a queue's cursor, although no worker is late.
const lagSeconds = (group) => (isQueue(group) ? group.oldest_due_s : group.lag_s);
const isStuck = (group) => !isQueue(group) && group.member_count > 0 && group.in_hand_s >= BEHIND_S;

// Return the text and class of a group's state.
function stateOf(group) {
  const hasLag = (group.lag_records ?? group.lag_offsets) > 0;
  if (group.trimmed) {
    return ["trimmed past its cursor", "bad"];
  }
  if (!group.member_count) {
    return hasLag ? ["behind, no members", "late"] : ["no members", ""];
  }
  if (group.kind === "kafka") {
    return [group.state, group.state === "Stable" ? "good" : "late"];
  }
  if (isStuck(group)) {
    return [`a record in progress for ${duration(group.in_hand_s)}`, "late"];
  }
  return lagSeconds(group) >= BEHIND_S ? ["behind", "late"] : ["up to date", "good"];
}

const COLUMNS = [
  {
    title: "group",
    sortKey: (each) => each.name,
    cell: (each) => [el("a", {
      className: "expands",
      href: href("groups", isSelected(each) ? {} : { name: each.name, kind: each.kind }),
      ariaExpanded: String(isSelected(each)),
    }, visible(each.name))],
  },
  { title: "kind", sortKey: (each) => each.kind, cell: (each) => [KINDS[each.kind]] },
  {
    title: "streams",
    sortKey: (each) => each.streams.join(),
    cell: (each) => each.streams.map((stream) => link(stream, href("records", { stream }), "tag")),
  },
  { title: "members", isNumber: true, sortKey: (each) => each.member_count, cell: (each) => [number(each.member_count)] },
  {
    title: "lag in records",
    isNumber: true,
    sortKey: (each) => each.lag_records,
    cell: (each) => (each.lag_records === null ? [] : [lowerBound(each.lag_records, each.count_problem)]),
  },
  {
    title: "lag in offsets",
    isNumber: true,
    sortKey: (each) => each.lag_offsets,
    cell: (each) => [each.lag_offsets === null ? "no commits" : number(each.lag_offsets)],
  },
  { title: "lag in time", isNumber: true, sortKey: lagSeconds, cell: (each) => (each.lag_s === null ? [] : [duration(lagSeconds(each))]) },
  {
    title: "state",
    sortKey: (each) => stateOf(each)[0],
    cell: (each) => [el("span", { textContent: stateOf(each)[0], className: `status ${stateOf(each)[1]}` })],
  },
];

function kafkaTables(group) {
  return [
    plainTable(["topic", "member", "#partition", "#committed offset", "#end offset", "#lag"], group.partitions.map((each) => [
      each.topic, each.member ?? "unassigned",
      ...[each.partition, each.committed, each.end, each.lag_offsets].map((value) => (value === null ? "" : number(value)))])),
    plainTable(["member", "client", "host"], group.members.map((each) => [each.id, each.name, each.host])),
  ];
}

function nativeTables(group) {
  const names = new Map(group.members.map((each) => [each.id, `${each.name} (${each.id.slice(0, 6)})`]));
  const slots = ({ first, end }) => (first === end ? "none" : end - first === 1 ? `${first}` : `${first} to ${end - 1}`);
  const recordsFrom = (from) => link(from, href("records", { stream: group.streams.length === 1 ? group.streams[0] : "", from }));
  return [
    plainTable(["slots", "member", "cursor", "#lag in offsets", "#lag in time"], group.runs.map((each) =>
      [slots(each), names.get(each.member) ?? "unassigned", recordsFrom(each.cursor), number(each.lag_offsets), duration(each.lag_s)])),
    plainTable(["member", "assigned slots", "oldest record in progress", "#last heartbeat"], group.members.map((each) => [
      names.get(each.id), slots(each.stretch), each.in_hand.length ? recordsFrom(each.in_hand[0].position) : "",
      `${duration(each.silent_s)} ago`])),
  ];
}

function detailRows(group) {
  if (!isSelected(group)) {
    return [];
  }
  const content = !isSame(details, group) ? ["Loading…"] : details.error ? [details.error]
    : (group.kind === "kafka" ? kafkaTables : nativeTables)(details).filter((table) => !table.hidden);
  return [row(el("td", { colSpan: COLUMNS.length, className: "details" },
    ...(content.length ? content : ["This group has no members and no committed offsets."])))];
}

const showTable = sortableTable("groups", COLUMNS, detailRows);

function notes() {
  if (!groups?.length) {
    return problems.length ? [] : [groups ? "There is no group yet. A Kafka consumer or `log.group(NAME, streams=[...])` creates one." : "Loading…"];
  }
  return groups.some(isStuck) ? ["If a record is stuck, open its group to find its position. `corfu group skip GROUP POSITION` skips it."] : [];
}

function draw() {
  const isUnknown = details?.error && isSelected(details) && !groups?.some(isSelected);
  messages($("groups-messages"), isUnknown ? [details.error, ...problems] : problems, notes());
  if (groups) {
    const ofKind = (kind) => groups.filter((each) => each.kind === kind).length;
    tiles($("groups-totals"), {
      "native groups": number(ofKind("native")),
      "Kafka groups": number(ofKind("kafka")),
      "members": number(groups.reduce((all, each) => all + each.member_count, 0)),
    });
    showTable(groups);
  }
}

async function loadDetails() {
  const { view, query: { name, kind = "native" } } = route();
  if (view === "groups" && name) {
    details = { name, kind, ...await getJson("group", { name, kind }) };
    draw();
  }
}

async function loadGroups() {
  const answer = await getJson("groups");
  problems = answer.error ? [`Not up to date: ${answer.error}`] : answer.problems;
  if (!answer.error) {
    groups = answer.groups;
    byStream = new Map();
    for (const group of groups) {
      for (const stream of group.streams) {
        byStream.set(stream, groupsOf(stream));
        groupsOf(stream).push(group);
      }
    }
  }
  draw();
  listener();
}

addEventListener("hashchange", draw);
draw();
poll(({ view, query }) => view === "groups" || view === "streams" || (view === "records" && query.stream), loadGroups);
poll(({ view }) => view === "groups", loadDetails);
