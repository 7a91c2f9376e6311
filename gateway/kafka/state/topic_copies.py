"""The copies that topics require, and the directory cell that reports them. No I/O.

The cell's value is a JSON object: the highest values of `min.insync.replicas`, by topic name.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from heapq import nsmallest

import msgspec

from corfu.cluster.kafka_gateways import COPIES_CONFIG

from .topics import Topic

_LISTED_MAX = 10


def required_copies(configs: Mapping[str, str]) -> int:
    """Return a topic's `min.insync.replicas`."""
    # Handlers store only numbers, but any writer can append a command.
    value = configs.get(COPIES_CONFIG, "")
    return int(value) if value.isdecimal() and len(value) <= 10 else 1


def encode_copies(topics: Iterable[Topic], min_copies: int) -> bytes:
    """Return the cell's value, which lists only topics that require more than `min_copies`."""
    required = ((each.name, required_copies(each.configs)) for each in topics if each.configs)
    above = (each for each in required if each[1] > min_copies)
    listed = nsmallest(_LISTED_MAX, above, key=lambda each: (-each[1], each[0]))
    return msgspec.json.encode(dict(listed)) if listed else b""
