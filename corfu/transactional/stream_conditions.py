"""Conditions on streams: appends with `unchanged_since`, and the check of the log for changes."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Collection, Mapping
from contextlib import aclosing
from functools import partial

from corfu.api.backend import KEPT, STRICT, Backend, ScanRules, TombstoneCheck
from corfu.api.internals import LogInternals
from corfu.errors import (
    ChangedError,
    LogStateError,
    MissedTombstoneError,
    NotAppendedError,
    TooLargeError,
    UnavailableError,
    UsageError,
)
from corfu.formats.conditions import CheckLog, Condition, ReadKeys, written_keys
from corfu.formats.labels import NewRecord
from corfu.messages import CONDITION_HASHES_MAX, GuardedKind
from corfu.places import EARLIEST, checked_offset
from corfu.refusals import NameReleasedError
from corfu.stream_records import StreamBatch
from corfu.transactional.contention import append_with_locks
from corfu.transactional.guarded import check_one_append, open_guarded
from corfu.transactional.histories import OpenedStream
from corfu.types import Offset, Position, StreamId

_Batches = AsyncGenerator[StreamBatch, None]

_ALL_TOMBSTONES = ScanRules(tombstones=TombstoneCheck.ALL)


async def open_stream(
    backend: Backend, name: str, deadline: float, *, is_read: bool = False
) -> OpenedStream:
    """Return a stream of either stored kind, or create a plain one. A known one needs no request.

    Args:
        backend: The log's backend.
        name: The stream's name. UsageError is raised for that of a table.
        deadline: The time at which to give up.
        is_read: Whether a condition will read the stream.
    """
    known = backend.guarded.get(name)
    if not (known.kind is GuardedKind.STREAM if known else backend.is_appendable(name)):
        await backend.look_up(name, deadline)
    if name in backend.guarded:
        found = await open_guarded(backend, name, GuardedKind.STREAM, deadline)
        stream = OpenedStream(name, found.id, found.start, is_plain=False)
    else:
        if not backend.is_appendable(name):
            await backend.stream_ids((name,), deadline, create=not backend.is_read_only)
        # Another client may just have created it as a guarded stream.
        is_plain = name not in backend.guarded
        stream = OpenedStream(name, backend.known_ids[name], Offset(0), is_plain)
    if is_read:
        backend.expect_conditions(name, stream.id)
    return stream


def check_ids(backend: Backend, streams: Collection[OpenedStream]) -> None:
    """Raise ChangedError if an entry would now use other ids than its condition has."""
    for each in streams:
        if backend.known_ids.get(each.name) != each.id:
            raise ChangedError(f"stream {each.name} was deleted")


def checked_condition(
    snapshot: Offset,
    read: Mapping[StreamId, ReadKeys],
    written: Mapping[StreamId, Collection[bytes]],
    check_log: CheckLog,
    streams: Collection[OpenedStream],
) -> Condition:
    """Return a condition, whose plain streams are among `streams`. Raises TooLargeError."""
    if len(read) + len(written) > CONDITION_HASHES_MAX // 2:
        most = CONDITION_HASHES_MAX // 4
        raise TooLargeError(f"a condition may use at most {most:,} tables and streams: use fewer")
    plain = {each.id for each in streams if each.is_plain}
    return Condition(snapshot, read, written, check_log, plain=plain)


async def append_if_unchanged(
    log: LogInternals, records: tuple[NewRecord, ...], since: int, deadline: float
) -> list[Position]:
    """Append records atomically. See `Stream.append` for `since`."""
    backend, snapshot = log.backend, checked_offset(since)
    if not records:
        return []
    check_one_append(records)
    keys = written_keys(records, {each.stream for each in records})
    try:
        streams = [await open_stream(backend, name, deadline, is_read=True) for name in keys]
        if snapshot > backend.known.tail and snapshot > (await backend.edges(deadline)).tail:
            raise UsageError(f"unchanged_since={snapshot} is above the tail of this log")
        for each in streams if since == 0 else ():
            # The leader may grant the token without a check of the log.
            await _history_start(log, each, deadline)
    except UnavailableError as error:
        raise NotAppendedError(str(error)) from error
    await backend.wait_for_queue(records, deadline)
    keyless = {each.stream for each in records if each.key is None}
    read = {each: None if each.name in keyless else keys[each.name] for each in streams}
    condition = checked_condition(
        snapshot,
        {each.id: own for each, own in read.items()},
        {each.id: keys[each.name] for each in streams},
        partial(check_streams, log, read, is_whole=since == 0),
        streams,
    )

    async def append() -> tuple[Position, ...]:
        check_ids(backend, streams)
        return await backend.append_if(records, condition, deadline)

    try:
        return list(await append_with_locks(log.locks, append, condition, deadline))
    except NameReleasedError:
        # The refusal has removed the stream's id from the cache.
        return await append_if_unchanged(log, records, since, deadline)


async def check_streams(
    log: LogInternals,
    read: Mapping[OpenedStream, ReadKeys],
    start: Offset,
    until: Offset,
    deadline: float,
    *,
    is_whole: bool = False,
) -> Offset:
    """Like `check_stream`, for the keys of several streams.

    With `is_whole`, the condition is `unchanged_since=0`, which begins with each stream's history.
    """
    check = _check_history if is_whole else check_stream
    for stream, keys in read.items():
        await check(log, stream, keys, start, until, deadline)
    return until


async def _check_history(
    log: LogInternals,
    stream: OpenedStream,
    keys: ReadKeys,
    start: Offset,
    until: Offset,
    deadline: float,
) -> Offset:
    """Like `check_stream`, but skip the offsets before the stream's creation or last deletion."""
    first = max(start, await _history_start(log, stream, deadline))
    while True:
        try:
            return await check_stream(log, stream, keys, first, until, deadline)
        except ChangedError as error:
            if not isinstance(error.__cause__, LogStateError):
                raise
            before, first = first, await _history_start(log, stream, deadline, refresh=True)
            if first <= before:
                raise


