"""Delivery of a batch of records to a group member's only worker, without a lock.

This is the Python fallback of the fast path's `batch_iterator.rs`.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Self

from msgspec.structs import replace

from corfu.stream_records import RecordSequence, StreamRecord


class BatchIterator:
    """Delivers the records of one batch to one worker, until a deadline or until it is stopped.

    Taking a record means that the previous one is done. The worker's thread calls `start` and takes
    the records. Any thread may call `expire` and `stop`.
    """

    def __init__(
        self,
        now: Callable[[], float],
        fences: list[int],
        wait: Callable[[], StreamRecord] | None = None,
    ) -> None:
        """Create an iterator without a batch.

        Args:
            now: The clock for deadlines.
            fences: The current fence of each hash slot.
            wait: Returns the result of `next` if `poll` has no record.
        """
        self._now = now
        self._fences = fences
        self._wait = wait
        self._records: RecordSequence = ()
        self._indexes: deque[int] = deque()
        self._deadline = -math.inf

    def start(self, records: RecordSequence, first: int, deadline: float) -> None:
        """Begin a batch at the index `first`."""
        self._records, self._deadline = records, deadline
        self._indexes = deque(range(first, len(records)))

    def expire(self) -> None:
        """Deliver no more records of this batch. This is safe in a signal handler."""
        self._deadline = -math.inf

    def stop(self) -> int:
        """End the batch, and return the index of its first record that was not delivered."""
        self.expire()
        # Each pop is atomic, even without the GIL, and the worker takes from the other end.
        remaining: list[int] = []
        with suppress(IndexError):
            remaining.extend(iter(self._indexes.pop, None))
        return len(self._records) - len(remaining)

    def poll(self) -> StreamRecord | None:
        """Return the next record with its fence, or None if the batch has ended or expired."""
        if self._now() >= self._deadline:
            return None
        try:
            index = self._indexes.popleft()
        except IndexError:
            return None
        return with_fence(self._records[index], self._fences)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> StreamRecord:
        if (record := self.poll()) is not None:
            return record
        if self._wait is None:
            raise StopIteration
        return self._wait()


def with_fence(record: StreamRecord, fences: list[int]) -> StreamRecord:
    """Return a copy of a record that has the fence of its slot."""
    return replace(record, fence=fences[record.slot])
