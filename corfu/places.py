"""Validation of the arguments of the public API: positions, times, records and timeouts.

Each kind of argument has one rule, which all calls share. This module does no I/O.
"""

from __future__ import annotations

import enum
import operator
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import datetime
from numbers import Real
from typing import Any, Literal, TypeVar, cast

from corfu.errors import TooLargeError, UsageError
from corfu.formats.entry import RECORD_BYTES_MAX
from corfu.formats.labels import NewRecord
from corfu.types import OFFSET_MAX, Offset, Position

Place = Position | int
"""A record's position, or an offset, which stands for the first record of its entry."""

_Place = TypeVar("_Place", bound="Place | Edge")

OnLost = Literal["raise", "skip"]
"""What a reader does at an offset that has no intact copy left."""


class Edge(enum.Enum):
    """One of the two ends of the log, which move as it is trimmed and appended to."""

    EARLIEST = "earliest"
    LATEST = "latest"


EARLIEST = Edge.EARLIEST
"""The first record that has not been trimmed."""

LATEST = Edge.LATEST
"""The position after the last record: read only what is appended from now on."""


def begin_of(start: Place | Edge, trim_mark: Offset, tail: Offset) -> Offset:
    """Return the offset that `start` refers to, given the current trim mark and tail."""
    match start:
        case Edge.EARLIEST:
            return trim_mark
        case Edge.LATEST:
            return tail
        case _:
            return offset_of(start)


def end_of(end: Place) -> Offset:
    """Return the exclusive end offset of a scan that stops before `end`."""
    offset = offset_of(end)
    return Offset(offset + 1) if isinstance(end, Position) and end.index else offset


def trim_end(offset: int | Edge, trim_mark: Offset, tail: Offset) -> Offset:
    """Return the offset below which a trim to `offset` deletes everything.

    Raises:
        UsageError: The offset is above the tail. That is probably a mistake, and would delete the
            whole log.
    """
    end = begin_of(offset, trim_mark, tail)
    if end > tail:
        raise UsageError(
            f"offset {end} is above the tail: nothing was trimmed (to delete all, trim to {tail})"
        )
    return end


def checked_timeout(
    timeout: float | None, *, at_once: bool = False, name: str = "timeout"
) -> float | None:
    """Validate and return a timeout: a positive number of seconds, or None for the default.

    With `at_once`, zero and negative values are allowed too, for calls that need not wait.

    Raises:
        UsageError: The timeout is not a number, or not positive.
    """
    if timeout is None:
        return None
    if type(timeout) not in (float, int):
        timeout = _checked_float(timeout, f"{name} must be a number of seconds")
    if not timeout > 0 and not (at_once and timeout <= 0):
        raise UsageError(f"{name} must be above 0, not {timeout!r}")
    return timeout


def _checked_float(number: object, rule: str) -> float:
    """Convert a real number of any type, such as NumPy's, to a float."""
    if isinstance(number, bool) or not isinstance(number, Real):
        raise UsageError(f"{rule}, not {type(number).__name__}")
    return float(number)


def checked_integer(number: Any, name: str) -> int:
    """Convert an integer of any type, such as NumPy's, to an int. Raises UsageError otherwise."""
    if not isinstance(number, bool):
        with suppress(TypeError):
            return operator.index(number)
    raise UsageError(f"{name} must be an integer, not {type(number).__name__}")


def check_on_lost(on_lost: OnLost) -> None:
    """Raise UsageError unless `on_lost` is "raise" or "skip"."""
    if on_lost not in ("raise", "skip"):
        raise UsageError(f'on_lost must be "raise" or "skip", not {on_lost!r}')


def encode_text(text: str, what: str) -> bytes:
    """Return `text` in UTF-8. Raises UsageError, whose text begins with `what`."""
    try:
        return text.encode()
    except UnicodeEncodeError:
        raise UsageError(f"{what} is not valid Unicode: {text!r:.60}") from None


def checked_data(data: bytes | str) -> bytes:
    """Return a record's data as bytes. Raises UsageError unless it is bytes-like or a str."""
    if not isinstance(data, bytes):
        if isinstance(data, str):
            return encode_text(data, "a record")
        # bytes() would also accept a list of integers, which is never what the caller means.
        if not isinstance(data, bytearray | memoryview):
            raise UsageError(f"a record must be bytes or str, not {type(data).__name__}")
        data = bytes(data)
    return data


def checked_record(data: bytes | str) -> bytes:
    """Return a record of no stream as bytes. Raises UsageError if it is invalid or too large."""
    if not isinstance(data, bytes):
        data = checked_data(data)
    if len(data) > RECORD_BYTES_MAX:
        raise TooLargeError(
            f"a record of {len(data)} bytes exceeds the limit of {RECORD_BYTES_MAX}: only the "
            "records of a stream may have up to 16 MiB, so use log.stream(name)"
        )
    return data


def checked_records(
    records: Iterable[bytes | str | NewRecord],
    check: Callable[[bytes | str], bytes] = checked_record,
) -> tuple[bytes | NewRecord, ...]:
    """Apply `check` to each record of no stream. Raises UsageError if given a single record."""
    if isinstance(records, str | bytes | bytearray | memoryview) or not isinstance(
        records, Iterable
    ):
        raise UsageError(f"records must be a list of records, not {type(records).__name__}")
    return tuple([each if type(each) is NewRecord else check(each) for each in records])


def checked_position(position: Position) -> Position:
    """Like `checked_place`, where an offset or an `Edge` would not identify one record."""
    if not isinstance(position, Position):
        raise UsageError(
            f"expected a corfu.Position, not {type(position).__name__}: use a record's position, "
            "or corfu.Position.parse(text)"
        )
    return checked_place(position)


def checked_place(place: _Place) -> _Place:
    """Validate a position, offset or `Edge`, and return it with Python's own integers.

    Raises:
        UsageError: It has another type, or is out of range.
    """
    checked: Place | Edge
    if isinstance(place, Position):
        index = checked_integer(place.index, "the index of a position")
        if index < 0:
            raise UsageError(f"the index of position {place} must not be negative")
        checked = Position(checked_offset(place.offset), index)
    elif isinstance(place, str):
        raise UsageError("an offset must be an integer, not str: use corfu.Position.parse(text)")
    else:
        checked = place if isinstance(place, Edge) else checked_offset(place)
    return cast("_Place", checked)


def offset_of(place: Place) -> Offset:
    """Return the offset of a position or offset. Raises UsageError if it is invalid."""
    return checked_offset(place.offset if isinstance(place, Position) else place)


def checked_offset(offset: int) -> Offset:
    """Validate and return an offset.

    Raises:
        UsageError: The offset is not an integer, or is out of range.
    """
    if type(offset) is not int:
        offset = checked_integer(offset, "an offset")
    if not 0 <= offset <= OFFSET_MAX:
        raise UsageError(f"offset {offset} is not in [0, {OFFSET_MAX}]")
    return Offset(offset)


def time_us(time: float | datetime) -> int:
    """Convert Unix seconds or a datetime to microseconds since 1970.

    Raises:
        UsageError: The time has the wrong type, is out of range, or has no time zone.
    """
    if isinstance(time, datetime):
        if time.tzinfo is None:
            raise UsageError(f"datetime {time} has no time zone: set its tzinfo")
        time = time.timestamp()
    if type(time) not in (float, int):
        time = _checked_float(time, "a time must be Unix seconds or a datetime")
    if not abs(time) < 1e12:
        raise UsageError(f"timestamp {time} is out of range: expected Unix seconds")
    return round(time * 1e6)
