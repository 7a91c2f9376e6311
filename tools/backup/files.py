"""The files of a backup: their names and encodings. See docs/internals/formats.md.

Every file is immutable, and has its digest in its name. A file counts only once an *index* lists
it, and the index is written last, so an interrupted backup leaves the earlier one valid.
"""

from __future__ import annotations

import re
import struct
import zlib
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple, TypeVar

from msgspec import DecodeError, Struct, msgpack
from xxhash import xxh3_64_intdigest

from corfu.archiver.stores.store import ArchiveStore, BadFileError, StoreError
from corfu.errors import UsageError
from corfu.messages import StoredFile
from corfu.sequencer.state.directory import Directory
from corfu.text.display import exact_time_text
from corfu.types import OFFSET_MAX, ClusterId, Offset, Range

PREFIX = "backup-"
"""Starts every name, so that a backup and an archive in one place leave each other alone."""

NO_GATEWAYS = -1

_T = TypeVar("_T")

_VERSION = 1
_VERSION_WITH_LISTS = 2
"""The version of an index that names lists. Older programs would delete the files in those."""
_HEAD = struct.Struct("<8sH")
_INDEX_MAGIC, _ENTRIES_MAGIC, _IMAGE_MAGIC = b"CORFUBIX", b"CORFUBEN", b"CORFUBIM"
_LIST_MAGIC = b"CORFUBLI"
_ROW = struct.Struct("<QI")
_LOST = 2**32 - 1
_INDEX_NAME = re.compile(PREFIX + r"([0-9a-f]{16})-([0-9]{8})-([0-9]{8})-([0-9a-f]{16})\.index")
_OTHER_NAME = re.compile(
    PREFIX
    + r"[0-9a-f]{16}(-[0-9]+)?-[0-9a-f]{16}\.(entries|image|data|manifest|page|list|erasures)"
)


class BackupFileError(StoreError):
    """The file `name` of a backup is missing or damaged."""

    def __init__(self, name: str, why: str) -> None:
        super().__init__(f"the backup file {name} {why}")
        self.name = name


class EntryFile(Struct, frozen=True):
    """A file with the units' entries in `[start, end)`. The offsets that it omits hold junk.

    `large` has a pair for each large append: its main entry's offset, and the end of its parts.
    `lost` has the LOST offsets. The file has rows for at least the ends of each such range.
    """

    stored: StoredFile
    start: Offset
    end: Offset
    large: tuple[tuple[Offset, Offset], ...] = ()
    lost: tuple[Range, ...] = ()


class StreamGap(Struct, frozen=True):
    """The offsets `[start, end)`, at which any records of a stream are missing.

    `is_deleted` indicates that a user has deleted the whole stream.
    """

    stream: str
    start: Offset
    end: Offset
    is_deleted: bool = False


class RestorePoint(Struct, frozen=True):
    """A state of the cluster that can be restored.

    Attributes:
        time_ms: The Unix time at which the reply with `end` had arrived. It identifies the point.
            After a wrong clock, the times of a backup are not ascending.
        end: The tail. The directory was read just before, so no cursor is above it.
        earliest: The lowest offset to which the directory can be rewound.
        log_start: A trim had deleted the offsets below this one.
        trim_mark: The units had dropped the offsets below this one.
        image: The file with the directory.
        manifest: A manifest of the archive that reaches `trim_mark`; None if there was none.
        archived: The end of that manifest, or the log start if that is higher.
        gateway_era: The era of the gateways' state, or `NO_GATEWAYS`.
        missed_from: If not None, the offsets from here to `log_start` are in no backup.
        gaps: The streams whose records were deleted before this point could copy them.
        cluster_ms: The cluster clock at `time_ms`; None if it is unknown.
        requires_keys: Whether the cluster refused clients without a key; None if that is unknown.
        skipped: The ranges below `end` that earlier restores and promotions have skipped.
        tail_wait_ms: How long before `time_ms` the tail was requested; 0 if that is unknown.
            Entries that were acknowledged meanwhile may be on either side of `end`.
    """

    time_ms: int
    end: Offset
    earliest: Offset
    log_start: Offset
    trim_mark: Offset
    image: StoredFile
    manifest: StoredFile | None
    archived: Offset
    gateway_era: int
    missed_from: Offset | None = None
    gaps: tuple[StreamGap, ...] = ()
    cluster_ms: int | None = None
    requires_keys: bool | None = None
    skipped: tuple[Range, ...] = ()
    tail_wait_ms: int = 0

    @property
    def time_text(self) -> str:
        """The time, in a form that selects this point when it is passed to `--to`."""
        return exact_time_text(self.time_ms / 1000)


