"""The permanent list of finished erasures, in *erasure files* that the manifest names.

    head, rows: the number of the manifest that added the row, and the fields of an `Erasure`

Only the last file grows, by being replaced. The number in a file's name is therefore that of its
last row, and a reader that has the rows up to some manifest skips all files up to that number.
"""

from __future__ import annotations

import struct
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence

from msgspec.structs import astuple

from corfu.errors import UsageError
from corfu.messages import ErasedKey, Erasure, ErasureSource, StoredFile
from corfu.types import ClusterId, Offset, StreamId

from .manifest import ERASURES, check_digest, stored_file

FILE_ROWS_MAX = 16384

_HEAD = struct.Struct("<8sH")
_MAGIC, _VERSION = b"CORFUERA", 1
_ROW = struct.Struct("<9Q")

_ReadFile = Callable[[StoredFile], Awaitable[bytes]]


def last_number(file: StoredFile) -> int:
    """Return the number of the manifest that added a file's last rows."""
    return int(file.name.split("-")[-2])


def _rows(file: StoredFile, data: bytes) -> bytes:
    check_digest(file, data)
    if _HEAD.unpack_from(data) != (_MAGIC, _VERSION):
        raise UsageError(f"{file.name} has an unknown format: upgrade corfu-log")
    return data[_HEAD.size :]


def _decode(rows: bytes, after: int) -> list[Erasure]:
    return [_decode_row(*fields) for number, *fields in _ROW.iter_unpack(rows) if number > after]


def _decode_row(*fields: int) -> Erasure:
    stream, fast_hash, secure_hash, until, tail, index, name_hash, source_until = fields
    source = (ErasureSource(index, name_hash, Offset(source_until)),) if name_hash else ()
    key = ErasedKey(StreamId(stream), fast_hash, secure_hash)
    return Erasure(key, Offset(until), Offset(tail), None, source)


def _encode_row(number: int, erasure: Erasure) -> bytes:
    source = astuple(erasure.source[0]) if erasure.source else (0, 0, 0)
    return _ROW.pack(number, *astuple(erasure.key), erasure.until, erasure.tail, *source)


async def read_erasure_files(
    files: Iterable[StoredFile], read: _ReadFile, after: int = 0
) -> AsyncIterator[list[Erasure]]:
    """Yield the rows that were added after a manifest, one file at a time."""
    for file in files:
        if last_number(file) > after:
            yield _decode(_rows(file, await read(file)), after)


async def append_erasures(
    files: tuple[StoredFile, ...],
    erasures: Sequence[Erasure],
    read: _ReadFile,
    cluster: ClusterId,
    number: int,
) -> tuple[tuple[StoredFile, ...], dict[StoredFile, bytes]]:
    """Return the files of manifest `number`, which adds some erasures, and the new files' contents.

    A step that is repeated adds nothing, because the last file already has its rows.
    """
    last = _rows(files[-1], await read(files[-1])) if files and erasures else b""
    listed = set(_decode(last, after=0))
    rows = b"".join(_encode_row(number, each) for each in erasures if each not in listed)
    bytes_max = FILE_ROWS_MAX * _ROW.size
    # Readers take all rows of a manifest at once, so its second file must keep its number.
    is_second = len(files) > 1 and last_number(files[-2]) == last_number(files[-1])
    if rows and last and not is_second and len(last) + len(rows) <= bytes_max:
        files, rows = files[:-1], last + rows
    head = _HEAD.pack(_MAGIC, _VERSION)
    contents = (head + rows[at : at + bytes_max] for at in range(0, len(rows), bytes_max))
    new = {stored_file(cluster, number, ERASURES, data): data for data in contents}
    return (*files, *new), new


async def without_replaced_files(
    files: Iterable[StoredFile], read: _ReadFile
) -> tuple[StoredFile, ...]:
    """Return the list that some stores' erasure files form. A file's successor begins like it."""
    by_first_row = {}
    for file in sorted(files, key=lambda each: (last_number(each), each.size, each.name)):
        by_first_row[_rows(file, await read(file))[: _ROW.size]] = file
    return tuple(sorted(by_first_row.values(), key=last_number))
