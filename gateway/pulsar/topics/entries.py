"""The entries that a topic's owner appends: producers' batches, followed by table rows. No I/O."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from itertools import chain, repeat
from typing import cast

from msgspec import Struct

from corfu.config import ENTRY_BYTES_MAX
from corfu.formats.due_times import due_time
from corfu.formats.entry import ENTRY_HEAD_BYTES, RECORD_LENGTH_BYTES
from corfu.formats.labels import (
    HEADERS_BYTES_MAX,
    SLOTS,
    Columns,
    Headers,
    encode_column_headers,
    encode_keyless_headers,
    slots_of,
)
from corfu.formats.large import BASIC_LABEL_BYTES_MAX, BASIC_RECORDS_MAX, LARGE_BYTES_MAX
from corfu.formats.origins import BatchOrigin, OriginBatch, encode_origins, origin_bytes
from corfu.messages import Shape
from corfu.types import StreamId

RowChanges = Mapping[bytes, bytes | None]
"""New values of table rows, by key. None deletes a row."""

ROW_OVERHEAD_BYTES = 32
"""An upper bound on what a row adds to an entry, besides its key and value."""

_FIXED_LABEL_BYTES = 128
"""An upper bound on the summary with three runs, and the headers of all columns."""

_RESERVED_BYTES, _RESERVED_ROWS = 2048, 2
"""The room in every entry for the row that locates the state, and for one producer's row."""

_DUE_PERIOD_S, _DUE_PERIODS_MAX = 5, 2
_SCATTERED_BYTES_MAX, _SCATTERED_SENDS_MAX = 128 << 10, 64
"""The limits of an entry whose messages are due in more periods: it is read again in each one."""

_KEYED, _HEADED, _TIMED = 1, 2, 4
_WIDTHS = [
    2 + 4 * bool(n & _KEYED) + 4 * bool(n & _HEADED) + 8 * bool(n & _TIMED) for n in range(8)
]
"""The label bytes per record, for each set of columns. Every record has a slot."""


class QueuedSend(Struct, gc=False):
    """A producer's batch that waits for its append.

    Attributes:
        batch: None if nothing is stored, and the send only waits for those before it.
        partition: The partition; 0 in a non-partitioned topic.
        row: The key and value of a state row that must be stored in the same append.
        on_stored: Called with the offset and index of the first record, in the order of sends, once
            it is durable. Both are -1 without a batch. It is not called if the topic closes first.
        data_bytes: The size of the records.
        label_bytes: The size of their labels, beyond the fixed size per record.
        columns: The optional label columns that they need.
        due: The delivery time in Unix seconds, or 0.
    """

    batch: OriginBatch | None
    partition: int
    row: tuple[bytes, bytes] | None
    on_stored: Callable[[int, int], None]
    data_bytes: int = 0
    label_bytes: int = 0
    columns: int = 0
    due: float = 0.0

    def fits(self, *, allows_large: bool) -> bool:
        """Return True if the batch fits in an append of its own."""
        count = 0 if self.batch is None else len(self.batch.data)
        labels = _label_bytes(self.label_bytes, self.columns, count)
        return _fits_entry(self.data_bytes, labels, count) or (
            allows_large
            and count + _RESERVED_ROWS <= BASIC_RECORDS_MAX
            and self.data_bytes + _RESERVED_BYTES <= LARGE_BYTES_MAX
            and labels <= BASIC_LABEL_BYTES_MAX
        )


def measured_send(
    batch: OriginBatch,
    partition: int,
    row: tuple[bytes, bytes] | None,
    on_stored: Callable[[int, int], None],
) -> QueuedSend:
    """Return the `QueuedSend` of a batch, with its sizes."""
    data = batch.data
    labels = origin_bytes(batch.metadata, batch.details)
    columns = 0 if row is None else _KEYED
    try:
        data_bytes = sum(map(len, cast("Sequence[bytes]", data)))
    except TypeError:
        data_bytes = sum(map(len, filter(None, data)))
        labels += 4 * data.count(None)
    if batch.keys:
        columns |= _KEYED
        labels += sum(map(len, filter(None, batch.keys)))
    if batch.headers:
        columns |= _HEADED
        for name, value in chain.from_iterable(batch.headers):
            labels += 6 + len(name if name.isascii() else name.encode()) + len(value or b"")
    if batch.times_us:
        columns |= _TIMED
    due = due_time(batch.headers[0]) if batch.headers else 0.0
    return QueuedSend(batch, partition, row, on_stored, data_bytes, labels, columns, due)


def _label_bytes(variable: int, columns: int, count: int) -> int:
    # The rows have keys, and may be added to any entry.
    return _FIXED_LABEL_BYTES + _RESERVED_BYTES + variable + _WIDTHS[columns | _KEYED] * count


def _fits_entry(data_bytes: int, label_bytes: int, count: int) -> bool:
    size = ENTRY_HEAD_BYTES + data_bytes + RECORD_LENGTH_BYTES * count + label_bytes
    return label_bytes <= HEADERS_BYTES_MAX and size <= ENTRY_BYTES_MAX


