"""Large appends in an embedded log's journal (`corfu.formats.large`). No I/O.

The main entry is written first, and its parts at the next offsets, over as many commits as they
need. The tail stays below the main entry until the last part is durable. If the call ends earlier,
or the process crashes, the append is *incomplete*: the offset of one of its parts is unwritten, or
holds the first entry of a later append, which is never a part. Readers skip an incomplete append.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping

from corfu.client.appends.packing import Call, data_of
from corfu.embedded.rows import lost_row
from corfu.formats.archived_entry import EntryDetails, Row, encode_with_parts
from corfu.formats.compression import EntryCodec
from corfu.formats.entry import headers_of
from corfu.formats.labels import encode_new_headers, slot_of
from corfu.formats.large import (
    PART_HEADERS,
    LargeAppend,
    is_part,
    parts_of,
)
from corfu.formats.value import Value
from corfu.types import Offset, State, StreamId


class LargeWrite:
    """A large append whose entries are being added to the journal.

    Attributes:
        value: The joined value, at the offset of the main entry.
        entry: The next entry to add.
    """

    def __init__(
        self,
        call: Call,
        offset: Offset,
        ids: Mapping[str, StreamId],
        codec: EntryCodec,
        now_us: int,
        part_bytes: int,
    ) -> None:
        records = tuple(data_of([call]))
        headers = encode_new_headers(call.records, ids, {}, slot_of(offset.to_bytes(8)), now_us)
        contents = LargeAppend(records, headers, now_us)
        bounds = contents.piece_bounds(part_bytes)
        offsets = [Offset(offset + 1 + number) for number in range(len(bounds))]
        self.call = call
        self.value = Value(offset, State.DATA, records, contents.size, now_us, headers=headers)
        self.entry = contents.main_entry(offsets)
        self._parts = (
            codec.encode_with_headers([contents.piece(*each)], now_us, PART_HEADERS)
            for each in bounds
        )

    def advance(self) -> bool:
        """Continue after `entry` has been added. Return True if it was the last."""
        self.entry = next(self._parts, b"")
        return not self.entry


async def joined_row(main: Value, parts: AsyncIterator[Row]) -> Row | None:
    """Return one row with a main entry and its stored parts, which thus stay compressed.

    `parts` yields the rows at the durable offsets of the parts. The result is None if the append is
    incomplete.
    """
    entries: list[bytes] = []
    async for row in parts:
        if row.entry and not is_part(headers_of(row.entry)):
            return None
        entries.append(row.entry)
    if len(entries) < len(parts_of(main).offsets):
        return None
    if not all(entries):
        # Rule `part-lost-all-lost`.
        return lost_row(main.offset, main.offset)
    return Row(main.offset, EntryDetails(is_joined=True), encode_with_parts(main, entries))
