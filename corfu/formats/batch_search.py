"""Searches among the records of a Kafka batch, which create no objects on the fast path. No I/O.

Each function raises the errors of `expand_batch`.
"""

from __future__ import annotations

from collections.abc import Callable

from corfu.core.steps import Steps
from corfu.fastpath import native
from corfu.formats.batches import (
    ExpandedBatch,
    _cost_us,
    _decode_steps,
    _run_native,
    expand_steps,
)

TIME_MIN, TIME_MAX = -(2**63), 2**63 - 1

_NO_TIME = -1


def find_time(batch: bytes, start: int, time_ms: int) -> Steps[tuple[int, int]]:
    """Return the index and timestamp of the first record whose timestamp is at least `time_ms`.

    If there is none, return the first record with the highest timestamp. The search begins at the
    index `start`, which must exist.
    """
    return (yield from find_expanded_time((yield from expand_steps(batch)), start, time_ms))


def find_expanded_time(batch: ExpandedBatch, start: int, time_ms: int) -> Steps[tuple[int, int]]:
    """Like `find_time`, for a decompressed batch."""
    if batch.stamp_ms is not None:
        return start, batch.stamp_ms
    if (module := native()) is not None:
        search: Callable[..., tuple[int, int] | None] = module.find_time
        return (yield from _run_native(search, batch, start, min(time_ms, TIME_MAX)))
    found, index = (start, TIME_MIN), 0
    for record in _decode_steps(*batch[:4]):
        yield _cost_us(record)
        if record is not None:
            if index >= start and found[1] < min(time_ms, record.time_ms):
                found = index, record.time_ms
            index += 1
    return found


def find_invalid_records(
    batch: bytes | memoryview,
    count_max: int,
    times_ms: tuple[int, int] = (TIME_MIN, TIME_MAX),
    *,
    needs_keys: bool = False,
) -> Steps[list[int]]:
    """Return the indexes of the first `count_max` records of a producer that a topic rejects.

    These have a timestamp outside the inclusive range `times_ms`, or lack a required key.
    """
    expanded = yield from expand_steps(bytes(batch))
    oldest_ms, newest_ms = max(times_ms[0], TIME_MIN), min(times_ms[1], TIME_MAX)
    if (module := native()) is not None:
        rules = count_max, (oldest_ms, newest_ms), needs_keys
        search: Callable[..., list[int] | None] = module.find_invalid_records
        return (yield from _run_native(search, expanded, *rules))
    found: list[int] = []
    index = 0
    for record in _decode_steps(*expanded[:4]):
        yield _cost_us(record)
        if record is not None:
            is_in_range = record.time_ms == _NO_TIME or oldest_ms <= record.time_ms <= newest_ms
            if len(found) < count_max and (not is_in_range or (needs_keys and record.key is None)):
                found.append(index)
            index += 1
    return found
