"""A server's measurement of its links to other servers, at the leader's request. No I/O."""

from __future__ import annotations

from collections.abc import Callable

from msgspec import Struct, field

from corfu.cluster.addresses import is_name
from corfu.core.effects import Effect, Send
from corfu.core.timers import Timers
from corfu.messages import LinksMeasured, MeasureLinks, Ping, Pong
from corfu.types import Address, Incarnation, RequestId, UnitId

PINGS_MAX = 40
"""Maximum number of pings to each peer in one measurement."""

PEERS_MAX = 32
"""Maximum number of peers of a server in one measurement."""

_PING_INTERVAL_S = 0.025
"""Time between pings, so that they share no datagram, and one burst of loss hits few of them."""

_REPLY_TIMEOUT_S = 0.4
"""How long a measurement waits for replies after its last ping."""


def measurement_s(pings: int) -> float:
    """Return the duration of a measurement in which some ping is lost."""
    return pings * _PING_INTERVAL_S + _REPLY_TIMEOUT_S


class _Measurement(Struct):
    order: MeasureLinks
    leader: Address
    answered: list[int]
    rounds: int = 0
    pending: dict[RequestId, tuple[int, int]] = field(default_factory=dict)
    """The index of the peer, and the round, of each unanswered ping."""
    is_finished: bool = False

    def reply(self) -> list[Effect]:
        message = LinksMeasured(self.order.request, tuple(self.answered))
        return [Send(self.leader, message, ordered=False)]


class LinkMeter:
    """Runs one measurement at a time. A new request replaces the previous one."""

    def __init__(
        self,
        unit: UnitId,
        incarnation: Incarnation,
        new_request: Callable[[], RequestId],
        timers: Timers,
    ) -> None:
        """`unit` is the sender named in the pings, which is 0 for a replica."""
        self._unit = unit
        self._incarnation = incarnation
        self._new_request = new_request
        self._current: _Measurement | None = None
        self._timer = timers.add(self._tick)

    def measure(self, message: MeasureLinks, sender: Address, now: float) -> list[Effect]:
        """Start a measurement, or repeat its reply. An invalid request is ignored."""
        if (
            message.incarnation != self._incarnation
            or message.pings > PINGS_MAX
            or len(message.peers) > PEERS_MAX
            or any(map(is_name, message.peers))
        ):
            return []
        current = self._current
        if current is not None and current.order.request == message.request:
            return current.reply() if current.is_finished else []
        self._current = _Measurement(message, sender, [0] * len(message.peers))
        return self._tick(now)

    def on_pong(self, message: Pong) -> list[Effect]:
        """Record a reply, and finish the measurement if it was the last one."""
        current = self._current
        if current is None or message.request not in current.pending:
            return []
        peer, round_ = current.pending.pop(message.request)
        current.answered[peer] |= 1 << round_
        is_complete = current.rounds == current.order.pings and not current.pending
        return self._finish(current) if is_complete else []

    def _tick(self, now: float) -> list[Effect]:
        current = self._current
        assert current is not None
        if current.rounds == current.order.pings or not current.order.peers:
            return self._finish(current)
        effects: list[Effect] = []
        for index, peer in enumerate(current.order.peers):
            ping = Ping(self._new_request(), self._unit)
            current.pending[ping.request] = index, current.rounds
            effects.append(Send(peer, ping, ordered=False))
        current.rounds += 1
        is_last = current.rounds == current.order.pings
        self._timer.set(now + (_REPLY_TIMEOUT_S if is_last else _PING_INTERVAL_S))
        return effects

    def _finish(self, current: _Measurement) -> list[Effect]:
        current.is_finished = True
        current.pending.clear()
        self._timer.set(None)
        return current.reply()
