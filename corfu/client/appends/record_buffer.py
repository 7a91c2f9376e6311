"""`RecordBuffer`: the records of one call, collected outside the event loop.

The fast path has a class of the same name, which packs each record as it is added.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from typing import Protocol

from corfu.client.appends.packing import AnyRecord, EntrySize


class AnyBuffer(Protocol):
    """Records that `Backend.begin_buffer` appends with one call. Any thread may add to it."""

    @property
    def packed(self) -> int:
        """The bytes that the records take in an entry."""

    @property
    def is_full(self) -> bool:
        """Whether a record was refused because the entry would be too large."""

    @property
    def records(self) -> Sequence[AnyRecord]:
        """The records, in order."""

    def __len__(self) -> int: ...

    def add(self, record: AnyRecord) -> int | None:
        """Add a record and return its index, or return None if it needs another buffer."""


class RecordBuffer:
    """See `AnyBuffer`. Its first record may have any size.

    The creation of a stream can fail, and that fails the whole call. A stream without an id
    therefore shares a buffer with no other stream.
    """

    __slots__ = ("_bytes_max", "_known", "_size", "is_full", "records")

    def __init__(self, first: AnyRecord, bytes_max: int, known: Container[str]) -> None:
        """Begin a buffer for an entry of `bytes_max`. `known` holds the streams that have ids."""
        self.records = [first]
        self.is_full = False
        self._size = EntrySize(self.records)
        self._bytes_max = bytes_max
        self._known = known

    @property
    def packed(self) -> int:
        """See `AnyBuffer`."""
        return self._size.packed

    def __len__(self) -> int:
        return len(self.records)

    def add(self, record: AnyRecord) -> int | None:
        """See `AnyBuffer`."""
        size = self._size
        stream = None if isinstance(record, bytes) else record.stream
        if stream != size.stream and not (self._has_id(stream) and self._has_id(size.stream)):
            return None
        if not size.add(record, self._bytes_max):
            self.is_full = True
            return None
        self.records.append(record)
        return len(self.records) - 1

    def _has_id(self, stream: str | None) -> bool:
        return stream is None or stream in self._known
