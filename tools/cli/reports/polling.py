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
from corfu.capacity_health import with_chain_space
from corfu.client.log_client import LogClient
from corfu.disk_health import with_degraded_units
from corfu.errors import CorfuError
from corfu.health import (
    Health,
    is_up,
    with_disk_usage,
    with_overload,
    with_reduced_paths,
    with_refused,
    with_socket_buffers,
)
from corfu.keys import AccessKey
from corfu.messages import (
    CountsAre,
    GetCounts,
    GetHoles,
    GetTail,
    HolesAre,
    KinesisGatewayStatus,
    PulsarGatewayStatus,
    SlowClient,
    TailIs,
)
from corfu.tools.cli.clients.admin_client import (
    COMMIT_US,
    SERVER_TIMEOUT_S,
    AdminClient,
    connect_admin,
)
from corfu.tools.cli.clients.hole_search import HoleRun, HoleSearch, age_of
from corfu.tools.cli.common.failure import CommandError
from corfu.tools.cli.common.options import STATUS_TIMEOUT_S
from corfu.tools.cli.reports.placement_status import with_placement
from corfu.tools.cli.reports.slow_clients import (
    read_slow_clients,
)
from corfu.tools.cli.reports.status_archive import (
    ArchiveReport,
    LastBackup,
    last_backup,
    read_archive,
    read_loss,
    with_archive,
)
from corfu.tools.cli.reports.status_consumers import with_consumer_holds
from corfu.tools.cli.reports.status_reports import read_kinesis_gateways, read_pulsar_gateways
from corfu.tools.cli.reports.unit_status import DepartedUnit, missing_units
from corfu.types import Address, ClusterId, Offset, Range

from .certificate_status import with_certificates
from .limit_status import with_limits

if TYPE_CHECKING:
    from corfu.gateway.kafka.broker.monitor import GatewayMonitor, GatewaySnapshot


DROPPED = "dropped_"
"""Prefix of the counters of dropped datagrams. The rest of each name is the reason."""


@dataclass(frozen=True, slots=True)
class ServerSample:
    """Counters and response time of one server. `counts` is None if it did not respond."""

    name: str
    address: Address
    counts: Mapping[str, int] | None
    answer_s: float = 0.0

    @property
    def commit_s(self) -> float | None:
        """Recent mean commit time: 0 before the first commit, None if not reported."""
        return self._seconds(COMMIT_US)

    @property
    def loop_delay_s(self) -> float | None:
        """Longest event-loop delay of the last 5 to 10 seconds; None if not reported."""
        return self._seconds("loop_delay_us")

    @property
    def read_wait_s(self) -> float | None:
        """Time for which the next queued read has waited; None if not reported."""
        return self._seconds("read_wait_us")

    @property
    def reads_queued(self) -> int | None:
        """Number of reads that wait for their turn; None if not reported."""
        return (self.counts or {}).get("reads_queued")

    def _seconds(self, counter: str) -> float | None:
        microseconds = (self.counts or {}).get(counter)
        return None if microseconds is None else microseconds / 1e6


HOLE_AGE_MS = 2000
"""Minimum age of a reported hole.

The leader closes fully replicated offsets once a second, so an older open offset is blocked.
"""

_HOLE_SEARCH_OFFSETS = 4096
"""Number of offsets searched for holes. The first blocked ones show what blocks the rest."""


@dataclass(frozen=True, slots=True)
class ClusterSnapshot:
    """The state of a cluster at one moment.

    Attributes:
        at: Time of the snapshot, on the monotonic clock.
        health: Health derived from the replicas' replies, including the servers that cannot create
            a journal file.
        tail: The leader's reply about the tail; None if there is no leader or no reply.
        servers: Counters of each server.
        holes: The first offsets that should be fully replicated by now but are not.
        left: Units that left the layout without being drained.
        archive: The state of the archive; None if it is off or unknown.
        kinesis: The live Kinesis gateways.
        pulsar: The live Pulsar gateways.
        slow_clients: The clients that have recently held offsets longest, the slowest first.
    """

    at: float
    health: Health
    tail: TailIs | None
    servers: tuple[ServerSample, ...]
    holes: tuple[HoleRun, ...] = ()
    left: tuple[DepartedUnit, ...] = ()
    archive: ArchiveReport | None = None
    kinesis: tuple[KinesisGatewayStatus, ...] = ()
    pulsar: tuple[PulsarGatewayStatus, ...] = ()
    slow_clients: tuple[SlowClient, ...] = ()

    @property
    def backup(self) -> LastBackup | None:
        """The newest backup that was reported to the cluster, if any."""
        return last_backup({each.address: each.counts or {} for each in self.servers})

    @property
    def write_p50_s(self) -> float | None:
        """Median write latency that clients reported to the leader; None if none is recent."""
        leader = self.health.leader_address
        counts = next((each.counts for each in self.servers if each.address == leader), None)
        return (counts or {}).get("write_p50_us", 0) / 1e6 or None

    @property
    def has_gateways(self) -> bool:
        """Whether a Kafka gateway has ever run in this cluster."""
        return any((each.counts or {}).get("has_gateways") for each in self.servers)

    @property
    def has_mirrors(self) -> bool:
        """Whether a mirror has ever written to this cluster."""
        return any((each.counts or {}).get("has_mirrors") for each in self.servers)

    @property
    def cluster_id(self) -> ClusterId:
        """Id of the cluster that was polled."""
        return self.health.best.layout.cluster


