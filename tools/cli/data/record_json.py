"""Records as JSON objects, for `corfu read -o json` and `-o jsonl`.

The text is that of `json.dumps` with `ensure_ascii=False`, except that all control characters are
escaped, so that a record cannot act on a terminal. The fast path has the same formatter. The Python
fallback formats what consecutive records share once, and is several times as fast as `json.dumps`.
"""

from __future__ import annotations

import base64
import math
import re
from collections.abc import Iterable, Sequence
from json.encoder import encode_basestring

from corfu.fastpath import native
from corfu.formats.labels import Headers
from corfu.streams import StreamRecord
from corfu.text.position_json import time_text
from corfu.types import Record

_NUMBERS_COUNT = 2048
_NUMBERS = [str(number) for number in range(_NUMBERS_COUNT)]
"""The text of all hash slots and most record indexes."""

_CONTROLS = re.compile(r"[\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]")
"""The control characters that `json` does not escape: DEL, C1, separators and bidi controls."""


def json_objects(records: Sequence[Record | StreamRecord], separator: bytes) -> bytes:
    """Return the records as JSON objects, joined by `separator`, in UTF-8.

    Values that are not UTF-8 are encoded in base64.
    """
    module = native()
    # The fast path leaves times before 1970 to Python.
    found: bytes | None = None if module is None else module.json_objects(records, separator)
    return python_json_objects(records, separator) if found is None else found


def mark_as_rows(objects: bytes) -> bytes:
    """Add `"table": true` to the objects of stream records. No string has an unescaped quote."""
    return objects.replace(b', "slot": ', b', "table": true, "slot": ')


def python_json_objects(records: Iterable[Record | StreamRecord], separator: bytes) -> bytes:
    """The Python fallback of `json_objects`."""
    text = separator.decode().join(_objects(records))
    if not text.isascii() or "\x7f" in text:
        text = _CONTROLS.sub(lambda control: f"\\u{ord(control[0]):04x}", text)
    return text.encode()


def _objects(records: Iterable[Record | StreamRecord]) -> list[str]:
    objects = []
    offset, time, stream = -1, math.nan, ""
    headers: Headers = ()
    start = offset_field = after_index = stream_field = headers_field = ""
    for record in records:
        position = record.position
        if position[0] != offset or record.time != time:
            offset, time = position[0], record.time
            start, offset_field = f'{{"position": "{offset}.', f'", "offset": {offset}, "index": '
            after_index = f', "time": "{time_text(time)}", '
        data = _field('"data": ', record.data, "base64")
        index = _NUMBERS[position[1]] if position[1] < _NUMBERS_COUNT else position[1]
        if not isinstance(record, StreamRecord):
            objects.append(f"{start}{index}{offset_field}{index}{after_index}{data}}}")
            continue
        if record.stream != stream or record.headers != headers:
            stream, headers = record.stream, record.headers
            stream_field = f'"stream": {encode_basestring(stream)}, '
            listed = ", ".join([_header(name, value) for name, value in headers])
            headers_field = f', "headers": [{listed}], '
        key = _field('"key": ', record.key, "key_base64")
        objects.append(
            f"{start}{index}{offset_field}{index}{after_index}{stream_field}{key}, "
            f'"slot": {_NUMBERS[record.slot]}{headers_field}{data}}}'
        )
    return objects


def _header(name: str, value: bytes | None) -> str:
    field = _field('"value": ', value, "base64")
    return f'{{"name": {encode_basestring(name)}, {field}}}'


def _field(prefix: str, data: bytes | None, binary_name: str) -> str:
    if data is None:
        return prefix + "null"
    try:
        return prefix + encode_basestring(data.decode())
    except UnicodeDecodeError:
        return f'"{binary_name}": "{base64.b64encode(data).decode()}"'
