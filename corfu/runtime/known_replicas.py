"""The file in which a unit or an archiver keeps the replicas' addresses.

It lets the server find its cluster after a restart, even if all replicas of its command line have
been removed. The file is only a hint, and is written only once those addresses are incomplete.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from xxhash import xxh3_64_digest

from corfu.cluster.addresses import parse_addresses
from corfu.errors import UsageError
from corfu.journal.planner import replace_file
from corfu.ports import Disk, DiskWorker
from corfu.types import Address

REPLICAS_NAME = "replicas"

_HEADER = b"CORFUREP\x01\x00"
_DIGEST_BYTES = 8


def read_replicas(disk: Disk) -> tuple[Address, ...]:
    """Return the stored addresses; none if the file is missing or damaged."""
    if REPLICAS_NAME not in disk.names():
        return ()
    try:
        data = disk.read(REPLICAS_NAME, 0, disk.size(REPLICAS_NAME))
        text = data[len(_HEADER) : -_DIGEST_BYTES]
        return parse_addresses(text.decode()) if data == _encode(text) else ()
    except (OSError, UsageError):
        return ()


def _encode(text: bytes) -> bytes:
    return _HEADER + text + xxh3_64_digest(_HEADER + text)


class KnownReplicas:
    """The replica addresses of a server: the stored ones, and those of its command line."""

    def __init__(
        self, given: tuple[Address, ...], disk: Disk, worker: DiskWorker, log: Callable[[str], None]
    ) -> None:
        self._given = given
        self._worker = worker
        self._log = log
        self._stored = read_replicas(disk)
        self._has_failed = False

    @property
    def addresses(self) -> tuple[Address, ...]:
        """All addresses, the stored ones first."""
        return tuple(dict.fromkeys((*self._stored, *self._given)))

    async def save(self, members: tuple[Address, ...]) -> None:
        """Store the current replicas if they have changed. The next call repeats a failed write."""
        # A replica is listed with port 0 while it exchanges its address with another one.
        members = tuple(each for each in members if each.port)
        if not self._given or {*members} == {*self._stored}:
            return
        if not self._stored and {*members} <= {*self._given}:
            return
        written: asyncio.Queue[OSError | None] = asyncio.Queue()
        data = _encode(",".join(map(str, members)).encode())
        self._worker.background(replace_file(REPLICAS_NAME, data), written.put_nowait)
        error = await written.get()
        if error is None:
            self._stored = members
        elif not self._has_failed:
            self._log(
                f"the addresses of the replicas could not be written: {error}; check the disk"
            )
        self._has_failed = error is not None
