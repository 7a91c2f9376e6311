"""`TransactionReads`: the reads of one attempt of a transaction, all in one snapshot.

Single rows come from the `RowCache`, whole tables from their followers, and the records of streams
from the `HistoryReader`. If a source has only a later state, the snapshot advances, provided that
no earlier read has changed (rule `one-snapshot`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import filterfalse, islice

from corfu.api.backend import RowMarks
from corfu.api.internals import LogInternals
from corfu.errors import (
    ChangedError,
    ConflictError,
    LostError,
    MissingCodecError,
    TableDroppedError,
    TrimmedError,
    UsageError,
)
from corfu.formats.conditions import ReadKeys
from corfu.places import OnLost
from corfu.stream_records import StreamRecord
from corfu.transactional.histories import HistoryQuery, OpenedStream
from corfu.transactional.row_cache import CachedTable, Values
from corfu.transactional.sorted_rows import with_prefix
from corfu.transactional.stream_conditions import check_streams
from corfu.transactional.table_follower import ReadSet, TableFollower
from corfu.transactional.table_reader import Rows, TableSource
from corfu.transactional.tables import Table
from corfu.types import Offset, StreamId

CHANGED = "another writer has changed what this transaction has read"

UNCONTENDED_COMMITS_MIN, UNCONFIRMED_S_MAX = 16, 0.25
"""After this many commits, cached rows and the known tail are used until they are this old."""

_FEW_ROWS = 16
"""Fewer rows than this are read without a scan, and predict the keys of the next transaction."""

_SCAN_WAITS_MIN = 4
"""Reads of single rows scan the table's new records at this wait, and after twice as many."""

_RECORDS_PER_GET, _RECORDS_PER_BULK_ROW = 128, 8
"""Scanning this many records takes as long as the lookup of a row alone, and among many."""


@dataclass(slots=True)
class _SingleRows:
    """A table, and the values of its rows that were read.

    Attributes:
        waits: The number of reads of one row that needed a request.
        bulk_rows: The number of rows that were read together with others.
        prefetched: The `likely_keys` that were prefetched.
    """

    table: CachedTable
    values: Values = field(default_factory=dict)
    waits: int = 0
    bulk_rows: int = 0
    prefetched: set[bytes] = field(default_factory=set)


