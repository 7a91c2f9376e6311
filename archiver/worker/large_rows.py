"""Builds the row of a large append from its main entry and its parts."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from corfu.errors import ConflictError, WireError
from corfu.formats.archived_entry import (
    NO_DETAILS,
    EntryDetails,
    Row,
    encode_joined,
    encode_with_parts,
)
from corfu.formats.compression import EntryCodec
from corfu.formats.large import parts_of
from corfu.formats.value import Value, data_value
from corfu.types import Offset, State

_PART_OVERHEAD_BYTES = 128
"""An upper bound on the size of a part's entry, beyond its piece of the payload."""


async def large_row(
    main: Row,
    codec: EntryCodec,
    join: Callable[[Value], Awaitable[Value]],
    read_stored: Callable[[Offset], Awaitable[Value]],
) -> Row | None:
    """Return the row to archive for a main entry; None if one of its parts is trimmed.

    `read_stored` returns a value whose only record is the entry as it is stored.
    """
    try:
        head = data_value(main.offset, main.entry, codec)
        value = await join(head)
        if value.missing is not None:
            value = await _stored_parts(head, read_stored)
            entry = encode_with_parts(head, value.records)
        else:
            entry = encode_joined(value.records, value.timestamp_us, value.headers)
    except (WireError, ConflictError):
        # No reader can join it either, and each gets the same error from the archive.
        return main
    if value.state is State.DATA:
        return Row(main.offset, EntryDetails(is_joined=True), entry)
    return Row(main.offset, NO_DETAILS, b"") if value.state is State.LOST else None


async def _stored_parts(main: Value, read_stored: Callable[[Offset], Awaitable[Value]]) -> Value:
    """Return a value whose records are the parts' entries, or a part that is lost or trimmed."""
    parts, entries, size = parts_of(main), [], 0
    for offset in parts.offsets:
        part = await read_stored(offset)
        if part.state in (State.LOST, State.TRIMMED):
            return part
        if part.state is not State.DATA:
            raise WireError(f"offset {offset} is not a part")
        entries.append(part.records[0])
        if (size := size + len(entries[-1]) - _PART_OVERHEAD_BYTES) > parts.length:
            raise WireError(f"parts of more than the declared {parts.length} bytes")
    return Value(main.offset, State.DATA, entries)
