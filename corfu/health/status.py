"""The status of a cluster, which every tool, metric and health endpoint reads. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple

from msgspec import structs

from corfu.cluster.kafka_gateways import listeners_in_label, name_in_label, stored_versions
from corfu.cluster.placement import UnitLocation, location_of
from corfu.messages import (
    NO_FINDINGS,
    ArchiverInfo,
    Cell,
    HoldsAre,
    KinesisGatewayStatus,
    MemberStatus,
    PulsarGatewayStatus,
    ReplicaFindings,
    ServiceKind,
    ServiceReport,
    ServiceState,
    ServiceStatus,
    SlowClient,
    StatusIs,
    TailIs,
)
from corfu.types import Address, ClusterId, ReplicaId, UnitId

from .archive_report import ArchiveReport
from .departures import Departure
from .problems import TOLERATED_BY_RESTARTS, Problem, ProblemCode, Severity
from .summary import is_up, up_ids

COMMIT_US = "commit_us"
"""Name of the server counter with the recent mean commit time, in microseconds."""

Contacts = Mapping[Address, str | None]
"""The result of a `Connect` to each address of the running gateways."""


@dataclass(frozen=True, slots=True)
class ReplicaHealth:
    """One sequencer replica and its status reply, which is None if it did not respond."""

    id: ReplicaId
    address: Address
    answer: StatusIs | None


@dataclass(frozen=True, slots=True)
class ServerSample:
    """Counters and response time of one server. `counts` is None if it did not respond."""

    name: str
    address: Address
    counts: Mapping[str, int] | None
    answer_s: float = 0.0
    findings: ReplicaFindings = NO_FINDINGS

    def count(self, counter: str) -> int | None:
        """Return a counter; None if it is not reported."""
        return (self.counts or {}).get(counter)

    def seconds(self, counter: str) -> float | None:
        """Return a counter of microseconds in seconds; None if it is not reported."""
        return None if (value := self.count(counter)) is None else value / 1e6


@dataclass(frozen=True, slots=True)
class Probes:
    """The measurements that take too long for every poll: seconds, if a path is blocked.

    Attributes:
        at: Time at which they ended, on the driver's clock.
        problems: The servers that the caller does not reach, but others do.
        answer_s: The median response time of each unit that responded.
    """

    at: float = 0.0
    problems: tuple[Problem, ...] = ()
    answer_s: Mapping[Address, float] = field(default_factory=dict)


class KafkaGateway(NamedTuple):
    """A running Kafka gateway, with its version and its listeners' titles if it reports them."""

    name: str
    version: str | None
    listeners: tuple[str, ...]
    is_standby: bool


class NewestBackup(NamedTuple):
    """The newest backup that was reported to the cluster. It has the offsets below `offset`."""

    age_s: int
    offset: int


