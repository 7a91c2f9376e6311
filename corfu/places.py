"""What callers pass (places, times, records, timeouts): one rule for each, for all calls.

Pure; what looks for a time in the log is a procedure over reads.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable
from datetime import datetime
from typing import Literal

from corfu.entry import RECORD_BYTES_MAX
from corfu.errors import UsageError
from corfu.labels import NewRecord
from corfu.types import OFFSET_MAX, Offset, Position

Place = Position | int
"""A record's position, or an offset: then its entry's first record."""

OnLost = Literal["raise", "skip"]
"""What a scan does at an offset of which no sound copy is left."""


class Edge(enum.Enum):
    """A moving end of the log."""

    EARLIEST = "earliest"
    LATEST = "latest"


EARLIEST = Edge.EARLIEST
"""The first record that is not trimmed."""

LATEST = Edge.LATEST
"""Behind the last record: only what is appended from now on."""


def begin_of(start: Place | Edge, trim_mark: Offset, tail: Offset) -> Offset:
    """Return the offset that `start` means now."""
    match start:
        case Edge.EARLIEST:
            return trim_mark
        case Edge.LATEST:
            return tail
        case _:
            return offset_of(start)


def end_of(end: Place) -> Offset:
    """Return the first offset of which nothing lies before `end`."""
    offset = offset_of(end)
    return Offset(offset + 1) if isinstance(end, Position) and end.index else offset


def trim_end(offset: int | Edge, trim_mark: Offset, tail: Offset) -> Offset:
    """Return the offset below which a trim to `offset` deletes everything.

    Raises:
        UsageError: It is above the tail: a mistake, most likely, that would delete the whole log.
    """
    end = begin_of(offset, trim_mark, tail)
    if end > tail:
        raise UsageError(
            f"offset {end} is above the tail: nothing was trimmed (to delete all, trim to {tail})"
        )
    return end


def checked_timeout(timeout: float | None, *, at_once: bool = False) -> float | None:
    """Return `timeout` if it can be one: seconds above 0, or None for the default.

    `at_once` also takes 0 and less, for what can be done without waiting.

    Raises:
        UsageError: It is no number, or no time to do anything in.
    """
    if timeout is None:
        return None
    if isinstance(timeout, bool) or not isinstance(timeout, int | float):
        raise UsageError(f"a timeout is a number of seconds, not {type(timeout).__name__}")
    if not timeout > 0 and not (at_once and timeout <= 0):
        raise UsageError(f"timeout must be above 0, not {timeout!r}")
    return timeout


def check_on_lost(on_lost: OnLost) -> None:
    """Raise UsageError if `on_lost` names nothing that can be done."""
    if on_lost not in ("raise", "skip"):
        raise UsageError(f'on_lost is "raise" or "skip", not {on_lost!r}')


def checked_record(data: bytes) -> bytes:
    """Return a record as bytes; raises UsageError if it is none, or too large."""
    if not isinstance(data, bytes):
        # Lists of numbers and the like would be taken by bytes(), and be nobody's intention.
        if not isinstance(data, bytearray | memoryview):
            raise UsageError(f"a record must be bytes, not {type(data).__name__}")
        data = bytes(data)
    if len(data) > RECORD_BYTES_MAX:
        raise UsageError(f"a record of {len(data)} bytes; the most is {RECORD_BYTES_MAX}")
    return data


def checked_records(records: Iterable[bytes | NewRecord]) -> tuple[bytes | NewRecord, ...]:
    """Return several records as `checked_record` does; raises UsageError if it is only one."""
    if isinstance(records, str | bytes | bytearray | memoryview) or not isinstance(
        records, Iterable
    ):
        raise UsageError(f"several records are given as a list, not as {type(records).__name__}")
    return tuple([each if type(each) is NewRecord else checked_record(each) for each in records])


def check_start(start: Place | Edge) -> None:
    """Raise UsageError if `start` is no place and no edge."""
    if not isinstance(start, Edge):
        offset_of(start)


def offset_of(place: Place) -> Offset:
    """Return the offset of a place; raises UsageError if it cannot be one."""
    offset = checked_offset(place.offset if isinstance(place, Position) else place)
    if isinstance(place, Position) and place.index < 0:
        raise UsageError(f"a position's index is negative: {place}")
    return offset


def checked_offset(offset: int) -> Offset:
    """Return `offset` if it can be one.

    Raises:
        UsageError: It is no integer, or out of range.
    """
    if not isinstance(offset, int) or isinstance(offset, bool):
        raise UsageError(f"an offset is an integer, not {type(offset).__name__}")
    if not 0 <= offset <= OFFSET_MAX:
        raise UsageError(f"offset {offset} is not in [0, {OFFSET_MAX}]")
    return Offset(offset)


def time_us(time: float | datetime) -> int:
    """Return a time in microseconds since 1970.

    Raises:
        UsageError: It is no time, or a datetime that does not say in which zone.
    """
    if isinstance(time, datetime):
        if time.tzinfo is None:
            raise UsageError(f"{time} names no time zone: there is no telling when that was")
        time = time.timestamp()
    if isinstance(time, bool) or not isinstance(time, int | float):
        raise UsageError(f"a time is seconds since 1970 or a datetime, not {type(time).__name__}")
    if not abs(time) < 1e12:
        raise UsageError(f"{time} is no time")
    return round(time * 1e6)
