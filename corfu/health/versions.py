"""The version of each server and gateway, and the servers that are too old. No I/O."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from corfu.cluster.version_skew import package_version, skew_text
from corfu.messages import FINDINGS_COUNTER
from corfu.text.escaping import escape_name
from corfu.types import Address
from corfu.version import UNKNOWN_VERSION, is_previous_release, is_too_old

from .problems import CLUSTER, Problem, ProblemCode
from .status import ClusterStatus
from .summary import is_up


class ServerVersion(NamedTuple):
    """A running process, and its package version if it reports one."""

    role: str
    name: str
    version: str | None
    address: Address | None = None


def server_versions(status: ClusterStatus) -> list[ServerVersion]:
    """Return the running replicas, units, Kafka gateways and archivers."""
    servers = [("replica", int(each.id), each.address) for each in status.replicas if each.answer]
    servers += sorted(
        ("unit", each.unit, each.address) for each in status.best.units if is_up(each)
    )
    return [
        *(
            ServerVersion(role, str(id_), package_version(status.counts.get(at, ())), at)
            for role, id_, at in servers
        ),
        *(ServerVersion("gateway", each.name, each.version) for each in status.kafka_gateways),
        *(
            ServerVersion("archiver", str(e.address), escape_name(e.version))
            for e in status.archivers
        ),
    ]


def version_problems(status: ClusterStatus) -> Iterator[Problem]:
    """Report each server that is too old or has no version in its counters, and unused features."""
    for role, name, version, address in (
        *server_versions(status),
        *(ServerVersion("Kinesis gateway", each.url, each.version) for each in status.kinesis),
        *(ServerVersion("Pulsar gateway", each.url, each.version) for each in status.pulsar),
    ):
        if is_too_old(version) or (version is None and address in status.counts):
            text = skew_text([f"{role} {name} (version {version or UNKNOWN_VERSION})"])
            yield Problem(ProblemCode.VERSION_UNSUPPORTED, f"{role} {name}", *text.rsplit(": ", 1))
    if status.leader_with("can_upgrade"):
        text = "the features of this release are off"
        remedy = "once all replicas run it, run `corfu sequencer upgrade`"
        yield Problem(ProblemCode.UPGRADE_PENDING, CLUSTER, text, remedy)
    elif status.leader_with(FINDINGS_COUNTER):
        # Such a replica cannot decode the leader's messages, but its pre-votes look like replies.
        for role, name, version, _ in server_versions(status):
            if role == "replica" and is_previous_release(version):
                text = f"replica {name} runs version {version}, and cannot follow the leader"
                yield Problem(ProblemCode.REPLICA_NOT_VOTING, f"replica {name}", text, "upgrade it")