@dataclass(frozen=True)
class ClusterStatus:
    """What the servers of a cluster report at one moment, and the problems that follow from it.

    `AdminClient.health` reads only what the replicas know of the servers, and `collect_status`
    reads everything. A check reports nothing about a part that was not read.
    """

    best: StatusIs
    """The leader's status reply, or else that of the most up-to-date replica."""
    leader: StatusIs | None
    """The reply of the replica that grants tokens."""
    replicas: tuple[ReplicaHealth, ...]
    asked: tuple[Address, ...] = ()
    """The addresses in the caller's cluster string."""
    reached: frozenset[UnitId] = frozenset()
    """The units that answered the caller, although `best` had not heard from them."""
    unreachable_leader: ReplicaId | None = None
    """The replica that leads others, but does not answer the caller."""
    servers: tuple[ServerSample, ...] = ()
    read_problems: tuple[Problem, ...] = ()
    """The requests for this status that have failed."""

    at: float = 0.0
    """The time on the driver's clock."""
    unix_time: float = 0.0
    tail: TailIs | None = None
    probes: Probes = field(default_factory=Probes)
    refused: Mapping[Address, str] = field(default_factory=dict)
    """The servers that cannot create a journal file, each with the reason."""
    own_addresses: Mapping[Address, Address | None] = field(default_factory=dict)
    """The numeric address of each unit within the cluster, if it is known."""
    holes: Mapping[str, int] = field(default_factory=dict)
    """The first ranges that should be fully replicated by now: their descriptions and sizes."""
    left: tuple[Departure, ...] = ()
    """The units that left the layout without being drained."""
    other_servers: tuple[ServerSample, ...] = ()
    """The samples of those units and of the archivers. One with a hung disk still sends them."""
    slow_clients: tuple[SlowClient, ...] = ()
    holds: HoldsAre | None = None
    archive: ArchiveReport | None = None
    idle_archivers: tuple[ArchiverInfo, ...] | None = None
    """The live archivers, if the archive is idle."""
    gateways: tuple[MemberStatus, ...] | None = None
    """The live Kafka gateways, if one has ever run."""
    cells: tuple[Cell, ...] | None = None
    """The directory cells, if a Kafka gateway has ever run."""
    services: tuple[ServiceStatus, ...] | None = None
    """The expected and the running services, if there are any."""
    contacts: Contacts = field(default_factory=dict)

    findings: tuple[Problem, ...] = ()
    """The results of all checks, of any severity. `checked` sets them."""

    @property
    def problems(self) -> tuple[Problem, ...]:
        """The findings that make the cluster degraded, including the outages."""
        return tuple(each for each in self.findings if each.code.severity > Severity.NOTE)

    @property
    def outages(self) -> tuple[Problem, ...]:
        """The findings because of which appends fail."""
        return tuple(each for each in self.findings if each.code.severity is Severity.OUTAGE)

    @property
    def remarks(self) -> tuple[Problem, ...]:
        """The findings that leave the cluster healthy."""
        return tuple(each for each in self.findings if each.code.severity is Severity.NOTE)

    @property
    def missing(self) -> tuple[Problem, ...]:
        """The problems during which no other server should be stopped."""
        return tuple(each for each in self.problems if each.code.label not in TOLERATED_BY_RESTARTS)

    def texts(self, code: ProblemCode) -> list[str]:
        """Return the findings that have a code, as sentences."""
        return [str(each) for each in self.findings if each.code is code]

    @property
    def cluster_id(self) -> ClusterId:
        """The id of the cluster that was asked."""
        return self.best.layout.cluster

    @property
    def no_leader_text(self) -> str:
        """The reason why `leader` is None."""
        if self.unreachable_leader is None:
            return "no replica leads"
        return f"the leader, replica {self.unreachable_leader}, is unreachable from this machine"

    @property
    def has_lost_leader(self) -> bool:
        """Whether the leader has sent its status reply to `collect_status`, but then no tail."""
        return self.leader is not None and self.tail is None

    @property
    def best_address(self) -> Address | None:
        """The address of the replica that sent `best`, unless it has left the layout."""
        return next((each.address for each in self.replicas if each.id == self.best.replica), None)

    @property
    def leader_address(self) -> Address | None:
        """The address of the replica that grants tokens, or None if none does."""
        return None if self.leader is None else self.best_address

    @property
    def live_replicas(self) -> list[Address]:
        """The addresses of the replicas that responded."""
        return [each.address for each in self.replicas if each.answer is not None]

    @property
    def server_names(self) -> list[tuple[str, str, Address]]:
        """The subject, the name in a sentence and the address of each replica and unit."""
        replicas = [(f"replica {each.id}", "", each.address) for each in self.replicas]
        units = [(f"unit {each.unit}", "storage ", each.address) for each in self.best.units]
        return [(name, f"{kind}{name} at {at}", at) for name, kind, at in replicas + units]

    @cached_property
    def counts(self) -> Mapping[Address, Mapping[str, int]]:
        """The counters of each server that responded."""
        return {each.address: each.counts for each in self.servers if each.counts is not None}

    @property
    def leader_counts(self) -> Mapping[str, int]:
        """The leader's counters; empty if there is no leader, or it has not sent them."""
        return {} if self.leader_address is None else self.counts.get(self.leader_address, {})

    @cached_property
    def leader_findings(self) -> ReplicaFindings:
        """The findings of the replica that sent `best`."""
        best = self.best_address
        return next((each.findings for each in self.servers if each.address == best), NO_FINDINGS)

    def leader_with(self, counter: str) -> Address | None:
        """Return the leader's address if this counter shows that it has something to report."""
        return self.leader_address if self.leader_counts.get(counter) else None

    def highest(self, counter: str) -> int:
        """Return the highest value of a counter at any server; 0 if none has it."""
        return max((each.get(counter, 0) for each in self.counts.values()), default=0)

    @cached_property
    def commit_s(self) -> Mapping[Address, float]:
        """The recent mean commit time of each server that has committed.

        A unit's own average lags by many commits, so the leader's last sample is preferred.
        """
        sampled = dict(self.leader_findings.mean_commit_us)
        times_us = {at: each.get(COMMIT_US, 0) for at, each in self.counts.items()}
        times_us |= {
            each.address: sampled[each.unit] for each in self.best.units if each.unit in sampled
        }
        return {at: took_us / 1e6 for at, took_us in times_us.items() if took_us}

    @cached_property
    def locations(self) -> Mapping[UnitId, UnitLocation]:
        """The machine and zone of each unit that is up and has reported its counters."""
        return {
            unit.unit: location_of(self.own_addresses.get(unit.address) or unit.address, counters)
            for unit in self.best.units
            if is_up(unit) and (counters := self.counts.get(unit.address))
        }

    @property
    def live_copies(self) -> tuple[int, int]:
        """The fewest and the most units that are up in any chain with untrimmed offsets."""
        up, best = up_ids(self.best) | self.reached, self.best
        counts = [len(up.intersection(each)) for each in best.layout.chains_from(best.trim_mark)]
        return min(counts, default=0), max(counts, default=0)

    @property
    def running(self) -> list[ServiceReport]:
        """The reports of the running services."""
        return [each.report for each in self.services or () if each.state is ServiceState.RUNNING]

    @property
    def kinesis(self) -> tuple[KinesisGatewayStatus, ...]:
        """The counters of the running Kinesis gateways. A shared URL gets each one's address."""
        found = [(each.name, each.kinesis) for each in self.running if each.kinesis is not None]
        urls = [each.url for _, each in found]
        return tuple(
            structs.replace(each, url=f"{each.url} at {name.rpartition('@')[2]}")
            if urls.count(each.url) > 1
            else each
            for name, each in found
        )

    @property
    def pulsar(self) -> tuple[PulsarGatewayStatus, ...]:
        """The counters of the running Pulsar gateways."""
        return tuple(each.pulsar for each in self.running if each.pulsar is not None)

    @property
    def kafka_gateways(self) -> list[KafkaGateway]:
        """The Kafka gateways that the leader has heard from: members, and those on standby."""
        reports = [each for each in self.running if each.kind is ServiceKind.KAFKA]
        stored = stored_versions(self.cells or ())

        def version(name: str) -> str | None:
            # A label has only the beginning of a long name.
            return next((e.version for e in reports if e.name.startswith(name)), stored.get(name))

        labels = [each.label for each in self.gateways or () if each.label]
        # Members may share a name, because a label shortens it.
        members = [(name_in_label(each), listeners_in_label(each), False) for each in labels]
        names = {name for name, _, _ in members}
        standby = [
            (e.name, e.listeners, True) for e in reports if e.is_standby and e.name not in names
        ]
        return [
            KafkaGateway(name, version(name), titles, is_standby)
            for name, titles, is_standby in sorted(members + standby)
        ]

    @property
    def archivers(self) -> tuple[ArchiverInfo, ...]:
        """The live archivers, whether the archive is on or idle."""
        return (self.idle_archivers if self.archive is None else self.archive.archivers) or ()

    @property
    def backup(self) -> NewestBackup | None:
        """The newest backup that was reported to any replica."""
        found = [
            NewestBackup(each["backup_age_s"], each.get("backup_offset", 0))
            for each in self.counts.values()
            if "backup_age_s" in each
        ]
        return min(found, key=lambda each: (-each.offset, each.age_s), default=None)

    @property
    def write_p50_s(self) -> float | None:
        """Median write latency that clients reported to the leader; None if none is recent."""
        return self.leader_counts.get("write_p50_us", 0) / 1e6 or None