class EntryBuilder:
    """Collects the contents of one append.

    Attributes:
        sends: The sends, in order.
        rows: The changes of the topic's state rows.
        row_bytes: Their size, with `ROW_OVERHEAD_BYTES` each.
    """

    __slots__ = (
        "_columns",
        "_count",
        "_data_bytes",
        "_due_periods",
        "_label_bytes",
        "row_bytes",
        "rows",
        "sends",
    )

    def __init__(self) -> None:
        self.sends: list[QueuedSend] = []
        self.rows: dict[bytes, bytes | None] = {}
        self.row_bytes = self._count = self._data_bytes = self._label_bytes = self._columns = 0
        self._due_periods: frozenset[float] = frozenset()

    @property
    def has_batches(self) -> bool:
        """Whether any send has records."""
        return self._count > 0

    def add_rows(self, changes: RowChanges) -> None:
        """Add state rows. The caller keeps `row_bytes` within the labels of one entry."""
        self.rows.update(changes)
        self.row_bytes += rows_bytes(changes)

    def add_send(self, send: QueuedSend) -> bool:
        """Add a send, unless the entry is full. The first one of an empty entry is always added."""
        if (batch := send.batch) is not None:
            row, row_bytes = send.row, self.row_bytes
            if row is not None and row[0] not in self.rows:
                row_bytes += ROW_OVERHEAD_BYTES + len(row[0]) + len(row[1])
            count, columns = self._count + len(batch.data), self._columns | send.columns
            data, labels = self._data_bytes + send.data_bytes, self._label_bytes + send.label_bytes
            all_labels = _label_bytes(labels + row_bytes, columns, count)
            if (self._count or self.rows) and not _fits_entry(data, all_labels, count):
                return False
            periods = self._due_periods
            if send.due and len(periods) <= _DUE_PERIODS_MAX:
                periods |= {send.due // _DUE_PERIOD_S}
            if len(periods) > _DUE_PERIODS_MAX and (
                data > _SCATTERED_BYTES_MAX or len(self.sends) >= _SCATTERED_SENDS_MAX
            ):
                return False
            self._count, self._columns, self.row_bytes = count, columns, row_bytes
            self._data_bytes, self._label_bytes, self._due_periods = data, labels, periods
            if row is not None:
                self.rows[row[0]] = row[1]
        self.sends.append(send)
        return True

    def encode(
        self,
        stream: StreamId,
        shape: Shape | None,
        keyless_slot: Callable[[int], int],
        tables: Mapping[StreamId, RowChanges],
        now_us: int,
    ) -> tuple[list[bytes], bytes]:
        """Return the entry's records and its uncompressed labels.

        Args:
            stream: The topic's stream.
            shape: Its shape, which decides the hash slots of keys.
            keyless_slot: Returns the hash slot of a partition's records without a key.
            tables: The rows to store, by table. It must include `rows`.
            now_us: The time of records that have none.
        """
        is_keyless = self._count and not self._columns and not tables
        if is_keyless and (found := self._encode_keyless(stream, keyless_slot)):
            return found
        data: list[bytes | None] = []
        keys: list[bytes | None] = []
        headers: list[Headers] = []
        times: list[int | None] = []
        slots: list[int] = []
        origins = []
        for send in self.sends:
            if (batch := send.batch) is not None:
                count, slot = len(batch.data), keyless_slot(send.partition)
                origins.append(
                    BatchOrigin(len(data), count, send.partition, batch.metadata, batch.details)
                )
                data += batch.data
                keys += batch.keys or repeat(None, count)
                headers += batch.headers or repeat((), count)
                times += batch.times_us or repeat(None, count)
                slots += slots_of(batch.keys, shape, slot) if batch.keys else repeat(slot, count)
        runs = [(stream, len(data))] if data else []
        for table, rows in tables.items():
            if rows:
                runs.append((table, len(rows)))
                data += rows.values()
                keys += rows
                headers += repeat((), len(rows))
                times += repeat(None, len(rows))
                slots += slots_of(list(rows), None, 0)
        nulls = frozenset[int]()
        if None in data:
            nulls = frozenset(index for index, each in enumerate(data) if each is None)
            data = [each or b"" for each in data]
        own_times = [now_us if t is None else t for t in times] if self._columns & _TIMED else None
        columns = Columns(tuple(runs), slots, keys, headers, own_times, nulls)
        return cast("list[bytes]", data), encode_column_headers(columns, encode_origins(origins))

    def _encode_keyless(
        self, stream: StreamId, keyless_slot: Callable[[int], int]
    ) -> tuple[list[bytes], bytes] | None:
        """Like `encode`, but return None unless all records have data and the same partition."""
        data: list[bytes | None] = []
        origins, partition = [], self.sends[0].partition
        for send in self.sends:
            if send.partition != partition:
                return None
            if (batch := send.batch) is not None:
                count = len(batch.data)
                origins.append(
                    BatchOrigin(len(data), count, partition, batch.metadata, batch.details)
                )
                data += batch.data
        if not all(data):
            return None
        slot, column = keyless_slot(partition), encode_origins(origins)
        return cast("list[bytes]", data), encode_keyless_headers(stream, len(data), slot, column)


def rows_bytes(changes: RowChanges) -> int:
    """Return the size of rows, with `ROW_OVERHEAD_BYTES` each."""
    return sum(
        [ROW_OVERHEAD_BYTES + len(key) + len(value or b"") for key, value in changes.items()]
    )


def partition_slot(partition: int, partitions: int, turn: int) -> int:
    """Return a hash slot that equals `partition` modulo `partitions`, and varies with `turn`.

    Native consumer groups thus share the keyless records, and a mirror keeps their partition.
    """
    return partition + partitions * (turn * 389 % (SLOTS // partitions))
