"""Reads the parts of a large append and joins them with its main entry (`corfu.formats.large`)."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import aclosing

from msgspec.structs import replace

from corfu.errors import ConflictError, UnwrittenError, WireError
from corfu.formats.compression import EntryCodec
from corfu.formats.labels import columns_of, encode_headers, has_batch_column, labels_at, summary_of
from corfu.formats.large import (
    PartList,
    decode_index,
    index_bytes,
    is_main,
    is_part,
    join_pieces,
    parts_of,
)
from corfu.formats.sparse import select_labels
from corfu.formats.value import ReducedValue, Value
from corfu.types import Offset, State

ReadOffset = Callable[[Offset], Awaitable[Value]]

ReadGroup = Callable[[tuple[Offset, ...], int], Awaitable[list[Value]]]
"""Returns the values of some parts in their order, given their offsets and a part's size."""

OpenScan = Callable[[Offset, bool], AsyncGenerator[list[Value], None]]
"""Starts a scan at an offset. The flag says whether its reader has already received an entry."""

_READ_BYTES = 2 << 20
"""Bytes of parts that are requested at a time. They must fit in the socket's receive buffer."""

_READS_MAX = 32


async def join(main: Value, read: ReadOffset) -> Value:
    """Like `join_groups`, with one read for each part."""
    return await join_groups(main, lambda offsets, _part_bytes: read_all(offsets, read))


async def join_groups(main: Value, read: ReadGroup) -> Value:
    """Return the ordinary value that a main entry represents.

    If a part is lost or trimmed, so is the result (rule `part-lost-all-lost`). If this process
    lacks the codec of a part, the result has `missing` set.

    Raises:
        ConflictError: The main entry is malformed, or does not match its parts.
    """
    if main.missing is not None:
        # The archive has sent the parts with the entry, and the units no longer have them.
        return main
    try:
        return await _join(main, read)
    except (WireError, UnwrittenError) as error:
        raise ConflictError(
            f"offset {main.offset} holds an unreadable large append: {error}"
        ) from error


async def _join(main: Value, read: ReadGroup) -> Value:
    parts = parts_of(main)
    pieces: list[bytes] = []
    # The last part may be shorter than the others.
    size, part_bytes = 0, parts.length // max(1, len(parts.offsets) - 1)
    for offsets in _groups(parts, parts.offsets):
        for part in await read(offsets, part_bytes):
            if part.state in (State.LOST, State.TRIMMED):
                return Value(main.offset, part.state)
            if not is_part(part.headers) or part.record_count != 1:
                raise WireError(f"offset {part.offset} is not a part")
            if part.missing is not None:
                omitted = main.record_count, parts.length
                return replace(main, records=(), missing=part.missing, omitted=omitted)
            pieces.append(part.records[0])
            size += len(pieces[-1])
        if size > parts.length:
            raise WireError(f"parts of more than the declared {parts.length} bytes")
    return join_pieces(main, parts, pieces)


async def join_keys(
    main: Value, hashes: Collection[int], read: ReadOffset, codec: EntryCodec
) -> Value | None:
    """Like `join`, but read only the parts with the labels, and with the records of some keys.

    The result is a sparse value. It is None if anything is unusual, which `join` then examines.
    """
    count = main.record_count
    return await _join_some(main, lambda labels: select_labels(labels, count, hashes, codec), read)


async def join_indexes(main: Value, indexes: Iterable[int], read: ReadOffset) -> Value | None:
    """Like `join_keys`, for the records at some indexes. It is None for all or none of them."""
    count = main.record_count
    wanted = sorted({each for each in indexes if each < count})

    def select(labels: bytes) -> tuple[list[int], bytes]:
        summary, columns = summary_of(labels), bytes(columns_of(labels).data)
        return wanted, encode_headers(labels_at(summary, columns, count, wanted))

    return await _join_some(main, select, read) if 0 < len(wanted) < count else None


