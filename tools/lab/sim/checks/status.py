"""What `corfu status` would report about replicas, units and the archive.

The replies come from the replicas' memory and not over the network, so a call changes no run.
"""

from __future__ import annotations

from copy import copy, deepcopy
from dataclasses import replace

from corfu.health.archive_report import ArchiveReport
from corfu.health.checks import assess, checked
from corfu.health.status import ClusterStatus
from corfu.sequencer.handlers.status import status_of
from corfu.sequencer.process import ReplicaProcess
from corfu.sequencer.replica import ReplicaCore
from corfu.tools.lab.sim.world import World
from corfu.types import Incarnation, RequestId

_REQUEST = RequestId(Incarnation(bytes(16)), 0)


def cluster_health(world: World) -> ClusterStatus | None:
    """Return the health of the replicas and units; None if no replica would answer."""
    answers = []
    for core, now in _answering_replicas(world):
        sources = core.paxos, core.directory, core.tracker, core.tail, core.log_start
        answers.append(status_of(_REQUEST, *sources, now))
    return assess((), answers) if answers else None


def health_with_archive(world: World) -> ClusterStatus | None:
    """Return `cluster_health` with the archive's problems, which only a leader knows."""
    health = cluster_health(world)
    if health is None or health.leader is None:
        return health
    replicas = {core.paxos.id: (core, now) for core, now in _answering_replicas(world)}
    return checked(replace(health, archive=_archive_report(*replicas[health.leader.replica])))


def _answering_replicas(world: World) -> list[tuple[ReplicaCore, float]]:
    """Return each replica that runs and is not paused, with the time on its clock."""
    return [
        (host.process.core, host.clock)
        for host in world.replicas
        if isinstance(host.process, ReplicaProcess) and not host.paused
    ]


def _archive_report(leader: ReplicaCore, now: float) -> ArchiveReport | None:
    # A report expires archivers and advances the offsets' ages, so it is taken from copies.
    handler, ages = copy(leader.archive_handler), leader.ages
    leader.ages = deepcopy(ages)
    reply = handler.report(_REQUEST, now)
    leader.ages = ages
    if reply.status is None:
        return None
    return ArchiveReport(
        reply.status,
        reply.archivers,
        members=handler.membership(now),
        required_copies=handler.required_copies,
    )
