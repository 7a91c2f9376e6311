"""The requests with which the worker runs tasks on archivers, and their results. No I/O.

A *task* is a cut, a rewrite or a compaction pass. It consists of numbered steps. A step that builds
files leaves them in that archiver's memory, until `StoreFiles` supplies their manifest's number.

The tags and field names are a wire format; see docs/internals/formats.md.
"""

from __future__ import annotations

from msgspec import DecodeError, Struct, msgpack

from corfu.archiver.files.manifest import DataFile, PartitionKey
from corfu.archiver.stores.store import StoreError
from corfu.messages import PolicyVersions
from corfu.types import Offset, StreamId

from .publisher import ManifestEdit


class ReadRange(Struct, frozen=True, tag=1):
    """First step of a cut: read the offsets `[start, end)`, as far as they fit in memory.

    With `counts`, also count the records of each partition, because no gateway has done so.
    """

    start: Offset
    end: Offset
    counts: bool


class BuildCut(Struct, frozen=True, tag=2):
    """Second step of a cut: build the files. It is repeated while Kafka offsets are missing.

    Attributes:
        follows_trim: Whether a trim has passed the manifest's end, and the cut begins there.
        defers_index: See `ManifestEdit`.
        partition_ends: The ends, at the cut's start, of the partitions in `RangeRead.totals`.
    """

    follows_trim: bool
    defers_index: bool
    partition_ends: dict[PartitionKey, int]


class RewriteFiles(Struct, frozen=True, tag=3):
    """First step of a rewrite: build one file with the kept records of these files."""

    files: tuple[DataFile, ...]


class StartCompaction(Struct, frozen=True, tag=4):
    """First step of a pass up to `limits`: find the latest records, and compact the first file."""

    limits: dict[StreamId, Offset]
    based_on: PolicyVersions


class ContinueCompaction(Struct, frozen=True, tag=5):
    """Step that compacts the next file of a pass. The previous edit must be committed."""


class StoreFiles(Struct, frozen=True, tag=6):
    """Step that stores the files of the previous step, for the manifest with this number."""

    number: int
    copies_min: int


Step = ReadRange | BuildCut | RewriteFiles | StartCompaction | ContinueCompaction | StoreFiles


class TaskRequest(Struct, frozen=True):
    """Request of the worker. Without a step, it only renews and ends tasks.

    Attributes:
        last_task: The highest task id that the worker has used.
        open_tasks: The receiver's open tasks. All others up to `last_task` have ended.
        task: The task to which `step` belongs.
        number: The number of that task's earlier steps.
        step: The step to run.
    """

    last_task: int
    open_tasks: tuple[int, ...]
    task: int = 0
    number: int = 0
    step: Step | None = None


class Renewed(Struct, frozen=True, tag=1):
    """Result of a request without a step."""


class RangeRead(Struct, frozen=True, tag=2):
    """Result of `ReadRange`.

    Attributes:
        totals: The number of each partition's records, if they were counted.
        floor: The lowest Kafka offset that they may get (rule `skip-lost-numbers`).
    """

    end: Offset
    totals: dict[PartitionKey, int]
    floor: int = 0


class Built(Struct, frozen=True, tag=3):
    """Result of a step that builds files.

    Attributes:
        edit: The edit without its new files; None if there is nothing to commit.
        remark: Why a cut has to wait, or why an entry was not compacted.
        cut_bytes: The size of the files, if the task is a cut.
        ends_pass: Whether the edit completes a compaction pass, although it removes a file.
    """

    edit: ManifestEdit | None
    remark: str = ""
    cut_bytes: int | None = None
    ends_pass: bool = False


class FilesStored(Struct, frozen=True, tag=4):
    """Result of `StoreFiles`: the files have all their copies."""

    files: list[DataFile]


class Declined(Struct, frozen=True, tag=5):
    """Result of a step that is outdated or needs an unreadable file. The archiver itself works."""

    text: str


TaskResult = Renewed | RangeRead | Built | FilesStored | Declined

_RESULTS: msgpack.Decoder[TaskResult] = msgpack.Decoder(TaskResult)


def decode_task_request(data: bytes) -> TaskRequest:
    """Decode a request. Raises StoreError if it is malformed."""
    try:
        return msgpack.decode(data, type=TaskRequest)
    except (DecodeError, UnicodeDecodeError) as error:
        raise StoreError(f"a task request is malformed: {error}") from error


def decode_task_result(data: memoryview) -> TaskResult:
    """Decode a result. Raises StoreError if it is malformed."""
    try:
        return _RESULTS.decode(data)
    except (DecodeError, UnicodeDecodeError) as error:
        raise StoreError(f"a task's result is malformed: {error}") from error
