"""A topic's state rows: cursors, parked records, producers' sequence ids and topic epochs.

Each topic has its own table, which only its owner writes, and which is read only at takeover. The
catalog stores the range of offsets that a new owner must scan. The owner keeps that range short: it
ends the range when the rows stop changing, and writes all rows again when the range has grown.
"""

from __future__ import annotations

from functools import partial

from corfu.api.backend import TombstoneCheck
from corfu.client.log_client import LogClient
from corfu.gateway.core.pulsar_rows import StateRange
from corfu.transactional.table_reader import Rows, TableReader, TableSource, apply_records
from corfu.types import Offset

from .entries import ROW_OVERHEAD_BYTES, RowChanges


async def load_rows(
    log: LogClient, source: TableSource, range_: StateRange | None, tail: Offset
) -> Rows:
    """Read a topic's state rows as of `tail`. Raises the errors of a scan."""
    rows: Rows = {}
    if range_ is not None:
        scanner, tombstones = log.internals.scanner, TombstoneCheck.SINCE_FIRST_PAGE
        reader = TableReader(scanner, (source.stream,), range_.start, tombstones, source.on_lost)
        await reader.read(tail if range_.end is None else range_.end, partial(apply_records, rows))
    return rows


class TopicState:
    """The durable state rows of a loaded topic, and the upkeep of their range. No I/O."""

    def __init__(self, rows: Rows, range_: StateRange | None, tail: Offset) -> None:
        self.rows = rows
        self.range = range_
        self._written_until = tail
        self._has_changed = False
        """Whether a row has changed since the last `plan`."""
        self._should_end = False
        self._rewrite_start: Offset | None = None
        self._keys_to_rewrite: list[bytes] = []

    @property
    def has_work(self) -> bool:
        """Whether the upkeep of the range needs an append."""
        return self._should_end or self._rewrite_start is not None

    def plan(self, tail: Offset, offsets_max: int) -> None:
        """Decide whether to rewrite the rows or to end the range. Call this every few seconds."""
        has_changed, self._has_changed = self._has_changed, False
        if self.range is None or self.range.end is not None or self._rewrite_start is not None:
            return
        if tail - self.range.start > max(offsets_max, len(self.rows)):
            # An append in flight may lie below `tail`, so its keys are added in `on_stored`.
            self._rewrite_start, self._keys_to_rewrite = tail, list(self.rows)
        elif not has_changed:
            self._should_end = True

    def end_range(self) -> None:
        """End the range with the next append that has no rows, because the topic is unloaded."""
        self._rewrite_start, self._keys_to_rewrite = None, []
        self._should_end = self.range is not None and self.range.end is None

    def rows_to_rewrite(self, changed: RowChanges, bytes_max: int) -> RowChanges:
        """Return the next unchanged rows to write again, of about `bytes_max` in total."""
        rows, keys = {}, self._keys_to_rewrite
        while keys and bytes_max > 0:
            key = keys.pop()
            if key in self.rows and key not in changed:
                rows[key] = self.rows[key]
                bytes_max -= ROW_OVERHEAD_BYTES + len(key) + len(rows[key])
        return rows

    def next_range(self, snapshot: Offset, *, has_rows: bool) -> StateRange | None:
        """Return the range that holds after the next append, which is at or above `snapshot`."""
        old = self.range
        should_end, self._should_end = self._should_end, False
        if old is None:
            return StateRange(snapshot, None) if has_rows else None
        if self._rewrite_start is not None and not self._keys_to_rewrite:
            start, self._rewrite_start = self._rewrite_start, None
            return StateRange(start, None)
        if has_rows:
            return old if old.end is None else StateRange(old.start, None)
        return StateRange(old.start, self._written_until) if should_end else old

    def on_stored(self, changes: RowChanges, range_: StateRange | None, offset: Offset) -> None:
        """Apply an append that is durable at `offset`."""
        self.range = range_
        if not changes:
            return
        self._written_until = Offset(offset + 1)
        if self._rewrite_start is not None and offset < self._rewrite_start:
            self._keys_to_rewrite += changes
        rows = self.rows
        for key, value in changes.items():
            self._has_changed |= rows.get(key) != value
            if value is None:
                rows.pop(key, None)
            else:
                rows[key] = value
