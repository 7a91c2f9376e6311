"""Broken links and lossy servers: how the leader reports them, and tools describe them. No I/O."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import replace

from corfu.health.summary import Health, with_excluded_units
from corfu.messages import LossyServer, NetworkFaults, ServerId, ServerLink
from corfu.types import UnitId

_SERVER = r"(unit|replica)_(\d{1,20})"
_BROKEN = re.compile(f"broken_link_{_SERVER}_{_SERVER}")
_LOSSY = re.compile(f"loss_percent_{_SERVER}")


def fault_counters(faults: NetworkFaults) -> dict[str, int]:
    """Return the leader's counters for its findings."""
    counters = {f"broken_link_{link.first}_{link.second}": 1 for link in faults.broken}
    for each in faults.lossy:
        counters[f"loss_percent_{each.server}"] = each.loss_percent
        counters[f"peer_loss_percent_{each.server}"] = each.others_percent
    return {name.replace(" ", "_"): value for name, value in counters.items()}


def faults_in(counters: Mapping[str, int]) -> NetworkFaults:
    """Return the findings in the leader's counters."""
    broken = []
    lossy = []
    for name, value in counters.items():
        if match := _BROKEN.fullmatch(name):
            broken.append(ServerLink(_server(match[1], match[2]), _server(match[3], match[4])))
        elif match := _LOSSY.fullmatch(name):
            others = counters.get(f"peer_{name}", 0)
            lossy.append(LossyServer(_server(match[1], match[2]), value, others))
    return NetworkFaults(tuple(broken), tuple(lossy))


def affected_units(faults: NetworkFaults) -> set[UnitId]:
    """Return the units that are lossy or have a broken link. They are known to be running."""
    servers = [each.server for each in faults.lossy]
    servers += [end for link in faults.broken for end in (link.first, link.second)]
    return {UnitId(each.id) for each in servers if not each.is_replica}


def with_network_faults(health: Health, leader_counters: Mapping[str, int]) -> Health:
    """Add a problem for each lossy server, and for each pair of hosts with broken links."""
    faults = faults_in(leader_counters)
    addresses = {ServerId(False, each.unit): each.address for each in health.best.units}
    addresses |= {ServerId(True, each.id): each.address for each in health.replicas}

    def name(server: ServerId) -> str:
        return f"{server} at {addresses[server]}" if server in addresses else str(server)

    by_hosts: dict[frozenset[str], list[ServerLink]] = {}
    for link in faults.broken:
        ends = (link.first, link.second)
        hosts = frozenset(addresses[end].host if end in addresses else str(end) for end in ends)
        by_hosts.setdefault(hosts, []).append(link)
    found = [
        f"the link between {name(link.first)} and {name(link.second)} is broken, although both run"
        + (f" ({len(more) + 1} links between their hosts are)" if more else "")
        + ": check the network and the firewalls between them"
        for link, *more in by_hosts.values()
    ] + [
        f"{name(each.server)} is degraded: it loses {each.loss_percent} % of its pings, and other "
        f"servers {each.others_percent} %: check the network of its machine"
        for each in faults.lossy
    ]
    health = with_excluded_units(
        health, affected_units(faults), "repair the network, or add spares"
    )
    return replace(health, problems=(*found, *health.problems), network_faults=faults)


def _server(kind: str, number: str) -> ServerId:
    return ServerId(kind == "replica", int(number))
