"""The cached rows of tables, each with the snapshots in which it is valid. No I/O.

A *snapshot* is the state after the entries below an offset. What is cached here stays true forever,
so nothing is ever invalidated (rule `cached-row-has-range`).
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable

from msgspec import Struct
from xxhash import xxh3_64_intdigest

from corfu.messages import GuardedInfo
from corfu.stream_records import StreamRecord
from corfu.transactional.table_reader import Rows
from corfu.types import Offset

ROW_OVERHEAD_BYTES = 250
"""The memory of a cached row besides its key and value."""


class RowVersion(Struct, gc=False):
    """A row's value, or None if it is missing, in all snapshots from `since` to `until`.

    If `is_scanned`, the table's scan would notice its next change, and so extends that range.
    """

    value: bytes | None
    since: int
    until: int
    is_scanned: bool = False


class EvictedKeys:
    """A Bloom filter of the keys that were evicted from scanned tables. It is allocated lazily."""

    def __init__(self, size_bytes: int) -> None:
        self._size = max(1, size_bytes)
        self._bits = bytearray()

    def add(self, table: int, key: bytes) -> None:
        """Add a key of the table with this id."""
        self._bits = self._bits or bytearray(self._size)
        index, mask = self._locate(table, key)
        self._bits[index] |= mask

    def may_have(self, table: int, key: bytes) -> bool:
        """Return False if a key was certainly never added."""
        index, mask = self._locate(table, key)
        return bool(self._bits) and self._bits[index] & mask == mask

    def _locate(self, table: int, key: bytes) -> tuple[int, int]:
        bits = xxh3_64_intdigest(key, table)
        mask = 1 << (bits & 7) | 1 << (bits >> 3 & 7) | 1 << (bits >> 6 & 7)
        return (bits >> 9) % self._size, mask


class RowVersions:
    """The newest known versions of some rows of one table, least recently used first.

    Versions come from lookups of single rows, from own commits, and from a scan of the table.

    Attributes:
        size_bytes: The memory of the rows.
        scanned_until: The scan has applied all records below this offset; 0 before it has begun.
        is_partial: Whether the scan began above the table's start, and so proves no row missing.
    """

    def __init__(self, table: GuardedInfo, evicted: EvictedKeys, first_read: int) -> None:
        """Stale reads get no state older than the snapshot `first_read`."""
        self.size_bytes = self.scanned_until = 0
        self._id = table.id
        self._rows: OrderedDict[bytes, RowVersion] = OrderedDict()
        self._evicted, self._has_evicted = evicted, False
        self._stale_since = first_read
        self._scanned_since = 0
        """The scan's first snapshot. Compaction may have removed all traces of earlier rows."""
        self._applied_until = 0
        """Like `scanned_until`, but it need not be a snapshot (rule `history-is-no-snapshot`)."""
        self.is_partial = False
        self._mark = self._tail = 0
        """The table has no record from `_mark` up to `_tail`."""

    def get(self, key: bytes) -> RowVersion | None:
        """Return a row's newest known version, with the longest known range."""
        if (row := self._rows.get(key)) is not None:
            self._rows.move_to_end(key)
            if row.is_scanned and row.until < self.scanned_until:
                row.until = self.scanned_until
        elif self.is_partial:
            return None
        elif self.scanned_until and not (self._has_evicted and self.was_evicted(key)):
            row = RowVersion(None, self._scanned_since, self.scanned_until)
        else:
            return None
        if self._mark <= row.until < self._tail:
            row.until = self._tail
        return row

    def newest_snapshot(self, key: bytes, snapshot: Offset) -> Offset:
        """Return `snapshot`, or the first one of the row's cached version if that is later."""
        return Offset(max(snapshot, self._rows[key].since)) if key in self._rows else snapshot

    def was_evicted(self, key: bytes) -> bool:
        """Return True if the scan may have passed a row that is no longer cached."""
        return self._has_evicted and key not in self._rows and self._evicted.may_have(self._id, key)

    def put(self, key: bytes, value: bytes | None, since: int, until: int) -> None:
        """Cache a version, unless a newer one is cached."""
        is_scanned = self.scanned_until > 0 and until >= self._applied_until
        if (row := self._rows.get(key)) is None:
            self._rows[key] = RowVersion(value, since, until, is_scanned)
            self.size_bytes += ROW_OVERHEAD_BYTES + len(key) + len(value or b"")
        elif until >= row.until:
            self.size_bytes += len(value or b"") - len(row.value or b"")
            row.value, row.since, row.until = value, since, until
            row.is_scanned |= is_scanned

    def apply_table_mark(self, mark: int, tail: int) -> None:
        """Record that the table has no record from `mark` up to `tail`."""
        if tail > self._tail:
            self._mark, self._tail = mark, tail
        if self.scanned_until and mark <= self.scanned_until:
            self.finish_scan(tail)

    def apply_row_marks(self, keys: Iterable[bytes], marks: Iterable[int], tail: int) -> None:
        """Record that each key has no record from its mark up to `tail`."""
        for key, mark in zip(keys, marks, strict=True):
            if (row := self.get(key)) is not None and mark <= row.until < tail:
                row.until = tail
                if not row.is_scanned:
                    self.put(key, row.value, row.since, tail)

    def apply_scanned(self, records: Iterable[StreamRecord], reached: int) -> None:
        """Apply the scan's next records, which are all that the table has below `reached`."""
        rows = self._rows
        for record in records:
            key, after = record.key or b"", record.position.offset + 1
            row = rows.get(key)
            if (
                row is None
                or after > row.until
                or (after == row.until and row.value != record.data)
            ):
                self.put(key, record.data, after, after)
                row = rows[key]
            row.is_scanned = True
        self._applied_until = max(self._applied_until, reached)

    def finish_scan(self, snapshot: int) -> None:
        """Record that the scanned records include each row's version in this snapshot."""
        self._scanned_since = self._scanned_since or snapshot
        self.scanned_until = max(self.scanned_until, snapshot)
        self._applied_until = max(self._applied_until, snapshot)

    def reset_scan(self, *, is_partial: bool = False) -> None:
        """Let the next scan begin at the table's start, or above. The rows keep their ranges."""
        for row in self._rows.values() if self._applied_until else ():
            if row.is_scanned:
                row.until, row.is_scanned = max(row.until, self.scanned_until), False
        self.scanned_until = self._scanned_since = self._applied_until = 0
        self._has_evicted, self.is_partial = False, is_partial

    def last_write(self) -> int:
        """Return the first snapshot that has the newest cached value, or 0."""
        return max((row.since for row in self._rows.values() if row.value is not None), default=0)

    def evict(self, size_bytes: int) -> None:
        """Remove the least recently used rows, until at most `size_bytes` are left."""
        while self._rows and self.size_bytes > size_bytes:
            key, row = self._rows.popitem(last=False)
            self.size_bytes -= ROW_OVERHEAD_BYTES + len(key) + len(row.value or b"")
            self._stale_since = max(self._stale_since, row.since)
            if self._applied_until:
                self._evicted.add(self._id, key)
                self._has_evicted = True

    def last_known(self, key: bytes | None) -> Rows | None:
        """Return the last known state of one row, or with None of all rows, if it is cached."""
        if key is not None:
            if (row := self.get(key)) is None or row.until < self._stale_since:
                return None
            return {} if row.value is None else {key: row.value}
        if self._has_evicted or self.is_partial or self.scanned_until < max(1, self._stale_since):
            return None
        return {
            own: row.value
            for own, row in self._rows.items()
            if row.value is not None and (row.is_scanned or row.until >= self.scanned_until)
        }

    def has_newer(self, keys: Iterable[bytes], snapshot: int) -> bool:
        """Return True if one of these rows is known to have been set after a snapshot."""
        rows = filter(None, map(self._rows.get, keys))
        return any(row.since > snapshot and row.value is not None for row in rows)

    def changed_after(self, snapshot: int) -> dict[bytes, RowVersion]:
        """Return the cached versions that may be newer than a snapshot."""
        return {key: row for key, row in self._rows.items() if row.since > snapshot}
