"""Records as JSON objects, for `corfu read -o json` and `-o jsonl`.

The text is that of `json.dumps` with `ensure_ascii=False`. It is formatted directly, and what
consecutive records share is formatted once, which is several times as fast.
"""

from __future__ import annotations

import base64
from collections.abc import Iterable
from datetime import UTC, datetime
from json.encoder import encode_basestring

from corfu.labels import Headers
from corfu.streams import StreamRecord
from corfu.types import Record


def time_text(seconds: float) -> str:
    """Format a Unix time as ISO 8601 in UTC."""
    moment = datetime.fromtimestamp(seconds, UTC)
    if seconds < 0:
        # The two methods differ in how they pad years before 1000.
        return f"{moment:%Y-%m-%dT%H:%M:%S.%f}Z"
    return moment.isoformat("T", "microseconds")[:-6] + "Z"


def json_objects(records: Iterable[Record | StreamRecord]) -> list[str]:
    """Return each record as a JSON object. Bytes that are not UTF-8 are encoded in base64."""
    objects = []
    time: float | None = None
    headers: Headers = ()
    time_field = headers_field = ""
    for record in records:
        if record.time != time:
            time = record.time
            time_field = f'"time": "{time_text(time)}"'
        offset, index = record.position
        data = _field('"data": ', record.data, "base64")
        if not isinstance(record, StreamRecord):
            objects.append(f'{{"position": "{offset}.{index}", {time_field}, {data}}}')
            continue
        if record.headers != headers:
            headers = record.headers
            headers_field = ", ".join([_header(name, value) for name, value in headers])
        key = _field('"key": ', record.key, "key_base64")
        objects.append(
            f'{{"position": "{offset}.{index}", {time_field}, '
            f'"stream": {encode_basestring(record.stream)}, {key}, "slot": {record.slot}, '
            f'"headers": [{headers_field}], {data}}}'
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
