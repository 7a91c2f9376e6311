"""Checkpoints of the gateway state, and the pointer to the newest one.

Checkpoints are stored in the log, and the pointer in the sequencer's directory. A checkpoint takes
effect only once the pointer refers to it, so a checkpoint torn by a crash is never read. The byte
format is in docs/internals/formats.md.
"""

from __future__ import annotations

import asyncio
import struct
import zlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from functools import partial
from typing import NamedTuple

from msgspec import DecodeError

from corfu.client.log_client import LogClient
from corfu.cluster.archive_counts import FIRST_POINTER_NUMBER
from corfu.cluster.trim_holds import POINTER_CELL
from corfu.core.steps import Steps
from corfu.errors import ConflictError
from corfu.formats.disk_reserve import Reserve
from corfu.formats.entry import encode_entry
from corfu.formats.labels import Label, encode_headers
from corfu.formats.value import Value
from corfu.gateway.kafka.state.errors import NewerFormatError
from corfu.gateway.kafka.state.levels import COMPATIBLE_LEVEL, LATEST_LEVEL
from corfu.gateway.kafka.state.model import GatewayState, unpack_state
from corfu.messages import Cell
from corfu.types import Offset, State, StreamId

REQUEST_TIMEOUT_S = 10.0
"""Timeout of one request to the cluster."""

_POINTER = struct.Struct(">HQQQqQ")
_PREVIOUS = struct.Struct(">q")
_NO_PART = -1

_PART_BYTES_MAX = 1 << 20
"""The maximum decompressed size of a part. Any writer can append one, and move the pointer."""

_SLICE_US = 4000
"""Writing or reading a checkpoint yields to other tasks after about this much work."""

_PIECE_US, _COMPRESSED_BYTES_PER_US = 4, 40
"""The estimated costs of serializing a piece of the state, and of compressing it."""


class CheckpointPointer(NamedTuple):
    """The location of the newest checkpoint. It is kept outside the log, safe from trims.

    Attributes:
        era: Incremented by each state rebuild; 0 before the first gateway starts. Within an era,
            all gateways have the same state at the same log offset.
        floor: No gateway has assigned a Kafka offset beyond this in any partition. After entries
            are lost, partitions can therefore continue here without reusing an offset.
        at: The checkpoint includes all entries below this log offset.
        last_part: The log offset of the checkpoint's last part.
        work: The checkpoint's `GatewayState.work`.
        level: The cluster's gateway level, stored as the pointer's version so that older gateways
            cannot start. The checkpoint's own level may be lower.
    """

    era: int = 0
    floor: int = 0
    at: int = 0
    last_part: int = _NO_PART
    work: int = 0
    level: int = LATEST_LEVEL

    @staticmethod
    def of_cell(cell: Cell) -> CheckpointPointer:
        """Decode the pointer's cell. Raises NewerFormatError and ConflictError."""
        if (level := int.from_bytes(cell.value[:2])) > LATEST_LEVEL:
            raise NewerFormatError(level, "the checkpoint pointer")
        if len(cell.value) != _POINTER.size:
            raise ConflictError(
                f"the gateways' checkpoint pointer has {len(cell.value)} bytes, not {_POINTER.size}"
            )
        _, *fields = _POINTER.unpack(cell.value)
        return CheckpointPointer._make([*fields, level])

    def to_cell(self, number: int) -> Cell:
        """Return the pointer's cell, with this version number."""
        return Cell(POINTER_CELL, number, _POINTER.pack(self.level, *self[:-1]))


async def target_level(log: LogClient) -> int:
    """Return the highest gateway level that the cluster allows. May raise UnavailableError."""
    is_upgraded = await log.directory.is_upgraded(request_deadline(log))
    return LATEST_LEVEL if is_upgraded else COMPATIBLE_LEVEL