_SNAPSHOTS_MAX = 120
"""Number of snapshots kept: two minutes at the default interval."""

_GAP_S_MAX = 15.0
"""Longest gap between kept snapshots. A rate over a longer gap would not be current."""


def _with_members(cluster: str, at: ClusterSnapshot) -> str:
    """Extend a cluster string by the running replicas, so that it outlasts the given ones."""
    running = (each.address for each in at.health.replicas if each.answer is not None)
    return ",".join(map(str, dict.fromkeys((*parse_addresses(cluster), *running))))


class ClusterPoller:
    """Takes snapshots of a cluster on demand, across outages and cluster replacements."""

    def __init__(self, cluster: str) -> None:
        """Store the cluster string. The socket is opened by the first poll."""
        self._given = cluster
        self.cluster = cluster
        """The given addresses, and those of the replicas that were added since."""
        self.snapshots: deque[ClusterSnapshot] = deque(maxlen=_SNAPSHOTS_MAX)
        """Recent snapshots, oldest first. All are of one cluster, with no long gap."""
        self._open: tuple[AdminClient, contextlib.AsyncExitStack] | None = None

    async def poll(self) -> ClusterSnapshot:
        """Take a snapshot and append it to `snapshots`.

        Raises:
            CommandError: No replica responds.
            CorfuError: The addresses belong to several clusters, or no socket can be opened.
        """
        before = self.snapshots[-1] if self.snapshots else None
        try:
            newest = await _take_snapshot(
                await self.client(), self.cluster, STATUS_TIMEOUT_S, before
            )
        except (CommandError, CorfuError):
            # The link is bound to one cluster id, and would ignore a new cluster at the same
            # addresses. Reopen it on the next poll.
            await self.close()
            raise
        if before is not None and (
            newest.at - before.at > _GAP_S_MAX or newest.cluster_id != before.cluster_id
        ):
            self.snapshots.clear()
        self.snapshots.append(newest)
        self.cluster = _with_members(self._given, newest)
        return newest

    async def client(self) -> AdminClient:
        """Return the admin client, opening it if necessary."""
        if self._open is None:
            async with contextlib.AsyncExitStack() as stack:
                client = await stack.enter_async_context(
                    connect_admin(parse_addresses(self.cluster))
                )
                self._open = client, stack.pop_all()
        return self._open[0]

    async def close(self) -> None:
        """Close the socket. The next poll reopens it."""
        if self._open is not None:
            (_, stack), self._open = self._open, None
            await stack.aclose()


KAFKA_TIMEOUT_S = 1.0
"""Longest wait for the gateway state in a display that refreshes every second."""


class GatewayPoller:
    """Polls the state of the Kafka gateways through its own log client, if any have run."""

    def __init__(self, cluster: str, dictionaries: tuple[bytes, ...] = ()) -> None:
        """Store the cluster string and the zstd dictionaries that the gateways use."""
        self._cluster = cluster
        self._dictionaries = dictionaries
        self._open: tuple[tuple[ClusterId, AccessKey | None], LogClient, GatewayMonitor] | None = (
            None
        )

    async def poll(
        self, at: ClusterSnapshot, key: AccessKey | None, timeout_s: float
    ) -> GatewaySnapshot | None:
        """Return the gateway state of the cluster in snapshot `at`; None if it has no gateways.

        Calls must not overlap.
        """
        if self._open is not None and self._open[0] != (at.cluster_id, key):
            await self.close()
        if self._open is None and not at.has_gateways:
            return None
        from corfu.gateway.kafka.broker.monitor import GatewayMonitor, GatewaySnapshot

        if at.health.leader is None:
            return GatewaySnapshot(problem=at.health.no_leader_text)
        if self._open is None:
            connecting = corfu.connect(
                _with_members(self._cluster, at),
                timeout=STATUS_TIMEOUT_S,
                key=key,
                dictionary=self._dictionaries or None,
            )
            try:
                log = await connecting.__aenter__()
            except CorfuError as error:
                return GatewaySnapshot(problem=str(error))
            self._open = (at.cluster_id, key), log, GatewayMonitor(log)
        return await self._open[2].poll(timeout_s)

    async def close(self) -> None:
        """Close the gateway monitor and its log client."""
        if self._open is not None:
            (_, log, gateway_monitor), self._open = self._open, None
            await gateway_monitor.close()
            await log.close()


