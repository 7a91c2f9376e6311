"""The first read of a table: from its last usable checkpoint, or else from its start."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from corfu.api.backend import TombstoneCheck
from corfu.errors import LostError, MissedTombstoneError, TrimmedError, WireError
from corfu.formats.conditions import DROP_MARKER_KEY
from corfu.formats.table_checkpoint import (
    CHECKPOINT_PREFIX,
    PART_PREFIX,
    POINTER_KEY,
    TableCheckpointPointer,
    decode_part,
    decode_pointer,
)
from corfu.messages import QUEUE_PREFIX, GuardedInfo
from corfu.runtime.loggers import LOG
from corfu.scans.last_record import LastRecordQuery, LastRecordSearch
from corfu.scans.scanner import Scanner
from corfu.stream_records import StreamRecord
from corfu.transactional.sorted_rows import SortedRows
from corfu.transactional.table_reader import (
    TableReader,
    TableSource,
    apply_records,
)
from corfu.types import Offset

_CHECKPOINT_BYTES = 128 << 10
"""A checkpoint is due after records of this size, or of the table's size if that is greater."""

_RECORD_OVERHEAD_BYTES = 32
"""Added to the size of each record, for the time that it takes to read."""

_ROW_BYTES = 64
"""The typical size of a queue's row with that overhead, from which a table's size is estimated."""


class CheckpointState:
    """A reader's knowledge of a table's checkpoints. No I/O.

    Attributes:
        pointer: The pointer of the last checkpoint.
        part_keys: The keys of the parts that are not deleted, including abandoned ones.
        read_bytes: The size of the other records that the reader has applied.
        covered_bytes: The value of `read_bytes` at the last pointer.
        lost, has_drop_marker: The values for the next `TableCheckpointPointer`.
    """

    def __init__(self, *, has_drop_marker: bool = False) -> None:
        self.pointer: TableCheckpointPointer | None = None
        self.part_keys: set[bytes] = set()
        self.read_bytes = self.covered_bytes = 0
        self.lost: Offset | None = None
        self.has_drop_marker = has_drop_marker

    @property
    def size_bytes(self) -> int:
        """The estimated size of the last checkpoint's rows."""
        return 0 if self.pointer is None else self.pointer.rows * _ROW_BYTES

    def apply(self, records: Iterable[StreamRecord]) -> None:
        """Account for the table's next records."""
        for record in records:
            key, value = record.key or b"", record.data
            if not key.startswith(CHECKPOINT_PREFIX):
                self.read_bytes += len(key) + len(value or b"") + _RECORD_OVERHEAD_BYTES
                self.has_drop_marker |= key == DROP_MARKER_KEY
            elif key == POINTER_KEY and (pointer := decode_pointer(value)) is not None:
                self.pointer, self.covered_bytes = pointer, self.read_bytes
            elif value is None:
                self.part_keys.discard(key)
            elif key.startswith(PART_PREFIX):
                self.part_keys.add(key)

    def pending_parts(self) -> list[bytes]:
        """Return the keys of the parts whose checkpoint is in progress or abandoned."""
        return sorted(self.part_keys.difference(self.pointer.part_keys() if self.pointer else ()))

    def is_due(self, rows: int) -> bool:
        """Return True if a checkpoint of this many rows would save a load enough work."""
        size_bytes = rows * _ROW_BYTES
        saved = self.read_bytes - self.covered_bytes + max(0, self.size_bytes - size_bytes)
        return saved >= max(_CHECKPOINT_BYTES, min(self.size_bytes, size_bytes))

    def is_reload_cheaper(self, since_bytes: int) -> bool:
        """Return True if the records since an earlier `read_bytes` have cost more than a load."""
        return self.covered_bytes - since_bytes > 2 * max(_CHECKPOINT_BYTES, self.size_bytes)


