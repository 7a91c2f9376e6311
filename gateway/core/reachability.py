"""Probes the storage units, the archivers and the other gateways' listeners.

A gateway only reports the results in its heartbeats. The leader compares the reports, and decides
which gateways get hash slots: rule `most-capable-lead`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from itertools import count

from corfu.client.log_client import LogClient
from corfu.errors import CorfuError, UnavailableError
from corfu.messages import NO_MEMBER, Inspect, PeerListener, Reachability, ServiceUpdated
from corfu.ports import UnansweredError, answers_probe
from corfu.types import Address, Offset

from .membership import GatewayMembership
from .tasks import LOG

_INTERVAL_S = 3.0
"""The interval between rounds of probes while all succeed."""

_PROBE_S = 1.0
"""The timeout of a probe, and the interval between rounds after one has failed."""

_ROUNDS_PER_FULL_ROUND = 2
"""The other rounds probe only the units and what has just failed, which saves CPU time."""

_FAILURES_MIN = 4
"""Consecutive failed probes before a report. By then the leader has replaced a dead unit."""

_ARCHIVER_FAILURES_MIN = 9
"""The same for archivers. By then the leader's replies no longer list a dead one."""


class _Prober:
    """Counts the consecutive failed probes of each target of one kind.

    It counts probes and not time, so a stall of this process is not mistaken for a failure.
    """

    def __init__(
        self, answers: Callable[[Address], Awaitable[bool | None]], failures_min: int
    ) -> None:
        """`answers` returns None for a probe that proves nothing."""
        self._answers, self._failures_min = answers, failures_min
        self.failures: dict[Address, int] = {}
        self.reached: set[Address] = set()

    async def probe(self, addresses: Iterable[Address]) -> None:
        """Probe these addresses, and forget all others."""
        wanted = sorted(set(addresses))
        answers = [*zip(wanted, await asyncio.gather(*map(self._answers, wanted)), strict=True)]
        self.failures = {e: self.failures.get(e, 0) + 1 for e, ok in answers if ok is False}
        self.reached = {each for each, ok in answers if ok}

    @property
    def unreachable(self) -> list[Address]:
        return [each for each, failures in self.failures.items() if failures >= self._failures_min]

    @property
    def is_undecided(self) -> bool:
        return len(self.unreachable) < len(self.failures)