class FileList(Struct, frozen=True):
    """Files that several indexes list; see `file_lists.py`. Those in `lists` come first."""

    entries: tuple[EntryFile, ...] = ()
    archive_files: tuple[StoredFile, ...] = ()
    lists: tuple[StoredFile, ...] = ()


class Index(Struct, frozen=True):
    """A *series* of restore points, about an hour's, and all the files that they need.

    Each change is stored as a file with the next `version`. Old backups expire by whole series.
    A stored index has most of its files in `lists`, and `IndexReader` expands those.
    """

    cluster: ClusterId
    series: int
    version: int = 0
    points: tuple[RestorePoint, ...] = ()
    entries: tuple[EntryFile, ...] = ()
    archive_files: tuple[StoredFile, ...] = ()
    lists: tuple[StoredFile, ...] = ()

    def files(self) -> list[StoredFile]:
        """Return the files that the series needs."""
        images = (point.image for point in self.points)
        return [*images, *(file.stored for file in self.entries), *self.archive_files, *self.lists]


class IndexName(NamedTuple):
    """What the listing of a store tells about an index."""

    series: int
    version: int
    name: str
    cluster: ClusterId
    digest: int

    @staticmethod
    def parse(name: str) -> IndexName | None:
        """Return None if this is not the name of an index."""
        if (found := _INDEX_NAME.fullmatch(name)) is None:
            return None
        cluster = ClusterId(bytes.fromhex(found[1]))
        return IndexName(int(found[2]), int(found[3]), name, cluster, int(found[4], 16))


class EntryRow(NamedTuple):
    """An offset with its entry, as the units store it. The entry is None if the offset is LOST.

    The row of a lost range stands for `length` offsets, which end with `offset`.
    """

    offset: Offset
    entry: bytes | None
    length: int = 1

    @property
    def offsets(self) -> Range:
        """The offsets that the row stands for."""
        return Range(Offset(self.offset + 1 - self.length), Offset(self.offset + 1))


def is_listed_kind(name: str) -> bool:
    """Return True if this is the name of a file that an index could list."""
    return _OTHER_NAME.fullmatch(name) is not None


def copy_of(file: StoredFile) -> StoredFile:
    """Return a backup's copy of a file of the archive."""
    return StoredFile(PREFIX + file.name, file.size, file.digest)


def _named(cluster: ClusterId, middle: str, kind: str, data: bytes) -> StoredFile:
    digest = xxh3_64_intdigest(data)
    return StoredFile(f"{PREFIX}{cluster.hex()}{middle}-{digest:016x}.{kind}", len(data), digest)


def _body(name: str, data: bytes, magic: bytes, newest: int = _VERSION) -> bytes:
    if len(data) < _HEAD.size or not data.startswith(magic):
        raise BackupFileError(name, "is malformed")
    if not _VERSION <= (version := _HEAD.unpack_from(data)[1]) <= newest:
        raise UsageError(
            f"{name} has format version {version}, and this program knows {newest}: "
            "upgrade corfu-log"
        )
    return data[_HEAD.size :]


