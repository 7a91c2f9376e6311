"""The console's routes for records: their query parameters and JSON responses."""

from __future__ import annotations

import base64
from collections.abc import Mapping
from itertools import islice

from corfu.backlog.queue_lookup import queue_info
from corfu.client.log_client import LogClient
from corfu.errors import TrimmedError, UnwrittenError
from corfu.formats.batches import BadBatchError, decode_records, expand_batch
from corfu.queues.letter_rows import LetterRows, letter_origin
from corfu.stream_records import StreamRecord
from corfu.text.position_json import position_fields, time_text
from corfu.tools.cli.common.arguments import log_time, parse_place, parse_time, position_of
from corfu.types import Position

from .search import Match, RecordFilter, RecordPage, RecordSearch, log_edges

RECORDS_MAX = 200
_SHOWN_BYTES = 16 << 10
"""Most bytes of a value in a page of records. The full length is sent separately."""

_SHOWN_LABEL_BYTES = 1 << 10
_SHOWN_HEADERS = 32
_SHOWN_OF_BATCH = 10
_PREVIEWED_BYTES_MAX = 2 << 20
"""A Kafka batch that expands further is shown as it is stored. A page may have many of them."""


class _DeadLetterFilter(RecordFilter):
    """Also requires that a record is among those that a queue counts as `dead`."""

    def __init__(self, letters: LetterRows, start: Position, *fields: str) -> None:
        super().__init__(*fields)
        self._letters = letters
        self._start = start

    def matches(self, record: StreamRecord) -> bool:
        """See `RecordFilter`."""
        return (
            record.stream in self._letters.streams
            and record.position >= self._start
            and letter_origin(record) in self._letters.origins
            and not self._letters.is_replayed(record)
            and super().matches(record)
        )


async def _record_filter(log: LogClient, query: Mapping[str, str]) -> RecordFilter:
    fields = [query.get(name, "") for name in ("stream", "key", "text")]
    if not query.get("queue"):
        return RecordFilter(*fields)
    queue = await queue_info(log.internals, query["queue"])
    letters = queue.letters(await queue.table.view())
    return _DeadLetterFilter(letters, queue.letters_start(letters), *fields)


def _position(text: str) -> Position:
    return position_of(parse_place(text))


async def records_json(log: LogClient, query: Mapping[str, str]) -> dict[str, object]:
    """Return records from a position or time, before a position, or at the end of the log.

    The parameters are listed in docs/reference/admin-api.md.

    Raises:
        ValueError: A query parameter is invalid.
        UsageError: The stream or the queue does not exist.
    """
    count = min(RECORDS_MAX, max(1, int(query.get("count", 50))))
    only = await _record_filter(log, query)
    raw = query.get("raw") == "true"
    search = RecordSearch(log, only, raw=raw, hides_internal=not (raw or only.stream))
    trim_mark, tail = await log_edges(log)
    first, last = Position(trim_mark, 0), Position(tail, 0)
    if query.get("from"):
        start = first if query["from"] == "oldest" else _position(query["from"])
        if first <= start and start.offset <= tail:
            page = await search.run(start, last, count, backwards=False)
        elif start < first:
            page = RecordPage(first, first, error=str(TrimmedError(start.offset, trim_mark)))
        else:
            error = UnwrittenError(start.offset, f"the tail is {tail}")
            page = RecordPage(last, last, error=str(error))
    elif query.get("time") and not query.get("before"):
        since = log_time(parse_time(query["time"]), log.internals.wall_time)
        start = Position(await log.seek(since), 0)
        page = await search.run(start, last, count, backwards=False)
    else:
        end = min(last, _position(query["before"])) if query.get("before") else last
        start = max(first, _position(query["until"])) if query.get("until") else first
        page = await search.run(start, max(first, end), count, backwards=True)
    return {
        "records": [match_json(each) for each in page.matches],
        "tail": tail,
        "trimmed": trim_mark,
        **position_fields(page.start, "start"),
        **position_fields(page.end, "end"),
        "has_older": page.start > first,
        "has_newer": page.end < last,
        "skipped": page.skipped,
        **({"error": page.error} if page.error else {}),
    }


async def record_value(log: LogClient, query: Mapping[str, str]) -> bytes:
    """Return the whole value of the record at `position`.

    Raises:
        ValueError: The position is invalid, or no record can be read there.
    """
    position = _position(query.get("position", ""))
    if position.offset >= (await log_edges(log)).tail:
        raise ValueError(f"there is no record at {position}")
    search = RecordSearch(log, RecordFilter(), raw=query.get("raw") == "true")
    end = Position(position.offset, position.index + 1)
    page = await search.run(position, end, 1, backwards=False)
    if not page.matches:
        raise ValueError(page.error or f"there is no record at {position}")
    return page.matches[0].record.data or b""


def _encoded(data: bytes | None, bytes_max: int) -> str | None:
    return None if data is None else base64.b64encode(data[:bytes_max]).decode()


def _time_text(seconds: float) -> str | None:
    try:
        return time_text(seconds)
    except (ValueError, OverflowError, OSError):
        # A writer can store any timestamp.
        return None


def match_json(match: Match) -> dict[str, object]:
    """Return a record as JSON values. A long value, key or header is truncated."""
    record, data = match.record, match.record.data or b""
    headers = [
        {
            "name": name[:_SHOWN_LABEL_BYTES],
            "value": _encoded(value, _SHOWN_LABEL_BYTES),
            "bytes": len(value or b""),
        }
        for name, value in record.headers[:_SHOWN_HEADERS]
    ]
    failure = dict(record.headers).get("corfu.error")
    return {
        **position_fields(record.position),
        "time": _time_text(match.appended),
        "record_time": _time_text(record.time),
        "stream": record.stream or None,
        "key": _encoded(record.key, _SHOWN_LABEL_BYTES),
        "key_bytes": len(record.key or b""),
        "headers": headers,
        "header_count": len(record.headers),
        "failure": None
        if failure is None
        else failure[:_SHOWN_LABEL_BYTES].decode(errors="replace"),
        "bytes": len(data),
        "data": _encoded(data, _SHOWN_BYTES),
        "is_null": record.data is None,
        **_kafka_batch_preview(data),
    }


def _kafka_batch_preview(data: bytes) -> dict[str, object]:
    """Return the first records of a Kafka batch; empty if `data` is not a decodable batch."""
    try:
        expanded = expand_batch(data, _PREVIEWED_BYTES_MAX)
        records = list(islice(decode_records(*expanded[:4]), _SHOWN_OF_BATCH))
    except (BadBatchError, ImportError):
        return {}
    shown = [(record.data or b"")[: _SHOWN_BYTES // len(records)] for record in records]
    return {"holds": expanded.records, "first": [base64.b64encode(each).decode() for each in shown]}
