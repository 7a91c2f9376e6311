"""`TransactionReads`: the reads of one attempt of a transaction, all in one snapshot.

Single rows come from the `RowCache`, whole tables from their followers, and the records of streams
from the `HistoryReader`. If a source has only a later state, the snapshot advances, provided that
no earlier read has changed (rule `one-snapshot`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from typing import NamedTuple

from corfu.api.backend import RowMarks
from corfu.api.internals import LogInternals
from corfu.errors import ChangedError, TableDroppedError, TrimmedError, UsageError
from corfu.formats.conditions import ReadKeys
from corfu.places import OnLost
from corfu.stream_records import StreamRecord
from corfu.transactional.histories import HistoryQuery, OpenedStream
from corfu.transactional.row_cache import CachedTable
from corfu.transactional.stream_conditions import check_streams
from corfu.transactional.table_follower import ReadSet, TableFollower
from corfu.transactional.table_reader import Rows, TableSource
from corfu.transactional.tables import Table
from corfu.types import Offset, StreamId

CHANGED = "another writer has changed what this transaction has read"

UNCONTENDED_COMMITS_MIN, UNCONFIRMED_S_MAX = 16, 0.25
"""After this many commits, cached rows and the known tail are used until they are this old."""


class ScanPolicy(NamedTuple):
    """From how many rows of a table a scan may replace lookups. See `RowCache.read`."""

    rows_min: int
    factor: int


TRANSACTION_SCANS, BATCH_SCANS = ScanPolicy(16, 4), ScanPolicy(4, 32)
"""More batches follow a batch of `process`, so a scan is more likely to be worth its time."""


class _SingleRows(NamedTuple):
    """A table, and the values of its rows that were read."""

    table: CachedTable
    values: dict[bytes, bytes | None]


class TransactionReads:
    """What an attempt has read, and the snapshot in which all of that is valid."""

    def __init__(self, log: LogInternals, scans: ScanPolicy) -> None:
        self.scans = scans
        self.likely_keys: Collection[bytes] = ()
        """Keys that are validated together, if the first read of a table is for one of them."""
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

    def scanned_tables(self, since: float, rows_min: int) -> list[CachedTable]:
        """Return the tables of which many rows were read, and that were scanned since a time."""
        tables = (table for table, values in self._single.values() if len(values) >= rows_min)
        return [table for table in tables if table.scan_active_at >= since]

    def by_stream(self) -> dict[StreamId, ReadKeys]:
        """Return what was read, for a `Condition`."""
        followed = self._followed_reads.keys
        found: dict[StreamId, ReadKeys] = {
            source.stream.id: followed[name]
            for sources in self._followed.values()
            for name, source in sources.items()
        }
        for table, values in self._single.values():
            if values and (others := found.get(table.stream.id, ())) is not None:
                found[table.stream.id] = {*others, *values} if others else values
        return found | {stream.id: keys for stream, keys in self.streams.items()}

    def cached(self, table: Table, key: bytes) -> Mapping[bytes, bytes | None] | None:
        """Like `read_row`, but return None if the read must wait."""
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
            self._single[name, table._on_lost] = _SingleRows(cached, {})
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
        ((table, values),) = self._single.values()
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

    async def read_row(
        self, table: Table, key: bytes, deadline: float
    ) -> Mapping[bytes, bytes | None]:
        """Return a mapping that has a row's value, unless it is missing. Raises ChangedError."""
        is_followed, name = self._log.table_cache.is_followed, table._name
        async with self._lock:
            await self._confirm(deadline)
            if not (name in self._followed_reads.keys or is_followed(name)):
                try:
                    return await self._read_single(table, key, deadline)
                except TrimmedError:
                    if not is_followed(name):
                        raise
            return await self._read_followed(table, key, deadline)

    async def _read_single(
        self, table: Table, key: bytes, deadline: float
    ) -> Mapping[bytes, bytes | None]:
        log, name = self._log, table._name
        marks = None
        if (name, table._on_lost) not in self._single:
            marks = await self._add_table(table, self._expected_keys(table, key), deadline)
        cached, values = self._single[name, table._on_lost]
        assert self._snapshot is not None
        if not (values or self._followed or self.streams) and len(self._single) == 1:
            # Another task may have committed the row meanwhile.
            self._snapshot = cached.rows.newest_snapshot(key, self._snapshot)
            if (known := cached.rows.get(key)) is not None and known.until >= self._snapshot:
                self._uncontended = cached
            else:
                cached.uncontended_commits = 0
        is_bulk = max(len(values), len(cached.last_keys)) >= self.scans.rows_min
        factor = self.scans.factor if is_bulk else 0
        row = await log.row_cache.read(cached, key, self._snapshot, deadline, marks, factor)
        value = row.value
        await self._advance(Offset(row.since), deadline)
        values[key] = value
        return values

    async def read_table(self, table: Table, deadline: float) -> Rows:
        """Return all rows of a table. Raises ChangedError."""
        async with self._lock:
            await self._confirm(deadline)
            return await self._read_followed(table, None, deadline)

    async def prepare(self, table: Table, keys: Collection[bytes], deadline: float) -> None:
        """Validate the cached rows of these keys in one request, because they are read next."""
        async with self._lock:
            await self._add_table(table, keys, deadline)

    def _expected_keys(self, table: Table, key: bytes) -> Collection[bytes]:
        """Return a key, and those that are likely to be read together with it."""
        if key in self.likely_keys:
            return dict.fromkeys((key, *self.likely_keys))
        cached = self._log.row_cache.cached(table._name, table._on_lost)
        if cached is None or key not in (last := cached.last_keys):
            return (key,)
        is_short = len(last) < self.scans.rows_min
        return dict.fromkeys((key, *last)) if is_short else (key,)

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
        self._single.setdefault((name, table._on_lost), _SingleRows(cached, {}))
        return marks

    async def _read_followed(self, table: Table, key: bytes | None, deadline: float) -> Rows:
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
        if key is None:
            reads.keys[name], found = None, dict(rows)
        else:
            found = {key: rows[key]} if key in rows else {}
            if (keys := reads.keys.setdefault(name, set())) is not None:
                keys.add(key)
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
        for table, values in self._single.values():
            await self._log.row_cache.validate(table, values, deadline)
        await self.check_log(Offset(0), until, deadline)
        self._snapshot = until

    async def check_log(self, start: Offset, until: Offset, deadline: float) -> Offset:
        """See `CheckLog`. A follower has already checked everything below its offset."""
        self._check_followed()
        start = max(start, self._snapshot or start)
        for table, values in self._single.values() if start < until else ():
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
        for table, values in self._single.values():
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
        for name, (table, _) in earlier._single.items():
            if table is self._log.row_cache.cached(*name):
                self._single[name] = _SingleRows(table, {})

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
        for table, values in list(self._single.values()):
            table.last_keys = list(values)[: TRANSACTION_SCANS.rows_min]
