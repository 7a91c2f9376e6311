"""Round-trip times to the units, which decide whether an append avoids the chain.

Sending an entry to all units at once pays off when a round trip takes longer than sending several
copies. That holds for small entries that are appended one at a time to distant units.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from corfu.client.appends.packing import GrantedToken, OutgoingEntry
from corfu.client.cluster import Cluster, Spawn
from corfu.cluster.layout import Layout, Unit
from corfu.formats.entry_ids import predecessor_distance
from corfu.messages import FEATURE_FAN_OUT, FEATURE_RELAY
from corfu.types import Address, Epoch, Offset, UnitId

SMALL_ENTRY_BYTES_MAX = 8 << 10
"""Largest entry that is relayed or fanned out to save time.

Two extra copies take 1.3 ms at 100 Mbit/s, which may be as long as the round trip saved.
"""

_PROBES_MAX = 8
"""Probes sent to a unit that seems distant, since it may only have been busy."""

_REPROBE_S, _REPROBE_S_MAX = 1.0, 60.0
"""Bounds of the doubling pause between later probes.

Without them, one busy moment would slow a client down for a whole epoch.
"""


class RoundTrips:
    """The round-trip times to the units in one epoch, and whether its leader relays entries."""

    def __init__(self, cluster: Cluster, spawn: Spawn, on_update: Callable[[], None]) -> None:
        """Begin without measurements.

        Args:
            cluster: The client's view of the cluster.
            spawn: Starts a background task.
            on_update: Called whenever a probe has a new result.
        """
        self.has_distant_unit = False
        """Whether the round trip to any unit exceeds `ClientSettings.spread_path_s`."""
        self._cluster = cluster
        self._spawn = spawn
        self._on_update = on_update
        # uvloop's clock counts whole milliseconds, so 1.4 ms often reads as 1 ms, and the threshold
        # itself must count as distant. Among several shorter trips, one soon reads as 0.
        self._threshold_s = 0.999 * cluster.settings.spread_path_s
        self._epoch = Epoch(0)
        self._probed_chains: set[int] = set()
        """Indexes of the open segment's chains that have been probed."""
        self._rtts: dict[UnitId, float] = {}
        """Round-trip time in seconds to each unit that supports fan-out writes."""
        self._leader_relays = False
        self._reprobe_at, self._reprobe_s = math.inf, _REPROBE_S

    def probe_chain(self, offset: Offset) -> None:
        """Probe the units of the chain of a new offset, unless that has been done."""
        layout = self._cluster.layout
        if layout.epoch != self._epoch:
            self._epoch, self.has_distant_unit, self._leader_relays = layout.epoch, False, False
            self._probed_chains.clear()
            self._rtts.clear()
            self._reprobe_at, self._reprobe_s = (
                self._cluster.endpoint.now() + _REPROBE_S,
                _REPROBE_S,
            )
        if self._threshold_s == math.inf:
            return
        if (
            self.has_distant_unit
            and self._threshold_s
            and self._cluster.endpoint.now() >= self._reprobe_at
        ):
            self._reprobe(layout)
        chains = layout.open_segment.chains
        # The segment has no chains while no unit is available.
        number = offset % max(1, len(chains))
        if not chains or number in self._probed_chains:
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
        """Return True if the entry should be fanned out to `chain`, its token's chain."""
        if granted.token.epoch != self._epoch or len(entry.body) > SMALL_ENTRY_BYTES_MAX:
            return False
        if predecessor_distance(entry.id):
            # The head must check the predecessor before any other unit stores the entry.
            return False
        rtts = [self._rtts.get(unit.id) for unit in chain]
        # A unit that has not replied counts as unsupported, which rules out the whole chain.
        known = [rtt for rtt in rtts if rtt is not None]
        return len(known) == len(rtts) > 1 and max(known) > self._threshold_s

    def should_relay(self, entry: OutgoingEntry) -> bool:
        """Return True if the entry should be relayed through the leader."""
        return len(entry.body) <= SMALL_ENTRY_BYTES_MAX and self.can_relay

    @property
    def can_relay(self) -> bool:
        """Whether to relay small entries. Every chain must support it, as any may be chosen."""
        if not self._leader_relays or not self.has_distant_unit:
            return False
        layout = self._cluster.layout
        return (
            layout.epoch == self._epoch
            and self._cluster.leader is not None
            and all(id_ in self._rtts for chain in layout.open_segment.chains for id_ in chain)
        )

    @property
    def max_rtt_s(self) -> float:
        """Round-trip time to the most distant unit."""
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
            self.has_distant_unit = self.max_rtt_s > self._threshold_s
            self._report_update()

    async def _probe_leader(self, leader: Address, epoch: Epoch) -> None:
        # A near leader's token costs no time, and a relay must be searched for if its epoch ends.
        rtt_s = await self._measure_rtt(leader, FEATURE_RELAY)
        if rtt_s is not None and rtt_s > self._threshold_s and epoch == self._epoch:
            self._leader_relays = True
            self._report_update()

    def _report_update(self) -> None:
        if self._leader_relays and self.has_distant_unit:
            # With relaying, all units reply to the client, even those that it never contacts.
            self._cluster.keep_alive_all_units()
        self._on_update()

    async def _measure_rtt(self, server: Address, feature: int) -> float | None:
        """Return the round-trip time to a server, or None if it is silent or lacks `feature`."""
        endpoint, rtt_s = self._cluster.endpoint, math.inf
        budget_s = self._cluster.settings.unit_budget_s
        for _ in range(_PROBES_MAX):
            began = endpoint.now()
            if not await self._cluster.options_of(server, budget_s) & feature:
                return None
            rtt_s = min(rtt_s, endpoint.now() - began)
            if rtt_s <= self._threshold_s:
                break
        return rtt_s
