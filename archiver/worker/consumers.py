"""The progress of the queues and groups of streams, for the policies that depend on it.

The leader keeps the starts of streams below unfinished jobs (rule `jobs-hold-retention`). It does
not see the cutoffs of partitions, so the archiver limits those.
"""

from __future__ import annotations

from typing import NamedTuple

from corfu.archiver.files.follower import request_deadline
from corfu.archiver.files.manifest import PartitionKey
from corfu.archiver.files.view import ArchiveView
from corfu.client.backlog_queries import list_groups
from corfu.client.log_client import LogClient
from corfu.messages import MIRROR_GROUP_SUFFIX, QUEUE_GROUP_SUFFIX, AgesAre
from corfu.types import OFFSET_MAX, Offset, StreamId

from .partition_retention import limits_partitions
from .reader_holds import ReaderHolds


class ConsumerCursors(NamedTuple):
    """The lowest cursor of the readers of streams that delete finished records, and of queues."""

    of_all: dict[StreamId, Offset]
    of_queues: dict[StreamId, Offset]

    def limit_cutoffs(
        self, view: ArchiveView, stream: StreamId, cutoffs: dict[PartitionKey, Offset]
    ) -> dict[PartitionKey, Offset]:
        """Lower new cutoffs of a stream's partitions to its first unfinished job."""
        hold = self.of_queues.get(stream, OFFSET_MAX)
        return {key: min(at, hold) for key, at in cutoffs.items() if hold > view.cutoff_of(key)}


async def read_consumer_cursors(
    log: LogClient,
    view: ArchiveView,
    ages: AgesAre,
    readers: ReaderHolds,
    *,
    is_needed: bool = False,
) -> ConsumerCursors:
    """Return the cursors, if `is_needed` or a policy needs them. Raises UnavailableError."""
    found, states = ConsumerCursors({}, {}), view.states.by_policy
    if not (is_needed or any(e.policy.deletes_finished or limits_partitions(e) for e in states)):
        return found
    request = log.endpoint.new_request
    groups = await list_groups(log.directory, request, lambda: request_deadline(log))
    # A cached id may be that of a removed stream of the same name.
    ids = await log.stream_ids(request_deadline(log)) if groups else {}
    for group in groups:
        for cursors in found if group.name.endswith(QUEUE_GROUP_SUFFIX) else (found.of_all,):
            for stream in filter(None, map(ids.get, group.streams)):
                cursors[stream] = min(cursors.get(stream, OFFSET_MAX), group.cursor.offset)
    # Mirrors and the other readers can delay a deletion, but do not cause one.
    read = {n for g in groups if not g.name.endswith(MIRROR_GROUP_SUFFIX) for n in g.streams}
    due = {n: s for n, s in ids.items() if n in read and view.state_of(s).policy.deletes_finished}
    finished = {stream: found.of_all[stream] for stream in due.values()}
    for offset, stream, _ in await readers.read(due, ages) if due else ():
        if stream in finished:
            finished[stream] = min(finished[stream], offset)
    return found._replace(of_all=finished)
