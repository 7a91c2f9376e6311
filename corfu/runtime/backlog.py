"""The datagrams that wait for room in a socket's send buffer: rule `full-buffer-queues`. No I/O."""

from __future__ import annotations

from collections import Counter, OrderedDict, deque

from corfu.runtime.segmentation import GsoBatch
from corfu.types import Address

BACKLOG_BYTES_MAX = 8 << 20
"""The limit on the queued bytes. One peer may use half of what the others leave."""


class Backlog:
    """The queues of all peers. They take turns, so that a heartbeat does not wait for bulk data."""

    def __init__(self) -> None:
        self._queues: OrderedDict[Address, deque[GsoBatch]] = OrderedDict()
        self._queue_bytes: Counter[Address] = Counter()
        self._bytes = 0

    def put(self, batch: GsoBatch) -> bool:
        """Queue a batch. Return False if there is no room."""
        if self._bytes + self._queue_bytes[batch.to] >= BACKLOG_BYTES_MAX:
            return False
        self._queues.setdefault(batch.to, deque()).append(batch)
        self._queue_bytes[batch.to] += len(batch.data)
        self._bytes += len(batch.data)
        return True

    def take(self) -> GsoBatch | None:
        """Remove and return the oldest batch of the peer whose turn it is."""
        if not self._queues:
            return None
        to, queue = self._queues.popitem(last=False)
        batch = queue.popleft()
        self._queue_bytes[to] -= len(batch.data)
        self._bytes -= len(batch.data)
        if queue:
            self._queues[to] = queue
        else:
            del self._queue_bytes[to]
        return batch
