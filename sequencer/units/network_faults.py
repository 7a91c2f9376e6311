"""Detection of broken links and lossy machines, from the pings between servers. No I/O.

The findings affect only availability: they decide which layout is proposed and which replica leads.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from itertools import combinations, islice
from statistics import median_low
from typing import NamedTuple

from corfu.cluster.placement import Chain
from corfu.messages import LossyServer, NetworkFaults, ServerId, ServerLink
from corfu.types import Address

from .outliers import OutlierTracker

FAULT_KEPT_S = 15.0
"""How long a finding lasts if it cannot be measured, because a server is down."""

_NEIGHBOURS = 4
"""Links that each server adds to a sample. This covers all links among up to nine servers."""

_BROKEN_SAMPLES = 3
_REPAIRED_SAMPLES = 2
_LOSSY_SAMPLES = 6
_RECOVERY_SAMPLES = 3
"""Normal samples after which a lossy server recovers. The number doubles with each relapse."""

_DOUBLINGS_MAX = 6
_RELAPSE_S = 600.0
"""A server relapses if it becomes lossy again within this time."""

_PINGS_MIN = 16
"""Minimum number of pings from which a loss rate is computed."""

_LOSSY_TIMES = 2.0
_LOSSY_MARGIN = 0.08
"""A loss rate is abnormal if it exceeds `_LOSSY_TIMES` that of the others by this margin."""

_NORMAL_TIMES = 1.5
_NORMAL_MARGIN = 0.03
"""A loss rate is normal up to `_NORMAL_TIMES` that of the others, plus this margin."""


class PingResult(NamedTuple):
    """The pings from one server to another. Bit i of `answered` says that ping i returned."""

    source: ServerId
    target: ServerId
    answered: int


def unit_server(id_: int) -> ServerId:
    """Return the `ServerId` of a storage unit."""
    return ServerId(is_replica=False, id=id_)


def replica_server(id_: int) -> ServerId:
    """Return the `ServerId` of a replica."""
    return ServerId(is_replica=True, id=id_)


def link_between(one: ServerId, other: ServerId) -> ServerLink:
    """Return the link between two servers, given in any order."""
    return ServerLink(min(one, other), max(one, other))


def machines_of(addresses: Mapping[ServerId, Address]) -> dict[ServerId, str]:
    """Return the machine of each server. If all share one host, each counts as a machine."""
    is_local = len({address.host for address in addresses.values()}) == 1
    return {server: str(at) if is_local else at.host for server, at in addresses.items()}


def links_to_measure(machines: Mapping[ServerId, str], chains: Iterable[Chain]) -> list[ServerLink]:
    """Return the links within chains, and a few from each server to other machines."""
    links = [
        link_between(*pair) for chain in chains for pair in combinations(map(unit_server, chain), 2)
    ]
    # The first servers of all machines come first, so that neighbours are on different machines.
    counts: Counter[str] = Counter()
    positions: dict[ServerId, tuple[int, str]] = {}
    for server, machine in sorted(machines.items()):
        counts[machine] += 1
        positions[server] = counts[machine], machine
    ring = sorted(positions, key=positions.__getitem__)
    for index, server in enumerate(ring):
        remote = (s for s in ring[index:] + ring[:index] if machines[s] != machines[server])
        links += [link_between(server, other) for other in islice(remote, _NEIGHBOURS)]
    return links


class NetworkFaultDetector:
    """Derives the network's faults from successive samples of pings."""

    def __init__(self) -> None:
        self._links: OutlierTracker[ServerLink, None] = OutlierTracker(_BROKEN_SAMPLES)
        self._servers: OutlierTracker[ServerId, LossyServer] = OutlierTracker(_LOSSY_SAMPLES)
        self._measured_at: dict[ServerLink | ServerId, float] = {}
        self._relapses: dict[ServerId, tuple[int, float]] = {}
        """For each server that was lossy: its number of relapses, and when it last was."""
        self.saw_loss = False
        """Whether a working link lost a ping in the last sample."""

    @property
    def faults(self) -> NetworkFaults:
        """The current findings."""
        lossy = self._servers.outliers
        return NetworkFaults(
            tuple(sorted(self._links.outliers)), tuple(lossy[each] for each in sorted(lossy))
        )

    @property
    def suspect_links(self) -> list[ServerLink]:
        """The links that are broken, or may turn out to be."""
        return self._links.suspects

    @property
    def suspect_servers(self) -> list[ServerId]:
        """The servers that are lossy, or may turn out to be."""
        return self._servers.suspects

    def adopt(self, faults: NetworkFaults, now: float) -> None:
        """Add faults that were detected elsewhere. Later samples confirm or clear them."""
        for link in faults.broken:
            self._links.declare(link, None)
            self._measured_at[link] = now
        for each in faults.lossy:
            self._servers.declare(each.server, each)
            self._measured_at[each.server] = now

    def add_sample(
        self, results: list[PingResult], pings: int, machines: Mapping[ServerId, str], now: float
    ) -> None:
        """Update the findings from a measurement with `pings` pings on each link."""
        self._judge_links(results, pings, now)
        rates = _loss_rates(results, machines)
        for server, machine in machines.items():
            if machine in rates:
                others = median_low(rate for other, rate in rates.items() if other != machine)
                self._judge_server(server, rates[machine], others, now)
        self.saw_loss = any(0 < each.answered.bit_count() < pings for each in results)
        self._measured_at = {
            key: at for key, at in self._measured_at.items() if now - at < FAULT_KEPT_S
        }
        self._links.retain(self._measured_at.__contains__)
        self._servers.retain(self._measured_at.__contains__)

    def _judge_links(self, results: list[PingResult], pings: int, now: float) -> None:
        working = [each for each in results if 2 * each.answered.bit_count() > pings]
        running = {server for each in working for server in (each.source, each.target)}
        for source, target, answered in results:
            link = link_between(source, target)
            if 2 * answered.bit_count() > pings:
                self._links.add_normal(link, _REPAIRED_SAMPLES)
            elif source not in running or target not in running:
                # A server that has no working link is down, which says nothing about this link.
                continue
            elif not answered:
                self._links.add_abnormal(link, None)
            elif link not in self._links.outliers:
                self._links.add_normal(link, _REPAIRED_SAMPLES)
            self._measured_at[link] = now

    def _judge_server(self, server: ServerId, own: float, others: float, now: float) -> None:
        """Apply rule `lossy-among-peers`."""
        relapses, lossy_at = self._relapses.get(server, (0, -math.inf))
        was_lossy = server in self._servers.outliers
        if own > _LOSSY_TIMES * others + _LOSSY_MARGIN:
            sample = LossyServer(server, round(100 * own), round(100 * others))
            self._servers.add_abnormal(server, sample)
        elif own <= _NORMAL_TIMES * others + _NORMAL_MARGIN:
            # A machine that loses packets only under load looks healthy once it is avoided.
            self._servers.add_normal(server, _RECOVERY_SAMPLES << min(relapses, _DOUBLINGS_MAX))
        if server in self._servers.outliers:
            if not was_lossy:
                relapses = relapses + 1 if now - lossy_at < _RELAPSE_S else 0
            self._relapses[server] = relapses, now
        self._measured_at[server] = now


def _loss_rates(results: list[PingResult], machines: Mapping[ServerId, str]) -> dict[str, float]:
    """Return, for each machine, the median of its loss rates to the other machines.

    Only pings between the first and the last answered one count. The others may be late, or have
    been sent while a process was not running.
    """
    sent: Counter[tuple[str, str]] = Counter()
    lost: Counter[tuple[str, str]] = Counter()
    for source, target, answered in results:
        one, other = sorted((machines[source], machines[target]))
        if one != other:
            between = f"{answered:b}".strip("0")[1:-1]
            sent[one, other] += len(between)
            lost[one, other] += between.count("0")
    rates: defaultdict[str, list[float]] = defaultdict(list)
    for pair, count in sent.items():
        if count >= _PINGS_MIN:
            for machine in pair:
                rates[machine].append(lost[pair] / count)
    return {machine: median_low(each) for machine, each in rates.items()}
