"""On-disk format of the journal: headers, records and their digests.

A journal file is one header sector followed by batches. A batch starts on a sector boundary and
consists of a batch header and records. A record is a header and a body padded to 8 bytes. No sector
with records of an earlier batch is ever changed, so a torn write can damage only the batch being
written.

All integers are little-endian. Every header digest is an xxh3_64 seeded with the file's seed (from
incarnation, serial and origin) plus the position in the file. A stale block in a recycled file, or
a misplaced or foreign block, therefore fails verification. Body digests are unseeded, so they can
be compared between replicas; the header that holds one is seeded.
"""

from __future__ import annotations

import enum
import struct
from collections.abc import Mapping
from typing import NamedTuple

from msgspec import Struct, field
from xxhash import xxh3_64_intdigest

from corfu.errors import PortableError
from corfu.types import ClusterId, Incarnation

SECTOR_BYTES = 512
"""The smallest unit that a disk writes atomically. Batches start at multiples of it."""

FILE_BYTES_MIN = 4096
"""Minimum size of a journal file."""

FORMAT_VERSION = 1

COMPACT_VERSION = 2
VERSION_NAME = "journal-ffffffffffffffff"
"""The version file, which exists while the journal writes compact state records.

It is a file header with `COMPACT_VERSION`. A release without such records reads it as the newest
journal file, and refuses the folder. The journal files keep version 1, so that a clean shutdown can
make the folder readable for that release again without rewriting them.
"""

KIND_OWN_MIN = 0xF0
"""Record kinds from this value up belong to the journal, lower ones to its owner."""

_U64 = 2**64 - 1
_ZEROS = bytes(8)
_FILE_MAGIC = b"CORFUJNL"
_FILE = struct.Struct("<8sHBBIQ8s16sQQ")
_DIGEST = struct.Struct("<Q")
_FILE_DIGEST_AT = SECTOR_BYTES - _DIGEST.size

BATCH_MAGIC = b"\xb7CJB"
_BATCH = struct.Struct("<4sHHIIQQQ")
BATCH_HEADER_BYTES = _BATCH.size
_FLAG_CLEAN = 1

RECORD_MAGIC = b"\xe5CJR"
_RECORD = struct.Struct("<4sBBHIIQQ16sQQ")
_RECORD_FIELDS = struct.Struct("<4sBBHIIQQ16sQ")
RECORD_HEADER_BYTES = _RECORD.size
_FLAG_OPENING = 1

_JOURNAL_PREFIX = "journal-"
_SPARE_PREFIX = "spare-"

SPARE_ALLOCATED = 2**63
"""First number of newly allocated spares. Recycled files use their serial instead."""


class Origin(enum.IntEnum):
    """Why a journal file was started. It is part of the seed, so any valid header shows it."""

    ROTATED = 1
    """The previous file was full, and was synced before this one was started."""
    RECOVERED = 2
    """Started by recovery or formatting. The file is valid only once that has completed."""


class JournalError(PortableError):
    """The journal cannot be used without an operator's intervention."""


class ForeignFileError(JournalError):
    """A journal file belongs to another cluster, owner or incarnation."""

    def __init__(self, file: str, reason: str) -> None:
        super().__init__(f"{file}: {reason}")
        self.file = file


class JournalLostError(JournalError):
    """The folder was formatted but has no valid journal file."""


class CutFileError(JournalError):
    """The newest journal file was truncated, so its last records are gone."""

    def __init__(self, file: str, length: int, made: int) -> None:
        super().__init__(f"{file}: cut short at byte {length}, it was made with at least {made}")
        self.file = file


class JournalFullError(JournalError):
    """A record needs a new journal file but there is no spare. Nothing was appended."""


class JournalIdentity(Struct, frozen=True):
    """Identity of a journal's owner.

    Attributes:
        cluster: The cluster id, 8 bytes.
        owner_kind: The kind of process that owns the folder, u8.
        owner_id: The unit id or replica id.
        incarnation: The current incarnation, which writes all new files.
        incarnations: Every incarnation whose files may be in the folder, with its bound. Of the
            records with an offset (`JournalSettings.offset_kinds`) that it wrote, only those below
            the bound are valid; None means all. The current incarnation may be omitted.
    """

    cluster: ClusterId
    owner_kind: int
    owner_id: int
    incarnation: Incarnation
    incarnations: Mapping[Incarnation, int | None] = field(default_factory=dict)

    def bounds(self) -> dict[Incarnation, int | None]:
        """Return the bound of every known incarnation, the current one first."""
        return {self.incarnation: None, **self.incarnations}


