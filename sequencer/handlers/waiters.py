"""Requests that wait for a leader to be confirmed or elected. No I/O.

Linearizable tail requests wait for a heartbeat round to confirm the leader. Requests that arrive
while there is no leader are held, because repeated retries would also slow the election down.
"""

from __future__ import annotations

import math

from msgspec import Struct

from corfu.messages import AnyRelayAppend, GetTail, GetTailHistory, GetToken, GetWriteMarks
from corfu.types import Address, RequestId

TailRequest = GetTail | GetTailHistory | GetWriteMarks
LeaderRequest = GetToken | AnyRelayAppend | TailRequest


class WaitingTail(Struct, frozen=True):
    """A tail request that is answered once heartbeat round `round` is confirmed."""

    message: TailRequest
    sender: Address
    round: int


class WaitingTails:
    """The unanswered linearizable tail requests, at most `most` of them."""

    def __init__(self, most: int) -> None:
        self._most = most
        self._waiting: dict[RequestId, WaitingTail] = {}

    def __bool__(self) -> bool:
        return bool(self._waiting)

    def add(self, message: TailRequest, sender: Address, current_round: int) -> bool:
        """Queue a request for the next heartbeat round; return False if the queue is full."""
        if message.request in self._waiting:
            # A retransmission. Its round starts after the first copy arrived, which is enough.
            return True
        if len(self._waiting) >= self._most:
            return False
        # A round that started before the request arrived proves nothing: a successor may have been
        # activated, and have completed appends, in between.
        self._waiting[message.request] = WaitingTail(message, sender, current_round + 1)
        return True

    def confirmed(self, round_: int) -> list[WaitingTail]:
        """Remove and return the requests that the confirmation of `round_` satisfies."""
        ready = [waiting for waiting in self._waiting.values() if waiting.round <= round_]
        for waiting in ready:
            del self._waiting[waiting.message.request]
        return ready

    def clear(self) -> list[WaitingTail]:
        """Remove and return all requests."""
        waiting = list(self._waiting.values())
        self._waiting.clear()
        return waiting


LEADER_WAIT_S = 0.25
"""How long a request waits for a leader. A client tries another replica after 0.4 s."""


class LeaderWaiter(Struct, frozen=True):
    """A request that waits for a leader to be elected, with its sender and deadline."""

    message: LeaderRequest
    sender: Address
    until: float


class LeaderWaiters:
    """The requests that wait for a leader to be elected, at most `most` of them."""

    def __init__(self, most: int) -> None:
        self._most = most
        self._waiting: dict[RequestId, LeaderWaiter] = {}

    @property
    def deadline(self) -> float | None:
        """When the oldest request times out; None if none is waiting."""
        return next((waiter.until for waiter in self._waiting.values()), None)

    def add(self, message: LeaderRequest, sender: Address, now: float) -> bool:
        """Queue a request; return False if the queue is full."""
        if message.request in self._waiting:
            return True
        if len(self._waiting) >= self._most:
            return False
        self._waiting[message.request] = LeaderWaiter(message, sender, now + LEADER_WAIT_S)
        return True

    def take(self, now: float = math.inf) -> list[LeaderWaiter]:
        """Remove and return the requests that have timed out by `now`; by default, all."""
        ready = [waiter for waiter in self._waiting.values() if waiter.until <= now]
        for waiter in ready:
            del self._waiting[waiter.message.request]
        return ready
