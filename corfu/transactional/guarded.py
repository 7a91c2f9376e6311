"""`GuardedStream`: a stream whose appends can be conditional."""

# ruff: noqa: ASYNC109 - a timeout says what became of the call; asyncio.timeout cannot.

from __future__ import annotations

from collections.abc import AsyncGenerator, Collection, Sequence
from contextlib import aclosing
from datetime import datetime
from functools import partial
from typing import NoReturn

from corfu.backend import KEPT, STRICT, Backend, ScanRules, TombstoneCheck
from corfu.client.appends.large_limits import check_large
from corfu.client.appends.packing import EntrySize
from corfu.errors import (
    ChangedError,
    LogStateError,
    MissedTombstoneError,
    NotAppendedError,
    TooLargeError,
    UnavailableError,
    UsageError,
)
from corfu.formats.conditions import Condition, ReadKeys, written_keys
from corfu.formats.labels import NewRecord
from corfu.log_internals import LogInternals
from corfu.messages import GuardedInfo, GuardedKind
from corfu.places import EARLIEST, checked_offset
from corfu.policy_arguments import Duration
from corfu.stream_records import StreamBatch
from corfu.streams import GivenHeaders, Stream
from corfu.transactional.contention import append_with_locks
from corfu.transactional.table_reader import checked_kind
from corfu.types import Offset, Position

_Batches = AsyncGenerator[StreamBatch, None]

_ALL_TOMBSTONES = ScanRules(tombstones=TombstoneCheck.ALL)


class GuardedStream(Stream):
    """A stream whose appends can depend on what it holds. Created by `Log.stream(guarded=True)`.

    It is read like any other stream. A stream is guarded from its creation, or never. Appends are
    not batched, and only those that follow one another are ordered.
    """

    def __repr__(self) -> str:
        return f"<GuardedStream {self._name!r}>"

    async def create(self, *, timeout: float | None = None) -> None:
        """Create the stream if it does not exist. Raises UsageError if it is plain, or a table."""
        await self._open(self._log.deadline(timeout))

    async def append(
        self,
        data: bytes | str | None,
        *,
        key: bytes | str | None = None,
        headers: GivenHeaders = None,
        time: float | datetime | None = None,
        delay: Duration | None = None,
        unchanged_since: int | None = None,
        timeout: float | None = None,
    ) -> Position:
        """Append one record, and return its position once it is durable.

        With `unchanged_since`, the record is appended only if the stream has no record of its key
        from that offset on; without a key, no record at all. Pass the tail up to which you have
        read or, if the key has a record, one more than the offset of its last one. The offsets
        since then may be archived. See also `Stream.append`.

        Raises:
            ChangedError: The condition does not hold, or a record that breaks it may have been
                deleted or lost. Nothing was appended: read again, and decide again.
            UsageError: `unchanged_since` is above the tail.
        """
        record = self.record(data, key=key, headers=headers, time=time, delay=delay)
        return (await self._append((record,), unchanged_since, timeout))[0]

    async def append_many(
        self,
        records: Sequence[bytes | str | NewRecord],
        *,
        unchanged_since: int | None = None,
        timeout: float | None = None,
    ) -> list[Position]:
        """Append records atomically, if the condition of `append` holds for each of them.

        Raises:
            TooLargeError: The records do not fit in one append.
        """
        own = self._own_records(records)
        return await self._append(own, unchanged_since, timeout) if own else []

    def submit(self, *_args: object, **_options: object) -> NoReturn:
        """Raise UsageError: records of a guarded stream cannot be queued."""
        raise UsageError(f"the stream {self._name!r} is guarded: use append or append_many")

    async def _open(self, deadline: float) -> GuardedInfo:
        return await open_guarded(self._log.backend, self._name, GuardedKind.STREAM, deadline)

    async def _append(
        self, records: tuple[NewRecord, ...], since: int | None, timeout: float | None
    ) -> list[Position]:
        log, backend = self._log, self._log.backend
        deadline = log.deadline(timeout)
        snapshot = Offset(0) if since is None else checked_offset(since)
        check_one_append(records, large=backend.allows_large)
        try:
            stream = await self._open(deadline)
            if snapshot > backend.known.tail and snapshot > (await backend.edges(deadline)).tail:
                raise UsageError(f"unchanged_since={snapshot} is above the tail of this log")
        except UnavailableError as error:
            raise NotAppendedError(str(error)) from error
        keys = written_keys(records, (self._name,))[self._name]
        read: ReadKeys = None if any(each.key is None for each in records) else keys
        condition = Condition(
            snapshot,
            {} if since is None else {stream.id: read},
            {stream.id: keys},
            partial(_check_stream, log, stream, read),
        )
        append = partial(backend.append_if, records, condition, deadline)
        return list(await append_with_locks(log.locks, append, condition, deadline))


async def _check_stream(
    log: LogInternals,
    stream: GuardedInfo,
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


async def open_guarded(
    backend: Backend, name: str, kind: GuardedKind, deadline: float
) -> GuardedInfo:
    """Return a guarded stream, which is created if necessary. It must be of this kind."""
    if name in backend.guarded and backend.guarded[name].kind is not kind:
        await backend.refresh_guarded((name,), deadline)
    found = backend.guarded.get(name)
    if found is None or backend.is_expired(name):
        found = await backend.create_guarded(name, kind, deadline)
    return checked_kind(found, kind)


def check_one_append(records: tuple[NewRecord, ...], *, large: bool) -> bool:
    """Return whether the records need a `large` append. Raise TooLargeError if they do not fit."""
    if not EntrySize(records).is_large:
        return False
    if not large:
        what = f"these {len(records):,} records must be appended atomically, but exceed"
        raise TooLargeError(
            f"{what if len(records) > 1 else 'the record exceeds'} one entry (1 MiB, and 64 KB of "
            "keys and headers): write less at a time, or open the log with large=True"
        )
    try:
        check_large(records)
    except UsageError as error:
        raise TooLargeError(str(error)) from None
    return True
