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
from corfu.gateway.state.model import Ledger
from corfu.labels import Label, encode_headers
from corfu.messages import Cell
from corfu.types import Offset, State, StreamId

CHECKPOINTS_STREAM = "kafka:checkpoints"

PATIENCE_S = 10.0
"""How long one request to the cluster may take."""

_CELL = "ledger"
_VERSION = 1
_ANCHOR = struct.Struct(">HQQQqQ")
_PREVIOUS = struct.Struct(">q")
_NO_PART = -1


class Anchor(NamedTuple):
    """What gateways keep outside the log, where no trim reaches it.

    Attributes:
        era: Rises with each recount; 0 before the first gateway. All ledgers of one era are equal
            at equal offsets.
        floor: No gateway has counted any partition beyond it.
        at: The newest checkpoint holds all below this offset.
        last_part: Where that checkpoint's last part stands.
        work: Its `Ledger.work`.
    """

    era: int = 0
    floor: int = 0
    at: int = 0
    last_part: int = _NO_PART
    work: int = 0


class Checkpoints:
    """Reads and writes both. Every call may raise UnavailableError."""

    def __init__(self, log: LogClient) -> None:
        self._log = log
        self._number = 0
        self.anchor = Anchor()
        """As it was seen last."""

    async def look(self) -> Anchor:
        """Return the anchor as it is now."""
        cells = await self._log.directory.cells(deadline_of(self._log))
        if _CELL in cells:
            self._saw(cells[_CELL])
        return self.anchor

    async def change(self, changed: Callable[[Anchor], Anchor]) -> None:
        """Compare and set, until `changed` leaves the anchor as it is."""
        while (new := changed(self.anchor)) != self.anchor:
            cell = Cell(_CELL, self._number + 1, _ANCHOR.pack(_VERSION, *new))
            self._saw(await self._log.directory.raise_cell(cell, deadline_of(self._log)))

    def _saw(self, cell: Cell) -> None:
        version = int.from_bytes(cell.value[:2])
        if version != _VERSION or len(cell.value) != _ANCHOR.size:
            raise NewerFormatError(f"a checkpoint of version {version}")
        if cell.number > self._number:
            self._number, self.anchor = cell.number, Anchor(*_ANCHOR.unpack(cell.value)[1:])

    async def write(self, packed: bytes, stream: StreamId, part_bytes: int, time_us: int) -> int:
        """Append a packed ledger, and return where its last part stands; may raise AppendError."""
        previous, headers = _NO_PART, encode_headers([Label(stream)])
        for start in range(0, len(packed), part_bytes):
            part = _PREVIOUS.pack(previous) + zlib.compress(packed[start : start + part_bytes], 1)
            entry = encode_entry([part], time_us, headers)
            previous = await self._log.append_entry(entry, timeout=PATIENCE_S)
        return previous

    async def read(self, last_part: int) -> Ledger | None:
        """Return the ledger of a checkpoint; None if any of it was trimmed or lost.

        Raises:
            ConflictError: It is malformed. A recount would hide that, and forget what it held.
        """
        parts: list[bytes] = []
        offset = last_part
        try:
            while offset != _NO_PART:
                value = await self._log.entry_at(Offset(offset), timeout=PATIENCE_S)
                if value.state is not State.DATA:
                    return None
                part = b"".join(value.records)
                offset = min(offset - 1, _PREVIOUS.unpack_from(part)[0])
                parts.append(zlib.decompress(part[_PREVIOUS.size :]))
            return Ledger.unpack(b"".join(reversed(parts)))
        except (struct.error, zlib.error, DecodeError) as error:
            raise ConflictError(
                f"the gateways' checkpoint at offset {last_part} is malformed ({error}): "
                "stop a running gateway, which writes a new one"
            ) from error


def deadline_of(log: LogClient) -> float:
    """Return when a request that begins now is given up."""
    return log.endpoint.now() + PATIENCE_S