class TransactionReads:
    """What an attempt has read, and the snapshot in which all of that is valid."""

    def __init__(self, log: LogInternals) -> None:
        self.likely_keys: Collection[bytes] = ()
        """Distinct keys in the order of their likely reads. A read of one prefetches others."""
        self.is_main_writer = False
        """Whether other clients are likely to write less to the tables than this one."""
        self.is_optimistic = False
        """Whether the caller ends the attempt with a commit of writes, or else with `confirm`."""
        self.is_unconfirmed = False
        """Whether the snapshot may precede the call (rule `commit-confirms-snapshot`)."""
        self._uncontended: CachedTable | None = None
        """The table of the first read, if that row was cached, until the commit."""
        self.streams: dict[OpenedStream, set[bytes] | None] = {}
        """The keys that were read from each stream. None stands for the whole stream."""
        self._histories: dict[HistoryQuery, list[StreamRecord]] = {}
        self._has_committed = False
        self._log = log
        self._snapshot: Offset | None = None
        self._highest_id = 0
        """The tables up to this id were created before the snapshot."""
        self._single: dict[tuple[str, OnLost], _SingleRows] = {}
        self._followed: dict[TableFollower, dict[str, TableSource]] = {}
        self._followed_reads = ReadSet()
        self._lock = asyncio.Lock()
        """Held while a read waits, because a function may read in several tasks."""

    @property
    def table_names(self) -> list[str]:
        """The tables that were read."""
        return [*(name for name, _ in self._single), *self._followed_reads.keys]

    @property
    def _source_count(self) -> int:
        return len(self.table_names) + len(self.streams)

    @property
    def row_count(self) -> int:
        """The number of histories, whole tables and single rows that were read."""
        by_table = self._followed_reads.keys.values()
        followed = sum(1 if keys is None else len(keys) for keys in by_table)
        single = sum(len(each.values) for each in self._single.values())
        return followed + single + len(self._histories)

    def _single_rows(self) -> list[tuple[CachedTable, Values]]:
        return [(each.table, each.values) for each in self._single.values()]

    def by_stream(self) -> dict[StreamId, ReadKeys]:
        """Return what was read, for a `Condition`."""
        followed = self._followed_reads.keys
        found: dict[StreamId, ReadKeys] = {
            source.stream.id: followed[name]
            for sources in self._followed.values()
            for name, source in sources.items()
        }
        for table, values in self._single_rows():
            if values and (others := found.get(table.stream.id, ())) is not None:
                found[table.stream.id] = {*others, *values} if others else values
        return found | {stream.id: keys for stream, keys in self.streams.items()}

    def cached(self, table: Table, key: bytes) -> Mapping[bytes, bytes | None] | None:
        """Like `read_rows` for one key, but return None if the read must wait."""
        if self._lock.locked() or self._followed_reads.has_changed:
            return None
        if self._snapshot is None and self.is_optimistic:
            self._begin_unconfirmed(table, key)
        if (single := self._single.get((table._name, table._on_lost))) is None:
            return self._cached_by_follower(table, key) if self._followed else None
        if key not in (values := single.values):
            row = single.table.rows.get(key)
            if row is None or not row.since <= (self._snapshot or 0) <= row.until:
                return None
            values[key] = row.value
        return values

    def _begin_unconfirmed(self, table: Table, key: bytes) -> None:
        """Take the snapshot from a cached row, if no other client is likely to have changed it."""
        log, name = self._log, table._name
        cached = log.row_cache.cached(name, table._on_lost)
        if (
            cached is not None
            and cached.uncontended_commits >= UNCONTENDED_COMMITS_MIN
            and log.now() - cached.confirmed_at < UNCONFIRMED_S_MAX
            and log.backend.has_write_marks
            and not log.table_cache.is_followed(name)
            and (row := cached.rows.get(key)) is not None
        ):
            self._snapshot, self.is_unconfirmed = Offset(row.until), True
            self._single[name, table._on_lost] = _SingleRows(cached)
            self._uncontended = cached

    async def confirm(self, deadline: float) -> None:
        """Advance an unconfirmed snapshot to a confirmed tail. Raises ChangedError."""
        async with self._lock:
            await self._confirm(deadline)

    async def _confirm(self, deadline: float) -> None:
        if not self.is_unconfirmed:
            return
        if not self._single:
            await self._advance_to_tail(deadline)
            return
        ((table, values),) = self._single_rows()
        highest_id = self._log.row_cache.highest_id
        marks = await self._log.row_cache.validate(table, values, deadline)
        self._snapshot = await self.check_log(Offset(0), marks.tail, deadline)
        self._highest_id, self.is_unconfirmed = highest_id, False

    def on_committed(self) -> None:
        """Record that the attempt has committed its writes."""
        self._has_committed = True
        if self._uncontended is not None:
            self._uncontended.uncontended_commits += 1
            self._uncontended = None

    def _cached_by_follower(self, table: Table, key: bytes) -> Rows | None:
        for follower, sources in self._followed.items():
            source = sources.get(table._name)
            if source is None or source.on_lost != table._on_lost:
                continue
            if follower.offset == self._snapshot and follower.has(sources.values()):
                if (keys := self._followed_reads.keys[table._name]) is not None:
                    keys.add(key)
                return follower.rows[table._name]
        return None

    async def read_rows(
        self, table: Table, keys: Sequence[bytes], deadline: float
    ) -> Mapping[bytes, bytes | None]:
        """Return a mapping that has the existing rows of distinct keys. Raises ChangedError."""
        is_followed, name = self._log.table_cache.is_followed, table._name
        async with self._lock:
            await self._confirm(deadline)
            if not (name in self._followed_reads.keys or is_followed(name)):
                try:
                    return await self._read_by_key(table, keys, deadline)
                except TrimmedError:
                    if not is_followed(name):
                        raise
            return await self._read_followed(table, keys, deadline)

    async def _read_by_key(self, table: Table, keys: Sequence[bytes], deadline: float) -> Values:
        cache, marks = self._log.row_cache, None
        single = self._single.get((table._name, table._on_lost))
        likely = self._likely_rows(table, keys, single)
        known = cache.cached(table._name, table._on_lost)
        # A short scan of the new records costs less than the write marks of all rows.
        is_scanned = self.is_main_writer and known is not None and known.rows.is_complete
        if single is None:
            marked = likely if likely and not is_scanned else self._expected(table, keys)
            marks = await self._add_table(table, marked, deadline)
            single = self._single[table._name, table._on_lost]
        cached = single.table
        assert self._snapshot is not None
        if not (single.values or self._followed or self.streams) and len(self._single) == 1:
            # Another task may have committed a row meanwhile.
            self._snapshot = cached.rows.newest_snapshot(keys, self._snapshot)
            if cached.rows.valid_in(keys[:1], self._snapshot):
                self._uncontended = cached
            else:
                cached.uncontended_commits = 0
        if likely:
            single.prefetched.update(likely)
            own_marks = None if is_scanned else marks
            await self._prefetch(cached, likely, self._snapshot, own_marks, deadline)
        elif len(keys) > 1:
            single.bulk_rows += len(keys)
            if not self._log.backend.has_write_marks:
                await cache.scan_for(cached, keys, self._snapshot, _RECORDS_PER_BULK_ROW, deadline)
        elif records := _count_wait(single):
            await cache.scan_for(cached, keys, self._snapshot, records, deadline)
        values, snapshot = await cache.read(cached, keys, self._snapshot, deadline, marks)
        await self._advance(snapshot, deadline)
        single.values.update(values)
        return values

    def _likely_rows(
        self, table: Table, keys: Sequence[bytes], single: _SingleRows | None
    ) -> Collection[bytes]:
        """Return the keys to prefetch, if any. They begin with the only one of `keys`."""
        cache, key = self._log.row_cache, keys[0]
        if len(keys) > 1 or key not in self.likely_keys or (single and key in single.prefetched):
            return ()
        others: Iterable[bytes] = self.likely_keys
        if single is not None:
            others = filterfalse(single.prefetched.union(single.values).__contains__, others)
        count = cache.prefetch_rows_max(cache.cached(table._name, table._on_lost))
        return dict.fromkeys((key, *islice(others, count)))

    async def _prefetch(
        self,
        table: CachedTable,
        keys: Collection[bytes],
        snapshot: Offset,
        marks: RowMarks | None,
        deadline: float,
    ) -> None:
        """Cache some rows. They do not count as read."""
        cache, rows = self._log.row_cache, table.rows
        # Otherwise the write marks validate the same rows as a scan would.
        if rows.is_complete or not self._log.backend.has_write_marks:
            await cache.scan_for(table, keys, snapshot, _RECORDS_PER_BULK_ROW, deadline)
        if not rows.is_complete or rows.scanned_until < snapshot:
            # The read of a row raises the error that affects it.
            with suppress(TrimmedError, LostError, ConflictError, MissingCodecError):
                await cache.read(table, keys, snapshot, deadline, marks)

    async def read_prefix(self, table: Table, prefix: bytes, deadline: float) -> Rows:
        """Return the rows with a prefix, and count the whole table as read. Raises ChangedError."""
        async with self._lock:
            await self._confirm(deadline)
            return await self._read_followed(table, prefix, deadline)

    def _expected(self, table: Table, keys: Sequence[bytes]) -> Collection[bytes]:
        """Return some keys, and then those that were last read together with the first."""
        cached = self._log.row_cache.cached(table._name, table._on_lost)
        if cached is None or keys[0] not in cached.last_keys:
            return keys
        return dict.fromkeys((*keys, *cached.last_keys))

    async def _add_table(self, table: Table, keys: Collection[bytes], deadline: float) -> RowMarks:
        """Confirm that a table exists in the snapshot, which the first read chooses."""
        log, name = self._log, table._name
        source = await table._open(deadline)
        highest_id = max(log.row_cache.highest_id, source.stream.id)
        marks = await log.backend.write_marks(name, keys, deadline)
        cached = log.row_cache.apply_marks(source, keys, marks)
        if self._snapshot is None:
            self._snapshot, self._highest_id = marks.tail, highest_id
        elif source.stream.id > self._highest_id:
            # In the snapshot, the name may belong to a table that was dropped since.
            await self._revalidate(marks.tail, deadline)
            self._highest_id = highest_id
        self._single.setdefault((name, table._on_lost), _SingleRows(cached))
        return marks

    async def _read_followed(
        self, table: Table, wanted: bytes | Sequence[bytes], deadline: float
    ) -> Rows:
        """Return the rows with a prefix, or those of some keys, from the table's follower."""
        name, reads = table._name, self._followed_reads
        follower = self._log.table_cache.follower(name)
        sources = self._followed.get(follower, {})
        if (source := sources.get(name)) is None or source.on_lost != table._on_lost:
            source = await table._open(deadline)
        tables = [*sources.values(), source]
        if self._snapshot is None:
            self._highest_id = self._log.row_cache.highest_id
            await follower.catch_up(tables, deadline)
        else:
            await follower.reach_existing(self._snapshot, tables, deadline)
        self._check_followed()
        self._followed.setdefault(follower, sources)[name] = source
        follower.read_sets[reads] = None
        rows = follower.rows[name]
        if isinstance(wanted, bytes):
            reads.keys[name], found = None, with_prefix(rows, wanted)
        else:
            found = {key: rows[key] for key in wanted if key in rows}
            if (keys := reads.keys.setdefault(name, set())) is not None:
                keys.update(wanted)
        await self._advance(follower.offset, deadline)
        return found

    async def read_history(
        self, stream: OpenedStream, query: HistoryQuery, deadline: float
    ) -> list[StreamRecord]:
        """Return a key's or a stream's records. Raises ChangedError; see `HistoryReader.read`."""
        async with self._lock:
            if (records := self._histories.get(query)) is not None:
                return records
            read = self._log.histories.read
            snapshot = await self._snapshot_from("start", query.first_offset, deadline)
            try:
                while (records := await read(stream, query, snapshot, deadline)) is None:
                    snapshot = await self._advance_to_tail(deadline)
            except TrimmedError:
                # The start may come from a row that was replaced before the trim.
                await self._advance_to_tail(deadline)
                raise
            self._histories[query] = records
            self._add_key(stream, query.key)
            return records

    async def find_change(
        self, stream: OpenedStream, key: bytes | None, since: Offset, deadline: float
    ) -> ChangedError | None:
        """Return why `unchanged_since` fails in the snapshot. Raises ChangedError for conflicts."""
        async with self._lock:
            snapshot = await self._snapshot_from("unchanged_since", since, deadline)
            read = {stream: None if key is None else (key,)}
            try:
                await check_streams(self._log, read, since, snapshot, deadline, is_whole=not since)
            except ChangedError as change:
                return change
            self._add_key(stream, key)
            return None

    def _add_key(self, stream: OpenedStream, key: bytes | None) -> None:
        if key is None:
            self.streams[stream] = None
        elif (keys := self.streams.setdefault(stream, set())) is not None:
            keys.add(key)

    async def _snapshot_from(self, argument: str, offset: Offset, deadline: float) -> Offset:
        """Return the snapshot for a read of a stream, which is at least the argument `offset`."""
        log = self._log
        if (
            self._snapshot is None
            and self.is_optimistic
            and log.histories.uncontended_commits >= UNCONTENDED_COMMITS_MIN
            and log.now() - log.histories.attempted_at < UNCONFIRMED_S_MAX
        ):
            # Rule `commit-confirms-snapshot`.
            self._snapshot, self.is_unconfirmed = log.backend.known.tail, True
        elif self._single:
            await self._confirm(deadline)
        snapshot = self._snapshot
        if snapshot is None or snapshot < offset:
            snapshot = await self._advance_to_tail(deadline)
        if snapshot < offset:
            raise UsageError(f"{argument}={offset} is above the tail of this log")
        return snapshot

    async def _advance_to_tail(self, deadline: float) -> Offset:
        """Raise the snapshot to a confirmed tail, and return it. Raises ChangedError."""
        highest_id = self._log.row_cache.highest_id
        await self._advance((await self._log.backend.edges(deadline)).tail, deadline)
        self._highest_id, self.is_unconfirmed = highest_id, False
        assert self._snapshot is not None
        return self._snapshot

    async def _advance(self, until: Offset, deadline: float) -> None:
        """Raise the snapshot to a granted offset. Raises ChangedError."""
        self._check_followed()
        if self._snapshot is None:
            self._snapshot = until
        elif self._snapshot < until:
            await self._revalidate(until, deadline)

    async def _revalidate(self, until: Offset, deadline: float) -> None:
        """Make `until` the snapshot, if the rows are unchanged and their tables still exist."""
        for table, values in self._single_rows():
            await self._log.row_cache.validate(table, values, deadline)
        await self.check_log(Offset(0), until, deadline)
        self._snapshot = until

    async def check_log(self, start: Offset, until: Offset, deadline: float) -> Offset:
        """See `CheckLog`. A follower has already checked everything below its offset."""
        self._check_followed()
        start = max(start, self._snapshot or start)
        for table, values in self._single_rows() if start < until else ():
            if await self._log.row_cache.has_changed(table, values, start, until, deadline):
                raise ChangedError(CHANGED)
        if self.streams and start < until:
            await check_streams(self._log, self.streams, start, until, deadline)
            # Compaction may have removed a change in favour of a record beyond `until`.
            if self._log.backend.archived_until > until:
                raise ChangedError(CHANGED)
        for follower in self._followed:
            await follower.reach(until, (), deadline)
        self._check_followed()
        if self._followed and not (self._single or self.streams):
            return min(follower.offset for follower in self._followed)
        return max(start, until)

    def check_unchanged(self) -> None:
        """Raise ChangedError if a read is already known to be out of date."""
        self._check_followed()
        for table, values in self._single_rows():
            if self._log.backend.guarded.get(table.stream.name) != table.stream:
                raise TableDroppedError(f"the table {table.stream.name} was dropped")
            if table.rows.has_newer(values, self._snapshot or 0):
                raise ChangedError(CHANGED)

    def _check_followed(self) -> None:
        if self._followed_reads.has_changed:
            raise ChangedError(CHANGED)

    async def confirm_tables(self, deadline: float) -> None:
        """Raise TableDroppedError if one table may have been read after the drop of another."""
        for follower, sources in self._followed.items() if self._source_count > 1 else ():
            await follower.confirm(sources.values(), deadline)

    def continue_after(self, earlier: TransactionReads, tail: Offset) -> None:
        """Use the unconfirmed tail of a lease as the snapshot (rule `retry-keeps-tail`)."""
        if earlier.is_unconfirmed:
            return
        # Only a confirmed tail shows that several tables of single rows exist at the same time.
        if earlier._snapshot is None or (earlier._single and earlier._source_count > 1):
            return
        if earlier.streams:
            # A shared lease's tail precedes the appends that were made during it.
            tail = max(tail, self._log.backend.known.tail)
        self._snapshot = max(earlier._snapshot, tail, self._log.tables.written_until)
        for name, single in earlier._single.items():
            if single.table is self._log.row_cache.cached(*name):
                self._single[name] = _SingleRows(single.table)

    def end(self) -> None:
        """Stop tracking the reads. Any thread may call this."""
        # An interrupted thread's append may not be cancelled yet, and must keep its snapshot.
        self._followed_reads.has_changed = True
        if self.streams:
            is_uncontended = self._has_committed and not (self._single or self._followed)
            self._log.histories.on_attempt(is_uncontended=is_uncontended)
        if (uncommitted := self._uncontended) is not None:
            uncommitted.uncontended_commits = 0
        for follower in list(self._followed):
            follower.read_sets.pop(self._followed_reads, None)
        for single in list(self._single.values()):
            count = len(single.values)
            single.table.last_keys = list(single.values) if count < _FEW_ROWS else ()
            single.table.last_gets = count - single.bulk_rows


def _count_wait(single: _SingleRows) -> int:
    """Count a read of one row that must wait, and return how many new records it may scan.

    Many such reads would each need a request, while one scan validates all cached rows.
    """
    single.waits += 1
    gets = max(len(single.values) - single.bulk_rows, single.table.last_gets)
    is_due = single.waits >= _SCAN_WAITS_MIN and single.waits.bit_count() == 1
    return _RECORDS_PER_GET * gets if is_due and gets >= _FEW_ROWS else 0
