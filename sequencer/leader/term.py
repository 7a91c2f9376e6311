"""The leader's main loop: create an epoch, serve it, and reconfigure when needed.

Asynchronous, using only the ports. The process starts `LeaderTerm.run` when this replica wins an
election, and cancels it when the replica is deposed.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Coroutine, Mapping
from typing import Any

from corfu.cluster.goals import GoalKind
from corfu.cluster.layout import Layout, Unit
from corfu.cluster.maintenance import attached_units
from corfu.cluster.retirement import moving_units
from corfu.messages import (
    AnnounceStop,
    AwaitDeletion,
    CheckPartitionDeletion,
    DeleteGatewayStream,
    DeleteStream,
    GetMaintenance,
    GetRetention,
    Message,
    ReportReachedReplicas,
    RunPartitionDeletion,
    Sealed,
    SetGatewayPolicy,
    SetGoal,
    SetMaintenance,
    SetRetention,
    SetStreamPolicy,
    Trim,
)
from corfu.runtime.event_loop import wait_until_set
from corfu.sequencer.events import (
    GroupScanRequested,
    MaintenanceChanged,
    SkipRequested,
    StateChanged,
    TermEvent,
    UnitsChanged,
    UpgradeRequested,
)
from corfu.sequencer.state.machine import (
    active_goals,
)
from corfu.sequencer.state.model import ProposeLayout
from corfu.sequencer.state.unsealed import units_to_seal, unsealed_units
from corfu.sequencer.units.planner import (
    RebuildTask,
    UnitSurvey,
    changes,
    planned_chains,
    rebuild_targets,
    rebuilds,
)
from corfu.sequencer.units.tracker import ProbeReply, UnitKey
from corfu.types import UnitId

from .archive import ArchiveManager
from .context import RetryBackoff, TermContext
from .credentials import KeyDistributor
from .failure_detector import FailureDetector
from .features import enable_newest_features
from .full_cluster import FullClusterMonitor
from .goals import GoalHandler
from .group_scanner import GroupScanner
from .held_offsets import sample_held_offsets
from .maintenance import maintenance_step
from .maintenance_requests import MaintenanceRequests
from .network_monitor import NetworkMonitor
from .placement import PlacementRepair
from .rebuild import Rebuilder
from .reconfiguration import Reconfigurator, install
from .repair import DoubtResolver
from .retained import RetainedTracker
from .retention import RetentionManager
from .retirement import retirement_step
from .slow_disks import SlowDiskMonitor
from .space_monitor import SpaceMonitor
from .transfer import LeadershipTransfer
from .trim import OffsetCloser, TrimOperation, heads_of

INSTALL_S = 0.3
"""How long a new epoch waits for its layout to be installed before it grants tokens anyway."""

_INSTALL_GRACE_S = 1.0
_WATCHES_PER_PROBE = 2
_IDLE_POLL_S = 2.0
"""How often an idle leader re-plans, since some layout changes become due with time alone."""

_STEP_GAP_S = 0.15
"""Minimum age of an epoch before a step of a maintenance, so that no append waits for two."""


class EpochRunner:
    """Serves one active epoch until a new one is needed.

    It installs the layout, starts granting tokens, closes old offsets, resolves doubt, runs
    rebuilds and monitors the units.
    """

    def __init__(
        self,
        context: TermContext,
        layout: Layout,
        sealed: Mapping[UnitId, Sealed],
        reconfigurator: Reconfigurator,
        goals: GoalHandler,
        wakeup: asyncio.Event,
        *,
        has_archive: bool,
    ) -> None:
        """`has_archive` says whether the archive was on before any unit was sealed."""
        self._has_archive = has_archive
        self._context = context
        self._reconfigurator = reconfigurator
        self._goals = goals
        self._wakeup = wakeup
        self.layout = layout
        self._sealed = sealed
        self._sessions = {id_: answer.session for id_, answer in sealed.items()}
        self._unsealed = unsealed_units(context.state)
        # Rule `unsealed-returns-in-new-epoch`: only an activation compares the seal replies.
        self._units = tuple(unit for unit in layout.units if unit.id not in self._unsealed)
        self.closer = OffsetCloser(context, layout, self._unsealed)
        self._begun_at = context.now()
        self._is_step_due = False
        self._installed_at: dict[UnitKey, float] = {}
        self._resolved_at: dict[UnitId, float] = {}
        self._doubted_at: dict[UnitId, float] = {}
        self._tasks: list[asyncio.Task[None]] = []
        self._rebuilder: asyncio.Task[None] | None = None
        self._read_only: set[UnitId] = set()
        """The units that have been in a read-only chain during this epoch."""

    async def run(self) -> str:
        """Serve the epoch, and return the reason why a new one is needed."""
        context = self._context
        try:
            installs = [
                self._start(self._install(unit), f"install {unit.id}") for unit in self._units
            ]
            await self._wait_for_installs(installs)
            context.driver.run(context.core.begin_granting(context.now()))
            self._start(self.closer.run(), "close")
            self._start(self.closer.watch(), "look what to close")
            self._restart_rebuilds()
            for number, chain in enumerate(self.layout.open_segment.chains):
                if chain:
                    self._start(sample_held_offsets(context, self.layout, number), "held offsets")
            heads = heads_of(self.layout)
            for unit in self._units:
                if unit.id in heads:
                    self._start(self._resolve_doubt(unit), f"resolve doubt {unit.id}")
            return await self._watch()
        finally:
            for task in self._tasks:
                task.cancel()

    @property
    def uses_archive(self) -> bool:
        """Whether every unit of a chain answers Reads below its trim mark with a stop entry."""
        keys = ((unit.id, unit.incarnation) for unit in attached_units(self.layout))
        return self._has_archive and all(key in self._installed_at for key in keys)

    def _restart_rebuilds(self) -> None:
        if self._rebuilder is not None:
            self._rebuilder.cancel()
            self._tasks.remove(self._rebuilder)
        rebuilder = Rebuilder(
            self._context, self.layout, self._reconfigurator.space, self._is_rebuild_paused
        )
        self._rebuilder = self._start(rebuilder.run(), "rebuild")

    def _update_targets(self, survey: UnitSurvey) -> None:
        """Follow the plan for the read-only chains, which can change within an epoch."""
        state, report = self._context.state, self._context.core.capacity
        targets = rebuild_targets(state, survey)
        if targets != report.targets(state):
            report.record_targets(state.active.epoch, targets)
            opened = self.layout.open_segment.chains
            self._read_only.update(*(chain for chain in targets if chain not in opened))
            self._restart_rebuilds()
        elif moving_units(state.goals) and self._rebuilder is not None and self._rebuilder.done():
            # The move of a chain that is already retired begins without a new epoch.
            tasks = rebuilds(state, targets)
            if any(task.reached < task.end for task in tasks):
                self._restart_rebuilds()

    def _space_step(self, survey: UnitSurvey, proposal: ProposeLayout) -> str | None:
        """Describe the chains that become read-only or return in a changed layout, if any."""
        before = {id_ for chain in self.layout.open_segment.chains for id_ in chain}
        after = {id_ for chain in proposal.open_chains for id_ in chain}
        kept = {
            id_ for chain in planned_chains(self._context.state, survey).newest for id_ in chain
        }
        if leaving := sorted(before & kept - after):
            return f"the chains of units {leaving} become read-only"
        if returning := sorted(after & self._read_only):
            return f"the chains of units {returning} have room again"
        return None

    def _is_handing_over(self) -> bool:
        return bool(self._reconfigurator.maintenance.leaving)

    def _is_rebuild_paused(self, task: RebuildTask) -> bool:
        # During a hand-over, a substitute looks like a replacement.
        return (
            self._is_handing_over()
            or self._reconfigurator.retained.refresh()
            or self._reconfigurator.return_grace.delays(task)
            or self._reconfigurator.space.delays(task)
        )

    def _start(self, coroutine: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        task = self._context.spawn(coroutine, name)
        self._tasks.append(task)
        return task

    async def _wait_for_installs(self, installs: list[asyncio.Task[None]]) -> None:
        needed = {u.id for u in units_to_seal(self._context.state, self.layout, frozenset())}
        chosen = [
            task for unit, task in zip(self._units, installs, strict=True)
            if unit.id in needed
        ]  # fmt: skip
        if chosen:
            await asyncio.wait(chosen, timeout=INSTALL_S)

    async def _install(self, unit: Unit) -> None:
        """Install the layout at a unit, retrying forever. An unsealed unit is sealed first."""
        context = self._context
        backoff = RetryBackoff(context)
        sealed = unit.id in self._sealed
        while True:
            if not sealed and await self._reconfigurator.may_seal(unit):
                answer = await self._reconfigurator.seal(unit, self.layout.epoch)
                if isinstance(answer, Sealed):
                    sealed = True
                    # Keep the first session: a later process of the unit must not serve this epoch.
                    self._sessions.setdefault(unit.id, answer.session)
            # Install only after the sealed session is known, or a restart would go unnoticed.
            if sealed and await install(context, unit, self.layout):
                self._installed_at[(unit.id, unit.incarnation)] = context.now()
                return
            sealed = False
            await backoff.wait()

    async def _resolve_doubt(self, unit: Unit) -> None:
        """Resolve a head's doubt, if it has any."""
        answer = self._sealed.get(unit.id)
        doubtful = answer is not None and (
            answer.doubt or any(block.named for block in answer.blocks)
        )
        last_reply = self._context.core.tracker.last_reply(unit)
        if doubtful or (last_reply is not None and last_reply.probed.doubt):
            resolver = DoubtResolver(
                self._context, self.layout, unit, self._sealed, self._reconfigurator.retained
            )
            if not await resolver.run():
                # A later epoch would find out nothing more, so wait for an operator.
                self._context.log(f"ALARM: unit {unit.id} has damage that no unit can repair")
                return
        self._resolved_at[unit.id] = self._context.now()

    async def _watch(self) -> str:
        """Monitor goals and units until a new epoch is needed, and return the reason."""
        context = self._context
        attached = attached_units(self.layout)
        while True:
            await self._goals.advance()
            self._wakeup.clear()
            if context.core.directory.has_archive and not self._has_archive:
                return "the archive is on"
            if self._reconfigurator.is_skip_due:
                return "a promotion skips offsets"
            for unit in (u for u in self._units if u in attached or u.id in self._read_only):
                reason = self._needs_epoch(unit)
                if reason is not None:
                    return reason
            reason = self._needs_other_chains()
            if reason is not None:
                return reason
            busy = context.core.tracker.has_suspects or bool(active_goals(context.state, *GoalKind))
            busy = busy or self._is_step_due or self._is_handing_over()
            pause_s = context.settings.probe_s / _WATCHES_PER_PROBE if busy else _IDLE_POLL_S
            await wait_until_set(self._wakeup, pause_s)

    def _needs_other_chains(self) -> str | None:
        """Return why the chains should change now; None if they should not, or not yet."""
        context = self._context
        survey, proposal = self._reconfigurator.plan()
        self._update_targets(survey)
        if back := sorted((self._unsealed & survey.answering) - survey.down):
            return f"units {back} answer again"
        if not changes(context.state, proposal):
            return None
        if (move := self._reconfigurator.due_move) is not None:
            return f"placement repair: {', '.join(map(str, move))}"
        stood = {id_ for s in self.layout.segments for chain in s.chains for id_ in chain}
        remaining = {id_ for s in proposal.chains_below for chain in s for id_ in chain}
        opened = {id_ for chain in self.layout.open_segment.chains for id_ in chain}
        gone = sorted(survey.drop & (stood - remaining | opened))
        if gone:
            return f"units {gone} are dead"
        if proposal.abandoned:
            return f"units {list(proposal.abandoned)} are abandoned"
        if down := sorted(survey.down & opened):
            return f"the chains of units {down} are down"
        if step := retirement_step(context.state, proposal) or self._space_step(survey, proposal):
            return step
        if not survey.leaving and self._reconfigurator.retained.refresh():
            # The place of a returning unit depends on what it retains.
            return None
        step = maintenance_step(context.state, survey, proposal)
        self._is_step_due = step is not None
        if step is not None and context.now() - self._begun_at >= _STEP_GAP_S:
            return step
        # While appends are refused, waiting gains nothing.
        refused = not self.layout.open_segment.chains and proposal.open_chains
        if refused or context.now() - self._begun_at >= context.settings.change_gap_s:
            return "units can join, or chains be merged"
        return None

    def _needs_epoch(self, unit: Unit) -> str | None:
        last_reply = self._context.core.tracker.last_reply(unit)
        if last_reply is None:
            return None
        if self._reconfigurator.has_moved(unit):
            return f"unit {unit.id} is at another address"
        # A probe sent before the install reports the restart that caused this epoch.
        installed_at = self._installed_at.get((unit.id, unit.incarnation))
        since = self._begun_at + _INSTALL_GRACE_S if installed_at is None else installed_at
        if last_reply.probed.restarted and last_reply.asked_at >= since:
            return f"unit {unit.id} has restarted"
        # A unit restored from a folder that predates every epoch reports no restart, so compare
        # sessions too.
        if self._sessions.get(unit.id, last_reply.probed.session) != last_reply.probed.session:
            return f"unit {unit.id} has restarted"
        return self._persistent_doubt(unit, last_reply)

    def _persistent_doubt(self, unit: Unit, last_reply: ProbeReply) -> str | None:
        """Return why a head's new damage needs an epoch; None if there is none, or not yet."""
        resolved_at = self._resolved_at.get(unit.id)
        if resolved_at is None or not last_reply.probed.doubt or last_reply.asked_at < resolved_at:
            self._doubted_at.pop(unit.id, None)
            return None
        # Give the head time: if it can identify the damaged entries, it copies them without a new
        # epoch.
        since = self._doubted_at.setdefault(unit.id, last_reply.asked_at)
        if last_reply.asked_at - since < self._context.settings.mend_s:
            return None
        return f"unit {unit.id} is in doubt"


