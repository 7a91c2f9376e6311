"""Output formats of records: lines, JSON, length-prefixed frames and templates."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import cast

from corfu.errors import UsageError
from corfu.streams import StreamRecord
from corfu.text.escaping import escape_key, escape_value
from corfu.text.position_json import time_text
from corfu.types import Record

from .record_json import json_objects, mark_as_rows

FRAME_BYTES = 4
"""Size of the big-endian length prefix of each record in the `frames` format."""

AnyRecord = Record | StreamRecord

RecordEncoder = Callable[[AnyRecord, float], bytes]
"""A function from a record and its Unix append time to the bytes to print."""

Escape = Callable[[bytes], bytes]
"""A function that makes bytes of a record safe to print on a terminal."""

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
    """An output format.

    `write` encodes one or more records, with `between` between them. `begin` and `end` enclose the
    whole output. `mark_rows` changes a result of `write` for the rows of tables.
    """

    write: Callable[[Sequence[AnyRecord]], bytes]
    begin: bytes = b""
    between: bytes = b""
    end: bytes = b""
    mark_rows: Callable[[bytes], bytes] | None = None


def unescape(text: str) -> bytes:
    r"""Return `text` as bytes, with the escapes \n, \t, \r, \0 and \\ expanded.

    Raises:
        UsageError: The text contains another escape.
    """
    found = b""
    for part in re.findall(r"\\.?|[^\\]+", text, re.DOTALL):
        if part[0] != "\\":
            found += os.fsencode(part)
        elif part[1:] in _ESCAPES:
            found += _ESCAPES[part[1:]]
        else:
            raise UsageError(rf"unknown escape {part}: use \n, \t, \r, \0 or \\")
    return found


def key_separator_of(key_sep: str | None, *, has_stream: bool) -> bytes | None:
    """Return the value of `--key-sep` as bytes. Raises UsageError if it is invalid."""
    if key_sep is None:
        return None
    if not has_stream:
        raise UsageError("only the records of a stream have keys: add --stream")
    if not key_sep:
        raise UsageError("--key-sep must not be empty")
    return unescape(key_sep)


def template(
    text: str, *, of_streams: bool = False, terminal_encoding: str | None = None
) -> RecordEncoder:
    r"""Return an encoder for a template such as `%o %t %s\n`. See `record_format`.

    Raises:
        UsageError: The template contains an unknown field or escape.
    """
    parts: list[RecordEncoder] = []
    of_key, of_value = _escapes(terminal_encoding)
    for part in re.findall(r"%.?|[^%]+", text, re.DOTALL):
        if part[0] != "%":
            fixed = unescape(part)
            parts.append(lambda _, __, fixed=fixed: fixed)  # type: ignore[misc]
        elif part[1:] in _FIELDS:
            parts.append(_escaped(_FIELDS[part[1:]], of_value))
        elif part[1:] in _STREAM_FIELDS:
            if not of_streams:
                raise UsageError(f"only the records of a stream have {part}: add --stream")
            parts.append(_escaped(cast("RecordEncoder", _STREAM_FIELDS[part[1:]]), of_key))
        else:
            names = " ".join(f"%{name}" for name in (*_FIELDS, *_STREAM_FIELDS))
            raise UsageError(f"unknown field {part}: use one of {names}")
    return lambda record, time: b"".join([write(record, time) for write in parts])


def _escapes(encoding: str | None) -> tuple[Escape, Escape]:
    """Return the escapes of keys and of values for a terminal. Without one, they change nothing."""
    if encoding is None:
        return bytes, bytes
    return partial(escape_key, encoding=encoding), partial(escape_value, encoding=encoding)


def _escaped(encode: RecordEncoder, escape: Escape) -> RecordEncoder:
    return encode if escape is bytes else lambda record, time: escape(encode(record, time))


def _each(encode: RecordEncoder) -> RecordFormat:
    return RecordFormat(lambda records: b"".join([encode(each, each.time) for each in records]))


def frame(record: AnyRecord, _time: float) -> bytes:
    """Encode a record's data with a length prefix."""
    data = record.data or b""
    return len(data).to_bytes(FRAME_BYTES, "big") + data


def _line(
    key_separator: bytes | None,
    end: bytes,
    of_key: Escape,
    of_value: Escape,
    record: AnyRecord,
    _time: float,
) -> bytes:
    line = of_value(record.data or b"") + end
    if key_separator is None or not isinstance(record, StreamRecord) or record.key is None:
        return line
    return of_key(record.key) + key_separator + line


def record_format(
    output: str,
    text: str | None,
    delimiter: str,
    *,
    of_streams: bool = False,
    key_separator: bytes | None = None,
    terminal_encoding: str | None = None,
) -> RecordFormat:
    """Return the format that the options of `corfu read` select.

    With a `terminal_encoding`, the control characters in records are escaped. The user's own
    template and separators are not.

    Raises:
        UsageError: The options conflict or are invalid.
    """
    of_key, of_value = _escapes(terminal_encoding)
    if key_separator is not None:
        if text is not None or output != "text":
            raise UsageError("--key-sep applies only to text lines: omit it, or omit -o and -f")
        return _each(partial(_line, key_separator, unescape(delimiter), of_key, of_value))
    if text is not None:
        return _each(template(text, of_streams=of_streams, terminal_encoding=terminal_encoding))
    match output:
        case "json":
            return RecordFormat(
                partial(json_objects, separator=b",\n"), b"[", b",\n", b"]\n", mark_as_rows
            )
        case "jsonl":
            return RecordFormat(
                lambda records: json_objects(records, b"\n") + b"\n", mark_rows=mark_as_rows
            )
        case "frames":
            return _each(_escaped(frame, of_value))
        case _ if terminal_encoding is not None:
            return _each(partial(_line, None, unescape(delimiter), of_key, of_value))
        case _:
            end = unescape(delimiter)
            return RecordFormat(
                lambda records: end.join([each.data or b"" for each in records]) + end
            )
