"""The limit on a link's reads in flight to one server (rule `reads-fit-the-queue`). No I/O.

The congestion window counts the bytes of requests, so it admits thousands of reads. A server drops
those that exceed its queue for one client, and the retry budget would return only 20 a second.
"""

from __future__ import annotations

import math
from collections import OrderedDict, deque

from corfu.core import scheduler
from corfu.link.transfer import PendingRequest

PARKED_HOLD_S = 0.01
"""A unit does not confirm that it has parked a Read, so the Read counts only for this long."""


def uncounted_max() -> int:
    """Return the part of a server's queue that is left for parked Reads outside the window."""
    return scheduler.CLIENT_REQUESTS_MAX // 4


class ReadWindow:
    """The reads in flight to one server, and those that wait to be sent, in order.

    The window is the server's queue plus the replies of the last round trip. The latter measure
    what the path holds, so a long round trip does not limit the rate.

    Attributes:
        busy_until: The server has reported that it works on queued reads until this time.
    """

    __slots__ = ("_in_flight", "_reply_times", "_waiting", "busy_until")

    def __init__(self) -> None:
        self.busy_until = -math.inf
        self._in_flight: set[PendingRequest] = set()
        self._waiting: OrderedDict[PendingRequest, None] = OrderedDict()
        self._reply_times: deque[float] = deque()

    def add(self, read: PendingRequest) -> None:
        """Queue a read, until `admit` returns it."""
        assert read not in self._in_flight
        self._waiting[read] = None

    def remove(self, read: PendingRequest, replied_at: float | None) -> None:
        """Stop counting a read that is waiting or in flight."""
        if read in self._in_flight:
            self._in_flight.remove(read)
        else:
            del self._waiting[read]
        if replied_at is not None:
            self._reply_times.append(replied_at)

    def admit(self, round_trip_s: float, now: float) -> list[PendingRequest]:
        """Return the reads that may be sent now. `round_trip_s` must exclude queueing."""
        replies = self._reply_times
        while replies and replies[0] <= now - round_trip_s:
            replies.popleft()
        size = scheduler.CLIENT_REQUESTS_MAX - uncounted_max() + len(replies)
        admitted: list[PendingRequest] = []
        while self._waiting and len(self._in_flight) < size:
            read, _ = self._waiting.popitem(last=False)
            self._in_flight.add(read)
            admitted.append(read)
        return admitted
