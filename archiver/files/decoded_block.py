"""The decoded entries of a block, which the fetches of several consumers share. No I/O."""

from __future__ import annotations

from collections.abc import Iterator

from corfu.formats.archived_entry import NATIVE_SPAN, Row
from corfu.formats.compression import EntryCodec
from corfu.formats.entry import CODEC_NONE, has_valid_head, record_count_of

from .data_file import BlockRows, RowRun
from .entries import KafkaEntry

_ENTRY_BYTES, _RECORD_BYTES = 600, 300
"""Estimated memory of a decoded entry, and of a record with its span, apart from their data."""


def decode_entries(block: BlockRows, codec: EntryCodec, first: int) -> Iterator[KafkaEntry]:
    """Yield the entries from the row with the number `first` on."""
    return (KafkaEntry(row, codec) for row in RowRun(block, first, len(block.offsets)).rows())


class DecodedBlock:
    """Keeps entries for `KafkaEntry.batch_of`. `memory_bytes` does not cover other calls."""

    def __init__(self) -> None:
        self._entries: dict[int, KafkaEntry] = {}
        self.memory_bytes = _ENTRY_BYTES

    def entries(self, block: BlockRows, codec: EntryCodec, first: int) -> Iterator[KafkaEntry]:
        """Like `decode_entries`, but reuse and keep those whose decoded size is known."""
        for number in range(first, len(block.offsets)):
            if (entry := self._entries.get(number)) is None:
                (row,) = RowRun(block, number, number + 1).rows()
                entry = KafkaEntry(row, codec)
                if _has_only_stored_batches(row):
                    self._entries[number] = entry
                    overhead = _ENTRY_BYTES + _RECORD_BYTES * record_count_of(row.entry)
                    self.memory_bytes += overhead + 2 * len(row.entry)
            yield entry


def _has_only_stored_batches(row: Row) -> bool:
    """Return True if a fetch neither decompresses the entry nor builds batches from it."""
    _, details, entry = row
    if details.is_joined or details.deltas is not None or not has_valid_head(entry):
        return False
    return entry[1] == CODEC_NONE and all(span.batch != NATIVE_SPAN for span in details.spans)
