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
from corfu.runtime.event_loop import lasting_task
from corfu.types import Address, Epoch, Offset, UnitId

SPREAD_BYTES_MAX = 8 << 10
"""Two more copies of a larger entry may take as long as the trip that they save: 1.3 ms, where a
client sends 100 Mbit/s."""

_TIMES = 8
"""So often a unit is asked that seems to be far away: it may only have been busy."""

_AGAIN_S, _AGAIN_S_MAX = 1.0, 60.0
"""And again after pauses that double: one busy moment must not slow a client for a whole epoch."""


class Ways:
    """What is known, in the newest epoch, of who takes spread writes and how far away he is."""

    def __init__(
        self,
        cluster: Cluster,
        spawn: Spawn,
        learnt: Callable[[], None],
    ) -> None:
        """Know nothing yet.

        Args:
            cluster: What is known of it.
            spawn: Starts a background task.
            learnt: Is called whenever more is known.
        """
        self.pay = False
        """Whether any unit is so far away that spread writes pay."""
        self._cluster = cluster
        self._spawn = spawn
        self._learnt = learnt
        # uvloop's clock counts whole milliseconds, so a trip of 1.4 ms often reads as 1 ms: the
        # threshold itself must count as far. Of shorter trips in a row one soon reads as 0.
        self._least_s = 0.999 * cluster.settings.spread_path_s
        self._epoch = Epoch(0)
        self._asked: set[int] = set()
        """Chains of the open segment, by their numbers."""
        self._trips: dict[UnitId, float] = {}
        """How long one takes, in seconds, to each unit that takes offers."""
        self._carries = False
        """Whether the leader sends entries on, and is far away."""
        self._again_at, self._again_s = math.inf, _AGAIN_S

    def learn(self, offset: Offset) -> None:
        """Ask the units of the chain that a new offset belongs to, if they were not asked yet."""
        layout = self._cluster.layout
        if layout.epoch != self._epoch:
            self._epoch, self.pay, self._carries = layout.epoch, False, False
            self._asked.clear()
            self._trips.clear()
            self._again_at, self._again_s = self._cluster.endpoint.now() + _AGAIN_S, _AGAIN_S
        if self.pay and self._least_s and self._cluster.endpoint.now() >= self._again_at:
            self._ask_again(layout)
        chains = layout.open_segment.chains
        # There are none while no unit is left to make one of.
        number = offset % max(1, len(chains))
        if not chains or number in self._asked or math.isinf(self._least_s):
            return
        if not self._asked and self._cluster.leader is not None:
            self._spawn(self._ask_leader(self._cluster.leader, layout.epoch))
        self._asked.add(number)
        if len(chains[number]) > 1:
            for id_ in chains[number]:
                self._spawn(self._ask_unit(layout.unit(id_), layout.epoch))

    def suit(self, entry: OutgoingEntry, granted: GrantedToken, chain: Sequence[Unit]) -> bool:
        """Tell whether an entry is to be spread over this chain, that of its token."""
        if granted.token.epoch != self._epoch or len(entry.body) > SPREAD_BYTES_MAX:
            return False
        trips = [self._trips.get(unit.id) for unit in chain]
        # Whoever does not answer takes none of it, and one such unit is enough.
        known = [trip for trip in trips if trip is not None]
        return len(known) == len(trips) > 1 and max(known) > self._least_s

    def carry(self, entry: OutgoingEntry) -> bool:
        """Tell whether an entry is to go to the leader, which sends it on."""
        return len(entry.body) <= SPREAD_BYTES_MAX and self.carries

    @property
    def carries(self) -> bool:
        """Whether small entries are to go to the leader. For which chain is not known before."""
        if not self._carries or not self.pay:
            return False
        layout = self._cluster.layout
        return (
            layout.epoch == self._epoch
            and self._cluster.leader is not None
            and all(id_ in self._trips for chain in layout.open_segment.chains for id_ in chain)
        )

    @property
    def longest_s(self) -> float:
        """How long a trip takes to the unit that is farthest away."""
        return max(self._trips.values(), default=0.0)

    def _ask_again(self, layout: Layout) -> None:
        self._again_s = min(2 * self._again_s, _AGAIN_S_MAX)
        self._again_at = self._cluster.endpoint.now() + self._again_s
        for id_, trip_s in self._trips.items():
            if trip_s > self._least_s:
                self._spawn(self._ask_unit(layout.unit(id_), layout.epoch))

    async def _ask_unit(self, unit: Unit, epoch: Epoch) -> None:
        trip_s = await self._trip(unit.address, FEATURE_FAN_OUT)
        if trip_s is None or epoch != self._epoch:
            return
        if unit.id not in self._trips or trip_s <= self._least_s:
            self._trips[unit.id] = trip_s
            self.pay = self.longest_s > self._least_s
            self._learnt()

    async def _ask_leader(self, leader: Address, epoch: Epoch) -> None:
        trip_s = await self._trip(leader, FEATURE_RELAY)
        if trip_s is not None and trip_s > self._least_s and epoch == self._epoch:
            # All units answer the client then, also those to which it does not write.
            self._cluster.greet_all()
            self._carries = True
            self._learnt()

    async def _trip(self, to: Address, way: int) -> float | None:
        """Return how long a trip takes to a process that takes entries in this way, or None."""
        endpoint, budget_s = self._cluster.endpoint, self._cluster.settings.unit_budget_s
        trip_s = math.inf
        for _ in range(_TIMES):
            began = endpoint.now()
            try:
                reply = await endpoint.ask(to, GetFeatures(endpoint.new_request()), budget_s)
            except UnansweredError:
                return None
            if not isinstance(reply, FeaturesAre) or not reply.features & way:
                return None
            trip_s = min(trip_s, endpoint.now() - began)
            if trip_s <= self._least_s:
                break
        return trip_s


class Lacking(NamedTuple):
    """A unit that has not said that it has an entry, and what it said instead, if anything."""

    unit: UnitId
    answer: Message | None


async def spread(
    endpoint: Endpoint,
    entry: OutgoingEntry,
    granted: GrantedToken,
    chain: Sequence[Unit],
    budget_s: float,
) -> Lacking | None:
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

    async def ask(unit: Unit, message: Message) -> Lacking | None:
        try:
            answer = await endpoint.ask(unit.address, message, budget_s)
        except UnansweredError:
            return Lacking(unit.id, None)
        stored = Stored(message.request, token.epoch, token.offset, entry.id, unit.id)
        return None if answer == stored else Lacking(unit.id, answer)

    loop = asyncio.get_running_loop()
    asks = [lasting_task(loop, ask(*each)) for each in zip(chain, messages, strict=True)]
    try:
        for first in asyncio.as_completed(asks):
            if (lacking := await first) is not None:
                return lacking
        return None
    finally:
        for each in asks:
            each.cancel()