async def _history_start(
    log: LogInternals, stream: OpenedStream, deadline: float, *, refresh: bool = False
) -> Offset:
    """Return the offset at which a history begins. Raises ChangedError if it has a gap."""
    await log.histories.keep(stream, deadline)
    bounds = await log.histories.bounds(stream.id, deadline, refresh=refresh)
    if not bounds.has_gap(Offset(0)):
        return bounds.first_needed(Offset(0))
    if not refresh:
        return await _history_start(log, stream, deadline, refresh=True)
    raise ChangedError(
        f"stream {stream.name} may have changed: its mirror could not copy deleted records. Pass "
        f"unchanged_since={bounds.incomplete_until} if no earlier record matters"
    )


async def check_stream(
    log: LogInternals,
    stream: OpenedStream,
    keys: ReadKeys,
    start: Offset,
    until: Offset,
    deadline: float,
) -> Offset:
    """See `CheckLog`, and rule `deleted-change-conflicts`.

    Compaction may have removed a record of the range for a later one of its key, beyond `until`.
    The leader then refuses the new snapshot too, so a later check covers that record.
    """
    first = max(start, stream.start)

    def scan(begin: Offset, end: Offset, rules: ScanRules) -> _Batches:
        return log.scanner.select_streams(
            {stream.id: stream.name}, begin, end, EARLIEST if rules.accepts_starts else begin,
            keys=keys, rules=rules, on_lost="skip" if rules.accepts_starts else "raise",
            timeout_s=max(deadline - log.now(), 0.001),
        )  # fmt: skip

    try:
        try:
            await _require_no_record(scan(first, until, _ALL_TOMBSTONES), keys)
        except MissedTombstoneError:
            if keys is None:
                raise
            await _require_no_record(scan(first, until, STRICT), keys)
            # A tombstone outlives all earlier records of its key (rule `tombstone-goes-last`). If
            # one of those still exists after the scan, the scan has missed no tombstone of the key.
            if not await _has_all_keys(scan(stream.start, first, KEPT), keys):
                raise
    except (LogStateError, MissedTombstoneError) as error:
        raise ChangedError(
            f"stream {stream.name} may have changed: {error}. Read it again, and pass the tail up "
            "to which you have read as unchanged_since"
        ) from error
    return until


async def _require_no_record(batches: _Batches, keys: ReadKeys) -> None:
    async with aclosing(batches):
        async for batch in batches:
            for record in batch.records:
                what = "" if keys is None else f"the key {record.key!r:.60} of "
                raise ChangedError(f"{what}stream {record.stream} has changed at {record.position}")


async def _has_all_keys(batches: _Batches, keys: Collection[bytes]) -> bool:
    missing = set(keys)
    async with aclosing(batches):
        while missing and (batch := await anext(batches, None)):
            missing.difference_update(record.key for record in batch.records)
    return not missing
