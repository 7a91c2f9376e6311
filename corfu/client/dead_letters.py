"""Dead letters: copies of the records that a consumer group has given up on."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from corfu.client.large_limits import check_large
from corfu.errors import UsageError
from corfu.labels import Headers, NewRecord, new_record
from corfu.runtime.loggers import LOG
from corfu.stream_records import TIME_RANGE_US, StreamRecord

_ERROR_BYTES_MAX = 1000

_KEY_BYTES_MAX = 60_000
"""The longest key that always fits one entry together with the added headers."""


class MemberCrashedError(Exception):
    """The reason given in the dead letter of a record that has crashed members."""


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
    text = f"{type(error).__name__}: {error}".encode(errors="replace")[:_ERROR_BYTES_MAX]
    origin = (
        ("corfu.group", group.encode()),
        ("corfu.stream", record.stream.encode()),
        ("corfu.position", str(record.position).encode()),
        ("corfu.error", text.decode(errors="ignore").encode()),
    )
    # Seconds as a float may round to just outside the range.
    time_us = min(max(round(record.time * 1e6), TIME_RANGE_US[0]), TIME_RANGE_US[-1])

    async def append(data: bytes | None, key: bytes | None, headers: Headers) -> None:
        letter = new_record(dead, data, key, headers, time_us)
        check_large([letter])
        await append_record(letter)

    try:
        await append(record.data, record.key, (*record.headers, *origin))
    except UsageError as refusal:
        # The copy is too large, or gateways at level 1 forbid large appends. Any other cause of
        # the error recurs here.
        key = record.key if len(record.key or b"") <= _KEY_BYTES_MAX else None
        await append(None, key, (*origin, ("corfu.omitted", str(refusal).encode())))
        LOG.warning(
            "group %s: the dead letter of record %s omits its data and headers: %s",
            *(group, record.position, refusal),
        )
