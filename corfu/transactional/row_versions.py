"""The cached rows of tables, each with the snapshots in which it is valid. No I/O.

A *snapshot* is the state after the entries below an offset. What is cached here stays true forever,
so nothing is ever invalidated (rule `cached-row-has-range`).
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection, Iterable

from msgspec import Struct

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


class RowVersions:
    """The newest known versions of some rows of one table, least recently used first.

    Versions come from lookups, from own commits, and from a scan of the table's new records.

    Attributes:
        size_bytes: The memory of the rows.
        scanned_until: The scan continues at this offset.
        is_complete: Whether all rows are cached, so that an uncached key does not exist.
    """

    def __init__(self, first_read: int) -> None:
        """The scan begins at the snapshot `first_read`, and stale reads get no older state."""
        self.size_bytes = 0
        self.scanned_until = self._stale_since = first_read
        self.is_complete = False
        self._rows: OrderedDict[bytes, RowVersion] = OrderedDict()
        self._complete_since = 0
        """The snapshot of `load`. Compaction may have removed all traces of earlier rows."""
        self._mark = self._tail = 0
        """The table has no record from `_mark` up to `_tail`."""

    def __len__(self) -> int:
        return len(self._rows)

    def get(self, key: bytes) -> RowVersion | None:
        """Return a row's newest known version, with the longest known range."""
        if (row := self._rows.get(key)) is not None:
            self._rows.move_to_end(key)
            if row.is_scanned and row.until < self.scanned_until:
                row.until = self.scanned_until
        elif self.is_complete:
            row = RowVersion(None, self._complete_since, self.scanned_until)
        else:
            return None
        if self._mark <= row.until < self._tail:
            row.until = self._tail
        return row

    def valid_in(self, keys: Iterable[bytes], snapshot: int) -> dict[bytes, RowVersion]:
        """Return copies of the known versions of these keys in a snapshot."""
        return {
            key: RowVersion(row.value, row.since, row.until)
            for key in keys
            if (row := self.get(key)) is not None and row.since <= snapshot <= row.until
        }

    def outdated(self, keys: Iterable[bytes], snapshot: int) -> int:
        """Return the number of these keys that have only a version from before a snapshot."""
        return sum([row.until < snapshot for row in map(self.get, keys) if row is not None])

    def newest_snapshot(self, keys: Iterable[bytes], snapshot: Offset) -> Offset:
        """Return `snapshot`, or the first one that has the rows' cached versions if it is later."""
        rows = self._rows
        return Offset(max([snapshot, *[rows[key].since for key in keys if key in rows]]))

    def put(self, key: bytes, value: bytes | None, since: int, until: int) -> None:
        """Cache a version, unless a newer one is cached."""
        is_scanned = until >= self.scanned_until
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
        if mark <= self.scanned_until < tail:
            self.scanned_until = tail

    def apply_row_marks(self, keys: Iterable[bytes], marks: Iterable[int], tail: int) -> None:
        """Record that each key has no record from its mark up to `tail`."""
        for key, mark in zip(keys, marks, strict=True):
            if (row := self.get(key)) is not None and mark <= row.until < tail:
                row.until = tail
                if not row.is_scanned:
                    self.put(key, row.value, row.since, tail)

    def apply_scanned(self, records: Iterable[StreamRecord], start: int, end: int) -> None:
        """Apply all records that the table has in `[start, end)`, if they continue the scan."""
        if not start <= (begin := self.scanned_until) < end:
            return
        rows = self._rows
        for record in records:
            key, after = record.key or b"", record.position.offset + 1
            if after > begin and (self.is_complete or key in rows):
                self.put(key, record.data, after, after)
                rows[key].is_scanned = True
        self.scanned_until = end

    def restart_scan(self, start: int) -> None:
        """Let the scan continue at another offset. The rows keep their ranges."""
        for row in self._rows.values():
            if row.is_scanned:
                row.until = max(row.until, self.scanned_until)
            row.is_scanned = row.until >= start
        self.scanned_until, self.is_complete = start, False

    def load(self, records: Iterable[StreamRecord], snapshot: int) -> None:
        """Cache the whole table, given the records that have each row's version in a snapshot."""
        self.restart_scan(snapshot)
        for key, row in list(self._rows.items()):
            if row.until < snapshot:
                self.put(key, None, snapshot, snapshot)
        for record in records:
            key, after = record.key or b"", record.position.offset + 1
            self.put(key, record.data, after, snapshot)
        self.is_complete, self._complete_since = True, snapshot

    def evict(self, size_bytes: int) -> None:
        """Remove the least recently used rows, until at most `size_bytes` are left."""
        while self._rows and self.size_bytes > size_bytes:
            key, row = self._rows.popitem(last=False)
            self.size_bytes -= ROW_OVERHEAD_BYTES + len(key) + len(row.value or b"")
            self._stale_since = max(self._stale_since, row.since)
            self.is_complete = False

    def last_known(self, keys: Collection[bytes] | None) -> Rows | None:
        """Return the last known state of some rows, or with None of all rows, if it is cached."""
        if keys is None:
            if not self.is_complete or self.scanned_until < self._stale_since:
                return None
            keys = [key for key, row in self._rows.items() if row.is_scanned]
        found: Rows = {}
        for key in keys:
            if (row := self.get(key)) is None or row.until < self._stale_since:
                return None
            if row.value is not None:
                found[key] = row.value
        return found

    def has_newer(self, keys: Iterable[bytes], snapshot: int) -> bool:
        """Return True if one of these rows is known to have been set after a snapshot."""
        rows = filter(None, map(self._rows.get, keys))
        return any(row.since > snapshot and row.value is not None for row in rows)

    def changed_after(self, snapshot: int) -> dict[bytes, RowVersion]:
        """Return the cached versions that may be newer than a snapshot."""
        return {key: row for key, row in self._rows.items() if row.since > snapshot}
