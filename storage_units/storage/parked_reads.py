"""Reads that wait at a tail unit until there are values to return."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from typing import NamedTuple

from corfu.messages import Read
from corfu.types import Address, Offset, RequestId


class ParkedRead(NamedTuple):
    """A waiting Read, with its sender and expiry time.

    `answered` is True if part of the reply has been sent, and the Read waits for further values.
    `pushes` is True for a filtered Read with `READ_PUSH`.
    """

    message: Read
    sender: Address
    until: float
    answered: bool = False
    pushes: bool = False


class ParkedReads:
    """The parked Reads in order of arrival, and the queue of those that were woken.

    Waking only marks a Read, so that the replies can be spread over several event-loop turns.
    """

    def __init__(self) -> None:
        self.deadline: float | None = None
        """No Read expires before this time. It may belong to a Read that was answered meanwhile:
        one needless timer costs less than moving the timer after each reply."""
        self._reads: dict[RequestId, ParkedRead] = {}
        self._woken: OrderedDict[RequestId, tuple[int, int]] = OrderedDict()

    def __len__(self) -> int:
        return len(self._reads)

    def put(self, parked: ParkedRead) -> None:
        """Park a Read, replacing one with the same request id."""
        self.drop(parked.message.request)
        self._reads[parked.message.request] = parked
        if self.deadline is None or parked.until < self.deadline:
            self.deadline = parked.until

    def drop(self, request: RequestId) -> None:
        """Remove a Read, if it is parked."""
        if self._reads.pop(request, None) is not None:
            self._woken.pop(request, None)

    def wake(self, start: int, end: int) -> None:
        """Wake the Reads that wait for offsets in `[start, end)`."""
        woken = self._woken
        for request, (message, _, _, _, _) in self._reads.items():
            if message.offset < end and start < message.end:
                low, high = woken.get(request, (0, 0))
                woken[request] = (min(low, start), max(high, end)) if low < high else (start, end)

    def wake_requests(self, requests: Iterable[RequestId]) -> None:
        """Wake those of these Reads that are parked."""
        for request in requests:
            if request in self._reads:
                self._woken.setdefault(request, (0, 0))

    def expire(self, now: float, below: int) -> int:
        """Wake the Reads that are due, and expire those that start below an offset.

        Returns:
            The number of the latter.
        """
        reads = self._reads
        early = [request for request, parked in reads.items() if parked.message.offset < below]
        for request in early:
            if reads[request].until > now:
                reads[request] = reads[request]._replace(until=now)
        self.wake_requests([request for request, parked in reads.items() if parked.until <= now])
        later = [parked.until for parked in reads.values() if parked.until > now]
        self.deadline = min(later, default=None)
        return len(early)

    @property
    def has_woken(self) -> bool:
        """True if a Read was woken and has not been served."""
        return bool(self._woken)

    def first_woken(self) -> tuple[ParkedRead, Offset, Offset] | None:
        """Return the Read that was woken first, and the range of its new values (maybe empty).

        It stays woken until `put`, `drop` or `sleep`.
        """
        for request, (start, end) in self._woken.items():
            return self._reads[request], Offset(start), Offset(end)
        return None

    def sleep(self) -> None:
        """Put the Read that was woken first back to sleep."""
        if self._woken:
            self._woken.popitem(last=False)