class CheckpointStore:
    """Reads and writes checkpoints and their pointer. Every call may raise UnavailableError."""

    def __init__(self, log: LogClient) -> None:
        self._log = log
        self._number = 0
        self.pointer = CheckpointPointer()
        """The most recently seen pointer."""
        self.parts_written = 0
        self.state_bytes = 0
        """The size of the last state that was written, before compression."""

    async def refresh(self) -> CheckpointPointer:
        """Fetch and return the current pointer."""
        await self.refresh_cells()
        return self.pointer

    async def refresh_cells(self) -> dict[str, Cell]:
        """Fetch the current pointer, and return all cells of the directory."""
        cells = await self._log.directory.cells(request_deadline(self._log))
        if POINTER_CELL in cells:
            self._update_from(cells[POINTER_CELL])
        return cells

    async def update(self, transform: Callable[[CheckpointPointer], CheckpointPointer]) -> None:
        """Update the pointer by compare-and-set, until `transform` leaves it unchanged."""
        while (new := transform(self.pointer)) != self.pointer:
            cell = new.to_cell(max(self._number + 1, FIRST_POINTER_NUMBER))
            self._update_from(
                await self._log.directory.raise_cell(cell, request_deadline(self._log))
            )

    def _update_from(self, cell: Cell) -> None:
        pointer = CheckpointPointer.of_cell(cell)
        if cell.number > self._number:
            self._number, self.pointer = cell.number, pointer

    async def write(
        self,
        pieces: Iterable[bytes],
        stream: StreamId,
        part_bytes: int,
        time_us: int,
        reserve: Reserve,
    ) -> int:
        """Append a serialized state; return its last part's offset. May raise AppendError."""
        assert part_bytes <= _PART_BYTES_MAX, part_bytes
        size = 0
        previous, headers = _NO_PART, encode_headers([Label(stream, headers=reserve.headers)])
        async for part, length in _compressed_parts(pieces, part_bytes):
            entry = encode_entry([_PREVIOUS.pack(previous) + part], time_us, headers)
            previous = await self._log.append_entry(entry, timeout=REQUEST_TIMEOUT_S)
            self.parts_written += 1
            size += length
        self.state_bytes = size
        return previous

    async def read(self, last_part: int, *, with_producers: bool = True) -> GatewayState | None:
        """Read a checkpoint from the log; see `read_checkpoint`."""
        read = partial(self._log.entry_at, timeout=REQUEST_TIMEOUT_S)
        return await read_checkpoint(read, last_part, with_producers=with_producers)


async def _compressed_parts(
    pieces: Iterable[bytes], part_bytes: int
) -> AsyncIterator[tuple[bytes, int]]:
    """Yield each compressed part with its original size. Other tasks run between slices."""
    compressor = zlib.compressobj(1)
    output: list[bytes] = []
    size = work_us = 0
    for piece in pieces:
        rest = memoryview(piece)
        while rest:
            taken = rest[: min(part_bytes - size, _SLICE_US * _COMPRESSED_BYTES_PER_US)]
            rest = rest[len(taken) :]
            output.append(compressor.compress(taken))
            size += len(taken)
            work_us += _PIECE_US + len(taken) // _COMPRESSED_BYTES_PER_US
            if size == part_bytes:
                yield b"".join(output) + compressor.flush(), size
                compressor = zlib.compressobj(1)
                output.clear()
                size = work_us = 0
            elif work_us >= _SLICE_US:
                work_us = 0
                await asyncio.sleep(0)
    if size:
        yield b"".join(output) + compressor.flush(), size


async def _run_in_slices(steps: Steps[GatewayState]) -> GatewayState:
    work_us = 0
    while True:
        try:
            work_us += next(steps)
        except StopIteration as end:
            state: GatewayState = end.value
            return state
        if work_us >= _SLICE_US:
            work_us = 0
            await asyncio.sleep(0)


def decompress_part(part: bytes) -> bytes:
    """Return the contents of a checkpoint's part. Raises zlib.error."""
    frame = zlib.decompressobj()
    data = frame.decompress(part, _PART_BYTES_MAX + 1)
    if len(data) > _PART_BYTES_MAX or not frame.eof:
        raise zlib.error(f"a part is cut short, or expands beyond {_PART_BYTES_MAX:,} bytes")
    return data


def _unpack_parts(parts: list[bytes], *, with_producers: bool) -> Steps[GatewayState]:
    """Deserialize a state from its compressed parts, last part first. This empties the list."""
    packed = bytearray()
    while parts:
        packed += decompress_part(part := parts.pop())
        yield len(part) // _COMPRESSED_BYTES_PER_US
    return (yield from unpack_state(packed, with_producers=with_producers))


async def read_checkpoint(
    read: Callable[[Offset], Awaitable[Value]], last_part: int, *, with_producers: bool = True
) -> GatewayState | None:
    """Return the state in a checkpoint, or None if any part was trimmed or lost.

    Raises:
        ConflictError: The checkpoint is malformed. A rebuild would hide the problem and lose
            the checkpoint's contents.
    """
    parts: list[bytes] = []
    offset = last_part
    try:
        while offset != _NO_PART:
            value = await read(Offset(offset))
            if value.state is not State.DATA:
                return None
            part = b"".join(value.records)
            offset = min(offset - 1, _PREVIOUS.unpack_from(part)[0])
            parts.append(part[_PREVIOUS.size :])
        return await _run_in_slices(_unpack_parts(parts, with_producers=with_producers))
    except (struct.error, zlib.error, DecodeError) as error:
        raise ConflictError(
            f"the gateways' checkpoint at offset {last_part} is malformed ({error}): "
            "stop a running gateway, which writes a new one"
        ) from error


def request_deadline(log: LogClient) -> float:
    """Return the deadline for a cluster request that starts now."""
    return log.endpoint.now() + REQUEST_TIMEOUT_S
