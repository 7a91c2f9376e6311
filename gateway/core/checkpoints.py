"""Checkpoints: the whole ledger in the log, and the anchor in the directory that names the newest.

A checkpoint counts only once the anchor names it, so one that a crash tore is never read. The bytes
are in docs/formats.md.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Callable
from typing import NamedTuple

from msgspec import DecodeError

from corfu.client.log_client import LogClient
from corfu.entry import encode_entry
from corfu.errors import ConflictError
from corfu.gateway.state.errors import NewerFormatError
from corfu.gateway.state.model import GatewayState
from corfu.labels import Label, encode_headers
from corfu.messages import Cell
from corfu.types import Offset, State, StreamId

CHECKPOINTS_STREAM = "kafka:checkpoints"

REQUEST_TIMEOUT_S = 10.0
"""How long one request to the cluster may take."""

_CELL = "ledger"
_VERSION = 1
_POINTER = struct.Struct(">HQQQqQ")
_PREVIOUS = struct.Struct(">q")
_NO_PART = -1


class CheckpointPointer(NamedTuple):
    """What gateways keep outside the log, where no trim reaches it.

    Attributes:
        era: Rises with each recount; 0 before the first gateway. All ledgers of one era are equal
            at equal offsets.
        floor: No gateway has counted any partition beyond it.
        at: The newest checkpoint holds all below this offset.
        last_part: Where that checkpoint's last part stands.
        work: Its `GatewayState.work`.
    """

    era: int = 0
    floor: int = 0
    at: int = 0
    last_part: int = _NO_PART
    work: int = 0


class CheckpointStore:
    """Reads and writes both. Every call may raise UnavailableError."""

    def __init__(self, log: LogClient) -> None:
        self._log = log
        self._number = 0
        self.pointer = CheckpointPointer()
        """As it was seen last."""

    async def refresh(self) -> CheckpointPointer:
        """Return the anchor as it is now."""
        cells = await self._log.directory.cells(request_deadline(self._log))
        if _CELL in cells:
            self._update_from(cells[_CELL])
        return self.pointer

    async def update(self, transform: Callable[[CheckpointPointer], CheckpointPointer]) -> None:
        """Compare and set, until `transform` leaves the anchor as it is."""
        while (new := transform(self.pointer)) != self.pointer:
            cell = Cell(_CELL, self._number + 1, _POINTER.pack(_VERSION, *new))
            self._update_from(
                await self._log.directory.raise_cell(cell, request_deadline(self._log))
            )

    def _update_from(self, cell: Cell) -> None:
        version = int.from_bytes(cell.value[:2])
        if version != _VERSION or len(cell.value) != _POINTER.size:
            raise NewerFormatError(f"a checkpoint of version {version}")
        if cell.number > self._number:
            self._number, self.pointer = (
                cell.number,
                CheckpointPointer(*_POINTER.unpack(cell.value)[1:]),
            )

    async def write(self, packed: bytes, stream: StreamId, part_bytes: int, time_us: int) -> int:
        """Append a packed ledger, and return where its last part stands; may raise AppendError."""
        previous, headers = _NO_PART, encode_headers([Label(stream)])
        for start in range(0, len(packed), part_bytes):
            part = _PREVIOUS.pack(previous) + zlib.compress(packed[start : start + part_bytes], 1)
            entry = encode_entry([part], time_us, headers)
            previous = await self._log.append_entry(entry, timeout=REQUEST_TIMEOUT_S)
        return previous

    async def read(self, last_part: int) -> GatewayState | None:
        """Return the ledger of a checkpoint; None if any of it was trimmed or lost.

        Raises:
            ConflictError: It is malformed. A recount would hide that, and forget what it held.
        """
        parts: list[bytes] = []
        offset = last_part
        try:
            while offset != _NO_PART:
                value = await self._log.entry_at(Offset(offset), timeout=REQUEST_TIMEOUT_S)
                if value.state is not State.DATA:
                    return None
                part = b"".join(value.records)
                offset = min(offset - 1, _PREVIOUS.unpack_from(part)[0])
                parts.append(zlib.decompress(part[_PREVIOUS.size :]))
            return GatewayState.unpack(b"".join(reversed(parts)))
        except (struct.error, zlib.error, DecodeError) as error:
            raise ConflictError(
                f"the gateways' checkpoint at offset {last_part} is malformed ({error}): "
                "stop a running gateway, which writes a new one"
            ) from error


def request_deadline(log: LogClient) -> float:
    """Return when a request that begins now is given up."""
    return log.endpoint.now() + REQUEST_TIMEOUT_S
