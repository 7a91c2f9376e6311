"""The requests of a queue's workers to its dispatcher, and the replies. No I/O.

Between processes they are MessagePack arrays. A decoder ignores further elements of a struct, so a
later release may add fields that have defaults.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Sequence
from typing import NamedTuple, TypeVar

import msgspec
from msgspec import Struct
from xxhash import xxh3_64_intdigest

from corfu.errors import WireError
from corfu.formats.labels import NewRecord
from corfu.groups.reader_state import ORIGIN
from corfu.messages import GROUP_SLOTS, RangeCursor
from corfu.stream_records import StreamRecord
from corfu.types import Position

T = TypeVar("T")

Interval = tuple[Position, Position]
"""The start and the end of a span."""

_RECORD_BYTES_MAX, _RECORDS_BYTES_MAX, _RECORD_OVERHEAD_BYTES = 4096, 32 << 10, 80
"""The limits of the records that travel in a reply. A worker reads the others from the log."""


class Release(NamedTuple):
    """How a worker gives up an unfinished job.

    Attributes:
        counts: Whether this delivery counts as a try.
        is_crash: Whether the job was in progress when an error ended the worker.
    """

    due: float = 0.0
    counts: bool = False
    is_crash: bool = False


class ClaimedJob(NamedTuple):
    """A job with a claim row. If `record` is None, the worker must read it."""

    position: Position
    deliveries: int = 0
    crashes: int = 0
    record: StreamRecord | None = None


class Demand(Struct, frozen=True, array_like=True):
    """The jobs that a worker wants.

    Attributes:
        waiting: The number of its loops that are waiting for a job.
        prefetch: How many more jobs it would start very soon.
        tries: The limit of a job's deliveries.
        slots: Its slots in the group (see `pack_slots`). It makes room for the suspects in them.
        is_idle: Whether it has no job in progress.
    """

    waiting: int = 0
    prefetch: int = 0
    tries: float = math.inf
    slots: bytes = b""
    is_idle: bool = True


class JobReport(Struct, frozen=True, array_like=True):
    """The changes of a worker's jobs, which are stored together or not at all.

    Attributes:
        version: The version of the worker's row that it follows, or 0 at first.
        reset_fence: The fence of the last reset that the worker knows.
        span: The part of its span that the worker keeps, if it has a span. The jobs before that
            part are acknowledged unless they are listed here, and those after it are given back.
        running: The jobs in progress that need claim rows.
        dropped: The jobs whose records were deleted.
    """

    version: int = 0
    reset_fence: int = 0
    span: Interval | None = None
    running: tuple[Position, ...] = ()
    acked: tuple[Position, ...] = ()
    dropped: tuple[Position, ...] = ()
    rejected: tuple[Position, ...] = ()
    released: tuple[tuple[Position, Release], ...] = ()

    @property
    def ended(self) -> list[Position]:
        """The listed jobs that the worker no longer holds afterwards."""
        return [*self.acked, *self.dropped, *self.rejected, *(at for at, _ in self.released)]


class SlotSharing(Struct, frozen=True, array_like=True):
    """The state of a queue's hash slots, from a dispatcher of release 0.6. See `pack_slots`.

    Such a dispatcher shares only the slots that workers name in `WorkerRequest.leased`. Later ones
    share all slots by themselves, and always send the defaults.

    Attributes:
        fence: The highest fence of a range.
        unshared: The slots that are not shared.
        unserved: Those of them that have no owner, if they can be shared now.
    """

    fence: int = 0
    unshared: bytes = b""
    unserved: bytes = b""


class QueueStatus(Struct, frozen=True, array_like=True):
    """The part of a queue's state that every worker needs.

    Attributes:
        offset: The status reflects the table's entries below this offset.
        cursor: No job is unfinished below this position, except in `sharing.unshared`.
        has_backlog: Whether a claim is likely to find a job.
    """

    offset: int = 0
    reset_fence: int = 0
    sharing: SlotSharing = SlotSharing()
    cursor: Position = ORIGIN
    has_backlog: bool = False

    def differs_from(self, other: QueueStatus) -> bool:
        """Return True if a worker that has the other status must act on this one."""
        return self.reset_fence != other.reset_fence or self.sharing != other.sharing


class WorkerRequest(Struct, frozen=True, array_like=True):
    """Base class of the requests. A worker has one at a time.

    Attributes:
        streams: The `streams_digest` of its streams, which must equal the dispatcher's.
        status: The latest status that the worker has.
        leased: The slots of `status.sharing.unshared` for which it has had a lease since then.
    """

    worker: int
    streams: int
    demand: Demand
    status: QueueStatus
    leased: tuple[RangeCursor, ...]


class WaitRequest(WorkerRequest, frozen=True, tag=0):
    """Reply when a job meets the demand, or `status` is outdated. It claims nothing."""


class WriteRequest(WorkerRequest, frozen=True, tag=1):
    """Store a report, and claim jobs for the demand. The worker repeats it until it has a reply.

    Attributes:
        has_slots: See `WorkerRow`.
        is_last: The worker is leaving, so its row is deleted.
        dead: The worker's dead-letter stream, if it has letters or the program has named one.
        letters: The dead letters of `report.rejected`. A worker of release 0.6 may send none.
        purge_version: The version under which those jobs still existed.
    """

    report: JobReport
    has_slots: bool = False
    is_last: bool = False
    dead: str | None = None
    letters: tuple[NewRecord, ...] = ()
    purge_version: int = 0


class WriteEffect(enum.IntEnum):
    """The effect of a `WriteRequest`. The two lowest bits of a row's version store it."""

    STORED = 0
    PARTLY_DISCARDED = 1
    """The report was stored, except for the outcome of a job that remains unfinished."""
    REGISTERED = 2
    """Only the worker's row was written: it is new or was evicted, or the queue was reset."""


