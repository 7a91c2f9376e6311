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
from corfu.health import Health, is_up, with_disk_usage, with_refused
from corfu.keys import AccessKey
from corfu.messages import CountsAre, GetCounts, GetHoles, GetTail, HolesAre, TailIs
from corfu.types import Address, ClusterId, Offset, Range

from .admin_client import COMMIT_US, SERVER_TIMEOUT_S, AdminClient, connect_admin
from .failure import CommandError
from .hole_search import HoleRun, HoleSearch, age_of
from .options import STATUS_TIMEOUT_S
from .status import DepartedUnit, missing_units

if TYPE_CHECKING:
    from corfu.gateway.core.monitor import Lookout, Sight


DROPPED = "dropped_"
"""Begins the names of counts of what was received and was no use, by reason."""


@dataclass(frozen=True, slots=True)
class ServerSample:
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

_HOLE_SEARCH_OFFSETS = 4096
"""So many offsets are looked at: the first that wait say what all wait for."""


@dataclass(frozen=True, slots=True)
class ClusterSnapshot:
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
    servers: tuple[ServerSample, ...]
    holes: tuple[HoleRun, ...] = ()
    left: tuple[DepartedUnit, ...] = ()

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
    def cluster_id(self) -> ClusterId:
        """Which cluster was seen."""
        return self.health.best.layout.cluster


_SNAPSHOTS_MAX = 120
"""So many looks are remembered: two minutes, at the usual pace."""

_GAP_S_MAX = 15.0
"""Rates over a longer time than this would say nothing of now."""


class ClusterPoller:
    """Looks at a cluster again and again, for hours, whatever becomes of it."""

    def __init__(self, cluster: str) -> None:
        """Look at the cluster at these addresses; opens nothing yet."""
        self.cluster = cluster
        self.snapshots: deque[ClusterSnapshot] = deque(maxlen=_SNAPSHOTS_MAX)
        """The last looks, ascending, of one cluster and without a long gap."""
        self._open: tuple[AdminClient, contextlib.AsyncExitStack] | None = None

    async def poll(self) -> ClusterSnapshot:
        """Look once more.

        Raises:
            CommandError: No replica answers.
            CorfuError: The addresses are of several clusters, or there is no socket.
        """
        before = self.snapshots[-1] if self.snapshots else None
        try:
            newest = await _take_snapshot(
                await self.client(), self.cluster, STATUS_TIMEOUT_S, before
            )
        except (CommandError, CorfuError):
            # Whoever knows one cluster hears no other one that has come to its addresses.
            await self.close()
            raise
        if before is not None and (
            newest.at - before.at > _GAP_S_MAX or newest.cluster_id != before.cluster_id
        ):
            self.snapshots.clear()
        self.snapshots.append(newest)
        return newest

    async def client(self) -> AdminClient:
        """Return what reaches the cluster."""
        if self._open is None:
            async with contextlib.AsyncExitStack() as stack:
                client = await stack.enter_async_context(
                    connect_admin(parse_addresses(self.cluster))
                )
                self._open = client, stack.pop_all()
        return self._open[0]

    async def close(self) -> None:
        """Close what was opened; another look opens it again."""
        if self._open is not None:
            (_, stack), self._open = self._open, None
            await stack.aclose()


KAFKA_TIMEOUT_S = 1.0
"""What is shown every second waits no longer than this for the gateways' ledger."""


class GatewayPoller:
    """Looks at Kafka gateways, with a log of its own. Where there are none it does nothing."""

    def __init__(self, cluster: str, dictionaries: tuple[bytes, ...] = ()) -> None:
        """Take the cluster's addresses, and the zstd dictionaries that its gateways have."""
        self._cluster = cluster
        self._dictionaries = dictionaries
        self._open: tuple[tuple[ClusterId, AccessKey | None], LogClient, Lookout] | None = None

    async def poll(
        self, at: ClusterSnapshot, key: AccessKey | None, timeout_s: float
    ) -> Sight | None:
        """Look at the cluster that `at` has seen; None if it has no gateways. One at a time."""
        if self._open is not None and self._open[0] != (at.cluster_id, key):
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
            self._open = (at.cluster_id, key), log, Lookout(log)
        return await self._open[2].look(timeout_s)

    async def close(self) -> None:
        """Close what was opened."""
        if self._open is not None:
            (_, log, gateway_monitor), self._open = self._open, None
            await gateway_monitor.close()
            await log.close()


