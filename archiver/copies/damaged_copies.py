"""Assembles a data file of which no copy is intact. Each block has its own digest."""

from __future__ import annotations

import io
from collections.abc import Awaitable, Callable, Iterable

from xxhash import xxh3_64_intdigest

from corfu.archiver.files.data_file import FILE_HEAD, decode_footer
from corfu.archiver.files.manifest import DataFile, check_digest
from corfu.archiver.stores.store import BadFileError, StoreError
from corfu.ports import UnansweredError

from .peers import NO_COPY

ReadCopy = Callable[[str, int, int], Awaitable[bytes]]
"""Reads one copy, like `ArchiveStore.get`. May also raise UnansweredError."""


async def assemble_file(file: DataFile, copies: Iterable[ReadCopy]) -> bytes:
    """Return a verified file, with each block from any copy. Raises BadFileError."""
    reachable = list(copies)

    async def read(position: int, length: int, digest: int) -> bytes:
        for copy in list(reachable):
            try:
                data = await copy(file.name, position, length)
            except BadFileError:
                continue
            except (UnansweredError, StoreError):
                reachable.remove(copy)
                continue
            if xxh3_64_intdigest(data) == digest:
                return data
        raise BadFileError(file.name, NO_COPY)

    footer = await read(file.footer_at, file.stored.size - file.footer_at, file.footer_digest)
    buffer = io.BytesIO()
    buffer.write(FILE_HEAD)
    for block in decode_footer(file, footer):
        buffer.write(await read(block.position, block.length, block.digest))
    buffer.write(footer)
    check_digest(file.stored, data := buffer.getvalue())
    return data
