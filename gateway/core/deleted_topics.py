"""The directory cell in which Kafka gateways list the streams of deleted topics. No I/O.

Such a stream keeps its shape for native writers. Without the list, Kinesis and Pulsar gateways
would charge all its partitions to a quota.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterable
from itertools import accumulate, pairwise

from corfu.messages import CELL_BYTES_MAX, Cell
from corfu.types import StreamId

DELETED_TOPICS_CELL = "deleted-topics"

_DELTA = struct.Struct(">I")


def encode_deleted_topics(streams: Iterable[StreamId]) -> bytes:
    """Return the cell's value. If the streams do not fit, the oldest are omitted."""
    ids = sorted(streams)
    while ids:
        deltas = b"".join(_DELTA.pack(high - low) for low, high in pairwise([0, *ids]))
        if len(value := zlib.compress(deltas)) <= CELL_BYTES_MAX:
            return value
        del ids[: len(ids) // 8]
    return b""


def decode_deleted_topics(cell: Cell | None) -> set[StreamId]:
    """Return the listed streams. A malformed cell lists none, until a gateway replaces it."""
    try:
        deltas = _DELTA.iter_unpack(zlib.decompress(cell.value) if cell and cell.value else b"")
    except (zlib.error, struct.error):
        return set()
    return set(map(StreamId, accumulate(delta for (delta,) in deltas)))
