"""Snapshots of a cluster's health and counters, periodic polling, and rates.

`corfu status`, `corfu top`, the console and its metrics all render what `take_snapshot` returns, so
they report the same problems. A new check belongs in `_CHECKS`.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

import corfu
from corfu.admin.admin_client import COMMIT_US, SERVER_TIMEOUT_S, AdminClient, Counts
from corfu.admin.hole_search import HoleRun, HoleSearch, age_of
from corfu.client.directory.gateway_level import gateway_level
from corfu.client.log_client import LogClient
from corfu.cluster.addresses import parse_addresses
from corfu.cluster.exposure import exposure_problems
from corfu.errors import CorfuError
from corfu.health.capacity import with_chain_space
from corfu.health.disks import sampled_commit_s, with_degraded_units
from corfu.health.summary import (
    Health,
    awaits_probe,
    is_up,
    with_disk_usage,
    with_overload,
    with_reduced_paths,
    with_refused,
    with_slow,
    with_socket_buffers,
)
from corfu.keys import AccessKey
from corfu.messages import (
    ArchiverInfo,
    Cell,
    CountsAre,
    GetCounts,
    GetHoles,
    GetTail,
    HolesAre,
    KinesisGatewayStatus,
    MemberStatus,
    PulsarGatewayStatus,
    SlowClient,
    TailIs,
)
from corfu.tools.cli.common.connections import connect_admin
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
    read_idle_archivers,
    read_loss,
    with_archive,
    with_idle_archive,
)
from corfu.tools.cli.reports.status_holds import read_hold_remarks
from corfu.tools.cli.reports.status_reports import read_kinesis_gateways, read_pulsar_gateways
from corfu.tools.cli.reports.unit_status import DepartedUnit, missing_units
from corfu.types import Address, ClusterId, Offset, Range

from .certificate_status import with_certificates
from .client_path import path_problems, probe_archivers
from .clock_status import with_wrong_clocks
from .gateway_status import (
    read_cells,
    read_gateways,
    with_gateway_absence,
    with_gateways,
    with_topic_copies,
    with_trim_holds,
)
from .limit_status import with_limits
from .version_status import (
    ServerVersion,
    Versions,
    find_versions,
    server_versions,
    with_unsupported_servers,
    with_upgrade_note,
)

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


_PROBES_FRESH_S = 10.0
"""How long a poller reuses `Probes`, unless the layout or the set of running servers changes."""


@dataclass(frozen=True, slots=True)
class Probes:
    """The measurements that take too long for every poll: seconds, if a path is blocked.

    Attributes:
        at: Time at which they ended, on the driver's clock.
        path_problems: Descriptions of the servers that the caller does not reach, but others do.
        answer_s: The median response time of each unit that responded.
    """

    at: float = 0.0
    path_problems: tuple[str, ...] = ()
    answer_s: Mapping[Address, float] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class ClusterSnapshot:
    """The state of a cluster at one moment.

    Attributes:
        at: Time of the snapshot, on the monotonic clock.
        health: The replicas' replies, and the problems and remarks that all checks have found.
        tail: The leader's reply about the tail; None if there is no leader or no reply.
        servers: Counters of each server.
        holes: The first offsets that should be fully replicated by now but are not.
        left: Units that left the layout without being drained.
        archive: The state of the archive; None if it is off or unknown.
        kinesis: The live Kinesis gateways.
        pulsar: The live Pulsar gateways.
        slow_clients: The clients that have recently held offsets longest, the slowest first.
        probes: The slow measurements, which may be those of an earlier snapshot.
        refused: The servers that cannot create a journal file, each with the reason.
        own_addresses: The numeric address of each unit within the cluster, if it is known.
        gateways: The live Kafka gateways.
        lacks_gateway: True if the leader says that a Kafka gateway has run, and none runs now.
        cells: The gateways' directory cells; None if no gateway has run or no leader replied.
        idle_archivers: The live archivers of an idle archive; None unless the archive is idle.
        holds: Descriptions of the holds that have stopped a trim or a retention.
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
    probes: Probes = field(default_factory=Probes)
    refused: Mapping[Address, str] = field(default_factory=dict)
    own_addresses: Mapping[Address, Address | None] = field(default_factory=dict)
    gateways: tuple[MemberStatus, ...] = ()
    lacks_gateway: bool = False
    cells: tuple[Cell, ...] | None = None
    idle_archivers: tuple[ArchiverInfo, ...] | None = None
    holds: tuple[str, ...] = ()

    @property
    def counts(self) -> Counts:
        """The counters of each server that responded."""
        return {each.address: each.counts for each in self.servers if each.counts is not None}

    @property
    def leader_counts(self) -> Mapping[str, int]:
        """The leader's counters; empty if there is no leader, or it did not respond."""
        return self.health.leader_counts(self.counts)

    @property
    def commit_s(self) -> dict[Address, float]:
        """The recent mean commit time of each server that has committed."""
        own = {each.address: each.commit_s for each in self.servers if each.commit_s}
        return own | sampled_commit_s(self.health, self.counts)

    @property
    def archivers(self) -> tuple[ArchiverInfo, ...]:
        """The live archivers, whether the archive is on or idle."""
        return (self.idle_archivers if self.archive is None else self.archive.archivers) or ()

    @property
    def gateway_level(self) -> int | None:
        """The level at which the gateways run; None if it is unknown."""
        return None if self.cells is None else gateway_level(self.cells)

    @property
    def versions(self) -> Versions:
        """The package versions of the replicas, units and Kafka gateways."""
        return find_versions(self.counts, self.gateways, self.cells or ())

    @property
    def running(self) -> list[ServerVersion]:
        """Every running server, of any role."""
        return [
            *server_versions(self.health, self.versions, self.archivers),
            *(ServerVersion("Kinesis gateway", e.url, e.version) for e in self.kinesis),
            *(ServerVersion("Pulsar gateway", e.url, e.version) for e in self.pulsar),
        ]

    @property
    def exposures(self) -> list[str]:
        """The problems of the processes that listen beyond loopback without keys or TLS."""
        return exposure_problems(name for each in self.counts.values() for name in each)

    @property
    def backup(self) -> LastBackup | None:
        """The newest backup that was reported to the cluster, if any."""
        return last_backup(self.counts)

    @property
    def write_p50_s(self) -> float | None:
        """Median write latency that clients reported to the leader; None if none is recent."""
        return self.leader_counts.get("write_p50_us", 0) / 1e6 or None

    @property
    def has_gateways(self) -> bool:
        """Whether a Kafka gateway has ever run in this cluster."""
        return any((each.counts or {}).get("has_gateways") for each in self.servers)

    @property
    def has_mirrors(self) -> bool:
        """Whether a mirror has ever written to this cluster."""
        return any((each.counts or {}).get("has_mirrors") for each in self.servers)

    @property
    def folder_archivers(self) -> tuple[ArchiverInfo, ...]:
        """The live archivers, if the archive is in their folders."""
        archive = self.archive
        return () if archive is None or archive.status.config.store else archive.archivers or ()

    @property
    def cluster_id(self) -> ClusterId:
        """Id of the cluster that was polled."""
        return self.health.best.layout.cluster


