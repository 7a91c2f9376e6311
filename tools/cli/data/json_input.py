"""Parsing of JSON Lines for `corfu append`: the output of `corfu read -o jsonl`, or any objects."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from datetime import datetime
from functools import lru_cache

import msgspec
from msgspec import UNSET, Struct, UnsetType

from corfu.client.directory.client import checked_name
from corfu.errors import UsageError
from corfu.formats.labels import Headers
from corfu.stream_records import TIME_RANGE_US
from corfu.tools.cli.common.failure import CommandError, Status

from .splitting import Lines
from .text_input import Report, shown

JSON_EXPANSION_MAX = 8
"""A bound on the bytes of JSON per byte of a record. A control character takes six."""


class InputRecord(Struct, frozen=True, gc=False):
    """A record to append. Without a `stream`, it has only data. `time` is in Unix seconds."""

    stream: str | None
    data: bytes | None
    key: bytes | None = None
    headers: Headers = ()
    time: float | None = None
    is_row: bool = False
    """Whether `stream` is a table."""

    def __len__(self) -> int:
        """Return the bytes of the key and the data."""
        return len(self.data or b"") + len(self.key or b"")


class _JsonHeader(Struct, forbid_unknown_fields=True, gc=False):
    name: str
    value: str | UnsetType | None = UNSET
    base64: bytes | None = None


class _JsonRecord(Struct, forbid_unknown_fields=True, gc=False):
    """One line. msgspec decodes a field of the type `bytes` from base64."""

    data: str | UnsetType | None = UNSET
    base64: bytes | None = None
    stream: str | None = None
    key: str | UnsetType | None = UNSET
    key_base64: bytes | None = None
    headers: list[_JsonHeader] | dict[str, str | None] | None = None
    time: str | float | None = None
    table: bool = False
    # The log assigns these when it appends the record.
    position: object = None
    offset: object = None
    index: object = None
    slot: object = None


_decode = msgspec.json.Decoder(_JsonRecord).decode
_decode_fields = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_decode_string = msgspec.json.Decoder(str).decode
_checked_stream = lru_cache(maxsize=1024)(checked_name)

_FORMAT = (
    '--jsonl reads one object per line, such as {"stream": "a", "key": "k", "data": "text"}; '
    "to store each line as it is, omit --jsonl, or use --key-field"
)


def parse_json_lines(
    batches: Iterator[Lines], stream: str | None, headers: Headers, report: Report
) -> Iterator[list[InputRecord]]:
    """Convert lines to records, skipping blank lines.

    Args:
        batches: The lines.
        stream: Replaces the stream of every record, unless it is None.
        headers: Added after each record's own headers.
        report: Receives a note if the time of a record cannot be kept.

    Raises:
        CommandError: A line is invalid. The earlier records have been yielded.
    """
    has_reported = False

    def convert(line: bytes) -> InputRecord:
        nonlocal has_reported
        record = _convert(_decode(line), stream, headers)
        if record.stream is None and record.time is not None and not has_reported:
            has_reported = True
            report(
                "note: records without a stream get the time of this append, because only "
                "the records of a stream have an event time"
            )
        return record

    return _convert_lines(batches, convert, _FORMAT)


def parse_keyed_objects(
    batches: Iterator[Lines], field: str, stream: str, headers: Headers
) -> Iterator[list[InputRecord]]:
    """Like `parse_json_lines`, for any objects. Each is a record's data, and `field` its key."""

    def convert(line: bytes) -> InputRecord:
        return InputRecord(stream, line.removesuffix(b"\r"), _key_of(line, field), headers)

    return _convert_lines(batches, convert, "--key-field reads one JSON object per line")


def _convert_lines(
    batches: Iterator[Lines], convert: Callable[[bytes], InputRecord], expected: str
) -> Iterator[list[InputRecord]]:
    number = 0
    for lines in batches:
        records: list[InputRecord] = []
        for line in lines:
            number += 1
            if not line or line.isspace():
                continue
            try:
                records.append(convert(line))
            except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
                yield records
                if b"}\r{" in line:
                    expected = "end the lines with LF or CRLF, not with CR alone"
                raise CommandError(f"line {number:,}: {error}; {expected}", Status.USAGE) from None
            except UsageError as error:
                yield records
                raise CommandError(f"line {number:,}: {error}", Status.USAGE) from None
        yield records


def _key_of(line: bytes, field: str) -> bytes:
    fields = _decode_fields(line)
    if field not in fields:
        raise UsageError(
            f"the object has no field {field!r}, only {list(fields)!r:.200}: correct the line or "
            "--key-field"
        )
    value = bytes(fields[field])
    if value.startswith(b'"'):
        return _decode_string(value).encode()
    if not value.removeprefix(b"-").isdigit():
        raise UsageError(
            f"the field {field!r} is {shown(value)}, but a key must be a string or an integer"
        )
    return value


def _convert(found: _JsonRecord, stream: str | None, added: Headers) -> InputRecord:
    if found.data is UNSET and found.base64 is None:
        raise UsageError(f'the object has neither "data" nor "base64"; {_FORMAT}')
    data = _bytes_of(found.data, found.base64, '"data" and "base64"')
    key = _bytes_of(found.key, found.key_base64, '"key" and "key_base64"')
    headers = _headers_of(found.headers) + added if found.headers else added
    if stream is None and found.stream is not None:
        stream = _checked_stream(found.stream)
    if stream is None and (data is None or key is not None or headers):
        raise UsageError(
            'only the records of a stream have keys, headers or null data: add "stream" to the '
            "object, or use --stream"
        )
    if found.table and key is None:
        raise UsageError('a row of a table needs a "stream" and a "key"')
    time = None if found.time is None else _seconds_of(found.time)
    return InputRecord(stream, data, key, headers, time, found.table)


def _bytes_of(text: str | UnsetType | None, binary: bytes | None, names: str) -> bytes | None:
    if not isinstance(text, str):
        return binary
    if binary is not None:
        raise UsageError(f"{names} cannot be combined")
    return text.encode()


def _headers_of(found: list[_JsonHeader] | dict[str, str | None]) -> Headers:
    if isinstance(found, dict):
        found = [_JsonHeader(name, value) for name, value in found.items()]
    names = 'a header\'s "value" and "base64"'
    return tuple([(each.name, _bytes_of(each.value, each.base64, names)) for each in found])


@lru_cache(maxsize=1)
def _seconds_of(time: str | float) -> float:
    """Return a time in Unix seconds. Consecutive records often have the same time."""
    seconds = _parse_time(time) if isinstance(time, str) else time
    if not TIME_RANGE_US.start <= seconds * 1e6 < TIME_RANGE_US.stop:
        raise UsageError(f"the time {time} is not in the years 1 to 9999: a number is Unix seconds")
    return seconds


def _parse_time(text: str) -> float:
    year, dash, rest = text.partition("-")
    try:
        # Earlier versions print years before 1000 without leading zeros.
        moment = datetime.fromisoformat(year.zfill(4) + dash + rest)
    except ValueError:
        raise UsageError(f"{text!r:.60} is not a time such as 2026-05-01T12:00:00Z") from None
    if moment.tzinfo is None:
        raise UsageError(f"the time {text!r} has no time zone: add Z or an offset such as +02:00")
    return moment.timestamp()
