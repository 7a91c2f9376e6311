"""The manifest of an embedded log: its segments, and what each stream keeps.

The file is replaced on each change. It has two copies of its contents, because no segment can be
read without it.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import blake2b

from msgspec import DecodeError, Struct, json
from msgspec.structs import replace
from xxhash import xxh3_64_digest

from corfu.errors import CorruptionError
from corfu.formats.labels import Headers
from corfu.formats.letter_origins import is_letter_below
from corfu.messages import StreamPolicy
from corfu.ports import Disk
from corfu.types import Offset, StreamId

MANIFEST_NAME = "manifest"
SEGMENT_PREFIX = "segment-"

_HEAD = b"CORFUEMB\0\1"
_DIGEST_BYTES = 8


class SegmentFile(Struct, frozen=True, array_like=True):
    """A segment's entry in the manifest.

    Attributes:
        number: The number in the file's name.
        start: The first offset of its rows.
        end: The offset after its last row.
        size: The file's size in bytes.
        footer_bytes: The size of each of the two copies of its footer.
        footer_digest: The footer's digest.
    """

    number: int
    start: Offset
    end: Offset
    size: int
    footer_bytes: int
    footer_digest: int

    @property
    def name(self) -> str:
        """The file's name."""
        return segment_name(self.number)


class StoredStream(Struct, frozen=True, omit_defaults=True):
    """The policy of a stream, and what has been deleted from it.

    Attributes:
        policy: What the stream keeps. The default keeps everything, except that tables compact.
        start: The records below this offset are deleted.
        start_revision: The manifest in which `start` last rose.
        is_hidden: Whether the stream was deleted. A record at or above `start` overrides this.
        deleted_at: The tail at the stream's last deletion.
        compacted_until: No key has two records below this offset.
        replaced_until: Compaction and erasure have used only the records below this offset.
        has_unreadable: Whether compaction has skipped an entry that it could not decode.
        tombstones_until: The tombstones below this offset have no earlier records; 0 for none.
        tombstones_since_us: The Unix time since which that is true.
        later_tombstones: Further pairs of such an offset and time, in ascending order.
        dropped_until: The offset after the highest tombstone that was removed.
        dropped_revision: The manifest in which a tombstone was last removed.
    """

    policy: StreamPolicy = StreamPolicy()
    start: Offset = Offset(0)
    start_revision: int = 0
    is_hidden: bool = False
    compacted_until: Offset = Offset(0)
    replaced_until: Offset = Offset(0)
    has_unreadable: bool = False
    tombstones_until: Offset = Offset(0)
    tombstones_since_us: int = 0
    dropped_until: Offset = Offset(0)
    dropped_revision: int = 0
    deleted_at: Offset = Offset(0)
    later_tombstones: tuple[tuple[Offset, int], ...] = ()


_UNCHANGED = StoredStream()


class PendingErasure(Struct, frozen=True, array_like=True):
    """A key whose records below `until` are deleted, but may still be in a file.

    The key itself is not stored: `digest` identifies it, and `key_hash` finds it in indexes. With
    an `origin`, only the dead letters of that stream's records below that offset are deleted.
    """

    stream: StreamId
    digest: bytes
    key_hash: int
    until: Offset
    origin: tuple[str, Offset] | None = None

    def covers(self, offset: Offset, headers: Headers) -> bool:
        """Return True if a record of the stream and the key is deleted."""
        return offset < self.until and (
            self.origin is None or is_letter_below(headers, offset, *self.origin)
        )


class LocalManifest(Struct, omit_defaults=True):
    """The contents of the file. Only a result of `successor` may be changed, until it is stored.

    Attributes:
        revision: Counts the changes. While it is 0, older programs can use the folder.
        log_start: All offsets below this one are trimmed.
        journal_start: The kept entries below this offset are in the segments.
        deleted_until: No policy or deletion has affected the offsets from this one on.
        segments: In offset order, and without overlaps.
        streams: The streams whose state is not the default one.
        erasures: The erasures that readers must still apply.
        unpurged: The revision of each stream's last erasure, until a purge has followed it.
    """

    revision: int = 0
    log_start: Offset = Offset(0)
    journal_start: Offset = Offset(0)
    deleted_until: Offset = Offset(0)
    segments: list[SegmentFile] = []
    streams: dict[StreamId, StoredStream] = {}
    erasures: list[PendingErasure] = []
    unpurged: dict[StreamId, int] = {}

    def successor(self) -> LocalManifest:
        """Return a copy with the next revision."""
        return replace(
            self,
            revision=self.revision + 1,
            segments=list(self.segments),
            streams=dict(self.streams),
            erasures=list(self.erasures),
            unpurged=dict(self.unpurged),
        )

    def state_of(self, stream: StreamId) -> StoredStream:
        """Return the state of any stream."""
        return self.streams.get(stream, _UNCHANGED)

    def update(self, stream: StreamId, **changes: object) -> None:
        """Change fields of a stream's state."""
        state = self.streams[stream] = replace(self.state_of(stream), **changes)
        self.deleted_until = max(self.deleted_until, state.start, state.replaced_until)

    def raise_starts(self, streams: Iterable[StreamId], start: Offset) -> None:
        """Delete the records of some streams below an offset."""
        for stream in streams:
            if start > self.state_of(stream).start:
                self.update(stream, start=start, start_revision=self.revision)

    def raise_log_start(self, start: Offset) -> None:
        """Delete all offsets below `start`."""
        self.log_start = max(self.log_start, start)
        self.journal_start = max(self.journal_start, start)
        self.segments = [each for each in self.segments if each.end > self.log_start]


def segment_name(number: int) -> str:
    """Return the name of a segment's file."""
    return f"{SEGMENT_PREFIX}{number:016x}"


def key_digest(key: bytes) -> bytes:
    """Return the cryptographic digest that stands for a record key."""
    return blake2b(key, digest_size=32).digest()


def encode_manifest(manifest: LocalManifest) -> bytes:
    """Return the contents of the file."""
    data = _HEAD + json.encode(manifest)
    return 2 * (data + xxh3_64_digest(data))


def read_manifest(disk: Disk, path: str) -> LocalManifest:
    """Return the manifest of the folder at `path`.

    Raises:
        CorruptionError: The file is missing or damaged, or was written by a later version.
    """
    name, advice = f"{path}/{MANIFEST_NAME}", "restore the folder from a copy"
    if MANIFEST_NAME not in disk.names():
        raise CorruptionError(name, f"the file is missing: {advice}")
    both = disk.read(MANIFEST_NAME, 0, disk.size(MANIFEST_NAME))
    for copy in (both[: len(both) // 2], both[len(both) // 2 :]):
        data = copy[:-_DIGEST_BYTES]
        if copy[-_DIGEST_BYTES:] == xxh3_64_digest(data):
            if not data.startswith(_HEAD):
                raise CorruptionError(name, "written by a later version: upgrade corfu-log")
            try:
                return json.decode(data[len(_HEAD) :], type=LocalManifest)
            except DecodeError as error:
                raise CorruptionError(name, f"{error}: {advice}") from error
    raise CorruptionError(name, f"the digests of both its copies are wrong: {advice}")