async def _take_snapshot(
    client: AdminClient, cluster: str, budget_s: float, before: ClusterSnapshot | None
) -> ClusterSnapshot:
    """Ask everybody once; `before` is the last look, and spares some questions.

    Raises:
        CommandError: No replica answers.
    """
    health = await client.health(cluster, budget_s)
    best = health.best
    servers = [(f"replica {each.id}", each.address) for each in health.replicas]
    servers += [(f"unit {each.unit}", each.address) for each in best.units]

    async def sample(name: str, address: Address) -> ServerSample:
        began = time.monotonic()
        answer = await client.ask(address, GetCounts(client.new_request()), SERVER_TIMEOUT_S)
        took_s = time.monotonic() - began
        if not isinstance(answer, CountsAre):
            return ServerSample(name, address, None)
        return ServerSample(
            name, address, {each.name: each.value for each in answer.counts}, took_s
        )

    async def tail() -> TailIs | None:
        leader = health.leader_address
        if leader is None:
            return None
        answer = await client.ask(leader, GetTail(client.new_request(), False), SERVER_TIMEOUT_S)
        return answer if isinstance(answer, TailIs) else None

    up = [each.address for each in health.replicas if each.answer is not None]
    up += [each.address for each in best.units if is_up(each)]
    report, found, refused = await asyncio.gather(
        tail(), asyncio.gather(*(sample(*each) for each in servers)), client.refused(up)
    )
    holes = await _holes(client, health, report)
    left = await _departed_units(client, health, before, budget_s)
    health = with_refused(health, refused)
    health = with_disk_usage(health, {each.address: each.counts or {} for each in found})
    return ClusterSnapshot(time.monotonic(), health, report, tuple(found), holes, left)


async def _holes(client: AdminClient, health: Health, report: TailIs | None) -> tuple[HoleRun, ...]:
    """Return what the log waits for, if it closes nothing just now."""
    best, leader = health.best, health.leader_address
    if report is None or leader is None or report.closed_until >= report.tail:
        return ()
    answer = await client.ask(leader, GetHoles(client.new_request()), SERVER_TIMEOUT_S)
    # In another epoch offsets may belong to other units than this layout says.
    if not isinstance(answer, HolesAre) or answer.epoch != best.layout.epoch:
        return ()
    if age_of(answer.samples, answer.closed_until).ms < HOLE_AGE_MS:
        return ()
    silent = [each.unit for each in best.units if not is_up(each)]
    search = HoleSearch(client, best.layout, answer.samples, HOLE_AGE_MS, silent)
    end = min(answer.tail, answer.closed_until + _HOLE_SEARCH_OFFSETS)
    return await search.run(Range(answer.closed_until, Offset(end)), lambda _seen: None)


async def _departed_units(
    client: AdminClient, health: Health, before: ClusterSnapshot | None, budget_s: float
) -> tuple[DepartedUnit, ...]:
    """Return the units that are missed, as the last look did if none left or came since."""
    now = health.best
    if before is not None:
        old = before.health.best
        if (old.layout, old.gone, old.drained) == (now.layout, now.gone, now.drained):
            return before.left
    return await missing_units(client, health, budget_s)


def rate(
    before: ServerSample | None, after: ServerSample, prefix: str, elapsed_s: float
) -> float | None:
    """Return how much more a second a server has counted, over all names that begin so."""
    if before is None or before.counts is None or after.counts is None:
        return None
    delta = _sum(after.counts, prefix) - _sum(before.counts, prefix)
    # It was started again meanwhile.
    return None if delta < 0 else delta / elapsed_s


def _sum(counts: Mapping[str, int], prefix: str) -> int:
    return sum(value for name, value in counts.items() if name.startswith(prefix))


def entries_rate(before: ClusterSnapshot, after: ClusterSnapshot) -> float | None:
    """Return how many entries a second were appended between two looks; None: nobody knows."""
    if before.tail is None or after.tail is None or after.at <= before.at:
        return None
    if before.tail.epoch != after.tail.epoch:
        # A new epoch begins behind all that the old one could have granted.
        return None
    return max(0, after.tail.tail - before.tail.tail) / (after.at - before.at)


@dataclass(frozen=True, slots=True)
class Latency:
    """How long a server took to answer, over several looks."""

    median_s: float
    p99_s: float


def response_latency(snapshots: Iterable[ClusterSnapshot], server: Address) -> Latency | None:
    """Return how long the answers of a server took; None if it gave none."""
    took = sorted(
        each.answer_s
        for one in snapshots
        for each in one.servers
        if each.address == server and each.counts is not None
    )
    if not took:
        return None
    return Latency(took[len(took) // 2], took[len(took) * 99 // 100])
