"""The operations that make up a history, with their results: the input of the checker."""

from __future__ import annotations

import enum
import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from msgspec import Struct

from corfu.cluster.layout import without_ranges
from corfu.types import Offset, Range

Place = tuple[int, int]
"""A record's position as a tuple (offset, index)."""


class Mark(enum.Enum):
    """State reported for an offset when the result contains no records."""

    JUNK = "junk"
    UNWRITTEN = "unwritten"
    TRIMMED = "trimmed"
    LOST = "lost"
    DATA = "data"
    """The offset holds records, but the result did not include them."""


Seen = tuple[str, ...] | Mark
"""Result of reading an offset: the keys of its records, or a `Mark`."""


class Outcome(enum.Enum):
    """Outcome of an append for those of its records that have no position."""

    APPENDED = "appended"
    NOT_APPENDED = "not_appended"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class Append:
    """One call of append or append_many.

    Every operation has the times `invoked` and `completed` (None if no reply arrived), on one
    clock. An operation precedes another if it completed before the other was invoked. Equal times
    count as concurrent, so timestamps should be distinct (see `Stamps`).

    Attributes:
        records: A key for each record, unique in the history (such as a digest of unique bytes).
        places: Position of each record, or None if none was reported.
        outcome: Outcome of the records without a position.
        ordered: Whether the client guarantees that log order equals call order, also for failed
            calls.
        entries: Number of records in each entry of the call, in order, or () if unknown. The
            records of one entry are appended together or not at all.
        labels: Stream ("" for none) and hash slot (None without a key) of each record, or () if no
            record belongs to a stream.
        stream_ordered: Whether the client guarantees call order within each stream, and among the
            records without a stream. Every log object does since release 0.7. `ordered` implies it.
    """

    invoked: float
    completed: float | None
    client: str
    records: tuple[str, ...]
    places: tuple[Place | None, ...]
    outcome: Outcome = Outcome.APPENDED
    ordered: bool = False
    entries: tuple[int, ...] = ()
    labels: tuple[tuple[str, int | None], ...] = ()
    stream_ordered: bool = False


@dataclass(frozen=True, slots=True)
class Read:
    """One read of a whole entry, or of one record in it.

    Attributes:
        index: The record's index in the entry, or None if the whole entry was read.
        seen: The records returned or a `Mark`, or None if the read got no reply.
        cached: Whether the result may come from a cache, and so predate a trim.
    """

    invoked: float
    completed: float | None
    client: str
    offset: int
    seen: Seen | None
    index: int | None = None
    cached: bool = False


@dataclass(frozen=True, slots=True)
class Scan:
    """One scan or follow, up to the point that it reached.

    Attributes:
        start: The first position requested.
        end: The scan claims to have returned every record before this position.
        items: Position and key of each record returned, in order.
        cached: As in `Read`.
        followed: Whether this is part of a follow, which began at `invoked`.
        to_tail: Whether the scan ran to completion, up to the tail at its invocation. `end` is then
            just after the last record returned.
        streams: The streams requested, or () for all records.
        slot: For a read by key, the key's hash slot, which no other key of the history may have.
            `Stream.last` is recorded as a scan from the record that it returned to the tail.
    """

    invoked: float
    completed: float | None
    client: str
    start: Place
    end: Place
    items: tuple[tuple[Place, str], ...]
    cached: bool = False
    followed: bool = False
    to_tail: bool = False
    streams: tuple[str, ...] = ()
    slot: int | None = None


@dataclass(frozen=True, slots=True)
class Tail:
    """One call of tail(). If not `confirmed`, `offset` is only a lower bound on the tail."""

    invoked: float
    completed: float | None
    client: str
    offset: int | None
    confirmed: bool = True


@dataclass(frozen=True, slots=True)
class Fill:
    """One fill of an offset. `seen` is the offset's value afterwards, or None without a reply."""

    invoked: float
    completed: float | None
    client: str
    offset: int
    seen: Seen | None


@dataclass(frozen=True, slots=True)
class Trim:
    """One trim up to `mark`. `reached` is the resulting trim mark, or None without a reply."""

    invoked: float
    completed: float | None
    client: str
    mark: int
    reached: int | None


@dataclass(frozen=True, slots=True)
class Join:
    """A member joined a consumer group with these streams."""

    invoked: float
    completed: float
    client: str
    group: str
    streams: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Handling:
    """Processing of one record by a group member. It may be missing if the member was killed.

    Attributes:
        asked: A time before the member last checked its lease. The process may have been paused
            between that check and `invoked`.
        done: Whether processing finished. If not, the record must be delivered again.
    """

    invoked: float
    completed: float
    client: str
    group: str
    place: Place
    record: str
    slot: int
    fence: int
    asked: float
    done: bool = True