class ReachabilityMonitor:
    """Finds out which servers a gateway reaches.

    Attributes:
        probe_listener: Tries a TCP connection, as `probe_tcp` does. The process sets it.
        reaches_units: False from several failed rounds until one succeeds.
        is_excluded: Whether the leader prefers more capable gateways to this one.
    """

    def __init__(self, log: LogClient, membership: GatewayMembership | None = None) -> None:
        """A Kinesis gateway has no `membership`."""
        self.probe_listener: Callable[[Address], Awaitable[str | None]] | None = None
        self.is_excluded = False
        self.reaches_units = self._reaches_archivers = True
        self._log, self._membership = log, membership
        self._is_running = self._has_probed_peers = False
        self._archiver_addresses: tuple[Address, ...] = ()
        self._peers: tuple[PeerListener, ...] = ()
        self._units = _Prober(self._unit_answers, _FAILURES_MIN)
        self._archivers = _Prober(self._archiver_answers, _ARCHIVER_FAILURES_MIN)
        self._listeners = _Prober(self._listener_answers, _FAILURES_MIN)

    @property
    def report(self) -> Reachability | None:
        """The results for the next heartbeat; None while the gateway wants no slots."""
        if not self._is_running:
            return None
        silent, reached = self._listeners.unreachable, self._listeners.reached
        indexes = {each.index for each in self._peers if each.address in reached}
        return Reachability(
            NO_MEMBER if self._membership is None else self._membership.member,
            self.reaches_units,
            self._reaches_archivers,
            tuple(each for each in self._peers if each.address in silent),
            tuple(sorted(indexes)) if self._has_probed_peers else None,
            self.is_excluded,
        )

    def on_reply(self, reply: ServiceUpdated) -> None:
        """Learn the leader's decision, and what to probe."""
        if (advice := reply.advice) is None:
            return
        if advice.is_excluded and not self.is_excluded:
            LOG.warning("the leader prefers more capable gateways to this one: see corfu status")
        self.is_excluded, self._archiver_addresses = advice.is_excluded, advice.archivers
        # A new process at the same address must not inherit the failures of the previous one.
        for each in set(advice.peers).difference(self._peers):
            self._listeners.failures.pop(each.address, None)
        self._peers = advice.peers

    async def run(self, replay_backlog: Callable[[], Awaitable[None]] | None = None) -> None:
        """Probe until cancelled. A withdrawn gateway awaits `replay_backlog` before it recovers."""
        endpoint, self._is_running = self._log.endpoint, True
        try:
            for number in count(1):
                began, is_full = endpoint.now(), number % _ROUNDS_PER_FULL_ROUND == 0
                work = [self._check_units(replay_backlog)]
                if is_full or self._archivers.failures:
                    work.append(self._check_archivers())
                if is_full or self._listeners.is_undecided:
                    work.append(self._check_listeners())
                await (asyncio.gather(*work) if len(work) > 1 else work[0])
                is_undecided = self._archivers.is_undecided or self._listeners.is_undecided
                interval_s = _PROBE_S if is_undecided or self._units.failures else _INTERVAL_S
                await endpoint.sleep(max(0.0, began + interval_s - endpoint.now()))
        finally:
            self._is_running = False

    async def _check_units(self, replay_backlog: Callable[[], Awaitable[None]] | None) -> None:
        """Probe the heads and the tail units of the current chains."""
        cluster, membership = self._log.internals.backend.cluster, self._membership
        chains = cluster.layout.open_segment.chains
        ends = (id_ for chain in chains for id_ in chain[:1] + chain[-1:])
        await self._units.probe(cluster.layout.unit(id_).address for id_ in ends)
        if self._units.failures:
            # The leader may have replaced these units.
            await cluster.refresh()
        if self.reaches_units and (silent := self._units.unreachable):
            LOG.warning("cannot reach the storage units at %s", ", ".join(map(str, silent)))
            self.reaches_units = False
        elif not (self.reaches_units or self._units.failures):
            if replay_backlog is not None and membership is not None and membership.is_withdrawn:
                await replay_backlog()
            LOG.info("the storage units answer again")
            self.reaches_units = True
        if membership is not None:
            membership.is_cut_off = not self.reaches_units

    async def _check_archivers(self) -> None:
        """Probe all live archivers. One is enough, because each answers any read."""
        addresses, prober = set(self._archiver_addresses), self._archivers
        await prober.probe(addresses)
        if prober.reached or not addresses:
            self._reaches_archivers, prober.failures = True, {}
        elif self._reaches_archivers and not prober.is_undecided:
            LOG.warning("cannot reach the archivers at %s", ", ".join(map(str, prober.failures)))
            self._reaches_archivers = False

    async def _check_listeners(self) -> None:
        addresses = [each.address for each in self._peers]
        await self._listeners.probe(addresses)
        self._has_probed_peers |= bool(addresses) and not self._listeners.is_undecided

    async def _unit_answers(self, address: Address) -> bool:
        endpoint = self._log.endpoint
        # Units of every version answer `Inspect`, in any epoch and even with a full disk.
        message = Inspect(endpoint.new_request(), Offset(0), Offset(1))
        try:
            await endpoint.ask(address, message, _PROBE_S)
        except (UnansweredError, CorfuError):
            return False
        return True

    async def _archiver_answers(self, address: Address) -> bool:
        return await answers_probe(self._log.endpoint, address, _PROBE_S)

    async def _listener_answers(self, address: Address) -> bool | None:
        """An unknown host proves nothing, since the name may be meant for another network."""
        error = None if self.probe_listener is None else await self.probe_listener(address)
        return None if error is None else not error


async def replay_backlog(
    catch_up: Callable[[], Awaitable[None]], replayed: Callable[[], int]
) -> None:
    """Catch up for as long as that makes progress, since new slots are unavailable until then."""
    before = -1
    while before != (before := replayed()):
        with suppress(UnavailableError):
            await catch_up()
            return