class WriteResult(Struct, frozen=True, array_like=True):
    """The state of a worker after a write.

    Attributes:
        version: The new version of its row.
        fence: The fence of its claims.
        claimed: Its new claim rows. Those that it knows already may be included.
        span: Its span, if it has one.
        batch: The jobs of a new span. The worker gives back a span whose jobs it does not know.
        records: The records of `batch`, or none if the worker must read them.
        purge_version: The version under which all these records were read.
    """

    version: int
    fence: int
    reset_fence: int
    claimed: Sequence[ClaimedJob] = ()
    span: Interval | None = None
    batch: Sequence[Position] = ()
    records: Sequence[StreamRecord] = ()
    purge_version: int = 0

    @property
    def effect(self) -> WriteEffect:
        """The effect of the request."""
        return WriteEffect(self.version & 3)

    def without_records(self) -> WriteResult:
        """Return a result whose worker must read the records itself."""
        claimed = [each._replace(record=None) for each in self.claimed]
        return msgspec.structs.replace(self, claimed=claimed, records=())


class DispatcherReply(Struct, frozen=True, array_like=True):
    """Reply to a request. After a write, `status` includes it, and `result` is set.

    Attributes:
        letter_rows: After a write, `QueueView.letter_rows`.
    """

    status: QueueStatus
    result: WriteResult | None = None
    letter_rows: dict[bytes, bytes] | None = None


Request = WaitRequest | WriteRequest

REQUEST_DECODER: msgspec.msgpack.Decoder[Request] = msgspec.msgpack.Decoder(Request)
REPLY_DECODER = msgspec.msgpack.Decoder(DispatcherReply)
STATUS_DECODER = msgspec.msgpack.Decoder(QueueStatus)


def row_version(snapshot: int, effect: WriteEffect) -> int:
    """Return the version of a worker's row that is written on the rows below an offset.

    Every write of the row also reads it, so versions increase, even across its deletion.
    """
    return (snapshot + 1) << 2 | effect


def streams_digest(streams: Sequence[str]) -> int:
    """Return a hash of a set of stream names."""
    return xxh3_64_intdigest(" ".join(sorted(set(streams))).encode())


def pack_slots(bits: int) -> bytes:
    """Return a set of slots as the shortest bytes from which `int.from_bytes` restores it."""
    bits &= (1 << GROUP_SLOTS) - 1
    return bits.to_bytes((bits.bit_length() + 7) // 8)


def encode(value: Request | QueueStatus) -> bytes:
    """Return the body of a request or a status."""
    return msgspec.msgpack.encode(value)


def encode_reply(reply: DispatcherReply) -> bytes:
    """Return the body of a reply. It keeps only a few small records, since it passes the leader."""
    if (result := reply.result) is not None:
        room = _RECORDS_BYTES_MAX

        def fits(record: StreamRecord | None) -> bool:
            nonlocal room
            if record is None or (size := _size(record)) > min(room, _RECORD_BYTES_MAX):
                return False
            room -= size
            return True

        claimed = [job if fits(job.record) else job._replace(record=None) for job in result.claimed]
        records = result.records if all(map(fits, result.records)) else ()
        result = msgspec.structs.replace(result, claimed=claimed, records=records)
    return msgspec.msgpack.encode(msgspec.structs.replace(reply, result=result))


def decode(decoder: msgspec.msgpack.Decoder[T], body: bytes) -> T:
    """Return the value in a body. Raises WireError."""
    try:
        return decoder.decode(body)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise WireError(f"a message of another worker of the queue is invalid: {error}") from error


def _size(record: StreamRecord) -> int:
    headers = sum(len(name) + len(value or b"") for name, value in record.headers)
    return _RECORD_OVERHEAD_BYTES + len(record.data or b"") + len(record.key or b"") + headers
