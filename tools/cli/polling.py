"""Periodic polling of a cluster: snapshots of its health and counters, and rates."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

import corfu
from corfu.addresses import parse_addresses
from corfu.client.log_client import LogClient
from corfu.errors import CorfuError
from corfu.health import Health, is_up, with_filling, with_refused
from corfu.keys import AccessKey
from corfu.messages import CountsAre, GetCounts, GetHoles, GetTail, HolesAre, TailIs
from corfu.types import Address, ClusterId, Offset, Range

from .admin_client import COMMIT_US, SERVER_S, Asker, asking
from .failure import CommandError
from .hole_search import HoleRun, HoleSearch, age_of
from .options import STATUS_TIMEOUT_S
from .status import Left, missed

if TYPE_CHECKING:
    from corfu.gateway.core.monitor import Lookout, Sight


DROPPED = "dropped_"
"""Begins the names of counts of what was received and was no use, by reason."""


@dataclass(frozen=True, slots=True)
class Server:
    """What one process has counted, and how long its answer took; None: it gave none."""

    name: str
    address: Address
    counts: Mapping[str, int] | None
    answer_s: float = 0.0

    @property
    def commit_s(self) -> float | None:
        """How long a commit took lately, on the average; 0 before the first, None: not told."""
        if self.counts is None or COMMIT_US not in self.counts:
            return None
        return self.counts[COMMIT_US] / 1e6


HOLE_AGE_MS = 2000
"""The leader closes what is whole once a second; what is older waits for something."""

_HOLES_SOUGHT = 4096
"""So many offsets are looked at: the first that wait say what all wait for."""


@dataclass(frozen=True, slots=True)
class Look:
    """A cluster at one moment.

    Attributes:
        at: By the monotonic clock.
        health: What the replicas say of it, and which servers can make no new journal file.
        tail: What the leader says; None: there is none, or it did not answer.
        servers: What each process has counted.
        holes: Offsets that are not whole and should be, the first ones.
        left: Units that left the layout and are missed.
    """

    at: float
    health: Health
    tail: TailIs | None
    servers: tuple[Server, ...]
    holes: tuple[HoleRun, ...] = ()
    left: tuple[Left, ...] = ()

    @property
    def write_p50_s(self) -> float | None:
        """The median of writes, as clients tell the leader; None: they have told nothing lately."""
        leader = self.health.leader_address
        counts = next((each.counts for each in self.servers if each.address == leader), None)
        return (counts or {}).get("write_p50_us", 0) / 1e6 or None

    @property
    def has_gateways(self) -> bool:
        """Whether a Kafka gateway has ever run in this cluster."""
        return any((each.counts or {}).get("has_gateways") for each in self.servers)

    @property
    def whose(self) -> ClusterId:
        """Which cluster was seen."""
        return self.health.best.layout.cluster


_KEPT = 120
"""So many looks are remembered: two minutes, at the usual pace."""

_GAP_S = 15.0
"""Rates over a longer time than this would say nothing of now."""


class Onlooker:
    """Looks at a cluster again and again, for hours, whatever becomes of it."""

    def __init__(self, cluster: str) -> None:
        """Look at the cluster at these addresses; opens nothing yet."""
        self.cluster = cluster
        self.looks: deque[Look] = deque(maxlen=_KEPT)
        """The last looks, ascending, of one cluster and without a long gap."""
        self._open: tuple[Asker, contextlib.AsyncExitStack] | None = None

    async def look(self) -> Look:
        """Look once more.

        Raises:
            CommandError: No replica answers.
            CorfuError: The addresses are of several clusters, or there is no socket.
        """
        before = self.looks[-1] if self.looks else None
        try:
            newest = await _look(await self.asker(), self.cluster, STATUS_TIMEOUT_S, before)
        except (CommandError, CorfuError):
            # Whoever knows one cluster hears no other one that has come to its addresses.
            await self.close()
            raise
        if before is not None and (newest.at - before.at > _GAP_S or newest.whose != before.whose):
            self.looks.clear()
        self.looks.append(newest)
        return newest

    async def asker(self) -> Asker:
        """Return what reaches the cluster."""
        if self._open is None:
            async with contextlib.AsyncExitStack() as stack:
                asker = await stack.enter_async_context(asking(parse_addresses(self.cluster)))
                self._open = asker, stack.pop_all()
        return self._open[0]

    async def close(self) -> None:
        """Close what was opened; another look opens it again."""
        if self._open is not None:
            (_, stack), self._open = self._open, None
            await stack.aclose()


KAFKA_S = 1.0
"""What is shown every second waits no longer than this for the gateways' ledger."""


