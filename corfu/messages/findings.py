"""What a replica has found out about the servers, for the cluster's status."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct

from corfu.cluster.exposure import ExposedListener
from corfu.keys import Role
from corfu.messages.gateway_reports import LoginCounters
from corfu.messages.kinds import numbered
from corfu.messages.network import NO_FAULTS, NetworkFaults
from corfu.messages.sequencer import SequencerMessage
from corfu.types import ReplicaId, UnitId

FINDINGS_COUNTER = "has_findings"
"""The counter of a replica that answers `GetFindings`."""

ByServer = tuple[tuple[int, int], ...]
"""Pairs of a replica's or a unit's id, and a value."""


class ReplicaFindings(Struct, frozen=True):
    """A replica's findings. Only the leader has all of them.

    Attributes:
        vacancies: The replicas that a recovery has removed, and that are not replaced.
        has_diverged: Whether this replica has stopped voting because of its hash chain.
        differing: The replicas whose hash chains differ from this one's.
        released: The units that have left their chains, and are not spares yet.
        pinned: The units whose chain an operator has chosen.
        replica_lag_ms: How long each follower has lacked a chosen slot.
        late_reply_us: How late the units that are alive answer probes.
        mean_commit_us: The commit times of the disks that were slow in the last sample.
        slow_commit_us: The commit times of the units that stay slower than their peers.
        peer_commit_us: The commit times of those peers.
        placement_bytes_needed: The free disk that a unit needs before a copy moves to it.
        rebuild_bytes_missing: The free disk that a unit lacks for its rebuild.
        full_chain: The chain because of which the leader refuses tokens, if any.
        certificates: The address of each TLS listener, and the Unix time of its expiry.
        logins: The address and the login counters of each gateway.
    """

    vacancies: tuple[ReplicaId, ...] = ()
    has_diverged: bool = False
    differing: tuple[ReplicaId, ...] = ()
    released: tuple[UnitId, ...] = ()
    pinned: tuple[UnitId, ...] = ()
    replica_lag_ms: ByServer = ()
    late_reply_us: ByServer = ()
    mean_commit_us: ByServer = ()
    slow_commit_us: ByServer = ()
    peer_commit_us: ByServer = ()
    placement_bytes_needed: ByServer = ()
    rebuild_bytes_missing: ByServer = ()
    full_chain: tuple[UnitId, ...] = ()
    network: NetworkFaults = NO_FAULTS
    certificates: tuple[tuple[str, int], ...] = ()
    logins: tuple[tuple[str, LoginCounters], ...] = ()
    exposures: tuple[ExposedListener, ...] = ()


NO_FINDINGS = ReplicaFindings()


@numbered(530, Role.READER)
class GetFindings(SequencerMessage, frozen=True):
    """Tool to a replica with `FINDINGS_COUNTER`: return its findings."""


@numbered(531, reply=True)
class FindingsAre(SequencerMessage, frozen=True):
    """Reply to `GetFindings`."""

    findings: ReplicaFindings


def findings_in(counters: Mapping[str, int]) -> ReplicaFindings:
    """Return the findings that a rolling upgrade needs, from a replica of release 0.6.

    It has a counter for each finding, whose name ends with the server's id.
    """

    def named(prefix: str) -> dict[int, int]:
        parts = ((*name.rpartition("_"), value) for name, value in counters.items())
        return {
            int(id_): value for name, _, id_, value in parts if name == prefix and id_.isdecimal()
        }

    return ReplicaFindings(
        vacancies=tuple(map(ReplicaId, named("vacancy"))),
        released=tuple(map(UnitId, named("released_unit"))),
        pinned=tuple(map(UnitId, named("placement_pinned"))),
        replica_lag_ms=tuple(named("replica_lag_ms").items()),
        slow_commit_us=tuple(named("slow_commit_us").items()),
        peer_commit_us=tuple(named("peer_commit_us").items()),
    )
