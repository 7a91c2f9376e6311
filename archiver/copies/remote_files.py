"""The files of another archiver, as a tool lists, reads and writes them."""

from __future__ import annotations

from functools import partial
from typing import TypeVar

from corfu.archiver.stores.store import BadFileError
from corfu.archiver_connection import MakeQuery
from corfu.client.log_client import LogClient
from corfu.errors import UnavailableError
from corfu.formats.archive_results import ArchiveProblem, Completed, FileChunk, FileList
from corfu.messages import ListArchiveFiles, ReadArchiveFile, StoredFile, WriteArchiveFile
from corfu.ports import UnansweredError
from corfu.types import Address

from .peers import CHUNK_BYTES

_WRITE_BYTES = 512 << 10
_BUDGET_S, _STORE_BUDGET_S = 30.0, 300.0
"""Time for a reply, and for one that follows the storing and copying of a whole file."""

T = TypeVar("T")


class RemoteFiles:
    """The store of one archiver. Every call may raise UnavailableError."""

    def __init__(self, log: LogClient, address: Address) -> None:
        self._log = log
        self._address = address

    async def list_files(self) -> FileList:
        """Return the result of a `ListArchiveFiles`."""
        return await self._ask(FileList, ListArchiveFiles, _BUDGET_S)

    async def get(self, name: str, position: int, length: int) -> bytes:
        """See `ArchiveStore`."""
        parts, end = [], position + length
        for at in range(position, end, CHUNK_BYTES):
            make = partial(
                ReadArchiveFile, name=name, position=at, length=min(CHUNK_BYTES, end - at)
            )
            parts.append((await self._ask(FileChunk, make, _BUDGET_S)).data)
        return b"".join(parts)

    async def put(self, file: StoredFile, data: bytes, replaces: str = "") -> None:
        """Store a file with all its copies. See `WriteArchiveFile`."""
        for at in range(0, file.size, _WRITE_BYTES):
            part = data[at : at + _WRITE_BYTES]
            make = partial(WriteArchiveFile, file=file, position=at, data=part, replaces=replaces)
            is_last = at + len(part) == file.size
            await self._ask(Completed, make, _STORE_BUDGET_S if is_last else _BUDGET_S)

    async def _ask(self, kind: type[T], make: MakeQuery, budget_s: float) -> T:
        archiver = f"the archiver at {self._address}"
        try:
            result = await self._log.archive.connection.query(self._address, make, budget_s)
        except UnansweredError as error:
            raise UnavailableError(
                f"{archiver} did not answer: check that it runs this version of corfu-log"
            ) from error
        if isinstance(result, ArchiveProblem) and result.file:
            raise BadFileError(result.file, f"cannot be read: {archiver} reports: {result.text}")
        if isinstance(result, ArchiveProblem):
            raise UnavailableError(f"{archiver} reports: {result.text}")
        if not isinstance(result, kind):
            raise UnavailableError(f"{archiver} answered {type(result).__name__}")
        return result
