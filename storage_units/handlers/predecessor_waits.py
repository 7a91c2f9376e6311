"""Requests that wait in memory until the offset of an entry's predecessor has a value."""

from __future__ import annotations

from msgspec import Struct

from corfu.core.effects import Effect, Send
from corfu.core.scheduler import Job
from corfu.core.timers import Timers
from corfu.messages import FillList, Forward, ReadDelayed, Reason, Write
from corfu.types import Address, Offset, RequestId

from .context import UnitContext

WAIT_S_MAX = 5.0
"""A request is dropped after this time, unless it has been retransmitted."""

WAITING_MAX = 4096
"""Most requests that wait. Their total size is limited by `backlog_bytes_max`."""

_RETRANSMIT_AFTER_MS = 500
"""Long enough for the client to repeat a lost predecessor several times."""

_ROW_BYTES = 200
"""Approximate memory for each entry or range that a FillList names."""


class _Wait(Struct, frozen=True):
    predecessor: Offset
    size: int
    expires: float
    resume: Job


class PredecessorWaits:
    """The waiting requests of a unit: rule `stored-after-predecessor`.

    Such a request has changed nothing, and is handled again with all checks. To the protocol, the
    network has delayed or lost it.
    """

    def __init__(self, context: UnitContext, timers: Timers) -> None:
        self._context = context
        self._waits: dict[RequestId, _Wait] = {}
        """In order of expiry."""
        self._by_predecessor: dict[Offset, list[RequestId]] = {}
        self._bytes = 0
        self._timer = timers.add(self._expire, self._deadline)

    def add(
        self,
        message: Write | Forward | FillList,
        client: Address,
        predecessor: Offset,
        resume: Job,
        now: float,
    ) -> list[Effect]:
        """Call `resume` once `predecessor` has a value, or refuse with BUSY if too much waits.

        A retransmission replaces the earlier copy of its request.
        """
        context, request = self._context, message.request
        if request in self._waits:
            self._remove(request)
        size = _size_of(message)
        is_too_large = self._bytes + size > context.settings.backlog_bytes_max
        if len(self._waits) >= WAITING_MAX or (self._waits and is_too_large):
            return context.refuse(message, Reason.BUSY, client)
        self._waits[request] = _Wait(predecessor, size, now + WAIT_S_MAX, resume)
        self._by_predecessor.setdefault(predecessor, []).append(request)
        self._bytes += size
        context.store.awaited.add(predecessor)
        self._timer.move()
        if isinstance(message, FillList):
            return []
        # Rule `waiting-write-is-reported`.
        notice = ReadDelayed(request, message.epoch, message.offset, _RETRANSMIT_AFTER_MS)
        return [Send(client, notice, ordered=False)]

    def resume_ready(self, now: float) -> list[Effect]:
        """Handle the requests whose predecessors have arrived, and then their successors."""
        arrived = self._context.store.arrived
        effects: list[Effect] = []
        while arrived:
            for request in tuple(self._by_predecessor.get(arrived.popleft(), ())):
                effects += self._context.loads.with_index(self._remove(request).resume, now)
        return effects

    def cancel_all(self) -> None:
        """Drop all requests at a seal."""
        for request in tuple(self._waits):
            self._remove(request)

    def _deadline(self) -> float | None:
        return next((wait.expires for wait in self._waits.values()), None)

    def _expire(self, now: float) -> None:
        for request in [request for request, wait in self._waits.items() if wait.expires <= now]:
            self._remove(request)

    def _remove(self, request: RequestId) -> _Wait:
        wait = self._waits.pop(request)
        self._bytes -= wait.size
        others = self._by_predecessor[wait.predecessor]
        others.remove(request)
        if not others:
            del self._by_predecessor[wait.predecessor]
            self._context.store.awaited.remove(wait.predecessor)
        self._timer.move()
        return wait


def _size_of(message: Write | Forward | FillList) -> int:
    if isinstance(message, FillList):
        return _ROW_BYTES * (len(message.held) + len(message.junk))
    return len(message.entry)
