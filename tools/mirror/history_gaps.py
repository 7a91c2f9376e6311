"""Marks the copies that lack deleted or skipped records (rule `mirror-reports-gaps`)."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping

from corfu.client.backlog_queries import deletes_above_start
from corfu.client.log_client import LogClient
from corfu.errors import TrimmedError
from corfu.messages import GuardedKind, PolicyOwner
from corfu.types import Offset, StreamId

_REQUESTS_MAX = 32


async def find_gaps(source: LogClient, streams: Mapping[StreamId, str], start: Offset) -> list[str]:
    """Return the streams, except tables, from which records at or above `start` may be deleted."""
    backend, deadline = source.internals.backend, source.internals.deadline
    ids = [id_ for id_, name in streams.items() if not _is_table(source, name)]
    starts, replaced_until, _ = await backend.deletions(ids, deadline(None))
    trim_mark = backend.known.trim_mark

    async def has_gap(stream: StreamId) -> bool:
        bounds = await backend.history_bounds(stream, deadline(None))
        first, guarded = bounds.first_needed(start), backend.guarded.get(streams[stream])
        if guarded is not None and guarded.id == stream:
            first = max(first, guarded.start)
        deleted_until = max(trim_mark, starts.get(stream, 0), bounds.compacted_until)
        if bounds.has_gap(start) or first < deleted_until:
            return True
        if first >= max(replaced_until, backend.archived_until):
            return False
        state = await source.archive.state_of(stream, deadline(None))
        if deletes_above_start(state):
            return first < replaced_until
        is_topic = state.owner is PolicyOwner.TOPIC
        return is_topic and await _is_below_cutoff(source, streams[stream], first)

    found: list[bool] = []
    for at in range(0, len(ids), _REQUESTS_MAX):
        found += await asyncio.gather(*map(has_gap, ids[at : at + _REQUESTS_MAX]))
    return [streams[id_] for id_, is_found in zip(ids, found, strict=True) if is_found]


async def _is_below_cutoff(source: LogClient, name: str, offset: Offset) -> bool:
    """Return True if a partition has deleted a record from `offset` on. Only archivers know it."""
    try:
        async for _ in source.stream(name).scan_batches(offset, offset + 1, on_lost="skip"):
            pass
    except TrimmedError:
        return True
    return False


async def report_gaps(target: LogClient, names: Iterable[str]) -> None:
    """Store that these streams of the target lack records that belong below its tail."""
    backend, deadline, tail = (
        target.internals.backend,
        target.internals.deadline,
        await target.tail(),
    )
    for name in [each for each in names if not _is_table(target, each)]:
        (stream,) = await backend.stream_ids((name,), deadline(None), create=False)
        await target.history_bounds.report_gap(stream, tail, deadline(None))


def _is_table(log: LogClient, name: str) -> bool:
    guarded = log.directory.guarded.get(name)
    return guarded is not None and guarded.kind is GuardedKind.TABLE
