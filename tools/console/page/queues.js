// The lists of work queues and of their running jobs. A queue links to its own jobs.

import { getJson, href, poll, route } from "./api.js";
import { $, duration, link, lowerBound, messages, number } from "./dom.js";
import { sortableTable } from "./table.js";

const countColumn = (title, field) => ({
  title, isNumber: true, sortKey: (each) => each[field], cell: (each) => [number(each[field])],
});

const streamsColumn = (title, field) => ({
  title,
  sortKey: (each) => each[field].join(),
  cell: (each) => each[field].map((stream) => link(stream, href("records", { stream }), "tag")),
});

const showList = sortableTable("queues", [
  {
    title: "queue",
    sortKey: (each) => each.name,
    cell: (each) => [link(each.name, href("queues", { name: each.name }))],
  },
  streamsColumn("streams", "streams"),
  {
    ...countColumn("workers", "worker_count"),
    cell: (each) => [link(number(each.worker_count), href("groups", { name: `${each.name}.queue`, kind: "native" }))],
  },
  ...["waiting", "running", "delayed", "dead"].map((field) => ({
    ...countColumn(field, field), cell: (each) => [lowerBound(each[field], each.count_problem)],
  })),
  { ...countColumn("oldest due", "oldest_due_s"), cell: (each) => (each.waiting ? [duration(each.oldest_due_s)] : []) },
  ...["retried", "dropped"].map((field) => countColumn(field, field)),
  streamsColumn("dead letters", "dead_streams"),
]);

const showRunning = sortableTable("running", [
  { title: "queue", sortKey: (job) => job.name, cell: (job) => [job.name] },
  { title: "job", sortKey: (job) => job.offset, cell: (job) => [link(job.position, href("records", { from: job.position }))] },
  { title: "worker", sortKey: (job) => job.worker, cell: (job) => [job.worker] },
  countColumn("tries used", "deliveries"),
  { ...countColumn("running for", "running_s"), cell: (job) => [job.running_s === null ? "unknown" : duration(job.running_s)] },
]);

poll(({ view }) => view === "queues", async () => {
  const { queues, error, problems } = await getJson("queues");
  const chosen = route().query.name;
  const notes = [];
  if (queues) {
    const shown = queues.filter(({ name }) => !chosen || name === chosen);
    const jobs = shown.flatMap(({ name, running_jobs }) => running_jobs.map((job) => ({ name, ...job })));
    showList(shown);
    showRunning(jobs);
    $("running-section").hidden = !jobs.length;
    if (!shown.length && !problems.length) {
      notes.push(chosen ? "There is no queue of this name." : "There is no queue yet. `log.queue(NAME, streams=[...])` creates one.");
    } else if (chosen && shown.length && !jobs.length) {
      notes.push("No job of this queue is running. Its streams have the other jobs.");
    }
  }
  messages($("queues-messages"), (error ? [error] : problems).map((text) => `Not up to date: ${text}`), notes);
});
