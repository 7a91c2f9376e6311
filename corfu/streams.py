"""`Stream`: a named subset of the log, whose records have keys, headers and timestamps."""

# ruff: noqa: ASYNC109 - a timeout says what became of the call; asyncio.timeout cannot.

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterable, Mapping, Sequence
from contextlib import aclosing
from datetime import datetime
from typing import TYPE_CHECKING, cast, overload

from corfu.api.internals import LogInternals
from corfu.api.policy_arguments import Duration, checked_delay, checked_policy
from corfu.client.appends.large_limits import check_large
from corfu.client.appends.packing import Call, EntrySize, Submitted
from corfu.client.directory.client import checked_streams
from corfu.errors import UnwrittenError, UsageError
from corfu.formats.due_times import due_header
from corfu.formats.labels import (
    HEADERS_BYTES_MAX,
    Headers,
    NewRecord,
    new_common_record,
    new_keyless_records,
    new_record,
)
from corfu.messages import GuardedKind
from corfu.places import (
    EARLIEST,
    LATEST,
    Edge,
    OnLost,
    Place,
    checked_data,
    checked_integer,
    checked_place,
    checked_records,
    encode_text,
    time_us,
)
from corfu.runtime.lazy_module import LazyModule
from corfu.scans.arrow import table_of
from corfu.scans.scanner import ScanOptions
from corfu.stream_records import TIME_RANGE_US, StreamRecord
from corfu.types import Offset, Position

if TYPE_CHECKING:
    from pyarrow import RecordBatch, Table

    from corfu.transactional import stream_conditions
else:
    stream_conditions = LazyModule("corfu.transactional.stream_conditions")

GivenHeaders = Iterable[tuple[str, bytes | str | None]] | Mapping[str, bytes | str | None] | None
"""Record headers as callers pass them: a mapping, or (name, value) pairs that may repeat a name."""

_SMALL_BYTES = HEADERS_BYTES_MAX // 2
"""A record of at most this size, including its label, always fits in an entry."""


