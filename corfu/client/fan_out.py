"""Spread writes: an entry goes to all units of its chain at once, which saves a round trip.

That pays where a trip takes longer than sending the entry several times. So it is for small
entries of a program that waits for each, and for units that are far away. Which they are, and
whether they take such entries, they are asked once an epoch: no process takes another's place
within one.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

from corfu.client.cluster import Cluster, Endpoint, Spawn
from corfu.client.packing import GrantedToken, OutgoingEntry
from corfu.layout import Layout, Unit
from corfu.messages import (
    FEATURE_FAN_OUT,
    FEATURE_RELAY,
    FanOutWrite,
    FeaturesAre,
    GetFeatures,
    Message,
    Offer,
    Stored,
)
from corfu.ports import UnansweredError
from corfu.runtime.event_loop import background_task
from corfu.types import Address, Epoch, Offset, UnitId

FAN_OUT_BYTES_MAX = 8 << 10
"""Two more copies of a larger entry may take as long as the trip that they save: 1.3 ms, where a
client sends 100 Mbit/s."""

_PROBES_MAX = 8
"""So often a unit is asked that seems to be far away: it may only have been busy."""

_REPROBE_S, _REPROBE_S_MAX = 1.0, 60.0
"""And again after pauses that double: one busy moment must not slow a client for a whole epoch."""


class FeatureCache:
    """What is known, in the newest epoch, of who takes spread writes and how far away he is."""

    def __init__(
        self,
        cluster: Cluster,
        spawn: Spawn,
        on_update: Callable[[], None],
    ) -> None:
        """Know nothing yet.

        Args:
            cluster: What is known of it.
            spawn: Starts a background task.
            on_update: Is called whenever more is known.
        """
        self.fan_out_pays = False
        """Whether any unit is so far away that spread writes pay."""
        self._cluster = cluster
        self._spawn = spawn
        self._on_update = on_update
        # uvloop's clock counts whole milliseconds, so a trip of 1.4 ms often reads as 1 ms: the
        # threshold itself must count as far. Of shorter trips in a row one soon reads as 0.
        self._threshold_s = 0.999 * cluster.settings.spread_path_s
        self._epoch = Epoch(0)
        self._probed_chains: set[int] = set()
        """Chains of the open segment, by their numbers."""
        self._rtts: dict[UnitId, float] = {}
        """How long one takes, in seconds, to each unit that takes offers."""
        self._leader_relays = False
        """Whether the leader sends entries on, and is far away."""
        self._reprobe_at, self._reprobe_s = math.inf, _REPROBE_S

    def probe_chain(self, offset: Offset) -> None:
        """Ask the units of the chain that a new offset belongs to, if they were not asked yet."""
        layout = self._cluster.layout
        if layout.epoch != self._epoch:
            self._epoch, self.fan_out_pays, self._leader_relays = layout.epoch, False, False
            self._probed_chains.clear()
            self._rtts.clear()
            self._reprobe_at, self._reprobe_s = (
                self._cluster.endpoint.now() + _REPROBE_S,
                _REPROBE_S,
            )
        if (
            self.fan_out_pays
            and self._threshold_s
            and self._cluster.endpoint.now() >= self._reprobe_at
        ):
            self._reprobe(layout)
        chains = layout.open_segment.chains
        # There are none while no unit is left to make one of.
        number = offset % max(1, len(chains))
        if not chains or number in self._probed_chains or math.isinf(self._threshold_s):
            return
        if not self._probed_chains and self._cluster.leader is not None:
            self._spawn(self._probe_leader(self._cluster.leader, layout.epoch))
        self._probed_chains.add(number)
        if len(chains[number]) > 1:
            for id_ in chains[number]:
                self._spawn(self._probe_unit(layout.unit(id_), layout.epoch))

    def should_fan_out(
        self, entry: OutgoingEntry, granted: GrantedToken, chain: Sequence[Unit]
    ) -> bool:
        """Tell whether an entry is to be spread over this chain, that of its token."""
        if granted.token.epoch != self._epoch or len(entry.body) > FAN_OUT_BYTES_MAX:
            return False
        rtts = [self._rtts.get(unit.id) for unit in chain]
        # Whoever does not answer takes none of it, and one such unit is enough.
        known = [rtt for rtt in rtts if rtt is not None]
        return len(known) == len(rtts) > 1 and max(known) > self._threshold_s

    def should_relay(self, entry: OutgoingEntry) -> bool:
        """Tell whether an entry is to go to the leader, which sends it on."""
        return len(entry.body) <= FAN_OUT_BYTES_MAX and self.can_relay

    @property
    def can_relay(self) -> bool:
        """Whether small entries are to go to the leader. For which chain is not known before."""
        if not self._leader_relays or not self.fan_out_pays:
            return False
        layout = self._cluster.layout
        return (
            layout.epoch == self._epoch
            and self._cluster.leader is not None
            and all(id_ in self._rtts for chain in layout.open_segment.chains for id_ in chain)
        )

    @property
    def max_rtt_s(self) -> float:
        """How long a trip takes to the unit that is farthest away."""
        return max(self._rtts.values(), default=0.0)

    def _reprobe(self, layout: Layout) -> None:
        self._reprobe_s = min(2 * self._reprobe_s, _REPROBE_S_MAX)
        self._reprobe_at = self._cluster.endpoint.now() + self._reprobe_s
        for id_, rtt_s in self._rtts.items():
            if rtt_s > self._threshold_s:
                self._spawn(self._probe_unit(layout.unit(id_), layout.epoch))

    async def _probe_unit(self, unit: Unit, epoch: Epoch) -> None:
        rtt_s = await self._measure_rtt(unit.address, FEATURE_FAN_OUT)
        if rtt_s is None or epoch != self._epoch:
            return
        if unit.id not in self._rtts or rtt_s <= self._threshold_s:
            self._rtts[unit.id] = rtt_s
            self.fan_out_pays = self.max_rtt_s > self._threshold_s
            self._on_update()

    async def _probe_leader(self, leader: Address, epoch: Epoch) -> None:
        rtt_s = await self._measure_rtt(leader, FEATURE_RELAY)
        if rtt_s is not None and rtt_s > self._threshold_s and epoch == self._epoch:
            # All units answer the client then, also those to which it does not write.
            self._cluster.keep_alive_all_units()
            self._leader_relays = True
            self._on_update()

    async def _measure_rtt(self, to: Address, feature: int) -> float | None:
        """Return how long a trip takes to a process that takes entries in this way, or None."""
        endpoint, budget_s = self._cluster.endpoint, self._cluster.settings.unit_budget_s
        rtt_s = math.inf
        for _ in range(_PROBES_MAX):
            began = endpoint.now()
            try:
                reply = await endpoint.ask(to, GetFeatures(endpoint.new_request()), budget_s)
            except UnansweredError:
                return None
            if not isinstance(reply, FeaturesAre) or not reply.features & feature:
                return None
            rtt_s = min(rtt_s, endpoint.now() - began)
            if rtt_s <= self._threshold_s:
                break
        return rtt_s


class MissingAck(NamedTuple):
    """A unit that has not said that it has an entry, and what it said instead, if anything."""

    unit: UnitId
    answer: Message | None


async def fan_out_write(
    endpoint: Endpoint,
    entry: OutgoingEntry,
    granted: GrantedToken,
    chain: Sequence[Unit],
    budget_s: float,
) -> MissingAck | None:
    """Send an entry to all units of its token's chain; None if each of them has it on disk.

    Then it is appended. Rule `stored-by-all`: by all units of the token's own layout, in its epoch.
    Anything else settles nothing.
    """
    token, new_request = granted.token, endpoint.new_request
    fields = (token.epoch, token.offset, entry.id, granted.window_end, entry.body)
    messages = [
        FanOutWrite(new_request(), *fields),
        *(Offer(new_request(), *fields) for _ in chain[1:]),
    ]

    async def ask(unit: Unit, message: Message) -> MissingAck | None:
        try:
            answer = await endpoint.ask(unit.address, message, budget_s)
        except UnansweredError:
            return MissingAck(unit.id, None)
        stored = Stored(message.request, token.epoch, token.offset, entry.id, unit.id)
        return None if answer == stored else MissingAck(unit.id, answer)

    loop = asyncio.get_running_loop()
    asks = [background_task(loop, ask(*each)) for each in zip(chain, messages, strict=True)]
    try:
        for first in asyncio.as_completed(asks):
            if (missing := await first) is not None:
                return missing
        return None
    finally:
        for each in asks:
            each.cancel()
