"""How far the readers of streams have got, for the policies that delete finished records.

The leader's list of holds then limits every deletion (rule `holds-limit-deletions`).
"""

from __future__ import annotations

from collections.abc import Callable

from corfu.archiver.files.follower import request_deadline
from corfu.archiver.files.view import ArchiveView
from corfu.client.backlog_queries import list_groups
from corfu.client.directory.holds import read_holds
from corfu.client.log_client import LogClient
from corfu.errors import CorfuError
from corfu.gateway.core.pulsar_holds import hold_stored_subscriptions
from corfu.messages import MIRROR_GROUP_SUFFIX, PULSAR_CATALOG, AgesAre, HoldKind
from corfu.types import OFFSET_MAX, Offset, StreamId

from .reader_progress import ProgressReader


async def read_finished(
    log: LogClient, view: ArchiveView, ages: AgesAre, readers: ProgressReader
) -> dict[StreamId, Offset]:
    """Return the offset below which each such stream is finished. Raises UnavailableError."""
    if not any(each.policy.deletes_finished for each in view.states.by_policy):
        return {}
    request, cursors = log.endpoint.new_request, dict[StreamId, Offset]()
    groups = await list_groups(log.directory, request, lambda: request_deadline(log))
    # A cached id may be that of a removed stream of the same name.
    ids = await log.stream_ids(request_deadline(log)) if groups else {}
    for group in groups:
        for stream in filter(None, map(ids.get, group.streams)):
            cursors[stream] = min(cursors.get(stream, OFFSET_MAX), group.cursor.offset)
    # Mirrors and the other readers can delay a deletion, but do not cause one.
    read = {n for g in groups if not g.name.endswith(MIRROR_GROUP_SUFFIX) for n in g.streams}
    due = {n: s for n, s in ids.items() if n in read and view.state_of(s).policy.deletes_finished}
    finished = {stream: cursors[stream] for stream in due.values()}
    for offset, stream, _ in await readers.read(due, ages) if due else ():
        if stream in finished:
            finished[stream] = min(finished[stream], offset)
    return finished


async def find_subscriptions(log: LogClient, warn: Callable[[str], None]) -> None:
    """Tell the leader the holds of the Pulsar topics for which no gateway has reported one.

    They occur after an upgrade or a restore, and keep all their records until then.
    """
    await log.guarded.find([PULSAR_CATALOG], request_deadline(log))
    has_topics = PULSAR_CATALOG in log.directory.guarded
    if not (has_topics and await log.directory.is_upgraded(request_deadline(log))):
        return
    kinds, done = [HoldKind.UNKNOWN_SUBSCRIPTIONS], set[StreamId]()
    while unknown := await read_holds(log, OFFSET_MAX, request_deadline(log), kinds=kinds):
        if not (
            streams := {e.stream_name: e.stream for e in unknown.holds if e.stream not in done}
        ):
            return
        done.update(streams.values())
        try:
            # Any report of a topic's owner has a higher version.
            await hold_stored_subscriptions(log, streams, (Offset(0), 0))
        except CorfuError as error:
            warn(f"Pulsar topics keep all messages until their subscriptions are read: {error}")
            return