class Stream:
    """A named subset of a log. Created by `Log.stream`. The first append creates the stream.

    Its methods have the same guarantees and errors as those of `Log`, and its records are appended
    in the order of the calls, also through failovers. Unfinished appends to different streams may
    be reordered, unless the log was opened with `ordered=True`.
    """

    def __init__(self, log: LogInternals, name: str) -> None:
        """Create a handle for a validated name. This sends no request."""
        self._log = log
        self._name = name

    def __repr__(self) -> str:
        return f"<Stream {self._name!r}>"

    @property
    def name(self) -> str:
        """The stream's name."""
        return self._name

    async def create(self, *, timeout: float | None = None) -> None:
        """Create the stream if it does not exist, so it can be read before the first append."""
        deadline = self._log.deadline(timeout)
        await self._log.backend.create_stream(self._name, deadline)

    async def retain(
        self,
        *,
        time: Duration | None = None,
        size: int | None = None,
        forever: bool = False,
        until_finished: bool = False,
        compact: bool = False,
        tombstones: Duration | None = None,
        max_compaction_lag: Duration | None = None,
        timeout: float | None = None,
    ) -> None:
        """Replace what this stream keeps. Without arguments, the log's retention applies again.

        In a cluster, this needs an admin key and an archiver. Records are deleted within
        about a minute after they exceed a limit, but not while a queue, a Pulsar subscription or a
        mirror still needs them.

        Args:
            time: Delete records that are older than this, in seconds or as a timedelta.
            size: Delete records beyond the newest this many bytes.
            forever: Keep all records, whatever the log's retention is.
            until_finished: Delete the records that all of the stream's queues and groups have
                finished, if it has any. This also waits for mirrors, backups and gateways' clients.
            compact: Delete each record whose key has a later record. Without `time` and `size`,
                the others are kept forever.
            tombstones: How long a null record outlives the records that it has deleted. The
                default is a day. A reader that is further behind can miss the deletion.
            max_compaction_lag: Start a compaction at the latest this long after a record was
                replaced. By default, it waits until the stream has doubled in size.
            timeout: The timeout in seconds.

        Raises:
            UsageError: An argument is invalid, the archive is off, or the stream does not exist.
        """
        deadline = self._log.deadline(timeout)
        policy = checked_policy(
            time,
            size,
            tombstones,
            forever=forever,
            until_finished=until_finished,
            compact=compact,
            max_compaction_lag=max_compaction_lag,
        )
        await self._log.backend.set_policy(self._name, policy, deadline)

    async def trim(
        self, offset: int | Edge, *, force: bool = False, timeout: float | None = None
    ) -> Offset:
        """Delete this stream's records below `offset`, and return the offset at which it begins.

        It has the requirements of `retain`. The units evict the offsets of all streams below
        `offset`, so that no reader gets the records afterwards. `force` overrides the holds.

        Raises:
            UsageError: The offset is above the tail, or as for `retain`. Nothing was deleted.
            TrimHeldError: A hold, such as a queue's job, needs the records. Nothing was deleted.
            UnavailableError: The timeout has expired. The text names the obstacle, and says whether
                the deletion is stored. If so, it takes effect once the obstacle is gone.
        """
        deadline = self._log.deadline(timeout, writes=True)
        start = await self._log.trim_end(offset, deadline)
        return await self._log.backend.delete_below(
            self._name, start, deadline, hides=False, force=force
        )

    async def delete(self, *, force: bool = False, timeout: float | None = None) -> None:
        """Delete this stream's records and its policy, and remove it from `Log.streams`.

        A later append brings the name back. See `trim` for the requirements and errors. It also
        raises UsageError if a consumer group reads the stream.
        """
        deadline = self._log.deadline(timeout, writes=True)
        start = await self._log.trim_end(LATEST, deadline)
        await self._log.backend.delete_below(self._name, start, deadline, hides=True, force=force)

    async def erase_key(
        self,
        key: bytes | str,
        *,
        before: int | Edge = LATEST,
        purge: bool = False,
        timeout: float | None = None,
    ) -> Offset:
        """Remove all present records of one key, and return the offset below which it has none.

        Other keys, later records of this key and all positions stay. Readers skip the records
        without an error. Their dead letters are erased too, and mirrors and restores repeat the
        erasure. The values leave all files within an hour. The requirements are those of `trim`.

        Args:
            key: The record key. A str is encoded as UTF-8.
            before: Keep the key's records from this offset on, such as one that marks it as erased.
            purge: Also wait until no file of a storage unit or an archiver holds the values.
            timeout: The timeout in seconds. The erasure reads the whole stream.

        Raises:
            UsageError: The stream does not exist or is a table, or as for `trim`.
            ConflictError: An entry that may have the key cannot be decoded. All others are erased.
            UnavailableError: The erasure or the purge is unfinished, for example because a server
                is down. A stored erasure and its purge continue.
        """
        backend, deadline = self._log.backend, self._log.deadline(timeout, writes=True)
        if (checked := checked_bytes(key, "a key")) is None:
            raise UsageError("the key to erase is None: pass bytes or a str")
        until = await self._log.trim_end(before, deadline)
        await backend.check_names((self._name,), deadline)
        await backend.stream_ids((self._name,), deadline, create=False)
        if (guarded := backend.guarded.get(self._name)) and guarded.kind is GuardedKind.TABLE:
            raise UsageError(f"{self._name!r} is a table: use log.table(name).erase_key")
        await backend.erase_key(self._name, checked, until, deadline, purges=purge)
        return until

    def record(
        self,
        data: bytes | str | None,
        *,
        key: bytes | str | None = None,
        headers: GivenHeaders = None,
        time: float | datetime | None = None,
        delay: Duration | None = None,
    ) -> NewRecord:
        """Build a record of this stream for `append_many`, without appending it.

        Args:
            data: The record's value. A str is encoded as UTF-8, and readers get the bytes. None is
                a null record, which differs from an empty one.
            key: The record key. A consumer group delivers all records of a key to one member, in
                order. A str is encoded as UTF-8.
            headers: Names (str) with values (bytes, str or None). The key and headers together may
                have 1 MiB. Above 64 KB, they need a large append (see `corfu.connect`).
            time: The event time, as Unix seconds or a timezone-aware datetime. The default is the
                append time. `Log.seek` always uses the append time.
            delay: Queues deliver the record only this long after this call, in seconds or as a
                timedelta. It becomes the header `corfu.due`, which other readers ignore.

        Raises:
            UsageError: An argument has the wrong type or is too large.
        """
        time_us = None if time is None else _checked_time(time)
        if delay is not None:
            headers = self._delayed(headers, delay)
        record = new_common_record(self._name, data, key, headers, time_us) or self._converted(
            data, key, headers, time_us
        )
        if record.label_bytes + len(record.data or b"") > _SMALL_BYTES:
            check_large((record,))
        return record

    def _delayed(self, headers: GivenHeaders, delay: Duration) -> Headers:
        due = due_header(self._log.wall_time() + checked_delay(delay, "delay"))
        return (due,) if headers is None else (*_checked_headers(headers), due)

    def _converted(
        self,
        data: bytes | str | None,
        key: bytes | str | None,
        headers: GivenHeaders,
        time_us: int | None,
    ) -> NewRecord:
        return new_record(
            self._name,
            None if data is None else checked_data(data),
            checked_bytes(key, "a key"),
            () if headers is None else _checked_headers(headers),
            time_us,
        )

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

        See `record` for the arguments, and `Log.append` for the guarantees and errors.

        With `unchanged_since`, the record is appended only if the stream has no record of its key
        from that offset on; without a key, no record at all. Pass the tail up to which you have
        read or, if the key has a record, one more than the offset of its last one. Such an append
        is not batched, and first waits for the unfinished appends of this log object.

        Raises:
            ChangedError: The condition does not hold, or a record that breaks it may have been
                deleted or lost. Nothing was appended: read again, and decide again.
            UsageError: `unchanged_since` is above the tail.
        """
        records = (self.record(data, key=key, headers=headers, time=time, delay=delay),)
        if unchanged_since is not None:
            return (await self._append_all(records, unchanged_since, timeout))[0]
        deadline = self._log.deadline(timeout, writes=True)
        return (await self._log.backend.append(records, deadline))[0]

    async def append_many(
        self,
        records: Sequence[bytes | str | NewRecord],
        *,
        unchanged_since: int | None = None,
        timeout: float | None = None,
    ) -> list[Position]:
        """Append bytes, strings or results of `record` to this stream. See `Log.append_many`."""
        return await self._append_all(self._own_records(records), unchanged_since, timeout)

    async def _append_all(
        self, records: tuple[NewRecord, ...], since: int | None, timeout: float | None
    ) -> list[Position]:
        log, deadline = self._log, self._log.deadline(timeout, writes=True)
        if since is None:
            return await log.append_all(records, deadline)
        return await stream_conditions.append_if_unchanged(log, records, since, deadline)

    def _own_records(self, records: Sequence[bytes | str | NewRecord]) -> tuple[NewRecord, ...]:
        if isinstance(records, list | tuple) and {*map(type, records)} == {bytes}:
            values = cast("Sequence[bytes]", records)
            if max(map(len, values)) <= _SMALL_BYTES:
                return new_keyless_records(self._name, values)
        own = [
            each if isinstance(each, NewRecord) else self.record(each)
            for each in checked_records(records, checked_data)
        ]
        if others := {each.stream for each in own} - {self._name}:
            raise UsageError(
                f"a record of the stream {min(others)!r} was given to {self._name!r}: "
                "use log.append_many for records of several streams"
            )
        return tuple(own)

    def submit(
        self,
        data: bytes | str | None,
        *,
        key: bytes | str | None = None,
        headers: GivenHeaders = None,
        time: float | datetime | None = None,
        timeout: float | None = None,
    ) -> Submitted:
        """Queue one record for appending, and return immediately. See `Log.submit`.

        For many delayed records, use `record` and `append_many`.
        """
        time_us = None if time is None else _checked_time(time)
        record = new_common_record(self._name, data, key, headers, time_us) or self._converted(
            data, key, headers, time_us
        )
        if record.label_bytes + len(record.data or b"") > _SMALL_BYTES:
            check_large((record,))
            if EntrySize((record,)).is_large:
                backend, deadline = self._log.backend, self._log.deadline(timeout, writes=True)
                append = backend.begin_buffer(backend.new_buffer(record), deadline)
                future = backend.failures.new_future(append.get_loop())
                append.add_done_callback(future.copy_outcome)
                return Submitted(Call((), deadline, future, self._log.now()), 0)
        return self._log.backend.submit(record, self._log.deadline(timeout, writes=True))

    async def read(self, position: Position, *, timeout: float | None = None) -> StreamRecord:
        """Return this stream's record at a position.

        Raises:
            UnwrittenError: No record of this stream has that position, for example because it was
                erased or compacted. See `Log.scan` for the other errors.
        """
        position = checked_place(position)
        if not isinstance(position, Position):
            raise UsageError(f"a stream reads at a Position, not at {type(position).__name__}")
        end = Position(position.offset, position.index + 1)
        async with aclosing(self.scan(position, end, timeout=timeout)) as records:
            async for record in records:
                return record
        raise UnwrittenError(position.offset, f"{position} is not a record of {self._name!r}")

    @overload
    async def last(
        self,
        count: None = None,
        *,
        key: bytes | str | None = None,
        on_lost: OnLost = "raise",
        timeout: float | None = None,
    ) -> StreamRecord | None: ...

    @overload
    async def last(
        self,
        count: int,
        *,
        key: bytes | str | None = None,
        on_lost: OnLost = "raise",
        timeout: float | None = None,
    ) -> list[StreamRecord]: ...

    async def last(
        self,
        count: int | None = None,
        *,
        key: bytes | str | None = None,
        on_lost: OnLost = "raise",
        timeout: float | None = None,
    ) -> StreamRecord | list[StreamRecord] | None:
        """Return the last record of this stream or of one key, or None if there is none.

        With `count`, return a list of the last `count` records instead, oldest first. It is shorter
        if there are fewer.

        The read is linearizable: it sees every append that was acknowledged before the call. A
        record may be a tombstone, whose `data` is None. Deleted and trimmed records do not count.

        Raises:
            UnknownStreamError: The stream does not exist.
            LostError: A lost offset may have held one of the records, and `on_lost` is "raise".
            UnavailableError: The search did not end within `timeout` seconds.
        """
        key, deadline = checked_bytes(key, "a key"), self._log.deadline(timeout)
        wanted = 1 if count is None else checked_integer(count, "count")
        if wanted < 0:
            raise UsageError(f"count must be at least 0, not {wanted}")
        records = await self._log.scanner.last(self._name, key, wanted, on_lost, deadline)
        return next(iter(records), None) if count is None else records

    def scan(
        self,
        start: Place | Edge = EARLIEST,
        end: Place | Edge | None = None,
        *,
        key: bytes | str | None = None,
        on_lost: OnLost = "raise",
        timeout: float | None = None,
    ) -> AsyncGenerator[StreamRecord, None]:
        """Iterate over this stream's records in the log range `[start, end)`. See `Log.scan`.

        With `key`, it yields only that key's records, including tombstones, and finds them through
        an index. A str is encoded as UTF-8. An empty key does not match records without a key.
        """
        options = ScanOptions(start, end, on_lost, timeout, keys=checked_keys(key))
        return self._log.scanner.stream_records([self._name], options)

    def scan_batches(
        self,
        start: Place | Edge = EARLIEST,
        end: Place | Edge | None = None,
        *,
        key: bytes | str | None = None,
        on_lost: OnLost = "raise",
        timeout: float | None = None,
    ) -> AsyncGenerator[list[StreamRecord], None]:
        """Like `scan`, but yield lists of records as they arrive."""
        options = ScanOptions(start, end, on_lost, timeout, keys=checked_keys(key))
        return self._log.scanner.stream_batches([self._name], options)

    def follow(
        self,
        start: Place | Edge = LATEST,
        *,
        key: bytes | str | None = None,
        on_lost: OnLost = "raise",
        idle_timeout: float | None = None,
    ) -> AsyncGenerator[StreamRecord, None]:
        """Iterate over this stream's or one key's records, and wait for more. See `Log.follow`."""
        options = _follow_options(start, key, on_lost, idle_timeout)
        return self._log.scanner.stream_records([self._name], options)

    def follow_batches(
        self,
        start: Place | Edge = LATEST,
        *,
        key: bytes | str | None = None,
        on_lost: OnLost = "raise",
        idle_timeout: float | None = None,
    ) -> AsyncGenerator[list[StreamRecord], None]:
        """Like `follow`, but yield lists of records as they arrive."""
        options = _follow_options(start, key, on_lost, idle_timeout)
        return self._log.scanner.stream_batches([self._name], options)

    def scan_arrow(
        self,
        start: Place | Edge = EARLIEST,
        end: Place | Edge | None = None,
        *,
        key: bytes | str | None = None,
        on_lost: OnLost = "raise",
        timeout: float | None = None,
    ) -> AsyncGenerator[RecordBatch, None]:
        """Like `scan`, but yield Arrow record batches. See `Log.scan_arrow`."""
        options = ScanOptions(start, end, on_lost, timeout, keys=checked_keys(key))
        return self._log.scanner.arrow_batches([self._name], options)

    def follow_arrow(
        self,
        start: Place | Edge = LATEST,
        *,
        key: bytes | str | None = None,
        on_lost: OnLost = "raise",
        idle_timeout: float | None = None,
    ) -> AsyncGenerator[RecordBatch, None]:
        """Like `follow`, but yield Arrow record batches. See `Log.follow_arrow`."""
        options = _follow_options(start, key, on_lost, idle_timeout)
        return self._log.scanner.arrow_batches([self._name], options)

    async def to_arrow(
        self,
        start: Place | Edge = EARLIEST,
        end: Place | Edge | None = None,
        *,
        key: bytes | str | None = None,
        on_lost: OnLost = "raise",
        timeout: float | None = None,
    ) -> Table:
        """Return this stream's records as one Arrow table. See `Log.to_arrow`."""
        return await table_of(
            self.scan_arrow(start, end, key=key, on_lost=on_lost, timeout=timeout)
        )