class KafkaOnlooker:
    """Looks at Kafka gateways, with a log of its own. Where there are none it does nothing."""

    def __init__(self, cluster: str, dictionaries: tuple[bytes, ...] = ()) -> None:
        """Take the cluster's addresses, and the zstd dictionaries that its gateways have."""
        self._cluster = cluster
        self._dictionaries = dictionaries
        self._open: tuple[tuple[ClusterId, AccessKey | None], LogClient, Lookout] | None = None

    async def look(self, at: Look, key: AccessKey | None, patience_s: float) -> Sight | None:
        """Look at the cluster that `at` has seen; None if it has no gateways. One at a time."""
        if self._open is not None and self._open[0] != (at.whose, key):
            await self.close()
        if self._open is None and not at.has_gateways:
            return None
        from corfu.gateway.core.monitor import Lookout, Sight

        if at.health.leader is None:
            return Sight(problem="no replica leads")
        if self._open is None:
            connecting = corfu.connect(
                self._cluster,
                timeout=STATUS_TIMEOUT_S,
                key=key,
                dictionary=self._dictionaries or None,
            )
            try:
                log = await connecting.__aenter__()
            except CorfuError as error:
                return Sight(problem=str(error))
            self._open = (at.whose, key), log, Lookout(log)
        return await self._open[2].look(patience_s)

    async def close(self) -> None:
        """Close what was opened."""
        if self._open is not None:
            (_, log, lookout), self._open = self._open, None
            await lookout.close()
            await log.close()


async def _look(asker: Asker, cluster: str, budget_s: float, before: Look | None) -> Look:
    """Ask everybody once; `before` is the last look, and spares some questions.

    Raises:
        CommandError: No replica answers.
    """
    health = await asker.health(cluster, budget_s)
    best = health.best
    servers = [(f"replica {each.id}", each.address) for each in health.replicas]
    servers += [(f"unit {each.unit}", each.address) for each in best.units]

    async def counted(name: str, address: Address) -> Server:
        began = time.monotonic()
        answer = await asker.ask(address, GetCounts(asker.new_request()), SERVER_S)
        took_s = time.monotonic() - began
        if not isinstance(answer, CountsAre):
            return Server(name, address, None)
        return Server(name, address, {each.name: each.value for each in answer.counts}, took_s)

    async def tail() -> TailIs | None:
        leader = health.leader_address
        if leader is None:
            return None
        answer = await asker.ask(leader, GetTail(asker.new_request(), False), SERVER_S)
        return answer if isinstance(answer, TailIs) else None

    up = [each.address for each in health.replicas if each.answer is not None]
    up += [each.address for each in best.units if is_up(each)]
    told, found, refused = await asyncio.gather(
        tail(), asyncio.gather(*(counted(*each) for each in servers)), asker.refused(up)
    )
    holes = await _holes(asker, health, told)
    left = await _left(asker, health, before, budget_s)
    health = with_refused(health, refused)
    health = with_filling(health, {each.address: each.counts or {} for each in found})
    return Look(time.monotonic(), health, told, tuple(found), holes, left)


async def _holes(asker: Asker, health: Health, told: TailIs | None) -> tuple[HoleRun, ...]:
    """Return what the log waits for, if it closes nothing just now."""
    best, leader = health.best, health.leader_address
    if told is None or leader is None or told.closed_until >= told.tail:
        return ()
    answer = await asker.ask(leader, GetHoles(asker.new_request()), SERVER_S)
    # In another epoch offsets may belong to other units than this layout says.
    if not isinstance(answer, HolesAre) or answer.epoch != best.layout.epoch:
        return ()
    if age_of(answer.samples, answer.closed_until).ms < HOLE_AGE_MS:
        return ()
    silent = [each.unit for each in best.units if not is_up(each)]
    search = HoleSearch(asker, best.layout, answer.samples, HOLE_AGE_MS, silent)
    end = min(answer.tail, answer.closed_until + _HOLES_SOUGHT)
    return await search.run(Range(answer.closed_until, Offset(end)), lambda _seen: None)


async def _left(
    asker: Asker, health: Health, before: Look | None, budget_s: float
) -> tuple[Left, ...]:
    """Return the units that are missed, as the last look did if none left or came since."""
    now = health.best
    if before is not None:
        old = before.health.best
        if (old.layout, old.gone, old.drained) == (now.layout, now.gone, now.drained):
            return before.left
    return await missed(asker, health, budget_s)


def rate(before: Server | None, after: Server, prefix: str, passed_s: float) -> float | None:
    """Return how much more a second a server has counted, over all names that begin so."""
    if before is None or before.counts is None or after.counts is None:
        return None
    more = _sum(after.counts, prefix) - _sum(before.counts, prefix)
    # It was started again meanwhile.
    return None if more < 0 else more / passed_s


def _sum(counts: Mapping[str, int], prefix: str) -> int:
    return sum(value for name, value in counts.items() if name.startswith(prefix))


def entries_rate(before: Look, after: Look) -> float | None:
    """Return how many entries a second were appended between two looks; None: nobody knows."""
    if before.tail is None or after.tail is None or after.at <= before.at:
        return None
    if before.tail.epoch != after.tail.epoch:
        # A new epoch begins behind all that the old one could have granted.
        return None
    return max(0, after.tail.tail - before.tail.tail) / (after.at - before.at)


@dataclass(frozen=True, slots=True)
class Times:
    """How long a server took to answer, over several looks."""

    median_s: float
    p99_s: float


def answer_times(looks: Iterable[Look], server: Address) -> Times | None:
    """Return how long the answers of a server took; None if it gave none."""
    took = sorted(
        each.answer_s
        for one in looks
        for each in one.servers
        if each.address == server and each.counts is not None
    )
    if not took:
        return None
    return Times(took[len(took) // 2], took[len(took) * 99 // 100])
