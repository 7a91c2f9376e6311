// The lists of work queues, and of their jobs that run or await a retry. A queue links to its own jobs.

import { getJson, href, poll, route } from "./api.js";
import { $, duration, link, lowerBound, messages, number } from "./dom.js";
import { sortableTable } from "./table.js";

const countColumn = (title, field) => ({
  title, isNumber: true, sortKey: (each) => each[field], cell: (each) => [number(each[field])],
});

const streamsColumn = (title, field, queryOf = () => ({})) => ({
  title,
  sortKey: (each) => each[field].join(),
  cell: (each) => each[field].map((stream) => link(stream, href("records", { stream, ...queryOf(each) }), "tag")),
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
  streamsColumn("dead letters", "dead_streams", (each) => ({ queue: each.name })),
]);

// Return the function that shows the jobs in one field of some queues.
function jobTable(id, field, columns) {
  const showJobs = sortableTable(id, [
    { title: "queue", sortKey: (job) => job.name, cell: (job) => [job.name] },
    { title: "job", sortKey: (job) => job.offset, cell: ({ position }) => [link(position, href("records", { from: position, open: position }))] },
    ...columns,
  ]);
  return (queues) => {
    const jobs = queues.flatMap((queue) => queue[field].map((job) => ({ name: queue.name, ...job })));
    showJobs(jobs);
    $(`${id}-section`).hidden = !jobs.length;
  };
}

const showRunning = jobTable("running", "running_jobs", [
  { title: "worker", sortKey: (job) => job.worker, cell: (job) => [job.worker] },
  countColumn("tries used", "deliveries"),
  { ...countColumn("running for", "running_s"), cell: (job) => [job.running_s === null ? "unknown" : duration(job.running_s)] },
]);

const showRetrying = jobTable("retrying", "retrying_jobs", [
  countColumn("tries used", "deliveries"),
  { ...countColumn("next try", "due_in_s"), cell: (job) => [job.due_in_s ? `in ${duration(job.due_in_s)}` : "due"] },
]);

poll(({ view }) => view === "queues", async () => {
  const { queues, error, problems } = await getJson("queues");
  const chosen = route().query.name;
  const notes = [];
  if (queues) {
    const shown = queues.filter(({ name }) => !chosen || name === chosen);
    showList(shown);
    showRunning(shown);
    showRetrying(shown);
    if (!shown.length && !problems.length) {
      notes.push(chosen ? "There is no queue of this name." : "There is no queue yet. `log.queue(NAME, streams=[...])` creates one.");
    } else if (chosen && shown.some((each) => !each.running_jobs.length && !each.retrying_jobs.length)) {
      notes.push("No job of this queue is running or awaits a retry. Its streams have the other jobs.");
    }
  }
  messages($("queues-messages"), (error ? [error] : problems).map((text) => `Not up to date: ${text}`), notes);
});
