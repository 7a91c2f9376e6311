"""`ParkedJobs`: the parked rows of a native queue, which are decoded only on demand. No I/O."""

from __future__ import annotations

import heapq
from collections.abc import Iterator, Mapping, Sequence

from corfu.queues.claims import job_key, job_position
from corfu.queues.ranges import UNSET
from corfu.queues.rows import PARKED_PREFIX, decode_unfinished
from corfu.queues.state import Unfinished
from corfu.types import Position


class ParkedJobs(Mapping[Position, Unfinished]):
    """The jobs that have a current parked row.

    A dispatcher never iterates over them, and so has no object for each job. A million such objects
    would take seconds to create, and each full garbage collection would stall the dispatcher.
    """

    def __init__(self) -> None:
        self._rows: dict[bytes, bytes] = {}
        self._keys: list[bytes] = []
        """A heap, whose order is that of the positions. It may hold deleted keys and duplicates."""
        self._key_max = b""
        """No key is higher."""
        self._decoded: dict[Position, Unfinished] | None = None
        """All jobs, from the first iteration on. A client may count them repeatedly."""

    def __len__(self) -> int:
        return len(self._rows)

    def __contains__(self, position: object) -> bool:
        assert isinstance(position, tuple)
        return bool(self._rows) and job_key(PARKED_PREFIX, position) in self._rows

    def __getitem__(self, position: Position) -> Unfinished:
        if self._decoded is not None:
            return self._decoded[position]
        return decode_unfinished(self._rows[job_key(PARKED_PREFIX, position)])

    def __iter__(self) -> Iterator[Position]:
        if self._decoded is None:
            self._decoded = _decode(self._rows)
        return iter(self._decoded)

    @property
    def first(self) -> Position:
        """The lowest position, or `UNSET`."""
        heap = self._keys
        while heap and heap[0] not in self._rows:
            heapq.heappop(heap)
        return job_position(heap[0]) if heap else UNSET

    def has_any(self, positions: Sequence[Position]) -> bool:
        """Return True if one of some positions, which are in ascending order, is parked."""
        is_beyond = job_key(PARKED_PREFIX, positions[0]) > self._key_max
        return not is_beyond and any(each in self for each in positions)

    def update(self, rows: Mapping[bytes, bytes]) -> None:
        """Add or replace valid rows."""
        self._rows.update(rows)
        for key in rows:
            heapq.heappush(self._keys, key)
        self._key_max = max([self._key_max, *rows])
        if self._decoded is not None:
            self._decoded |= _decode(rows)

    def discard(self, key: bytes) -> None:
        """Remove a row, if it is present."""
        if self._rows.pop(key, None) is not None and self._decoded is not None:
            del self._decoded[job_position(key)]

    def compact(self) -> None:
        """Rebuild the heap if most of its keys are unnecessary."""
        if len(self._keys) > 2 * len(self._rows) + 1000:
            self._keys = sorted(self._rows)


def _decode(rows: Mapping[bytes, bytes]) -> dict[Position, Unfinished]:
    return {job_position(key): decode_unfinished(value) for key, value in rows.items()}
