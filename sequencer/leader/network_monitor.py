"""The leader's sampling of the links between servers.

A *short* sample finds broken links. It is taken after a lost probe, and periodically while clients
append. If it shows loss, *long* samples measure the loss rates. A healthy idle cluster takes none.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from itertools import product
from typing import NamedTuple

from corfu.core.link_meter import PEERS_MAX, PINGS_MAX, measurement_s
from corfu.messages import NO_FAULTS, MeasureLinks, NetworkFaults, ServerId, ServerLink
from corfu.sequencer.units.network_faults import (
    FAULT_KEPT_S,
    NetworkFaultDetector,
    PingResult,
    link_between,
    links_to_measure,
    machines_of,
    replica_server,
    unit_server,
)
from corfu.sequencer.units.tracker import known_units
from corfu.types import Address, Incarnation, UnitId

from .context import TermContext

_SHORT_PINGS = 4
_PAUSE_S = 0.5
"""Pause between samples while a fault is known or suspected."""

_IDLE_POLL_S = 1.0
_INTERVAL_S = 8.0
"""Time between periodic samples, and after a long sample that has found no outlier."""

_RETRANSMIT_S = 0.15
_GRACE_S = 0.6
"""How long a sample waits for a server beyond the duration of its measurement."""


class _Server(NamedTuple):
    address: Address
    incarnation: Incarnation
    listed_at: float


class NetworkMonitor:
    """Finds and reports broken links and lossy servers, for one leader term."""

    def __init__(self, context: TermContext, on_sample: Callable[[], None]) -> None:
        self._context = context
        self._on_sample = on_sample
        self._handler = context.core.network_handler
        self._servers: dict[ServerId, _Server] = {}
        self._unresponsive: set[ServerId] = set()
        """The servers that did not report in the last sample."""
        self._long_sample_at = -math.inf
        self.faults = self._handler.faults(context.now())
        """The current findings. At first, they are those of the previous leader."""
        self.shared_faults = self.faults
        """The findings that the last sample has sent to the other replicas."""
        self._detector = NetworkFaultDetector()
        self._detector.adopt(self.faults, context.now())

    def record_broken_link(self, one: UnitId, other: UnitId) -> None:
        """Record a link that a unit has reported as broken.

        Until they are measured, all links between the units of the two hosts count as broken, so
        that a spare behind the same link does not replace the evicted unit.
        """
        hosts = {unit.id: unit.address.host for unit in known_units(self._context.state)}
        sides = [[one], [other]]
        if hosts[one] != hosts[other]:
            sides = [[id_ for id_ in hosts if hosts[id_] == hosts[end]] for end in (one, other)]
        links = tuple(link_between(*map(unit_server, pair)) for pair in product(*sides))
        self._detector.adopt(NetworkFaults(links, ()), self._context.now())
        self._publish()

    async def run(self) -> None:
        """Take samples until cancelled."""
        context = self._context
        core = context.core
        lost_probes = core.tracker.lost_probes
        tail = None
        sampled_at = context.now()
        while True:
            self._update_servers()
            await context.driver.sleep_coalesced(_PAUSE_S if self._has_suspects else _IDLE_POLL_S)
            tail = core.recent_tail if tail is None else tail
            is_periodic = tail != core.recent_tail and context.now() - sampled_at >= _INTERVAL_S
            is_triggered = lost_probes != core.tracker.lost_probes and self._may_measure_loss
            if self._has_suspects or is_periodic or is_triggered:
                lost_probes = core.tracker.lost_probes
                tail = core.recent_tail
                await self._take_samples()
                sampled_at = context.now()

    @property
    def _has_suspects(self) -> bool:
        detector = self._detector
        # After the last fault has ended, one more sample tells the other replicas.
        is_shared = self.shared_faults != NO_FAULTS
        return bool(detector.suspect_links or detector.suspect_servers or is_shared)

    @property
    def _may_measure_loss(self) -> bool:
        return self._context.now() - self._long_sample_at >= _INTERVAL_S

    async def _take_samples(self) -> None:
        detector = self._detector
        if not detector.suspect_servers:
            await self._sample(_SHORT_PINGS)
        if detector.suspect_servers or (detector.saw_loss and self._may_measure_loss):
            await self._sample(PINGS_MAX)
            self._long_sample_at = self._context.now()

    def _update_servers(self) -> None:
        """List the servers to measure. An evicted unit stays while its links are in question."""
        context = self._context
        now = context.now()
        suspects = {
            end for each in self._detector.suspect_links for end in (each.first, each.second)
        }
        self._servers = {
            id_: server
            for id_, server in self._servers.items()
            if id_ in suspects or now - server.listed_at < FAULT_KEPT_S
        }
        listed = [
            (unit_server(unit.id), context.locate(unit).address, unit.incarnation)
            for unit in known_units(context.state)
        ] + [
            (replica_server(each.id), context.core.paxos.address_of(each), each.incarnation)
            for each in context.state.replicas
        ]
        for id_, address, incarnation in listed:
            if (numeric := context.driver.resolve(address)) is not None:
                self._servers[id_] = _Server(numeric, incarnation, now)

    async def _sample(self, pings: int) -> None:
        context = self._context
        self._update_servers()
        servers = self._servers
        faults = self.faults
        machines = machines_of({id_: server.address for id_, server in servers.items()})
        links = links_to_measure(machines, context.state.active.open_segment.chains)
        peers = self._assign([*self._detector.suspect_links, *links])
        requests = {
            id_: MeasureLinks(
                context.driver.new_request(),
                server.incarnation,
                tuple(servers[peer].address for peer in peers[id_]),
                pings,
                faults if id_.is_replica else NO_FAULTS,
            )
            for id_, server in servers.items()
        }
        reports = await self._collect(requests, measurement_s(pings) + _GRACE_S)
        self._unresponsive = servers.keys() - reports.keys()
        # An overloaded unit drops pings in its own socket, which is no fault of the network.
        stalled = set(map(unit_server, context.core.tracker.stalled_units(context.now())))
        results = [
            PingResult(id_, peer, answered)
            for id_, report in reports.items()
            for peer, answered in zip(peers[id_], report, strict=True)
            if stalled.isdisjoint((id_, peer))
        ]
        self._detector.add_sample(results, pings, machines, context.now())
        self.shared_faults = faults
        self._publish()
        self._on_sample()

    def _assign(self, links: list[ServerLink]) -> dict[ServerId, list[ServerId]]:
        """Return the peers that each server pings. One end of a link tests both directions."""
        peers: dict[ServerId, list[ServerId]] = {id_: [] for id_ in self._servers}
        for link in dict.fromkeys(links):
            if link.first in peers and link.second in peers:
                source, target = sorted(
                    (link.first, link.second),
                    key=lambda id_: (id_ in self._unresponsive, len(peers[id_])),
                )
                if len(peers[source]) < PEERS_MAX:
                    peers[source].append(target)
        return peers

    async def _collect(
        self, requests: dict[ServerId, MeasureLinks], timeout_s: float
    ) -> dict[ServerId, tuple[int, ...]]:
        """Send the requests, and return the results that arrive in time.

        This avoids `ask`, which would take the delayed replies for congestion and slow down seals.
        """
        driver = self._context.driver
        replies = self._handler.replies = {each.request: None for each in requests.values()}
        deadline = driver.now() + timeout_s
        missing = list(requests)
        while driver.now() < deadline:
            for id_ in missing:
                driver.send(self._servers[id_].address, requests[id_])
            await driver.sleep(_RETRANSMIT_S)
            missing = [id_ for id_ in missing if replies[requests[id_].request] is None]
            if not any(requests[id_].peers for id_ in missing):
                break
        return {
            id_: reply.answered
            for id_, request in requests.items()
            if (reply := replies[request.request]) and len(reply.answered) == len(request.peers)
        }

    def _publish(self) -> None:
        """Update `faults` and the counters, and log the changes."""
        context = self._context
        before = self.faults
        self.faults = self._detector.faults
        self._handler.record_faults(self.faults, context.now())
        for link in sorted({*self.faults.broken} - {*before.broken}):
            context.log(f"ALARM: the link between {link.first} and {link.second} is broken")
        for link in sorted({*before.broken} - {*self.faults.broken}):
            context.log(f"the link between {link.first} and {link.second} is no longer avoided")
        were_lossy = {each.server for each in before.lossy}
        for each in self.faults.lossy:
            if each.server not in were_lossy:
                context.log(
                    f"ALARM: {each.server} is degraded: it loses {each.loss_percent} % of its "
                    f"pings, and other servers {each.others_percent} %"
                )
        for server in sorted(were_lossy - {each.server for each in self.faults.lossy}):
            context.log(f"{server} is no longer degraded by packet loss")
