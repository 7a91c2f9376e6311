"""The results with which an archiver answers queries. They are encoded as MessagePack. No I/O.

A reader ignores trailing fields that it does not know, so later versions can add some.
"""

from __future__ import annotations

from msgspec import DecodeError, Struct, msgpack
from xxhash import xxh3_64_digest

from corfu.errors import WireError
from corfu.messages import Erasure
from corfu.types import Offset, StreamId

RESULT_BYTES_MAX = 128 << 20
"""Upper bound on an encoded result. The largest is a Kafka batch that was expanded to 64 MiB."""

_DIGEST_BYTES = 8


class _Result(Struct, frozen=True, array_like=True):
    pass


class ArchiveProblem(_Result, frozen=True, tag=1):
    """The query failed at this archiver. `file` names a file that is missing or damaged there."""

    text: str
    file: str = ""


class EntryPage(_Result, frozen=True, tag=2):
    """The wanted entries below `reached`, as rows of `corfu.formats.archived_entry`.

    Attributes:
        reached: The offset at which to continue.
        revision: The revision of the stream starts that were applied.
        deleted_until: No policy has deleted any record from this offset on.
        compacted_until: A wanted record may have been removed because of a later one below this.
        rows: The rows, in log order.
        dropped_until: Compaction has dropped no tombstone of the wanted streams from here on.
        dropped_in: The number of the manifest in which it has last dropped one, or 0.
    """

    reached: Offset
    revision: int
    deleted_until: Offset
    compacted_until: Offset
    rows: memoryview
    dropped_until: Offset = Offset(0)
    dropped_in: int = 0


class StartPassed(_Result, frozen=True, tag=3):
    """The read begins below the `start` of `stream`, or of the whole log if that is None."""

    stream: StreamId | None
    start: Offset


class FoundOffset(_Result, frozen=True, tag=4):
    """The log or Kafka offset that a search has found, and its time. None if there is none."""

    offset: int | None
    time: int = 0


class AbortedBatch(Struct, frozen=True, array_like=True):
    """A batch or the marker of an aborted transaction.

    Attributes:
        position: The byte of `PartitionPage.batches` before which it belongs.
        producer: The transaction's producer id.
        first_offset: The transaction's first Kafka offset.
        data: The batch.
    """

    position: int
    producer: int
    first_offset: int
    data: memoryview


class PartitionPage(_Result, frozen=True, tag=5):
    """Kafka batches, ready for a consumer.

    Attributes:
        start: Retention has deleted the partition's offsets below this one.
        reached: The Kafka offset after the last batch. It is 0 if there are no batches.
        batches: The concatenated batches, except those of aborted transactions.
        aborted: Those batches. They are separate, because earlier gateways would not list their
            transactions as aborted.
    """

    start: int
    reached: int
    batches: memoryview
    aborted: tuple[AbortedBatch, ...] = ()

    def all_batches(self) -> memoryview:
        """Return the concatenated batches, including the aborted ones."""
        if not self.aborted:
            return self.batches
        parts: list[memoryview] = []
        position = 0
        for each in self.aborted:
            parts += self.batches[position : each.position], each.data
            position = each.position
        return memoryview(b"".join([*parts, self.batches[position:]]))


PartitionResult = PartitionPage | FoundOffset | ArchiveProblem | None
"""None means that the other partitions of the query have used up its bytes or time."""


class PartitionResults(_Result, frozen=True, tag=22):
    """The result for each partition of a query, in the query's order."""

    results: list[PartitionResult]


class StreamUsage(Struct, frozen=True, array_like=True):
    """A stream's kept bytes in the archive, and those that its policy would delete now.

    `start` is the start that the stream would then have. `generation` is that of the newest Kafka
    topic with records in the stream, or 0. `total` has the flags, the number and the size of its
    kept records, as in `corfu.formats.stream_totals`, unless an earlier version wrote all of them.
    """

    stream: StreamId
    kept_bytes: int
    due_bytes: int
    start: Offset
    generation: int = 0
    total: tuple[int, int, int] | None = None


class ArchiveUsage(_Result, frozen=True, tag=6):
    """The size of the archive. `dead_bytes` are deleted, but still in files.

    `partitions` has the generation, number and size of each Kafka partition, for its records below
    the log offset `end`. `unindexed_files` counts the data files that lack a key index.
    """

    files: int
    stored_bytes: int
    dead_bytes: int
    streams: tuple[StreamUsage, ...]
    end: Offset = Offset(0)
    partitions: tuple[tuple[int, int, int], ...] = ()
    key_index_bytes: int = 0
    unindexed_files: int = 0


class FileChunk(_Result, frozen=True, tag=7):
    """A range of an archive file."""

    data: memoryview


class Completed(_Result, frozen=True, tag=8):
    """The query was carried out."""


class FileList(_Result, frozen=True, tag=9):
    """The size of each file in an archiver's store, and the manifest in its memory, if any."""

    sizes: dict[str, int]
    manifest: bytes


class PartitionEnds(_Result, frozen=True, tag=20):
    """The generation, number and end of each Kafka partition, at the log offset `archived`.

    `gaps` has the generation, number, start and end of the ranges that restores have skipped.
    """

    archived: Offset
    ends: tuple[tuple[int, int, int], ...]
    gaps: tuple[tuple[int, int, int, int], ...] = ()


class VerifiedRange(_Result, frozen=True, tag=21):
    """The result of a `VerifyArchive`.

    Attributes:
        manifest: The number of the manifest whose files were read.
        end: The end of the examined offsets. A long range takes several requests.
        unverified: The needed files of which this archiver has no intact copy, each with the first
            offset that needs it.
    """

    manifest: int
    end: Offset
    unverified: dict[str, Offset]


class ListedErasures(_Result, frozen=True, tag=23):
    """The result of a `ReadErasures`: the rows up to manifest `number`, which may be all.

    `is_repeating` indicates that the worker has yet to repeat some rows of the list.
    """

    erasures: list[Erasure]
    number: int
    is_last: bool
    is_repeating: bool = False


ArchiveResult = (
    ArchiveProblem
    | EntryPage
    | StartPassed
    | FoundOffset
    | PartitionPage
    | PartitionResults
    | PartitionEnds
    | ArchiveUsage
    | FileChunk
    | Completed
    | FileList
    | VerifiedRange
    | ListedErasures
)

_ENCODER = msgpack.Encoder()
_DECODER: msgpack.Decoder[ArchiveResult] = msgpack.Decoder(ArchiveResult)


def encode_result(result: ArchiveResult) -> bytearray:
    """Encode a result, followed by its digest (rule `result-has-digest`)."""
    # Appending the digest to bytes would copy a page of several megabytes.
    _ENCODER.encode_into(result, encoded := bytearray())
    encoded += xxh3_64_digest(encoded)
    return encoded


def decode_result(data: bytes) -> ArchiveResult:
    """Decode a result, whose memory views refer to `data`. Raises WireError."""
    body = memoryview(data)[:-_DIGEST_BYTES]
    if xxh3_64_digest(body) != data[-_DIGEST_BYTES:]:
        raise WireError("an archiver's result fails its digest")
    try:
        return _DECODER.decode(body)
    except DecodeError as error:
        raise WireError(f"an archiver's result is malformed: {error}") from error
