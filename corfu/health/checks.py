"""The list of all checks, which derive a status's problems from the servers' reports. No I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace

from msgspec import structs

from corfu.cluster.exposure import exposure_problems
from corfu.cluster.limits import usage_in
from corfu.messages import StatusIs
from corfu.types import Address, ReplicaId, UnitId

from . import (
    archive,
    capacity,
    disks,
    gateways,
    holds,
    load,
    network,
    placement,
    replicas,
    services,
    units,
    versions,
)
from .problems import CLUSTER, Problem, ProblemCode
from .status import ClusterStatus, ReplicaHealth
from .summary import SILENT_MS, leader_of, leads


def _exposure_problems(status: ClusterStatus) -> Iterator[Problem]:
    for text in exposure_problems(e for each in status.servers for e in each.findings.exposures):
        yield Problem(ProblemCode.EXPOSED, CLUSTER, *text.split(": ", 1))


def _limit_remarks(status: ClusterStatus) -> Iterator[Problem]:
    for limit, usage in usage_in(status.leader_counts).items():
        if usage.is_high:
            text = (
                f"the cluster has {usage.used:,} {limit.title}, which is "
                f"{100 * usage.used // usage.maximum} % of the limit of {usage.maximum:,}"
            )
            yield Problem(ProblemCode.LIMIT_NEAR, f"limit {limit.label}", text, limit.remedy)


CHECKS: tuple[Callable[[ClusterStatus], Iterable[Problem]], ...] = (
    disks.disk_problems,
    disks.journal_problems,
    network.link_problems,
    network.archiver_link_problems,
    replicas.leader_problems,
    replicas.replica_problems,
    replicas.divergence_problems,
    units.down_chain_problems,
    units.unit_problems,
    units.layout_problems,
    lambda status: (each.problem for each in status.left),
    replicas.replica_remarks,
    lambda status: (*status.read_problems, *status.probes.problems),
    versions.version_problems,
    disks.slow_disk_problems,
    capacity.usage_remarks,
    load.load_problems,
    capacity.space_problems,
    network.network_remarks,
    _limit_remarks,
    placement.placement_problems,
    services.expected_service_problems,
    gateways.gateway_problems,
    gateways.topic_problems,
    gateways.certificate_problems,
    _exposure_problems,
    archive.archive_problems,
    archive.archive_remarks,
    archive.loss_problems,
    holds.hold_remarks,
)
"""The checks, in the order in which their findings are shown."""


def checked(status: ClusterStatus) -> ClusterStatus:
    """Return a status with the findings of all checks."""
    return replace(status, findings=tuple(each for check in CHECKS for each in check(status)))


def assess(
    asked: Sequence[Address],
    answers: Sequence[StatusIs],
    reached: frozenset[UnitId] = frozenset(),
    waited_ms: float = SILENT_MS,
) -> ClusterStatus:
    """Assess a cluster from the status replies of its replicas. There must be at least one.

    `reached` has the units that are silent according to the replies, but have answered the caller.
    A silent leader runs if a follower has heard from it during the caller's wait of `waited_ms`.
    """
    # A replica may have been asked at several of its addresses.
    answers = list({(each.replica, each.incarnation): each for each in answers}.values())
    leader = leader_of(answers)
    best = leader or max(answers, key=lambda each: (each.layout.epoch, each.applied, leads(each)))
    if reached and not leads(best):
        # A follower rarely probes the units, so their silence means nothing.
        heard = (structs.replace(u, heard_ms=0) if u.unit in reached else u for u in best.units)
        best = structs.replace(best, units=tuple(heard))
    by_id = {answer.replica: answer for answer in (*answers, best)}
    members = tuple(ReplicaHealth(e.id, e.address, by_id.get(e.id)) for e in best.layout.replicas)
    unreachable = None if leader else _unreachable_leader(answers, min(waited_ms, SILENT_MS))
    return checked(ClusterStatus(best, leader, members, tuple(asked), reached, unreachable))


def _unreachable_leader(answers: Sequence[StatusIs], within_ms: float) -> ReplicaId | None:
    """Return the leader from which a follower has just heard, if that leader has not answered."""
    answered = {each.replica for each in answers}
    for each in answers:
        is_recent = each.leader_heard_ms is not None and each.leader_heard_ms < within_ms
        is_listed = any(replica.id == each.leader for replica in each.layout.replicas)
        if is_recent and is_listed and each.leader not in answered:
            return each.leader
    return None
