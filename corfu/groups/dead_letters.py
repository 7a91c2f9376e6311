"""Dead letters: copies of the records that a consumer group or a queue has given up on."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Container
from contextlib import aclosing, suppress
from itertools import count

from corfu.api.backend import KEPT, Backend
from corfu.client.appends.large_limits import check_large
from corfu.errors import TrimmedError, UsageError
from corfu.formats.labels import Headers, NewRecord, new_record
from corfu.formats.letter_origins import POSITION_HEADER, STREAM_HEADER, is_letter_below
from corfu.groups.assignment import position_after
from corfu.groups.handler_calls import error_text
from corfu.messages import NAME_LENGTH_MAX, ErasedKey, ErasureStatus
from corfu.runtime.loggers import LOG
from corfu.scans.scanner import Scanner
from corfu.stream_records import TIME_RANGE_US, StreamRecord
from corfu.types import OFFSET_MAX

_ERROR_BYTES_MAX = 1000

_KEY_BYTES_MAX = 60_000
"""The longest key that always fits one entry together with the added headers."""


class MemberCrashedError(Exception):
    """The reason given in the dead letter of a record that has crashed members."""


def default_dead_stream(name: str, inputs: Container[str]) -> str:
    """Return the dead-letter stream of a group or queue that names none: `NAME.dead`.

    If that is an input stream, a number is added. A name that would be too long is shortened, which
    is harmless: each letter names its group, so groups can share a stream.
    """
    suffixes = (".dead" if number == 1 else f".dead{number}" for number in count(1))
    streams = (name[: NAME_LENGTH_MAX - len(suffix)] + suffix for suffix in suffixes)
    return next(stream for stream in streams if stream not in inputs)


async def is_deleted(scanner: Scanner, group: str, record: StreamRecord) -> bool:
    """Read a failed record again. If it is gone, log that it gets no letter, and return True."""
    at = record.position
    batches = scanner.read_streams(
        (record.stream,), at, position_after(at), follow=False, on_lost="skip", rules=KEPT
    )
    with suppress(TrimmedError):
        async with aclosing(batches):
            async for batch in batches:
                if batch.records:
                    return False
    LOG.warning("group %s: record %s was deleted, and gets no dead letter", group, at)
    return True


async def is_being_erased(
    backend: Backend, erasures: ErasureStatus, letter: NewRecord, deadline: float
) -> bool:
    """Return True if an unfinished erasure covers a dead letter (`erasure-covers-letters`)."""
    if (key := letter.key) is None:
        return False
    own = [each for each in erasures.pending if each.key == ErasedKey.of(each.key.stream, key)]
    names = await backend.list_streams(deadline) if own else {}
    return any(
        is_letter_below(letter.headers, OFFSET_MAX, names[each.key.stream], each.until)
        for each in own
        if each.key.stream in names
    )


async def append_dead_letter(
    append_record: Callable[[NewRecord], Awaitable[object]],
    dead: str,
    group: str,
    record: StreamRecord,
    error: Exception,
) -> None:
    """Append a record to the stream `dead`, with its key, headers, time and data.

    `append_record` must use a large append if the copy does not fit one entry.
    """
    reason = error_text(error)
    try:
        letter = dead_letter(dead, group, record, reason)
        check_large([letter])
        await append_record(letter)
    except UsageError as refusal:
        # The copy is too large, or gateways at level 1 forbid large appends. Any other cause of
        # the error recurs here.
        await append_record(dead_letter_without_contents(dead, group, record, reason, refusal))


def dead_letter(dead: str, group: str, record: StreamRecord, reason: str) -> NewRecord:
    """Return a copy of a record for the stream `dead`, with headers that name its origin."""
    headers = (*record.headers, *_origin(group, record, reason))
    return new_record(dead, record.data, record.key, headers, _time_us(record))


def dead_letter_without_contents(
    dead: str,
    group: str,
    record: StreamRecord,
    reason: str,
    refusal: UsageError,
    key_bytes_max: int = _KEY_BYTES_MAX,
) -> NewRecord:
    """Return the replacement for a dead letter whose append was refused, and log a warning."""
    LOG.warning(
        "group %s: the dead letter of record %s omits its data and headers: %s",
        *(group, record.position, refusal),
    )
    key = record.key if len(record.key or b"") <= key_bytes_max else None
    headers = (*_origin(group, record, reason), ("corfu.omitted", str(refusal).encode()))
    return new_record(dead, None, key, headers, _time_us(record))


def _origin(group: str, record: StreamRecord, reason: str) -> Headers:
    text = reason.encode(errors="replace")[:_ERROR_BYTES_MAX]
    return (
        ("corfu.group", group.encode()),
        (STREAM_HEADER, record.stream.encode()),
        (POSITION_HEADER, str(record.position).encode()),
        ("corfu.error", text.decode(errors="ignore").encode()),
    )


def _time_us(record: StreamRecord) -> int:
    # Seconds as a float may round to just outside the range.
    return min(max(round(record.time * 1e6), TIME_RANGE_US[0]), TIME_RANGE_US[-1])