async def read_checked(store: ArchiveStore, file: StoredFile) -> bytes:
    """Return the content of a file. Raises BackupFileError unless it matches its digest."""
    try:
        data = await store.get(file.name, 0, file.size, fresh=True)
    except BadFileError as error:
        raise BackupFileError(file.name, error.why) from error
    if xxh3_64_intdigest(data) != file.digest:
        raise BackupFileError(file.name, "is damaged: it fails its digest")
    return data


def encode_index(index: Index) -> tuple[StoredFile, bytes]:
    """Return the file of an index, and its content."""
    version = _VERSION_WITH_LISTS if index.lists else _VERSION
    data = _HEAD.pack(_INDEX_MAGIC, version) + zlib.compress(msgpack.encode(index), 1)
    return _named(index.cluster, f"-{index.series:08}-{index.version:08}", "index", data), data


async def read_index(store: ArchiveStore, name: IndexName, size: int) -> Index:
    """Read an index. Raises BackupFileError, and UsageError if a later version wrote it."""
    data = await read_checked(store, StoredFile(name.name, size, name.digest))
    return _decode(name.name, _body(name.name, data, _INDEX_MAGIC, _VERSION_WITH_LISTS), Index)


def _decode(name: str, body: bytes, kind: type[_T]) -> _T:
    try:
        return msgpack.decode(zlib.decompress(body), type=kind)
    except (DecodeError, zlib.error) as error:
        raise BackupFileError(name, f"is malformed: {error}") from error


def encode_list(cluster: ClusterId, files: FileList) -> tuple[StoredFile, bytes]:
    """Return the file of a list, and its content."""
    data = _HEAD.pack(_LIST_MAGIC, _VERSION) + zlib.compress(msgpack.encode(files), 1)
    return _named(cluster, "", "list", data), data


async def read_list(store: ArchiveStore, file: StoredFile) -> FileList:
    """Read a list. Raises BackupFileError."""
    body = _body(file.name, await read_checked(store, file), _LIST_MAGIC)
    return _decode(file.name, body, FileList)


def encode_image(cluster: ClusterId, directory: Directory) -> tuple[StoredFile, bytes]:
    """Return the file of a directory, and its content."""
    data = _HEAD.pack(_IMAGE_MAGIC, _VERSION) + zlib.compress(directory.pack(), 1)
    return _named(cluster, "", "image", data), data


async def read_image(store: ArchiveStore, file: StoredFile) -> Directory:
    """Read a directory. Raises BackupFileError."""
    body = _body(file.name, await read_checked(store, file), _IMAGE_MAGIC)
    return Directory.unpack(zlib.decompress(body))


def encode_entries(
    cluster: ClusterId, start: Offset, rows: Iterable[EntryRow]
) -> tuple[StoredFile, bytes]:
    """Return the file of the rows from `start` on, and its content."""
    parts = [_HEAD.pack(_ENTRIES_MAGIC, _VERSION)]
    for offset, entry, length in rows:
        if length > 1:
            parts.append(_ROW.pack(offset + 1 - length, _LOST))
        parts += _ROW.pack(offset, _LOST if entry is None else len(entry)), entry or b""
    data = b"".join(parts)
    return _named(cluster, f"-{start:019}", "entries", data), data


async def read_entries(store: ArchiveStore, file: EntryFile) -> Iterator[EntryRow]:
    """Read the rows of a file, in log order. Raises BackupFileError."""
    body = _body(file.stored.name, await read_checked(store, file.stored), _ENTRIES_MAGIC)
    return _rows(body, file.lost)


def _rows(body: bytes, lost: Sequence[Range]) -> Iterator[EntryRow]:
    at, start = 0, 0
    while at < len(body):
        offset, length = _ROW.unpack_from(body, at)
        at += _ROW.size
        entry = None if length == _LOST else body[at : at + length]
        at += len(entry or b"")
        first = offset
        if entry is None and (index := bisect_right(lost, (offset, OFFSET_MAX))):
            own = lost[index - 1]
            first = max(start, own.start) if offset < own.end else offset
        yield EntryRow(offset, entry, offset + 1 - first)
        start = offset + 1
