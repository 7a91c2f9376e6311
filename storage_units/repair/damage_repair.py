"""Repair of damaged records: a unit fetches what it lost from its chain, without any reader.

The source of the correct value depends on the unit's position in the offset's chain:

- A downstream unit sends its head a Fill with only-if-written. The head's value repairs every
  unit after it: an entry is copied down the chain, and junk and LOST are adopted. This is safe at
  every offset, also in closed segments and below `closed_until`. The head acts on what it holds
  and never creates a value (it answers NotWritten for EMPTY, and refuses if its own record is
  damaged), and whatever this unit held, the head held first. A reader that encounters the damage
  sends the same request.
- A head that knows the id and digest of the lost entry copies exactly that entry from a downstream
  unit. This is safe within the current epoch. The head had durably chosen this entry and has
  answered DAMAGED since, so nobody can have received another value from it, and an id and digest
  identify one value permanently.
- All other damage (a head that cannot identify the record, or whose chain has no intact copy) is
  reported in the reply to a Probe. The leader settles it in a new epoch, as a copy, EMPTY or LOST.
  This includes records in doubt after a restart, which may never have been acknowledged.

Repair does not depend on replies: an offset is retried until the store no longer lists it as
damaged.
"""

from __future__ import annotations

import math
from collections import deque

from corfu.config import ENTRY_BYTES_MAX
from corfu.core.effects import Effect, Send
from corfu.core.timers import Timers
from corfu.messages import Fill
from corfu.storage_units.handlers.context import UnitContext
from corfu.storage_units.handlers.copies import EntryCopier, WantedEntry
from corfu.storage_units.storage.state import ChainPosition
from corfu.types import Offset, RequestId

_IN_FLIGHT_MAX = 16
"""Most offsets being repaired at once; far below the limit on copies, which requests share."""

_IN_FLIGHT_BYTES_MAX = 4 << 20
"""Most bytes that are requested or not yet durable. Probes wait for the same commits."""

_COMMIT_POLL_S = 0.005
"""How often that limit is checked again once it is reached."""

_REPLY_TIMEOUT_S = 1.0
"""An offset that is still damaged after this time is left to the next round."""

_ROUND_S_MIN = 0.5
_ROUND_S_MAX = 30.0
"""Bounds of the pause between rounds, which doubles while there is no progress."""


