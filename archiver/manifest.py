"""The manifest, which lists the archive's data files, and the names of all files. No I/O.

Field names are a stored format; see docs/reference/formats.md.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterable

from msgspec import DecodeError, Struct, field, msgpack
from xxhash import xxh3_64_intdigest

from corfu.errors import UsageError
from corfu.messages import EVERY_START, StoredFile
from corfu.types import ClusterId, Offset, StreamId

from .outline import Outline
from .store import BadFileError

PartitionKey = tuple[int, int]
"""A Kafka topic's generation, and a partition number."""

DATA, MANIFEST, KEY_INDEX = "data", "manifest", "keys"

_HEAD = struct.Struct("<8sH")
_MAGIC, _VERSION = b"CORFUMAN", 1
_NAME = re.compile(r"([0-9a-f]{16})-([0-9]{12})-[0-9a-f]{16}\.(?:data|manifest|keys|starts)")


class DataFile(Struct, frozen=True, gc=False):
    """A file with entries at offsets in `[start, end)`. Its footer begins at byte `footer_at`.

    The ranges of files may overlap. Entries of compacted streams go to separate files, so that
    compaction rewrites little else. A worker of an earlier version stores no `outline`.
    """

    stored: StoredFile
    start: Offset
    end: Offset
    footer_at: int
    footer_digest: int
    is_for_compaction: bool = False
    outline: Outline | None = None

    @property
    def name(self) -> str:
        """The file's name."""
        return self.stored.name


class CompactionProgress(Struct, frozen=True):
    """How far a stream is compacted.

    Attributes:
        until: The last complete compaction covered the offsets below this one.
        passed: Records may have been removed because of later ones below this offset.
        due_ms: The cluster time at which the next tombstone can be dropped; 0 if there is none.
        dropped_until: The offset after the highest tombstone that was dropped.
        dropped_in: The number of the manifest in which a tombstone was last dropped.
    """

    until: Offset = Offset(0)
    passed: Offset = Offset(0)
    due_ms: int = 0
    dropped_until: Offset = Offset(0)
    dropped_in: int = 0


class PartitionCutoff(Struct, frozen=True, array_like=True):
    """The log offset below which `retention.bytes` has deleted a partition's records.

    Attributes:
        offset: The offset after the last deleted record.
        revision: Like `StreamState.start_revision`. It is `EVERY_START` until the worker has
            obtained a revision that no reader can have accepted before the deletion.
    """

    offset: Offset
    revision: int = EVERY_START


class Manifest(Struct, frozen=True):
    """One immutable version of the archive.

    Attributes:
        number: Counts the manifests of a cluster, from 1.
        end: The files have all kept records below this offset.
        files: The data files, sorted by their start.
        partition_starts: The Kafka offset after the last record of each partition that retention
            or a trim has removed from the files.
        compactions: The progress of each stream that was ever compacted.
        partition_cutoffs: The cutoffs that are above the start of their topic's stream.
        partition_ends: The next Kafka offset of each partition, until the first gateway starts.
    """

    number: int = 0
    end: Offset = Offset(0)
    files: tuple[DataFile, ...] = ()
    partition_starts: dict[PartitionKey, int] = field(default_factory=dict)
    compactions: dict[StreamId, CompactionProgress] = field(default_factory=dict)
    partition_cutoffs: dict[PartitionKey, PartitionCutoff] = field(default_factory=dict)
    partition_ends: dict[PartitionKey, int] = field(default_factory=dict)

    def encode(self) -> bytes:
        """Return the bytes of the manifest's file."""
        return _HEAD.pack(_MAGIC, _VERSION) + msgpack.encode(self)

    def stored(self, cluster: ClusterId) -> tuple[StoredFile, bytes]:
        """Return the manifest's file and its content. The name also encodes a `Fingerprint`."""
        digest = xxh3_64_intdigest(data := self.encode())
        listed = files_digest(self.files) | bool(self.partition_cutoffs)
        name = _name(cluster, self.number, digest ^ listed, MANIFEST)
        return StoredFile(name, len(data), digest), data

    @staticmethod
    def decode(file: StoredFile, data: bytes) -> Manifest:
        """Decode a manifest's file.

        Raises:
            BadFileError: The file is damaged.
            UsageError: A later version has written it.
        """
        check_digest(file, data)
        if len(data) > _HEAD.size and (version := _HEAD.unpack_from(data)[1]) != _VERSION:
            raise UsageError(
                f"{file.name} has format version {version}, and this program knows {_VERSION}: "
                "upgrade corfu-log"
            )
        try:
            return msgpack.decode(data[_HEAD.size :], type=Manifest)
        except DecodeError as error:
            raise BadFileError(file.name, f"is malformed: {error}") from error


def check_digest(file: StoredFile, data: bytes) -> None:
    """Raise BadFileError unless `data` is the content of the file."""
    if (len(data), xxh3_64_intdigest(data)) != (file.size, file.digest):
        raise BadFileError(file.name, "is damaged: it fails its digest")


def stored_file(cluster: ClusterId, number: int, kind: str, data: bytes) -> StoredFile:
    """Describe a new file for the manifest with this number (rule `garbage-by-number`).

    The name includes the digest, so a repeated attempt leaves no second file behind.
    """
    digest = xxh3_64_intdigest(data)
    return StoredFile(_name(cluster, number, digest, kind), len(data), digest)


def _name(cluster: ClusterId, number: int, digest: int, kind: str) -> str:
    return f"{cluster.hex()}-{number:012}-{digest:016x}.{kind}"


def key_index_name(data_file: str) -> str:
    """Return the name of a data file's key index. No manifest lists it."""
    return data_file.removesuffix(DATA) + KEY_INDEX


def digest_in(name: str) -> int:
    """Return the last number in the valid name of a file. For a data file, that is its digest."""
    return int(name.rpartition(".")[0][-16:], 16)


def files_digest(files: Iterable[DataFile]) -> int:
    """Return an even digest of a set of data files and their footers, whatever their names are."""
    result = 2
    for each in {file.stored.digest ^ file.footer_digest for file in files}:
        result ^= each
    return result & ~1


class Fingerprint(Struct, frozen=True):
    """The `files_digest` of a manifest, and whether it has cutoffs of partitions."""

    files: int
    has_cutoffs: bool

    @staticmethod
    def of(manifest: StoredFile) -> Fingerprint | None:
        """Return a manifest's fingerprint; None if an earlier version has named the file.

        The sequencer stores the name and the digest, so this survives the loss of the file.
        """
        bits = digest_in(manifest.name) ^ manifest.digest
        return Fingerprint(bits & ~1, bool(bits & 1)) if bits else None


def number_in(name: str, cluster: ClusterId) -> int | None:
    """Return the manifest number in a file's name; None if it is no file of this archive."""
    found = _NAME.fullmatch(name)
    return int(found[2]) if found and found[1] == cluster.hex() else None