class TableLoad:
    """The rows of one table as of `reader.offset`, before a follower takes them over.

    Attributes:
        checkpoints: None for a kind of table that has no checkpoints.
        missing_parts: The parts that were not read yet. The rows are valid only without any.
    """

    def __init__(
        self, scanner: Scanner, table: TableSource, pointer: TableCheckpointPointer | None
    ) -> None:
        start, tombstones = table.stream.start, TombstoneCheck.SINCE_FIRST_PAGE
        if pointer is not None:
            start, tombstones = pointer.offset, TombstoneCheck.ALL
        self.reader = TableReader(
            scanner, (table.stream,), start, tombstones, table.on_lost, waits_for_files=False
        )
        self.rows = SortedRows()
        self.has_drop_marker = pointer is not None and pointer.has_drop_marker
        state = CheckpointState(has_drop_marker=self.has_drop_marker)
        self.checkpoints = state if _has_checkpoints(table.stream) else None
        self.missing_parts = set(() if pointer is None else pointer.part_keys())
        self._deferred: list[StreamRecord] = []
        """The records that precede a part in the log, but are newer than its rows."""

    async def read(self, end: Offset) -> None:
        """Continue up to a granted offset. Raises WireError, and the errors of `TableReader`."""
        await self.reader.read(end, self._apply)

    def _apply(self, records: list[StreamRecord]) -> None:
        self.has_drop_marker |= DROP_MARKER_KEY in [e.key for e in records if e.data is None]
        if self.checkpoints is not None:
            self.checkpoints.apply(records)
        for each in records if self.missing_parts else ():
            if each.key in self.missing_parts and each.data is not None:
                self.rows.update(decode_part(each.data))
                self.missing_parts.remove(each.key)
        self._deferred += records
        if not self.missing_parts:
            apply_records(self.rows, self._deferred)
            self._deferred = []


def _has_checkpoints(stream: GuardedInfo) -> bool:
    return stream.name.startswith(QUEUE_PREFIX)


async def load_table(scanner: Scanner, table: TableSource, end: Offset) -> TableLoad:
    """Read a table up to a granted offset. Raises the errors of `TableReader`."""
    pointer = await _find_checkpoint(scanner, table.stream, end)
    if pointer is not None and (load := await _load_checkpoint(scanner, table, pointer, end)):
        return load
    load = TableLoad(scanner, table, None)
    await load.read(end)
    if load.checkpoints is not None:
        # No pointer has shortened this read, so all its records count towards a new checkpoint.
        load.checkpoints.covered_bytes = 0
    return load


async def _find_checkpoint(
    scanner: Scanner, stream: GuardedInfo, end: Offset
) -> TableCheckpointPointer | None:
    """Return a table's last readable pointer below a granted offset, if it has one."""
    if not _has_checkpoints(stream):
        return None
    query = LastRecordQuery(stream.id, stream.name, POINTER_KEY, "skip", None, is_background=True)
    search = LastRecordSearch(scanner, query, scanner.log.deadline(None))
    with suppress(TrimmedError):
        if (record := await search.run(stream.start, end)) is not None:
            return decode_pointer(record.data)
    return None


async def _load_checkpoint(
    scanner: Scanner, table: TableSource, pointer: TableCheckpointPointer, end: Offset
) -> TableLoad | None:
    """Return None if the checkpoint cannot be used (rule `checkpoint-is-optional`)."""
    if pointer.lost is not None and await _is_restored(scanner, table, pointer.lost):
        return None
    load = TableLoad(scanner, table, pointer)
    try:
        await load.read(end)
    except (MissedTombstoneError, TrimmedError):
        # The records before the checkpoint are then compacted or trimmed too, and so are few.
        return None
    except WireError as error:
        LOG.warning("table %s is read from its start: %s", table.stream.name, error)
        return None
    # A reader that skips trimmed offsets would keep the rows that were deleted there.
    is_trimmed = pointer.offset < scanner.log.backend.known.trim_mark
    return None if load.missing_parts or is_trimmed else load


async def _is_restored(scanner: Scanner, table: TableSource, lost: Offset) -> bool:
    """Return True if a lost offset is readable again (rule `checkpoint-keeps-loss`).

    Raises:
        LostError: It is still lost, and the source does not accept that.
    """
    reader = TableReader(scanner, (table.stream,), lost, TombstoneCheck.NONE, waits_for_files=False)
    try:
        await reader.read(Offset(lost + 1), lambda _records: None)
    except TrimmedError:
        return False
    except LostError:
        if table.on_lost != "skip":
            raise
        return False
    return True
