"""Queries to the leader for the streams of open offsets at which filtered Reads wait.

The replies go into `RecentStreams`, so one query serves all readers of the chain. Nothing depends
on a reply: without one, readers wait at the offset until it is written or filled.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice

from corfu.core.effects import Effect, Send
from corfu.core.timers import Timers
from corfu.messages import GetTokenStreams, TokenStreamsAre
from corfu.types import OFFSET_MAX, Address, Offset, RequestId

from .context import UnitContext

_IMMEDIATE_PER_S, _IMMEDIATE_BURST = 100, 16
_DELAY_S = 0.002
"""Beyond that rate, a query is sent only if its offset stays open for this long.

In a busy log, most open offsets belong to prompt writers, and are written before a reply arrives.
"""

_TIMEOUT_S, _TIMEOUT_S_MAX = 0.01, 10.0
"""Bounds of the wait for a reply. It doubles while the leader is silent."""

_HOLD_S_MAX = 0.04
"""Followers wait for a query only while its timeout is at most this long."""

_OFFSETS_MAX = 512
"""The most offsets that are examined for one reply, or remembered as waiting or unnamed."""


class TokenQuerier:
    """Asks the leader about open offsets, with one query in flight."""

    def __init__(
        self, context: UnitContext, new_request: Callable[[], RequestId], timers: Timers
    ) -> None:
        self._context = context
        self._streams = context.store.streams
        self._new_request = new_request
        self._wanted: dict[Offset, float] = {}
        """The offsets at which Reads wait for a query, with the time of the first such Read."""
        self._unnamed: set[Offset] = set()
        """The offsets for which the leader knows no streams."""
        self._is_asking = False
        self._timeout_s = _TIMEOUT_S
        self._full_budget_at = 0.0
        self._timer = timers.add(self._on_timer)

    def request(self, offset: Offset, now: float) -> list[Effect]:
        """Find the streams of an EMPTY offset, if that is possible and has not been done."""
        layout = self._context.unit_state.layout
        if (
            layout is None
            or offset < layout.first_offset
            or offset in self._wanted
            or offset in self._unnamed
            or self._streams.token_streams(offset) is not None
            or len(self._wanted) >= _OFFSETS_MAX
        ):
            return []
        self._wanted[offset] = now
        return [] if self._is_asking else self._ask(now)

    def expects_reply(self, offset: Offset) -> bool:
        """Return True if the Reads that watch an offset will soon be woken with its streams."""
        return offset in self._wanted and self._timeout_s <= _HOLD_S_MAX

    def on_reply(self, message: TokenStreamsAre, sender: Address, now: float) -> list[Effect]:
        """Store the streams of the offsets that are still open, and wake their readers."""
        unit_state, store = self._context.unit_state, self._context.store
        position = unit_state.chain_position_of(message.offset)
        if position is None or message.epoch != unit_state.sealed or sender != self._leader():
            return []
        self._is_asking, self._timeout_s = False, _TIMEOUT_S
        self._streams.forget_tokens_below(unit_state.closed_until)
        if len(self._unnamed) > _OFFSETS_MAX:
            self._unnamed.clear()
        tokens = (
            (Offset(offset), streams)
            for start, end, streams in message.ranges
            for offset in position.offsets(max(start, message.offset), end)
        )
        for offset, streams in {message.offset: None, **dict(islice(tokens, _OFFSETS_MAX))}.items():
            if not store.is_empty(offset):
                continue
            if streams is None:
                self._unnamed.add(offset)
            else:
                self._streams.put_token(offset, streams)
            self._wake(offset)
        return self._ask(now)

    def on_seal(self) -> None:
        """Forget all tokens: their epoch has ended, and the next leader closes their offsets."""
        self._streams.forget_tokens_below(OFFSET_MAX)
        self._wanted.clear()
        self._unnamed.clear()
        self._is_asking, self._timeout_s = False, _TIMEOUT_S
        self._timer.set(None)

    def _on_timer(self, now: float) -> list[Effect]:
        if self._is_asking:
            self._is_asking, self._timeout_s = False, min(2 * self._timeout_s, _TIMEOUT_S_MAX)
            # The Reads that still wait request their offsets again.
            for offset in list(self._wanted):
                self._wake(offset)
        return self._ask(now)

    def _wake(self, offset: Offset) -> None:
        if self._wanted.pop(offset, None) is not None:
            self._streams.wake(offset, Offset(offset + 1))

    def _ask(self, now: float) -> list[Effect]:
        """Send a query for the lowest offset that is still open, or set the timer for it."""
        is_empty = self._context.store.is_empty
        self._wanted = {at: since for at, since in self._wanted.items() if is_empty(at)}
        if not self._wanted:
            self._timer.set(None)
            return []
        due = min(self._wanted.values()) + _DELAY_S
        if now < due:
            if self._full_budget_at - now > _IMMEDIATE_BURST / _IMMEDIATE_PER_S:
                self._timer.set(due)
                return []
            self._full_budget_at = max(self._full_budget_at, now) + 1 / _IMMEDIATE_PER_S
        self._is_asking = True
        self._timer.set(now + self._timeout_s)
        epoch, leader = self._context.unit_state.sealed, self._leader()
        query = GetTokenStreams(self._new_request(), epoch, min(self._wanted))
        return [] if leader is None else [Send(leader, query, ordered=False)]

    def _leader(self) -> Address | None:
        """Return the only replica that grants tokens in the installed epoch."""
        layout = self._context.unit_state.layout
        if layout is None:
            return None
        return next((r.address for r in layout.replicas if r.id == layout.leader.replica), None)