class JournalSettings(Struct, frozen=True):
    """Journal settings.

    Attributes:
        file_bytes: Size of a new journal file; a multiple of 512, at least 4,096.
        spares_wanted: Number of empty files to keep ready, at least 1.
        offset_kinds: Record kinds whose offset is a log offset (see `JournalIdentity`).
    """

    file_bytes: int = 32 * 1024 * 1024
    spares_wanted: int = 2
    offset_kinds: frozenset[int] = frozenset()

    def __post_init__(self) -> None:
        if self.file_bytes % SECTOR_BYTES or not FILE_BYTES_MIN <= self.file_bytes < 2**32:
            raise ValueError(f"file_bytes must be whole sectors in [4096, 2**32): {self}")
        if self.spares_wanted < 1:
            raise ValueError(f"spares_wanted must be at least 1: {self}")


class JournalRecord(NamedTuple):
    """A record to append. `kind` and `flags` are u8 values that the owner defines.

    `body_digest` is the unseeded xxh3_64 of the body, if the owner already has it. This class and
    the next two are tuples because one is created per record, and tuples are three times as fast to
    create.
    """

    kind: int
    flags: int
    offset: int
    epoch: int
    entry_id: bytes
    body: bytes
    body_digest: int | None = None


class RecordHeader(NamedTuple):
    """A record without its body, which is enough to identify it if the body is damaged.

    `body_digest` is the unseeded xxh3_64 of the body. `opening` marks an opening record: one that
    repeats the owner's state at the start of a journal file.
    """

    kind: int
    flags: int
    offset: int
    epoch: int
    entry_id: bytes
    body_bytes: int
    body_digest: int
    opening: bool = False


class Location(NamedTuple):
    """Location of a record: file serial, position, and length including the header."""

    serial: int
    position: int
    length: int


class FileHeader(Struct, frozen=True):
    """The first sector of a journal file."""

    owner_kind: int
    owner_id: int
    cluster: bytes
    incarnation: Incarnation
    serial: int
    origin: Origin
    file_bytes: int


class BatchHeader(Struct, frozen=True):
    """Header of a batch. It also serves as a mark: proof that everything before it was synced.

    `length` includes this header but not the padding to the next sector.
    """

    position: int
    length: int
    count: int
    clean: bool = False


class DamagedRecordError(PortableError):
    """A stored record fails its digest. `header` identifies it if the header is intact."""

    def __init__(self, file: str, position: int, header: RecordHeader | None) -> None:
        super().__init__(f"{file} at {position}: damaged record, header {header or 'bad too'}")
        self.file = file
        self.position = position
        self.header = header


def journal_name(serial: int) -> str:
    """Return the name of the journal file with that serial."""
    return f"{_JOURNAL_PREFIX}{serial:016x}"


def spare_name(number: int) -> str:
    """Return the file name of the spare with that number."""
    return f"{_SPARE_PREFIX}{number:016x}"


def journal_serial(name: str) -> int | None:
    """Return the serial in a journal file's name, None for any other name."""
    return None if name == VERSION_NAME else _number(name, _JOURNAL_PREFIX)


def spare_number(name: str) -> int | None:
    """Return the number in a spare's name, None for any other name."""
    return _number(name, _SPARE_PREFIX)


def _number(name: str, prefix: str) -> int | None:
    digits = name.removeprefix(prefix)
    if digits == name or len(digits) != 16 or set(digits) - set("0123456789abcdef"):
        return None
    return int(digits, 16)


