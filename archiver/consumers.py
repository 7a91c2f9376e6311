"""The progress of the queues and groups of streams, for the policies that depend on it.

The leader keeps the starts of streams below unfinished jobs (rule `jobs-hold-retention`). It does
not see the cutoffs of partitions, so the archiver limits those.
"""

from __future__ import annotations

from typing import NamedTuple

from corfu.client.backlog_queries import list_groups
from corfu.client.log_client import LogClient
from corfu.messages import QUEUE_GROUP_SUFFIX
from corfu.types import OFFSET_MAX, Offset, StreamId

from .follower import request_deadline
from .partition_retention import limits_partitions
from .view import ArchiveView


class ConsumerCursors(NamedTuple):
    """The lowest cursor of each stream's consumers, and that of its queues alone."""

    of_all: dict[StreamId, Offset]
    of_queues: dict[StreamId, Offset]


async def read_consumer_cursors(log: LogClient, view: ArchiveView) -> ConsumerCursors:
    """Return the cursors, or none if no policy needs them. Raises UnavailableError."""
    found, states = ConsumerCursors({}, {}), view.states.values()
    if not any(each.policy.deletes_finished or limits_partitions(each) for each in states):
        return found
    request = log.endpoint.new_request
    groups = await list_groups(log.directory, request, lambda: request_deadline(log))
    # A cached id may be that of a removed stream of the same name.
    ids = await log.stream_ids(request_deadline(log)) if groups else {}
    for group in groups:
        for cursors in found if group.name.endswith(QUEUE_GROUP_SUFFIX) else (found.of_all,):
            for stream in filter(None, map(ids.get, group.streams)):
                cursors[stream] = min(cursors.get(stream, OFFSET_MAX), group.cursor.offset)
    return found
