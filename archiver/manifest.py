"""The manifest, which lists the archive's data files, and the names of all files. No I/O.

Field names are a stored format; see docs/reference/formats.md.
"""

from __future__ import annotations

import re
import struct

from msgspec import DecodeError, Struct, field, msgpack
from xxhash import xxh3_64_intdigest

from corfu.errors import UsageError
from corfu.messages import EVERY_START, StoredFile
from corfu.types import ClusterId, Offset, StreamId

from .store import BadFileError

PartitionKey = tuple[int, int]
"""A Kafka topic's generation, and a partition number."""

DATA, MANIFEST = "data", "manifest"

_HEAD = struct.Struct("<8sH")
_MAGIC, _VERSION = b"CORFUMAN", 1
_NAME = re.compile(r"([0-9a-f]{16})-([0-9]{12})-[0-9a-f]{16}\.(?:data|manifest)")


class DataFile(Struct, frozen=True, gc=False):
    """A file with entries at offsets in `[start, end)`. Its footer begins at byte `footer_at`.

    The ranges of files may overlap. Entries of compacted streams go to separate files, so that
    compaction rewrites little else.
    """

    stored: StoredFile
    start: Offset
    end: Offset
    footer_at: int
    footer_digest: int
    is_for_compaction: bool = False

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
    """

    number: int = 0
    end: Offset = Offset(0)
    files: tuple[DataFile, ...] = ()
    partition_starts: dict[PartitionKey, int] = field(default_factory=dict)
    compactions: dict[StreamId, CompactionProgress] = field(default_factory=dict)
    partition_cutoffs: dict[PartitionKey, PartitionCutoff] = field(default_factory=dict)

    def encode(self) -> bytes:
        """Return the bytes of the manifest's file."""
        return _HEAD.pack(_MAGIC, _VERSION) + msgpack.encode(self)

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
    return StoredFile(f"{cluster.hex()}-{number:012}-{digest:016x}.{kind}", len(data), digest)


def number_in(name: str, cluster: ClusterId) -> int | None:
    """Return the manifest number in a file's name; None if it is no file of this archive."""
    found = _NAME.fullmatch(name)
    return int(found[2]) if found and found[1] == cluster.hex() else None
