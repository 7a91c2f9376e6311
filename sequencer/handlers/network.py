"""A replica's part in measuring the network, and its copy of the leader's findings."""

from __future__ import annotations

import math
from collections.abc import Callable

from corfu.core.link_meter import LinkMeter
from corfu.core.timers import Timers
from corfu.messages import (
    NO_FAULTS,
    LinksMeasured,
    MeasureLinks,
    Message,
    NetworkFaults,
    Ping,
    Pong,
)
from corfu.sequencer.events import PendingEffects
from corfu.sequencer.units.network_faults import FAULT_KEPT_S
from corfu.types import Address, Incarnation, RequestId, UnitId

from .context import Handler

_NO_UNIT = UnitId(0)


class NetworkHandler:
    """Sends and answers pings, and collects the results of this replica's requests."""

    def __init__(
        self,
        incarnation: Incarnation,
        outbox: PendingEffects,
        new_request: Callable[[], RequestId],
        timers: Timers,
    ) -> None:
        self._incarnation = incarnation
        self._out = outbox
        self._meter = LinkMeter(_NO_UNIT, incarnation, new_request, timers)
        self._faults = NO_FAULTS
        self._faults_at = -math.inf
        self.replies: dict[RequestId, LinksMeasured | None] = {}
        """The requests of the leader's current sample, each with its reply once it has arrived."""
        self.handlers: dict[type[Message], Handler] = {
            MeasureLinks: self._on_measure,
            LinksMeasured: self._on_measured,
            Ping: self._on_ping,
            Pong: self._on_pong,
        }

    def faults(self, now: float) -> NetworkFaults:
        """Return the latest findings of a leader, unless they are outdated."""
        return self._faults if now - self._faults_at < FAULT_KEPT_S else NO_FAULTS

    def record_faults(self, faults: NetworkFaults, now: float) -> None:
        """Record the findings of the leader, which may be this replica."""
        self._faults = faults
        self._faults_at = now

    def _on_measure(self, message: MeasureLinks, sender: Address, now: float) -> None:
        if message.incarnation == self._incarnation and message.request not in self.replies:
            self.record_faults(message.faults, now)
        self._out.extend(self._meter.measure(message, sender, now))

    def _on_measured(self, message: LinksMeasured, _sender: Address, _now: float) -> None:
        if message.request in self.replies:
            self.replies[message.request] = message

    def _on_ping(self, message: Ping, sender: Address, _now: float) -> None:
        self._out.send(sender, Pong(message.request, _NO_UNIT), ordered=False)

    def _on_pong(self, message: Pong, _sender: Address, _now: float) -> None:
        self._out.extend(self._meter.on_pong(message))