# Argument validation.


def checked_bytes(value: bytes | str | None, what: str) -> bytes | None:
    """Return a key or a value as bytes. Raises UsageError, whose text begins with `what`."""
    if value is None:
        return None
    if isinstance(value, str):
        return encode_text(value, what)
    if not isinstance(value, bytes | bytearray | memoryview):
        raise UsageError(f"{what} must be bytes, str or None, not {type(value).__name__}")
    return bytes(value)


def checked_keys(key: bytes | str | None) -> tuple[bytes] | None:
    """Return `ScanOptions.keys` for the `key` argument of a read."""
    checked = checked_bytes(key, "a key")
    return None if checked is None else (checked,)


def _follow_options(
    start: Place | Edge, key: bytes | str | None, on_lost: OnLost, idle_timeout: float | None
) -> ScanOptions:
    return ScanOptions(
        start, on_lost=on_lost, follow=True, idle_timeout=idle_timeout, keys=checked_keys(key)
    )


def _checked_headers(headers: GivenHeaders) -> Headers:
    pairs = headers.items() if isinstance(headers, Mapping) else headers
    if not isinstance(pairs, Iterable):
        raise UsageError(f"headers must be pairs or a mapping, not {type(headers).__name__}")
    found = []
    for pair in pairs:
        match pair:
            case (str(name), value):
                try:
                    name.encode()
                except UnicodeEncodeError:
                    raise UsageError(f"header name {name!r} is not valid Unicode") from None
                found.append((name, checked_bytes(value, "the value of a header")))
            case _:
                raise UsageError(
                    f'a header must be a pair such as ("name", b"value"), not {pair!r:.60}'
                )
    return tuple(found)


def _checked_time(time: float | datetime) -> int:
    found = time_us(time)
    if found not in TIME_RANGE_US:
        raise UsageError(f"timestamp {time} is out of range: expected Unix seconds")
    return found


__all__ = ["GivenHeaders", "Stream", "StreamRecord", "checked_streams"]
