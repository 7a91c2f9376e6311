"""Output formats of records: lines, JSON, length-prefixed frames and templates."""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from typing import cast

from corfu.errors import UsageError
from corfu.streams import StreamRecord
from corfu.types import Record

FRAME_BYTES = 4
"""Size of the big-endian length prefix of each record in the `frames` format."""

AnyRecord = Record | StreamRecord

RecordEncoder = Callable[[AnyRecord, float], bytes]
"""A function from a record and its Unix append time to the bytes to print."""

_ESCAPES = {"n": b"\n", "t": b"\t", "r": b"\r", "0": b"\0", "\\": b"\\"}

_FIELDS: dict[str, RecordEncoder] = {
    "s": lambda record, _: record.data or b"",
    "S": lambda record, _: _length(record.data),
    "p": lambda record, _: str(record.position).encode(),
    "o": lambda record, _: b"%d" % record.position.offset,
    "i": lambda record, _: b"%d" % record.position.index,
    "t": lambda _, time: time_text(time).encode(),
    "T": lambda _, time: b"%d" % round(time * 1e3),
    "%": lambda _, __: b"%",
}

_STREAM_FIELDS: dict[str, Callable[[StreamRecord, float], bytes]] = {
    "n": lambda record, _: record.stream.encode(),
    "k": lambda record, _: record.key or b"",
    "K": lambda record, _: _length(record.key),
    "h": lambda record, _: b",".join(
        name.encode() + (b"" if value is None else b"=" + value) for name, value in record.headers
    ),
}


def _length(data: bytes | None) -> bytes:
    return b"-1" if data is None else b"%d" % len(data)


@dataclass(frozen=True, slots=True)
class RecordFormat:
    """An output format: `write` encodes a record; the other fields open, separate and close."""

    write: RecordEncoder
    begin: bytes = b""
    between: bytes = b""
    end: bytes = b""


def time_text(seconds: float) -> str:
    """Format a Unix time as ISO 8601 in UTC."""
    return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%dT%H:%M:%S.%f}Z"


def unescape(text: str) -> bytes:
    r"""Return `text` as bytes, with the escapes \n, \t, \r, \0 and \\ expanded.

    Raises:
        UsageError: The text contains another escape.
    """
    found = b""
    for part in re.findall(r"\\.?|[^\\]+", text, re.DOTALL):
        if part[0] != "\\":
            found += part.encode()
        elif part[1:] in _ESCAPES:
            found += _ESCAPES[part[1:]]
        else:
            raise UsageError(rf"unknown escape {part}: use \n, \t, \r, \0 or \\")
    return found


def template(text: str, *, of_streams: bool = False) -> RecordEncoder:
    r"""Return an encoder for a template such as `%o %t %s\n`.

    Raises:
        UsageError: The template contains an unknown field or escape.
    """
    parts: list[RecordEncoder] = []
    for part in re.findall(r"%.?|[^%]+", text, re.DOTALL):
        if part[0] != "%":
            fixed = unescape(part)
            parts.append(lambda _, __, fixed=fixed: fixed)  # type: ignore[misc]
        elif part[1:] in _FIELDS:
            parts.append(_FIELDS[part[1:]])
        elif part[1:] in _STREAM_FIELDS:
            if not of_streams:
                raise UsageError(f"only the records of a stream have {part}: add --stream")
            parts.append(cast("RecordEncoder", _STREAM_FIELDS[part[1:]]))
        else:
            names = " ".join(f"%{name}" for name in (*_FIELDS, *_STREAM_FIELDS))
            raise UsageError(f"unknown field {part}: use one of {names}")
    return lambda record, time: b"".join([write(record, time) for write in parts])


def as_json(record: AnyRecord, time: float) -> bytes:
    """Encode a record as a JSON object. Data that is not UTF-8 is encoded in base64."""
    fields: dict[str, object] = {"position": str(record.position), "time": time_text(time)}
    if isinstance(record, StreamRecord):
        headers = [{"name": name, **_json_field("value", value)} for name, value in record.headers]
        key = _json_field("key", record.key, "key_base64")
        fields |= {"stream": record.stream, **key, "slot": record.slot, "headers": headers}
    fields |= _json_field("data", record.data)
    return json.dumps(fields, ensure_ascii=False).encode()


def _json_field(name: str, data: bytes | None, binary_name: str = "base64") -> dict[str, object]:
    if data is None:
        return {name: None}
    try:
        return {name: data.decode()}
    except UnicodeDecodeError:
        return {binary_name: base64.b64encode(data).decode()}


def frame(record: AnyRecord, _time: float) -> bytes:
    """Encode a record's data with a length prefix."""
    data = record.data or b""
    return len(data).to_bytes(FRAME_BYTES, "big") + data


def _keyed_line(key_separator: bytes, end: bytes, record: AnyRecord, _time: float) -> bytes:
    key = record.key if isinstance(record, StreamRecord) else None
    return (b"" if key is None else key + key_separator) + (record.data or b"") + end


def record_format(
    output: str,
    text: str | None,
    delimiter: str,
    *,
    of_streams: bool = False,
    key_separator: bytes | None = None,
) -> RecordFormat:
    """Return the format that the options of `corfu read` select.

    Raises:
        UsageError: The options conflict or are invalid.
    """
    if key_separator is not None:
        if text is not None or output != "text":
            raise UsageError("--key-sep applies only to text lines: omit it, or omit -o and -f")
        return RecordFormat(partial(_keyed_line, key_separator, unescape(delimiter)))
    if text is not None:
        return RecordFormat(template(text, of_streams=of_streams))
    match output:
        case "json":
            return RecordFormat(as_json, b"[", b",\n", b"]\n")
        case "jsonl":
            return RecordFormat(lambda record, time: as_json(record, time) + b"\n")
        case "frames":
            return RecordFormat(frame)
        case _:
            end = unescape(delimiter)
            return RecordFormat(lambda record, _: (record.data or b"") + end)
