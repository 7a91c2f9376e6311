"""Checks of the network between the servers. No I/O."""

from __future__ import annotations

from collections.abc import Iterator

from corfu.config import DISK_DOWN_S, RECEIVE_BUFFER_BYTES_MIN, RECEIVE_BUFFER_COUNTER
from corfu.link.path_mtu import REDUCED_PATHS_COUNTER
from corfu.messages import ServerId, ServerLink, ServiceState
from corfu.text.display import size_text
from corfu.types import UnitId

from .disks import disk_symptom
from .problems import CLUSTER, Problem, ProblemCode
from .status import ClusterStatus

_BUFFER_REMEDY = (
    "on those machines, run sysctl -w net.core.rmem_max=8388608 net.core.wmem_max=8388608 (macOS: "
    "kern.ipc.maxsockbuf=8388608), keep the setting in /etc/sysctl.d, and restart the servers one "
    "at a time"
)


def affected_units(status: ClusterStatus) -> set[UnitId]:
    """Return the units that are lossy or have a broken link. They are known to be running."""
    faults = status.leader_findings.network
    servers = [each.server for each in faults.lossy]
    servers += [end for link in faults.broken for end in (link.first, link.second)]
    return {UnitId(each.id) for each in servers if not each.is_replica}


def link_problems(status: ClusterStatus) -> Iterator[Problem]:
    """Report each lossy server, and each pair of hosts with broken links."""
    faults = status.leader_findings.network
    addresses = {ServerId(False, each.unit): each.address for each in status.best.units}
    addresses |= {ServerId(True, each.id): each.address for each in status.replicas}

    def name(server: ServerId) -> str:
        return f"{server} at {addresses[server]}" if server in addresses else str(server)

    by_hosts: dict[frozenset[str], list[ServerLink]] = {}
    for link in faults.broken:
        ends = (link.first, link.second)
        hosts = frozenset(addresses[end].host if end in addresses else str(end) for end in ends)
        by_hosts.setdefault(hosts, []).append(link)
    for link, *more in by_hosts.values():
        text = (
            f"the link between {name(link.first)} and {name(link.second)} is broken, "
            "although both run"
        )
        text += f" ({len(more) + 1} links between their hosts are)" if more else ""
        remedy = "check the network and the firewalls between them"
        yield Problem(ProblemCode.LINK_BROKEN, f"{link.first} and {link.second}", text, remedy)
    for each in faults.lossy:
        text = (
            f"{name(each.server)} is degraded: it loses {each.loss_percent} % of its pings, and "
            f"other servers {each.others_percent} %"
        )
        remedy = "check the network of its machine"
        yield Problem(ProblemCode.PACKET_LOSS, str(each.server), text, remedy)
    # A leader of release 0.6 has its findings in the names of counters.
    if any(each.startswith(("broken_link_", "loss_percent_")) for each in status.leader_counts):
        text = "the leader reports a broken link or packet loss"
        yield Problem(ProblemCode.LINK_BROKEN, CLUSTER, text, "its log names the servers")


def archiver_link_problems(status: ClusterStatus) -> Iterator[Problem]:
    """Report each archiver that answers this machine, but that the leader does not hear."""
    silent = (each.report for each in status.services or () if each.state is ServiceState.SILENT)
    names, leader = {f"{e.kind.label} {e.name}" for e in silent}, f"replica {status.best.replica}"
    for each in status.other_servers:
        if each.name in names and each.counts is not None and not disk_symptom(each, DISK_DOWN_S):
            text = f"{each.name} runs, but its heartbeats do not reach the leader, {leader}"
            remedy = "check the network and the firewalls between them"
            yield Problem(ProblemCode.LINK_BROKEN, f"{leader} and {each.name}", text, remedy)


def network_remarks(status: ClusterStatus) -> Iterator[Problem]:
    """Report paths that drop large datagrams, and small receive buffers."""
    counts = status.counts.items()
    if servers := ", ".join(str(at) for at, each in counts if each.get(REDUCED_PATHS_COUNTER)):
        text = (
            f"the network drops large datagrams from {servers}, so smaller ones are used, "
            "which is slower"
        )
        remedy = "check the MTU of the paths that these servers name in their logs"
        yield Problem(ProblemCode.NETWORK_SETTINGS, CLUSTER, text, remedy)
    sizes = {at: each.get(RECEIVE_BUFFER_COUNTER, RECEIVE_BUFFER_BYTES_MIN) for at, each in counts}
    if hosts := sorted({at.host for at, size in sizes.items() if size < RECEIVE_BUFFER_BYTES_MIN}):
        text = (
            f"servers at {', '.join(hosts)} have socket buffers of only "
            f"{size_text(min(sizes.values()))}, which limits the rate on fast networks"
        )
        yield Problem(ProblemCode.NETWORK_SETTINGS, CLUSTER, text, _BUFFER_REMEDY)