@dataclass(frozen=True, slots=True)
class Cursors:
    """One read of a group's stored slot ranges.

    `runs` holds the first slot, fence and cursor of each range, in ascending order.
    """

    invoked: float
    completed: float
    client: str
    group: str
    runs: tuple[tuple[int, int, Place], ...]


@dataclass(frozen=True, slots=True)
class Reset:
    """One request to set a group's cursors, unless a fence above `fence` has been issued.

    With a `slot`, it is a skip, which moves only that slot's cursor and only forward. If
    `completed` is None, the reset may or may not have taken effect.
    """

    invoked: float
    completed: float | None
    client: str
    group: str
    fence: int
    to: Place
    slot: int | None = None


class Get(Struct, frozen=True, array_like=True, tag="get"):
    """A transaction's read of one row. `value` is None if the row did not exist."""

    table: str
    key: str
    value: str | None


class Items(Struct, frozen=True, array_like=True, tag="items"):
    """A transaction's read of a whole table, with the key and value of each row."""

    table: str
    rows: tuple[tuple[str, str], ...]


class Put(Struct, frozen=True, array_like=True, tag="put"):
    """A transaction's write of one row. A `value` of None deletes the row."""

    table: str
    key: str
    value: str | None


Step = Get | Items | Put


@dataclass(frozen=True, slots=True)
class Transaction:
    """One call of transact. It may be missing if the client was killed.

    Attributes:
        name: A name that is unique in the history.
        steps: The reads and writes of the last attempt, in order. The checker detects more if no
            value is written twice.
        outcome: APPENDED if the call succeeded, also without writes.
    """

    invoked: float
    completed: float | None
    client: str
    name: str
    steps: tuple[Step, ...]
    outcome: Outcome = Outcome.APPENDED


@dataclass(frozen=True, slots=True)
class Commit:
    """A transaction that was found in the log after all calls had ended.

    `invoked`, `client`, `name` and `steps` are those of its call, and `completed` is when it was
    found. Commits with the same offset in `place` are atomic together.
    """

    invoked: float
    completed: float
    client: str
    name: str
    steps: tuple[Step, ...]
    place: Place


GroupOperation = Join | Handling | Cursors | Reset
TransactionOperation = Transaction | Commit
Operation = Append | Read | Scan | Tail | Fill | Trim | GroupOperation | TransactionOperation


@dataclass(frozen=True, slots=True)
class FinalLog:
    """Result of a full scan after all operations had ended.

    Attributes:
        entries: The records of every data entry at or above the trim mark, by offset.
        junk: Offsets that hold junk.
        trimmed_below: The trim mark.
        lost: Ranges `[start, end)` reported as lost.
        tail: The confirmed tail. Every offset in `[scanned_from, tail)` was scanned.
        start: Offsets below this were not scanned, trimmed or not. Use it for a log that is older
            than the history.
        skipped: The ranges that a restore, a promotion or a recovery has skipped. They hold junk.
    """

    entries: Mapping[int, tuple[str, ...]]
    tail: int
    junk: frozenset[int] = frozenset()
    trimmed_below: int = 0
    lost: tuple[tuple[int, int], ...] = ()
    start: int = 0
    skipped: tuple[Range, ...] = ()

    def is_junk(self, offset: int) -> bool:
        """Return True if an offset holds junk, or was skipped."""
        return offset in self.junk or any(start <= offset < end for start, end in self.skipped)

    def unskipped(self, start: int) -> list[range]:
        """Return the offsets from `start` to the tail that were not skipped."""
        offsets = Range(Offset(start), Offset(self.tail))
        return [range(*each) for each in without_ranges(offsets, self.skipped)]

    @property
    def scanned_from(self) -> int:
        """The first offset that the scan covered."""
        return max(self.start, self.trimmed_below)


@dataclass(slots=True)
class Stamps:
    """Converts clock readings, which may repeat, into strictly increasing timestamps."""

    _last: float = field(default=-math.inf)

    def stamp(self, now: float) -> float:
        """Return `now`, or the next float after the last stamp if `now` is not above it."""
        self._last = now if now > self._last else math.nextafter(self._last, math.inf)
        return self._last


def _unpickle(value: Append | FinalLog, state: list[Any]) -> None:
    """Set the fields of a pickled value. Those that its release lacked get their defaults."""
    type(value).__init__(value, *state)  # type: ignore[arg-type]


# Before Python 3.11.4, `dataclass` replaces this method if the class defines it.
Append.__setstate__ = FinalLog.__setstate__ = _unpickle  # type: ignore[attr-defined]