class LeaderTerm:
    """The work of a replica while it is the leader: epochs, trims, goals and retention."""

    def __init__(self, context: TermContext, keys: KeyDistributor) -> None:
        self._context = context
        self._keys = keys
        self._wakeup = asyncio.Event()
        self._plan_inputs = self._current_plan_inputs()
        self._runner: EpochRunner | None = None
        placement = PlacementRepair(context, self._wakeup.set)
        archive = self._archive = ArchiveManager(context, self._wake_retention)
        self._retention_manager = RetentionManager(context, archive.activator)
        archive.members.unit_locations = lambda: placement.tracker.locations.values()
        archive.may_evict = self._may_evict
        self._network = NetworkMonitor(context, self._on_network_sample)
        self._transfer = LeadershipTransfer(context, lambda: self._network.shared_faults)
        detector = FailureDetector(context, keys.may_join, self._network)
        self._retained = RetainedTracker(context, self._wakeup.set)
        self._space = SpaceMonitor(context, placement.tracker, self._wakeup.set)
        self._reconfigurator = Reconfigurator(
            context, detector, placement, self._retained, self._space
        )
        self._goals = GoalHandler(context, self._reconfigurator.survey, keys)
        self._maintenance = MaintenanceRequests(
            context, self._reconfigurator.maintenance, self._reconfigurator.survey
        )
        self._group_scanner = GroupScanner(context)
        self._upgrade: asyncio.Task[None] | None = None
        self._outage_chains: frozenset[int] = frozenset()
        """The chains that were last logged as accepting no appends."""

    async def run(self) -> None:
        """Create and serve one epoch after another, until cancelled."""
        context = self._context
        reconfigurator = self._reconfigurator
        backoffs: dict[str, tuple[RetryBackoff, float]] = {}
        reason = "a new leader"
        self._maintenance.share_windows()
        monitors = (
            context.spawn(SlowDiskMonitor(context, reconfigurator.survey).run(), "slow disks"),
            context.spawn(self._network.run(), "network"),
            context.spawn(self._space.run(), "disk space"),
            context.spawn(FullClusterMonitor(context, self._space).run(), "full cluster"),
            context.spawn(self._transfer.run(), "leadership transfer"),
        )
        try:
            while True:
                has_archive = context.core.directory.has_archive
                sealed = await reconfigurator.create_epoch(reason)
                self._runner = EpochRunner(
                    context,
                    context.state.active,
                    sealed,
                    reconfigurator,
                    self._goals,
                    self._wakeup,
                    has_archive=has_archive,
                )
                reason = await self._runner.run()
                if context.state.active.epoch and reconfigurator.has_droppable_unit():
                    # No backoff: the dead unit already blocks appends, and each unit can be dropped
                    # only once.
                    continue
                # Back off per reason, with no delay the first time. A crash-looping unit then
                # cannot stall clients continuously, while a rolling restart is not slowed down.
                backoff, last = backoffs.get(reason, (RetryBackoff(context, eager=True), -math.inf))
                if context.now() - last >= context.settings.stable_s:
                    backoff.reset()
                backoffs[reason] = (backoff, context.now())
                await backoff.wait()
        finally:
            for task in monitors:
                task.cancel()

    def end(self) -> None:
        """Stop the tasks that must not outlive the term, even if `run` never started."""
        self._retention_manager.close()
        self._archive.close()
        self._maintenance.close()
        self._retained.close()
        self._group_scanner.close()
        if self._upgrade is not None:
            self._upgrade.cancel()
        self._context.core.placement_bytes_needed = {}

    def handle_event(self, event: TermEvent) -> None:
        """Handle an event from the replica core."""
        match event:
            case UnitsChanged():
                self._keys.distribute_rules()
                self._log_outage()
                self._transfer.wake()
                self._wakeup.set()
            case StateChanged():
                self._keys.distribute_rules()
                self._retention_manager.start_if_ready()
                self._archive.on_state_changed()
                self._group_scanner.start_if_needed()
                plan_inputs = self._current_plan_inputs()
                if plan_inputs != self._plan_inputs:
                    # The next layout depends on these, so plan again.
                    self._plan_inputs = plan_inputs
                    self._wakeup.set()
            case MaintenanceChanged():
                self._maintenance.share_windows()
                self._wakeup.set()
            case UpgradeRequested():
                self._begin_upgrade()
            case SkipRequested(until):
                self._reconfigurator.skip_until = max(self._reconfigurator.skip_until, until)
                self._wakeup.set()
            case GroupScanRequested(groups, tail):
                self._group_scanner.scan_for_report(groups, tail)
            case ReportReachedReplicas():
                self._transfer.record(event)

    async def answer(self, request: Message) -> Message:
        """Return the reply to a request that the core has passed on. Raises RejectedError."""
        match request:
            case Trim():
                trim = TrimOperation(self._context, self._closer, self._archive.activator)
                return await trim.run(request)
            case DeleteStream() | DeleteGatewayStream():
                return await self._archive.deletions.delete(request)
            case SetStreamPolicy(change=change) | SetGatewayPolicy(change=change) if (
                change.start or change.hides
            ):
                return await self._archive.deletions.delete(request)
            case CheckPartitionDeletion():
                return await self._archive.deletions.check_partitions(request)
            case RunPartitionDeletion():
                return await self._archive.deletions.run_partitions(request)
            case AwaitDeletion():
                return await self._archive.deletions.wait(request)
            case SetGoal():
                return await self._goals.answer(request)
            case AnnounceStop() | SetMaintenance() | GetMaintenance():
                self._wakeup.set()
                return self._maintenance.answer(request)
            case GetRetention() | SetRetention():
                return await self._retention_manager.answer(request)
            case _:
                return await self._archive.answer(request)

    def _begin_upgrade(self) -> None:
        if self._upgrade is None or self._upgrade.done():
            self._upgrade = self._context.spawn(enable_newest_features(self._context), "upgrade")

    def _wake_retention(self) -> None:
        self._retention_manager.wake()

    def _on_network_sample(self) -> None:
        self._transfer.wake()
        self._wakeup.set()

    def _may_evict(self) -> bool:
        runner = self._runner
        is_current = runner is not None and runner.layout is self._context.state.active
        return is_current and runner is not None and runner.uses_archive

    def _log_outage(self) -> None:
        outage = self._context.core.outage
        if outage.chains == self._outage_chains:
            return
        self._outage_chains = outage.chains
        if outage.chains:
            self._context.log(
                f"ALARM: the units {list(outage.missing)} do not answer: "
                f"{len(outage.chains)} of {outage.chain_count} chains take no appends"
            )
        elif not unsealed_units(self._context.state) and self._has_each_chain_a_responsive_unit():
            self._context.log("all chains take appends again")

    def _has_each_chain_a_responsive_unit(self) -> bool:
        """An outage also ends if followers restart, and cannot yet confirm that a unit is dead."""
        layout, is_responsive = self._context.state.active, self._context.is_responsive
        chains = layout.open_segment.chains
        return all(any(is_responsive(layout.unit(id_)) for id_ in chain) for chain in chains)

    def _current_plan_inputs(self) -> tuple[object, ...]:
        state, has_archive = self._context.state, self._context.core.directory.has_archive
        return state.registered, state.rebuilt, state.goals, state.drained, has_archive

    def _closer(self) -> OffsetCloser | None:
        return None if self._runner is None else self._runner.closer