async def _join_some(
    main: Value, select: Callable[[bytes], tuple[list[int], bytes] | None], read: ReadOffset
) -> Value | None:
    """`select` gets the complete labels, and returns the wanted indexes and their labels."""
    if has_batch_column(main.headers):
        return None
    try:
        parts = parts_of(main)
        payload = _Payload(parts, _piece_of(await read(parts.offsets[0])), read)
        (index,) = await payload.read([(0, index_bytes(main, payload.first_piece))])
        labels, bounds = decode_index(main, parts, index)
        if (selected := select(labels)) is None:
            return None
        indexes, headers = selected
        records = await payload.read([(bounds[each], bounds[each + 1]) for each in indexes])
    except (WireError, UnwrittenError):
        return None
    size = len(headers) + sum(map(len, records))
    sparse = replace(main, records=records, size=size, headers=headers, indexes=indexes)
    return ReducedValue.of(sparse, parts.length)


class _Payload:
    """Random access to a payload, whose pieces have one size except for the last."""

    def __init__(self, parts: PartList, first_piece: bytes, read: ReadOffset) -> None:
        if not first_piece or -(-parts.length // len(first_piece)) != len(parts.offsets):
            raise WireError("parts of unequal sizes")
        self.first_piece = first_piece
        self._parts = parts
        self._read = read
        self._pieces = {parts.offsets[0]: first_piece}

    async def read(self, ranges: Sequence[tuple[int, int]]) -> tuple[bytes, ...]:
        """Return the bytes `[start, end)` of each range. May raise WireError."""
        needed = {offset for each in ranges for offset in self._offsets_of(*each)}
        for offsets in _groups(self._parts, tuple(sorted(needed - self._pieces.keys()))):
            pieces = map(_piece_of, await read_all(offsets, self._read))
            self._pieces.update(zip(offsets, pieces, strict=True))
        return tuple([self._bytes_of(*each) for each in ranges])

    def _offsets_of(self, start: int, end: int) -> tuple[Offset, ...]:
        step = len(self.first_piece)
        return self._parts.offsets[start // step : -(-end // step)]

    def _bytes_of(self, start: int, end: int) -> bytes:
        step = len(self.first_piece)
        first, offsets = start - start % step, self._offsets_of(start, end)
        data = b"".join([self._pieces[each] for each in offsets])
        if len(data) != min(step * len(offsets), self._parts.length - first):
            raise WireError("parts of unequal sizes")
        return data[start - first : end - first]


def _piece_of(part: Value) -> bytes:
    if not is_part(part.headers) or len(part.records) != 1:
        raise WireError(f"offset {part.offset} is not a readable part")
    return part.records[0]


async def with_joined(
    scan: OpenScan, start: Offset, joined: Callable[[Value], Awaitable[Value | None]]
) -> AsyncGenerator[list[Value], None]:
    """Yield the values of a scan, with each main entry replaced by the result of `joined`.

    The values before a main entry are yielded before its parts are read, and each joined value is
    yielded alone, so that only one is in memory at a time. If `joined` returns None, the
    entry has moved to the archive meanwhile. The scan then starts again there, so that the policies
    of streams apply to it as to any other entry.
    """
    has_data = False
    while True:
        async with aclosing(scan(start, has_data)) as lists:
            async for values in lists:
                first, moved = 0, None
                for index, value in enumerate(values):
                    if value.headers and is_main(value.headers):
                        if first < index:
                            yield values[first:index]
                        if (whole := await joined(value)) is None:
                            moved, values = value.offset, values[:index]
                            break
                        yield [whole]
                        first = index + 1
                has_data = has_data or any(each.state is State.DATA for each in values)
                if moved is not None:
                    start = moved
                    break
                if not first or first < len(values):
                    yield values[first:] if first else values
            else:
                return


def _groups(parts: PartList, offsets: tuple[Offset, ...]) -> list[tuple[Offset, ...]]:
    """Split the offsets of some parts into the groups that are read concurrently."""
    step = max(1, min(_READS_MAX, _READ_BYTES * len(parts.offsets) // parts.length))
    return [offsets[at : at + step] for at in range(0, len(offsets), step)]


async def read_all(offsets: Sequence[Offset], read: ReadOffset) -> list[Value]:
    """Read offsets concurrently. Raise the first error, after all reads have ended."""
    values: list[Value] = []
    for result in await asyncio.gather(*map(read, offsets), return_exceptions=True):
        if isinstance(result, BaseException):
            raise result
        values.append(result)
    return values