_CHECKS: tuple[Callable[[Health, ClusterSnapshot], Health], ...] = (
    lambda health, of: replace(health, problems=(*health.problems, *of.probes.path_problems)),
    lambda health, of: with_unsupported_servers(health, of.running, of.counts),
    lambda health, of: with_degraded_units(health, of.counts),
    lambda health, of: with_disk_usage(health, of.counts, of.folder_archivers),
    lambda health, of: with_overload(health, of.counts, of.commit_s),
    lambda health, of: with_chain_space(health, of.counts),
    lambda health, of: with_reduced_paths(health, of.counts),
    lambda health, of: with_limits(health, of.counts),
    lambda health, of: with_placement(health, of.counts, of.own_addresses.get),
    lambda health, of: with_socket_buffers(health, of.counts),
    lambda health, of: with_refused(health, of.refused),
    lambda health, of: with_slow(health, of.probes.answer_s, of.commit_s),
    lambda health, of: with_gateways(health, of.gateways),
    lambda health, of: with_topic_copies(health, of.cells or (), health.best.layout.min_replicas),
    lambda health, of: with_gateway_absence(health, of.counts, is_absent=of.lacks_gateway),
    lambda health, of: replace(health, problems=(*health.problems, *of.exposures)),
    lambda health, of: with_certificates(health, of.counts, time.time()),
    lambda health, of: with_wrong_clocks(health, of.counts),
    lambda health, of: with_trim_holds(health, of.counts, of.cells),
    lambda health, of: with_archive(health, of.archive),
    lambda health, of: with_idle_archive(health, of.idle_archivers, of.counts),
    lambda health, of: replace(health, remarks=(*health.remarks, *of.holds)),
    lambda health, of: with_upgrade_note(health, of.counts),
)
"""Each check adds its problems and remarks, in the order in which they are shown. None does I/O."""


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
            newest = await take_snapshot(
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


async def take_snapshot(
    client: AdminClient, cluster: str, budget_s: float, before: ClusterSnapshot | None = None
) -> ClusterSnapshot:
    """Query the servers, and run all checks. Results of `before` are reused while they are valid.

    Raises:
        CommandError: No replica responds.
    """
    # A problem that has outlasted the wait for the leader's probe is not waited for at each poll.
    is_confirmed = before is not None and awaits_probe(before.health)
    health = await (client.health if is_confirmed else client.confirmed_health)(cluster, budget_s)
    snapshot = await _ask_servers(client, health, await _probes(client, health, budget_s, before))
    snapshot, holes, left, archive = await asyncio.gather(
        _ask_leader(client, snapshot),
        _holes(client, health, snapshot.tail),
        _departed_units(client, health, before, budget_s),
        _archive(client, snapshot, before, budget_s),
    )
    snapshot = replace(snapshot, holes=holes, left=left, archive=archive)
    for check in _CHECKS:
        health = check(health, snapshot)
    return replace(snapshot, at=time.monotonic(), health=health)


def _running(health: Health) -> list[Address]:
    """Return the replicas that responded, and the units that are up."""
    replicas = [each.address for each in health.replicas if each.answer is not None]
    return replicas + [each.address for each in health.best.units if is_up(each)]


async def _probes(
    client: AdminClient, health: Health, budget_s: float, before: ClusterSnapshot | None
) -> Probes:
    """Probe the running servers, unless the results of `before` are still valid."""
    if (
        before is not None
        and client.driver.now() < before.probes.at + _PROBES_FRESH_S
        and before.health.best.layout == health.best.layout
        and _running(before.health) == _running(health)
    ):
        return before.probes
    problems, answer_s = await asyncio.gather(
        path_problems(client, health, budget_s),
        client.response_times([each.address for each in health.best.units if is_up(each)]),
    )
    return Probes(client.driver.now(), problems, answer_s)


async def _ask_servers(client: AdminClient, health: Health, probes: Probes) -> ClusterSnapshot:
    """Return a snapshot with the tail, and with what each replica and unit reports of itself."""
    units = health.best.units
    servers = [(f"replica {each.id}", each.address) for each in health.replicas]
    servers += [(f"unit {each.unit}", each.address) for each in units]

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

    tail_reply, found, refused = await asyncio.gather(
        tail(),
        asyncio.gather(*(sample(*each) for each in servers)),
        client.refused(_running(health)),
    )
    return ClusterSnapshot(
        time.monotonic(),
        health,
        tail_reply,
        tuple(found),
        probes=probes,
        refused=refused,
        own_addresses={each.address: client.own_address(each.address) for each in units},
    )


async def _ask_leader(client: AdminClient, snapshot: ClusterSnapshot) -> ClusterSnapshot:
    """Add the leader's reports. Each is requested only if the leader's counters announce it.

    The requests are concurrent, so a leader that has just failed costs only one timeout.
    """
    health, counts = snapshot.health, snapshot.counts
    if (leader := health.leader_address) is None:
        return snapshot
    (gateways, cells, kinesis, pulsar), idle_archivers, holds, slow = await asyncio.gather(
        asyncio.gather(
            read_gateways(client, health, counts),
            read_cells(client, health, counts),
            read_kinesis_gateways(client, health, counts),
            read_pulsar_gateways(client, health, counts),
        ),
        read_idle_archivers(client, health, counts),
        read_hold_remarks(client, health, counts),
        read_slow_clients(client, leader, snapshot.leader_counts, SERVER_TIMEOUT_S),
    )
    return replace(
        snapshot,
        gateways=gateways or (),
        lacks_gateway=gateways == (),
        cells=cells,
        kinesis=kinesis,
        pulsar=pulsar,
        idle_archivers=idle_archivers,
        holds=holds,
        slow_clients=slow or (),
    )


async def _archive(
    client: AdminClient, snapshot: ClusterSnapshot, before: ClusterSnapshot | None, budget_s: float
) -> ArchiveReport | None:
    """Return the archive's state. The archivers are probed as often as the other servers."""
    if (archive := await read_archive(client, snapshot.health, snapshot.counts)) is None:
        return None
    earlier = None if before is None else before.archive
    live = list(dict.fromkeys(each.address for each in archive.archivers or ()))
    if before is not None and earlier is not None and before.probes is snapshot.probes:
        probes = {each: earlier.probes[each] for each in live if each in earlier.probes}
    else:
        probes = await probe_archivers(client, live, budget_s)
    return await read_loss(client, replace(archive, probes=probes), earlier)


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
