// The archive, its archivers and largest streams, and the last backup.

import { href } from "./api.js";
import { $, box, cell, duration, el, link, number, put, row, size, tiles } from "./dom.js";

export function showArchive({ archive, backup }) {
  $("archive").hidden = !archive && !backup;
  $("archive-title").textContent = archive ? "Archive" : "Backup";
  $("archive-store").textContent = !archive ? "" : `in ${archive.store ?? "the folders of the archivers"}`;
  tiles($("archive-figures"), {
    ...(archive ? figures(archive) : {}),
    "last backup": backup ? `${duration(backup.age_s)} ago` : "none",
  });
  put($("archivers"), ...(archive?.archivers ?? []).map((each) => box(
    each.problem ? "bad" : each.complete ? "" : "late", each.address, each.worker ? `${each.state}, worker` : each.state,
    each.problem ?? "", `${size(each.free_bytes)} free`, `version ${each.version}`)));
  showStreams(archive?.size);
}

function figures(archive) {
  const copies = archive.copies === null ? "unknown" : el("span", {
    className: archive.copies < archive.copies_wanted ? "bad" : "",
    textContent: `${archive.copies} of ${archive.copies_wanted}`,
  });
  return {
    "lag": duration(archive.lag_s),
    [archive.store ? "archivers" : "copies"]: copies,
    "archived below": number(archive.archived_until),
    "evicted below": number(archive.evicted_until),
    "size": archive.size ? size(archive.size.stored_bytes) : "unknown",
    "deleted, still in files": archive.size ? size(archive.size.dead_bytes) : "unknown",
  };
}

function showStreams(sizes) {
  const streams = sizes?.streams ?? [];
  $("archived-streams").hidden = !streams.length;
  put($("archived-streams").tBodies[0], ...streams.map((each) => row(
    el("td", { className: "wraps" }, each.name === null || each.name.includes(":") ? each.label : link(each.name, href("records", { stream: each.name }))),
    cell(size(each.bytes), "count"),
    el("td", {}, el("progress", { max: streams[0].bytes, value: each.bytes, ariaHidden: "true" })))));
  $("archive-unlisted").textContent = sizes?.stream_count > streams.length
    ? `Showing the largest of ${number(sizes.stream_count)} streams.` : "";
}