def align_sector(position: int) -> int:
    """Return the first sector boundary at or after `position`."""
    return -(-position // SECTOR_BYTES) * SECTOR_BYTES


def record_bytes(body_bytes: int) -> int:
    """Return the size on disk of a record whose body has `body_bytes` bytes."""
    return RECORD_HEADER_BYTES + (body_bytes + 7 & ~7)


def file_seed(incarnation: bytes, serial: int, origin: Origin) -> int:
    """Return the digest seed that is specific to one journal file and its writer."""
    return xxh3_64_intdigest(struct.pack("<16sQB", incarnation, serial, origin))


def encode_file_header(header: FileHeader, version: int = FORMAT_VERSION) -> bytes:
    """Return the first sector of a journal file."""
    fields = _FILE.pack(
        _FILE_MAGIC,
        version,
        header.owner_kind,
        header.origin,
        0,
        header.owner_id,
        header.cluster,
        header.incarnation,
        header.serial,
        header.file_bytes,
    )
    sector = fields.ljust(_FILE_DIGEST_AT, b"\0")
    return sector + _DIGEST.pack(xxh3_64_intdigest(sector))


def decode_file_header(name: str, sector: bytes) -> FileHeader | None:
    """Decode a file's first sector. Return None if it is damaged.

    Raises:
        ForeignFileError: The sector is intact but has an unknown format version.
    """
    if len(sector) < SECTOR_BYTES or not sector.startswith(_FILE_MAGIC):
        return None
    (digest,) = _DIGEST.unpack_from(sector, _FILE_DIGEST_AT)
    if digest != xxh3_64_intdigest(sector[:_FILE_DIGEST_AT]):
        return None
    _, version, kind, origin, _, owner, cluster, incarnation, serial, size = _FILE.unpack_from(
        sector
    )
    if (version, serial) == (COMPACT_VERSION, 0):
        # A misdirected write has put the version file's sector here. No journal file has serial 0.
        return None
    if version != FORMAT_VERSION:
        raise ForeignFileError(name, f"format version {version}, known is {FORMAT_VERSION}")
    return FileHeader(kind, owner, cluster, Incarnation(incarnation), serial, Origin(origin), size)


def encode_batch_header(header: BatchHeader, serial: int, seed: int) -> bytes:
    """Return the bytes of a batch header, bound to its file and position."""
    fields = _BATCH.pack(
        BATCH_MAGIC,
        _FLAG_CLEAN if header.clean else 0,
        0,
        header.count,
        header.length,
        serial,
        header.position,
        0,
    )[: -_DIGEST.size]
    return fields + _DIGEST.pack(xxh3_64_intdigest(fields, seed + header.position & _U64))


def decode_batch_header(data: memoryview, position: int, seed: int) -> BatchHeader | None:
    """Return the batch header at `position` in a file, or None if there is no valid one."""
    end = position + BATCH_HEADER_BYTES
    if end > len(data) or data[position : position + 4] != BATCH_MAGIC:
        return None
    _, flags, _, count, length, _, at, digest = _BATCH.unpack_from(data, position)
    fields = data[position : end - _DIGEST.size]
    if digest != xxh3_64_intdigest(fields, seed + position & _U64) or at != position:
        return None
    return BatchHeader(position, length, count, bool(flags & _FLAG_CLEAN))


def encode_record_header(
    record: JournalRecord, position: int, seed: int, *, opening: bool
) -> bytes:
    """Return the header of a record, bound to its file and position."""
    body, body_digest = record.body, record.body_digest
    fields = _RECORD_FIELDS.pack(
        RECORD_MAGIC,
        record.kind,
        record.flags,
        _FLAG_OPENING if opening else 0,
        len(body),
        0,
        record.offset,
        record.epoch,
        record.entry_id,
        xxh3_64_intdigest(body) if body_digest is None else body_digest,
    )
    return fields + _DIGEST.pack(xxh3_64_intdigest(fields, seed + position & _U64))


def body_padding(body_bytes: int) -> bytes:
    """Return the padding that follows a body of that length."""
    return _ZEROS[: -body_bytes % 8]


def decode_record_header(
    data: memoryview, at: int, position: int, seed: int
) -> RecordHeader | None:
    """Return the record header at index `at` of `data`, or None if there is no valid one.

    Args:
        data: Bytes of a journal file.
        at: Index into `data`.
        position: The corresponding position in the file.
        seed: The file's seed.
    """
    end = at + RECORD_HEADER_BYTES
    if end > len(data) or data[at : at + 4] != RECORD_MAGIC:
        return None
    _, kind, flags, own, body_bytes, _, offset, epoch, entry_id, body_digest, digest = (
        _RECORD.unpack_from(data, at)
    )
    if digest != xxh3_64_intdigest(data[at : end - _DIGEST.size], seed + position & _U64):
        return None
    opening = bool(own & _FLAG_OPENING)
    return RecordHeader(kind, flags, offset, epoch, entry_id, body_bytes, body_digest, opening)


def body_of(data: memoryview, at: int, header: RecordHeader) -> memoryview | None:
    """Return the body that follows the header at index `at`, None if it fails its digest."""
    start = at + RECORD_HEADER_BYTES
    body = data[start : start + header.body_bytes]
    if len(body) < header.body_bytes or xxh3_64_intdigest(body) != header.body_digest:
        return None
    return body
