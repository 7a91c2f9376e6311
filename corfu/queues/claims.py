"""The rows that record which worker of a native queue holds which jobs. No I/O.

They add to the cursors and parked rows, which alone still cover every unfinished job. A program
that ignores them may therefore repeat a job, but loses none (rule `queue-cursor-is-lower-bound`).
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from typing import NamedTuple

from corfu.errors import WireError
from corfu.queues.ranges import NO_WORKER
from corfu.types import Position

CLAIM_PREFIX, SPANS_KEY, WORKER_PREFIX, DEAD_STREAM_PREFIX = b"J", b"S", b"W", b"D"

FINISHED = 2**64 - 1
"""The value of `Claim.worker` for a job that was finished before the cursor had passed it."""

_POSITION = struct.Struct(">QI")
JOB_KEY_BYTES = 1 + _POSITION.size
_CLAIM = struct.Struct(">QQI")
_SINCE = struct.Struct(">d")
_SPAN = struct.Struct(">QIQIQ?")
_WORKER = struct.Struct(">Q?")
_FENCE_BYTES = 8


class Claim(NamedTuple):
    """The worker that holds a parked job, and how many workers have crashed while they held it.

    Attributes:
        since: When the worker got this row, in Unix seconds, or 0 if unknown. It is only displayed.
    """

    worker: int = NO_WORKER
    crashes: int = 0
    since: float = 0.0


NO_CLAIM = Claim()


class Span(NamedTuple):
    """The positions `[start, end)`, whose records are unfinished jobs even without rows.

    Attributes:
        worker: The worker that has claimed them all, if any.
        is_abandoned: Whether a worker has died with them. Each claim of one then gets a row.
    """

    start: Position
    end: Position
    worker: int = NO_WORKER
    is_abandoned: bool = False


class WorkerRow(NamedTuple):
    """The row that every write of a worker changes.

    Attributes:
        version: Increases with each write. See `corfu.queues.requests.row_version`.
        has_slots: Whether it owned slots of the group, so that a new leader knows it at once.
    """

    version: int
    has_slots: bool

    def encode(self) -> bytes:
        """Return the row's value."""
        return _WORKER.pack(*self)


def job_key(prefix: bytes, position: tuple[int, int]) -> bytes:
    """Return the key of a job's parked row or claim."""
    return prefix + _POSITION.pack(*position)


def job_position(key: bytes) -> Position:
    """Return the position in a result of `job_key`. Raises WireError."""
    _require(len(key) == JOB_KEY_BYTES, key)
    return Position(*_POSITION.unpack_from(key, 1))


def worker_key(worker: int) -> bytes:
    """Return the key of a worker's row."""
    return WORKER_PREFIX + worker.to_bytes(8)


def fence_of(value: bytes) -> int:
    """Return the fence under which a parked row, a claim or the spans were written."""
    return int.from_bytes(value[:_FENCE_BYTES])


def encode_claim(fence: int, claim: Claim) -> bytes | None:
    """Return the value of a claim's row, or None if it needs no row."""
    since = _SINCE.pack(claim.since) if claim.since else b""
    return None if claim == NO_CLAIM else _CLAIM.pack(fence, claim.worker, claim.crashes) + since


def decode_claim(key: bytes, value: bytes) -> Claim:
    """Return the claim in a row. Raises WireError."""
    _require(len(value) >= _CLAIM.size, key)
    _, worker, crashes = _CLAIM.unpack_from(value)
    has_since = len(value) >= _CLAIM.size + _SINCE.size
    return Claim(worker, crashes, _SINCE.unpack_from(value, _CLAIM.size)[0] if has_since else 0.0)


def encode_spans(fence: int, spans: Iterable[Span]) -> bytes:
    """Return the value of the row `SPANS_KEY`."""
    packed = (_SPAN.pack(*each.start, *each.end, *each[2:]) for each in spans)
    return fence.to_bytes(_FENCE_BYTES) + b"".join(packed)


def decode_spans(value: bytes) -> list[Span]:
    """Return the spans in the row `SPANS_KEY`. Raises WireError."""
    _require(len(value) > _FENCE_BYTES == len(value) % _SPAN.size, SPANS_KEY)
    return [
        Span(Position(*fields[:2]), Position(*fields[2:4]), *fields[4:])
        for fields in _SPAN.iter_unpack(value[_FENCE_BYTES:])
    ]


def decode_worker(key: bytes, value: bytes) -> WorkerRow:
    """Return the contents of a worker's row. Raises WireError."""
    _require(len(value) >= _WORKER.size, key)
    return WorkerRow(*_WORKER.unpack_from(value))


def _require(is_valid: bool, key: bytes) -> None:
    if not is_valid:
        raise WireError(f"the row {key!r:.60} of a queue has an invalid length")
