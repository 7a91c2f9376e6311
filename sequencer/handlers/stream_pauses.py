"""Pauses of a stream's plain tokens, during which the holder of a row lock commits. No I/O.

Every plain token refuses the conditions on its streams, so a busy plain writer would precede each
of the holder's requests. See "Row locks" in docs/internals/rules-transactions.md.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import count
from typing import NamedTuple

from corfu.formats.conditions import RowHashes
from corfu.formats.token_streams import TokenStreams
from corfu.messages import GetToken, GetTokenIf
from corfu.types import Address, Incarnation, RequestId, StreamId

from .conditions import plain_writes
from .grants import Grants

_PAUSE_S_MAX = 0.3
"""Delayed clients get no reply, and try another replica after `replica_budget_s`."""

_SHARE_OF_LEASE = 0.2
"""The length of a lock's first pause. Clients request longer leases for slower functions."""

_DELAYED_MAX = 4096
"""Further requests are granted during a pause."""

LockId = tuple[Incarnation, int]
Resume = Callable[[GetToken, Address, float], None]


@dataclass(eq=False, slots=True)
class _Holder:
    """A held lock that reads streams, and the lengths of its first and its next pause."""

    reads: frozenset[int]
    streams: frozenset[StreamId]
    first_s: float
    next_s: float
    until: float = -math.inf


class _DelayedRequest(NamedTuple):
    request: GetToken
    sender: Address
    streams: TokenStreams
    holders: set[_Holder]


class StreamPauses:
    """Begins and ends the pauses of one epoch, and keeps the token requests that they delay."""

    def __init__(self, grants: Grants) -> None:
        self._grants = grants
        self._holders: dict[Incarnation, dict[int, _Holder]] = {}
        self._pending: dict[_Holder, None] = {}
        self._active: dict[_Holder, int] = {}
        """The holders whose pauses have begun, numbered in that order."""
        self._numbers = count()
        self._by_stream: dict[StreamId, set[_Holder]] = {}
        self.delayed: dict[RequestId, _DelayedRequest] = {}
        self._wanted: set[StreamId | None] = set()
        """The streams of the delayed requests. None stands for all."""

    @property
    def deadline(self) -> float:
        """When the next pause ends."""
        return min((each.until for each in self._active), default=math.inf)

    def may_begin(self, streams: frozenset[StreamId]) -> bool:
        """Return False if a pause would prolong a delay (rule `delayed-tokens-go-first`)."""
        return not streams or (None not in self._wanted and self._wanted.isdisjoint(streams))

    def add(
        self, lock: LockId, reads: frozenset[int], streams: frozenset[StreamId], lease_s: float
    ) -> None:
        """Request the first pause of a lock that was just granted. Call `begin_pending` next."""
        if streams:
            length_s = _SHARE_OF_LEASE * lease_s
            holder = _Holder(reads, streams, length_s, length_s)
            self._holders.setdefault(lock[0], {})[lock[1]] = holder
            self._pending[holder] = None

    def remove(self, lock: LockId) -> None:
        """Forget a lock. Call `end_due` next."""
        client, number = lock
        if (holder := self._holders.get(client, {}).pop(number, None)) is not None:
            self._finish(holder)
            if not self._holders[client]:
                del self._holders[client]

    def on_checked(self, request: GetTokenIf, *, is_granted: bool) -> bool:
        """End a holder's pause at its commit, or request one after a refusal.

        Returns True if the request is a holder's. Call `end_due` and `begin_pending` then.
        """
        holders = self._holders_of(request)
        for holder in holders:
            if is_granted:
                self._finish(holder)
            elif holder not in self._active:
                self._pending[holder] = None
        return bool(holders)

    def delays(self, request: GetToken, sender: Address) -> bool:
        """Return True if a well-formed request must wait (rule `lock-pauses-stream`)."""
        active = self._active
        if not active or len(self.delayed) >= _DELAYED_MAX:
            return False
        if (streams := plain_writes(request)) is None:
            holders = set(active)
        else:
            holders = {each for stream in streams for each in self._by_stream.get(stream, ())}
        # Holders may write each other's streams, so a holder waits only for earlier pauses.
        if own := [active[each] for each in self._holders_of(request) if each in active]:
            holders = {each for each in holders if active[each] < min(own)}
        if holders:
            self.delayed[request.request] = _DelayedRequest(request, sender, streams, holders)
            self._wanted.update(_or_all(streams))
        return bool(holders)

    def end_due(self, now: float, resume: Resume) -> None:
        """End the pauses that are over, and resume the requests that waited only for them."""
        # A resumed request may be the commit that ends a further pause.
        while ended := {each for each in self._active if each.until <= now}:
            for holder in ended:
                self._end(holder)
            for id_, each in list(self.delayed.items()):
                each.holders.difference_update(ended)
                if not each.holders:
                    del self.delayed[id_]
                    resume(each.request, each.sender, now)
            self._wanted = {id_ for each in self.delayed.values() for id_ in _or_all(each.streams)}

    def begin_pending(self, now: float) -> None:
        """Begin the requested pauses on whose streams no request waits."""
        for holder in [each for each in self._pending if self.may_begin(each.streams)]:
            del self._pending[holder]
            # Rule `pause-is-bounded`.
            length_s = min(holder.next_s, _PAUSE_S_MAX)
            holder.until, holder.next_s = now + length_s, 2 * length_s
            self._active[holder] = next(self._numbers)
            for stream in holder.streams:
                self._by_stream.setdefault(stream, set()).add(holder)
            self._grants.watch_paused(list(holder.streams), [])

    def _finish(self, holder: _Holder) -> None:
        self._pending.pop(holder, None)
        holder.until, holder.next_s = -math.inf, holder.first_s

    def _end(self, holder: _Holder) -> None:
        del self._active[holder]
        for stream in holder.streams:
            self._by_stream[stream].remove(holder)
            if not self._by_stream[stream]:
                del self._by_stream[stream]
        self._grants.watch_paused([], [e for e in holder.streams if e not in self._by_stream])

    def _holders_of(self, request: GetToken) -> list[_Holder]:
        """Return the client's locks that cover a request's reads, or a row that it updates."""
        own = self._holders.get(request.request.client)
        if own is None or not isinstance(request, GetTokenIf) or not request.reads:
            return []
        reads, writes = RowHashes.decode(request.reads, request.hashes)
        updated = reads & writes
        return [e for e in own.values() if reads <= e.reads or not updated.isdisjoint(e.reads)]


def _or_all(streams: TokenStreams) -> Iterable[StreamId | None]:
    return (None,) if streams is None else streams
