"""Tells the head of a chain that the disk of a later unit is full.

A later unit has room for only a few more of the head's entries. After those, an entry stays partly
written and blocks every reader, including the replay of Kafka gateways. The head therefore refuses
entries as if its own disk were full (rule `reserve-to-settle`). This affects only liveness.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from corfu.core.effects import Effect, Send
from corfu.core.timers import Timers
from corfu.messages import Reason, Refused
from corfu.messages.overloads import full_disk_report, is_full_disk_report
from corfu.storage_units.storage.state import ChainPosition
from corfu.types import Address, RequestId

from .context import UnitContext

_VALID_S = 1.0
"""How long a report counts. It is repeated with each probe, several times a second."""

_INTERVAL_S_MIN = 0.02


class FullChainReporter:
    """Passes reports of a full disk up the open chain, one unit at a time."""

    def __init__(
        self, context: UnitContext, new_request: Callable[[], RequestId], timers: Timers
    ) -> None:
        self._context = context
        self._new_request = new_request
        self._sent_at = -math.inf
        self._expiry = timers.add(self._expire)

    def report_if_full(self, now: float) -> list[Effect]:
        """Report to the predecessor if this unit has begun to use its reserve."""
        context = self._context
        if context.store.has_room(0, reserve=False):
            return []
        return self._report(now) if context.no_room_reason() is Reason.NO_SPACE else []

    def on_refused(self, message: Refused, sender: Address, now: float) -> list[Effect]:
        """Handle a refusal, if it is the successor's report."""
        position = self._position
        if not is_full_disk_report(message) or position is None or position.next != sender:
            return []
        if position.previous is None:
            self._context.is_chain_full = True
            self._expiry.set(now + _VALID_S)
        return self._report(now)

    @property
    def _position(self) -> ChainPosition | None:
        """This unit's position in the open segment, if it has one."""
        positions = self._context.unit_state.chain_positions
        return positions[-1] if positions and positions[-1].end is None else None

    def _report(self, now: float) -> list[Effect]:
        position = self._position
        if position is None or position.previous is None or now < self._sent_at + _INTERVAL_S_MIN:
            return []
        self._sent_at = now
        epoch = self._context.unit_state.sealed
        report = full_disk_report(self._new_request(), epoch, position.start)
        return [Send(position.previous, report, ordered=False)]

    def _expire(self, _now: float) -> None:
        self._context.is_chain_full = False
        self._expiry.set(None)