class DamageRepairer:
    """Requests damaged offsets from other units of their chains, in rounds with backoff."""

    def __init__(self, context: UnitContext, copier: EntryCopier, timers: Timers) -> None:
        self._context = context
        self._copier = copier
        self._queue: deque[Offset] = deque()
        self._in_flight: dict[Offset, tuple[RequestId, float]] = {}
        self._unfinished: set[Offset] = set()
        """The offsets that count towards `_IN_FLIGHT_BYTES_MAX`."""
        self._resume_at = -math.inf
        self._round = 0
        self._round_started_at = -math.inf
        self._pause_s = _ROUND_S_MIN
        self._last_progress = (0, 0)
        self.timer = timers.add(self._tick, self._deadline, early=True)
        """Rescheduled by the unit, because any event may find or repair damage."""

    def _deadline(self) -> float:
        """Return when to continue: never if nothing is damaged or the unit is not serving."""
        if not self._is_needed():
            return math.inf
        damaged = self._context.store.damage.offsets
        expires = [until for offset, (_, until) in self._in_flight.items() if offset in damaged]
        if self._queue and len(expires) < len(self._in_flight):
            return -math.inf
        if self._queue:
            return min(expires) if len(expires) == _IN_FLIGHT_MAX else self._resume_at
        return min(expires) if expires else self._next_round()

    def on_reply(self, request: RequestId) -> None:
        """Handle any reply, even a refusal or NotWritten: its request is no longer in flight."""
        for offset, (pending, _) in self._in_flight.items():
            if pending == request:
                del self._in_flight[offset]
                return

    def on_install(self) -> None:
        """Start over in a new epoch: chains may have changed, and earlier requests are void."""
        self._queue.clear()
        self._in_flight.clear()
        self._pause_s, self._round_started_at = _ROUND_S_MIN, -math.inf

    def _tick(self, now: float) -> list[Effect]:
        """Request damaged offsets, up to the limit of requests in flight."""
        if not self._is_needed():
            self._queue.clear()
            self._in_flight.clear()
            return []
        damaged = self._context.store.damage.offsets
        for offset, (_, until) in list(self._in_flight.items()):
            if offset not in damaged or until <= now:
                del self._in_flight[offset]
        if not self._queue and not self._in_flight and now >= self._next_round():
            self._begin_round(now)
        effects: list[Effect] = []
        is_pending = self._context.store.memory.pending
        self._unfinished = {
            at for at in self._unfinished if at in self._in_flight or is_pending(at)
        }
        size = sum(map(self._expected_bytes, self._unfinished))
        while self._queue and len(self._in_flight) < _IN_FLIGHT_MAX and size < _IN_FLIGHT_BYTES_MAX:
            offset = self._queue.popleft()
            effects += self._repair(offset, now)
            if offset in self._in_flight:
                self._unfinished.add(offset)
                size += self._expected_bytes(offset)
        self._resume_at = now + _COMMIT_POLL_S if size >= _IN_FLIGHT_BYTES_MAX else -math.inf
        return effects

    def _expected_bytes(self, offset: Offset) -> int:
        """Return a bound on the size of an offset's entry, or an estimate if that is not known."""
        store = self._context.store
        is_known = not store.index.is_paged_out(offset) and store.index.get(offset)
        return store.length_bound(offset) if is_known else ENTRY_BYTES_MAX // 2

    def _is_needed(self) -> bool:
        context = self._context
        unit_state = context.unit_state
        return bool(context.store.damage.offsets) and unit_state.serving and not unit_state.frozen

    def _next_round(self) -> float:
        # Damage that was found or repaired since the last round may allow more repairs soon.
        changed = self._last_progress != self._progress()
        return self._round_started_at + (_ROUND_S_MIN if changed else self._pause_s)

    def _progress(self) -> tuple[int, int]:
        damage = self._context.store.damage
        return damage.found, damage.repaired

    def _begin_round(self, now: float) -> None:
        progress = self._progress()
        changed = progress != self._last_progress
        self._pause_s = _ROUND_S_MIN if changed else min(2 * self._pause_s, _ROUND_S_MAX)
        self._last_progress = progress
        self._round += 1
        self._round_started_at = now
        self._queue.extend(sorted(self._context.store.damage.offsets))

    def _repair(self, offset: Offset, now: float) -> list[Effect]:
        context = self._context
        damage = context.store.damage
        position = context.unit_state.chain_position_of(offset)
        if position is None or offset not in damage.offsets:
            return []
        if position.previous is not None:
            return self._ask_head(offset, position, now)
        name = damage.offsets[offset]
        if name is None or offset in damage.doubtful or position.next is None:
            return []
        # Ask a different unit each round, because one unit's copy may be damaged too.
        others = position.chain[1:]
        source = others[self._round % len(others)].address
        origin = self._copier.new_request()
        self._in_flight[offset] = (origin, now + _REPLY_TIMEOUT_S)
        wanted = [WantedEntry(offset, name.entry_id, name.digest)]
        epoch = context.unit_state.sealed
        return self._copier.start(
            origin, source, epoch, wanted, lambda _: [], now, reserve=False
        )  # fmt: skip

    def _ask_head(self, offset: Offset, position: ChainPosition, now: float) -> list[Effect]:
        request = self._copier.new_request()
        self._in_flight[offset] = (request, now + _REPLY_TIMEOUT_S)
        epoch, end = self._context.unit_state.sealed, Offset(offset + 1)
        fill = Fill(request, epoch, offset, end, only_if_written=True)
        return [Send(position.chain[0].address, fill, ordered=False)]
