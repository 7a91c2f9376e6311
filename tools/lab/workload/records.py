"""Unique test records, whose content identifies their writer and reveals any corruption."""

from __future__ import annotations

from typing import NamedTuple

import xxhash

from corfu.formats.labels import Headers
from corfu.log import Log
from corfu.streams import StreamRecord
from corfu.types import Record

TIMEOUT_S = 5.0


def make_record(client: str, number: int, length: int) -> tuple[str, bytes]:
    """Return a record's key and its data: the key, followed by padding derived from it."""
    key = f"{client}-{number}"
    head = f"{key}|".encode()
    return key, head + _padding(key, max(0, length - len(head)))


def key_of(data: bytes) -> str:
    """Return the key in a record's data, or a `damaged:` key if the data is corrupt."""
    head, separator, padding = data.partition(b"|")
    key = head.decode("utf-8", "replace")
    if not separator or padding != _padding(key, len(padding)):
        return f"damaged:{xxhash.xxh3_64_hexdigest(data)}"
    return key


def _padding(key: str, length: int) -> bytes:
    pattern = xxhash.xxh3_128_digest(key.encode())
    return (pattern * (length // len(pattern) + 1))[:length]


STREAMS = ("busy", "steady", "quiet")
_STREAM_DRAWS = ("busy",) * 9 + ("steady",) * 3 + ("quiet",) + ("",) * 3
RECORD_KEYS = tuple(b"key-%d" % number for number in range(12))
"""The record keys. They are few, so that records with the same key are close together.

Their hash slots must differ, because a history identifies a key by its slot.
"""


class Labels(NamedTuple):
    """Stream, key, headers and time with which a record is appended. Stream "" means none."""

    stream: str
    key: bytes | None
    headers: Headers
    time: float | None


def labels_of(name: str) -> Labels:
    """Derive a record's labels from its name, so that any reader can verify them."""
    stream, key, headers, time, *_ = xxhash.xxh3_64_digest(name.encode())
    return Labels(
        _STREAM_DRAWS[stream % len(_STREAM_DRAWS)],
        RECORD_KEYS[key % len(RECORD_KEYS)] if key >= 24 else None,
        (("name", name.encode()), ("name", None))[: headers % 3],
        float(time) if time % 2 else None,
    )


def name_of(record: Record | StreamRecord) -> str:
    """Return `key_of` a record's data, with a `mislabelled:` prefix if its labels are wrong."""
    name = key_of(record.data or b"")
    if isinstance(record, StreamRecord):
        made = labels_of(name)
        if made != (record.stream, record.key, record.headers, made.time and record.time):
            return f"mislabelled:{name}"
    return name


async def create_streams(log: Log) -> None:
    """Create all of `STREAMS`, or raise UnavailableError."""
    for name in STREAMS:
        await log.stream(name).create(timeout=TIMEOUT_S)
