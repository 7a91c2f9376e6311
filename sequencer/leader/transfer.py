"""Transfer of the leadership to a replica with a better network (rule `best-connected-leads`)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from corfu.cluster.layout import Unit
from corfu.cluster.maintenance import attached_units
from corfu.messages import NetworkFaults, ReportReachedReplicas
from corfu.sequencer.units.network_faults import replica_server
from corfu.sequencer.units.tracker import known_units
from corfu.types import Incarnation, ReplicaId

from .context import TermContext

_POLL_S = 0.1

_REPORT_VALID_S = 15.0
"""An archiver reports the replicas that it reaches after each failed heartbeat: every 12 s."""


class LeadershipTransfer:
    """Hands over if this leader cannot reach running units or archivers, or loses packets."""

    def __init__(self, context: TermContext, faults: Callable[[], NetworkFaults]) -> None:
        """`faults` returns the findings that a successor would begin with."""
        self._context = context
        self._faults = faults
        self._wakeup = asyncio.Event()
        self._reports: dict[tuple[Incarnation, ReplicaId], float] = {}
        """When each archiver that cannot reach this leader has last reached each follower."""

    def record(self, report: ReportReachedReplicas) -> None:
        """Record that an archiver reaches a follower, but not this leader."""
        self._reports |= {(report.archiver, each): self._context.now() for each in report.replicas}
        self.wake()

    def wake(self) -> None:
        """Check again whether another replica should lead."""
        self._wakeup.set()

    async def run(self) -> None:
        """Ask a better replica to take over whenever there is one, until cancelled."""
        context = self._context
        logged = None
        while True:
            await self._wakeup.wait()
            self._wakeup.clear()
            while (choice := self._successor()) is not None:
                successor, reason = choice
                if choice != logged:
                    logged = choice
                    context.log(
                        f"the leadership is transferred to replica {successor}: {reason}; "
                        "check this machine's network"
                    )
                context.driver.run(context.core.hand_over(context.now(), successor))
                await context.driver.sleep(_POLL_S)

    def _successor(self) -> tuple[ReplicaId, str] | None:
        """Return a follower that is strictly better connected, and the reason; else None."""
        context = self._context
        core = context.core
        settings = context.settings
        now = context.now()
        own = core.identity.replica
        units = known_units(context.state)
        timeout_s = core.tracker.dead_timeout_s(now) / 2
        partitioned = [u for u in units if core.tracker.partitioned_s(u, now) >= timeout_s]
        self._reports = {k: at for k, at in self._reports.items() if now - at < _REPORT_VALID_S}
        if not (partitioned or self._is_lossy(own) or self._reports):
            return None
        running = [u for u in units if u in partitioned or not core.tracker.is_missing(u)]
        costs = {
            each.id: self._cost(each.id, core.tracker.missed_by(each.id, running, now))
            for each in context.state.replicas
            if each.id != own and core.paxos.is_followed_by(each.id, now, settings.election_s_max)
        }
        best = min(costs, key=costs.__getitem__, default=None)
        if best is None or costs[best] >= self._cost(own, partitioned):
            return None
        if partitioned:
            return best, f"this one cannot reach the units {[unit.id for unit in partitioned]}"
        if self._is_lossy(own):
            return best, "this one loses packets"
        return best, "this one cannot reach the archivers"

    def _is_lossy(self, replica: ReplicaId) -> bool:
        lossy = (each.server for each in self._faults().lossy)
        return self._context.settings.replace_slow_units and replica_server(replica) in lossy

    def _cost(self, replica: ReplicaId, missed: list[Unit]) -> tuple[int, bool, int, int]:
        """Return a sort key: unreachable units of chains, packet loss, all such units, archivers.

        Archivers come last, because a successor does not learn which ones this replica misses.
        """
        # The followers of an idle leader report no views, so add what the samples have found.
        unreachable = {int(unit.id) for unit in missed} | {
            link.first.id
            for link in self._faults().broken
            if link.second == replica_server(replica) and not link.first.is_replica
        }
        members = {unit.id for unit in attached_units(self._context.state.active)}
        archivers = len(self._missed_archivers(replica))
        return len(unreachable & members), self._is_lossy(replica), len(unreachable), archivers

    def _missed_archivers(self, replica: ReplicaId) -> set[Incarnation]:
        """Return the running archivers that are not known to reach a replica."""
        core, missed = self._context.core, {id_ for id_, _ in self._reports}
        if replica != core.identity.replica:
            missed |= {each.id for each in core.archive_handler.archivers(self._context.now())}
        return {id_ for id_ in missed if (id_, replica) not in self._reports}