async def _take_snapshot(
    client: AdminClient, cluster: str, budget_s: float, before: ClusterSnapshot | None
) -> ClusterSnapshot:
    """Query every server once. Unchanged results of the previous snapshot `before` are reused.

    Raises:
        CommandError: No replica responds.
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
    tail_reply, found, refused = await asyncio.gather(
        tail(), asyncio.gather(*(sample(*each) for each in servers)), client.refused(up)
    )
    holes = await _holes(client, health, tail_reply)
    left = await _departed_units(client, health, before, budget_s)
    health = with_refused(health, refused)
    counts = {each.address: each.counts or {} for each in found}
    health = with_degraded_units(health, counts)
    health = with_overload(with_disk_usage(health, counts), counts)
    health = with_chain_space(health, counts)
    health = with_limits(with_reduced_paths(health, counts), counts)
    health = with_socket_buffers(with_placement(health, counts, client.own_address), counts)
    health = await client.with_trim_holds(health, counts)
    health = await with_consumer_holds(client, health, counts)
    archive = await read_archive(client, health, counts)
    archive = await read_loss(client, archive, None if before is None else before.archive)
    health = with_certificates(with_archive(health, archive), counts, time.time())
    kinesis = await read_kinesis_gateways(client, health, counts)
    pulsar = await read_pulsar_gateways(client, health, counts)
    slow = None
    if (leader := health.leader_address) is not None:
        slow = await read_slow_clients(client, leader, counts.get(leader, {}), SERVER_TIMEOUT_S)
    return ClusterSnapshot(
        time.monotonic(), health, tail_reply, tuple(found), holes, left, archive, kinesis, pulsar,
        slow or (),
    )  # fmt: skip


async def _holes(
    client: AdminClient, health: Health, tail_reply: TailIs | None
) -> tuple[HoleRun, ...]:
    """Return the holes that block `closed_until`, if it has stopped advancing."""
    best, leader = health.best, health.leader_address
    if tail_reply is None or leader is None or tail_reply.closed_until >= tail_reply.tail:
        return ()
    answer = await client.ask(leader, GetHoles(client.new_request()), SERVER_TIMEOUT_S)
    # In another epoch, offsets may map to different units than in this layout.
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
    """Return the missing units, reusing the previous result if no unit has left or joined."""
    now = health.best
    if before is not None and before.health.network_faults == health.network_faults:
        old = before.health.best
        if (old.layout, old.gone, old.drained) == (now.layout, now.gone, now.drained):
            return before.left
    return await missing_units(client, health, budget_s)


def rate(
    before: ServerSample | None, after: ServerSample, prefix: str, elapsed_s: float
) -> float | None:
    """Return the increase per second of all counters whose names start with `prefix`."""
    if before is None or before.counts is None or after.counts is None:
        return None
    delta = _sum(after.counts, prefix) - _sum(before.counts, prefix)
    # A counter that decreased means that the server restarted.
    return None if delta < 0 else delta / elapsed_s


def _sum(counts: Mapping[str, int], prefix: str) -> int:
    return sum(value for name, value in counts.items() if name.startswith(prefix))


def entries_rate(before: ClusterSnapshot, after: ClusterSnapshot) -> float | None:
    """Return the entries appended per second between two snapshots; None if unknown."""
    if before.tail is None or after.tail is None or after.at <= before.at:
        return None
    if before.tail.epoch != after.tail.epoch:
        # A new epoch starts after the old epoch's whole reserved window, so the tail jumps.
        return None
    return max(0, after.tail.tail - before.tail.tail) / (after.at - before.at)


@dataclass(frozen=True, slots=True)
class Latency:
    """Response time of a server over several snapshots."""

    median_s: float
    p99_s: float


def response_latency(snapshots: Iterable[ClusterSnapshot], server: Address) -> Latency | None:
    """Return the response time of a server; None if it never responded."""
    took = sorted(
        each.answer_s
        for one in snapshots
        for each in one.servers
        if each.address == server and each.counts is not None
    )
    if not took:
        return None
    return Latency(took[len(took) // 2], took[len(took) * 99 // 100])
