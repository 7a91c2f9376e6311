"""Admin actions that operators request through the console.

Every action has a plan that the page shows first. Each action uses the same functions as the
`corfu` command of the same name.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Annotated, Any, assert_never

from msgspec import Meta, Struct

from corfu.admin.goal_client import WATCH_TIMEOUT_S, set_goal, watch
from corfu.admin.scrub_client import scrub_text, start_scrub
from corfu.admin.sequencer_client import transfer_plan
from corfu.admin.waiting import Waiter
from corfu.client.revisions import PlanRevisions, planning
from corfu.cluster.addresses import parse_addresses
from corfu.cluster.goals import Goal, GoalKind, GoalStatus
from corfu.errors import CorfuError
from corfu.messages import StatusIs
from corfu.runtime.event_loop import cancel_and_wait
from corfu.text.display import timestamp_text
from corfu.tools.cli.common.common_options import CommonOptions
from corfu.tools.cli.common.connections import (
    connect_admin,
    new_goal,
    open_leader_client,
    transfer_leader,
)
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import TIMEOUT_S
from corfu.tools.cli.reports.goal_text import outcome_text, progress
from corfu.tools.cli.reports.scrub_result import ALL_INTACT, scrub_result
from corfu.tools.cli.reports.trim_text import (
    plan_sentence,
    prefix_sentence,
    reached_sentence,
    trim_warnings,
)
from corfu.types import OFFSET_MAX, Offset, ReplicaId

from .monitor import ClusterMonitor

_ACTIONS_MAX = 20
"""Number of recent actions that the page lists."""

_PLANS_MAX = 1024
_SCRUB_POLL_S = 0.5

Id = Annotated[int, Meta(ge=0, lt=1 << 32)]
GivenOffset = Annotated[int, Meta(ge=0, lt=OFFSET_MAX)]


class _ActionRequest(
    Struct, frozen=True, tag_field="do", tag=str.lower, forbid_unknown_fields=True
):
    """Base of the JSON requests from the page. The lowercased class name is the `do` value."""


class Drain(_ActionRequest, frozen=True):
    """Request to copy a unit's data to other units."""

    unit: Id


class Undrain(_ActionRequest, frozen=True):
    """Request to allow a drained unit to be used again."""

    unit: Id


class Replace(_ActionRequest, frozen=True):
    """Request to replace a unit with a spare."""

    unit: Id
    spare: Id


class Scrub(_ActionRequest, frozen=True):
    """Request to verify the data of one unit, or of all units if `unit` is None."""

    unit: Id | None = None


class TransferLeader(_ActionRequest, frozen=True, tag="transfer"):
    """Request to transfer leadership to a replica."""

    replica: Id


class Fill(_ActionRequest, frozen=True):
    """Request to fill a hole."""

    offset: GivenOffset


class Trim(_ActionRequest, frozen=True):
    """Request to delete all entries below an offset."""

    offset: GivenOffset


ActionRequest = Drain | Undrain | Replace | Scrub | TransferLeader | Fill | Trim


@dataclass(slots=True)
class Action:
    """A running or finished admin action, and its progress."""

    number: int
    description: str
    at: float
    """Unix time of the request."""
    message: str = "starting"
    outcome: str = ""
    """`done` or `failed`; empty while the action is in progress."""


class ActionRunner:
    """Plans and runs admin actions, and keeps a list of the recent ones."""

    def __init__(self, monitor: ClusterMonitor, report: Callable[[str], None]) -> None:
        """Act on the cluster of `monitor`. `report` receives lines for the console's log."""
        self._monitor = monitor
        self._write_log = report
        self._plans: dict[tuple[str, ActionRequest], PlanRevisions] = {}
        self._numbers = itertools.count(1)
        self._actions: deque[Action] = deque(maxlen=_ACTIONS_MAX)
        self._tasks: set[asyncio.Task[None]] = set()

    def as_json(self) -> list[dict[str, Any]]:
        """Return the recent actions as JSON values, newest first."""
        return [
            {
                "number": each.number,
                "what": each.description,
                "at": each.at,
                "said": each.message,
                "ended": each.outcome,
            }
            for each in reversed(self._actions)
        ]

    async def plan(self, request: ActionRequest, who: str) -> tuple[str, ...]:
        """Return the steps that an action would take, without changing anything.

        Raises:
            CommandError: The action is rejected, or the cluster does not respond.
            CorfuError: The log client failed for one of the same reasons.
        """
        revisions: PlanRevisions = {}
        with planning(revisions):
            steps = await self._steps(request)
        self._plans[who, request] = revisions
        if len(self._plans) > _PLANS_MAX:
            del self._plans[next(iter(self._plans))]
        return steps

    async def _steps(self, request: ActionRequest) -> tuple[str, ...]:
        match request:
            case Drain() | Undrain() | Replace():
                goal, undo = _goal(request)
                async with open_leader_client(CommonOptions(self._monitor.cluster)) as cluster:
                    plan = await set_goal(cluster, goal, TIMEOUT_S, dry_run=True, undo=undo)
                if not plan.accepted:
                    raise CommandError(f"refused: {plan.reason}", Status.NO)
                return plan.steps
            case Scrub():
                units = await self._units(request)
                names = ", ".join(map(str, units))
                return (
                    f"these units verify all their data while they keep serving: {names}",
                    "damaged entries are repaired from the other units of their chain",
                )
            case TransferLeader(replica):
                to = ReplicaId(replica)
                before, _ = await transfer_leader(
                    self._monitor.cluster, to, TIMEOUT_S, dry_run=True
                )
                if before == to:
                    raise CommandError(f"replica {to} leads already", Status.NO)
                return transfer_plan(before, to), "appends pause for one epoch change"
            case Fill(offset):
                tail = await (await self._monitor.log()).tail()
                if offset >= tail:
                    raise CommandError(f"offset {offset} is not below the tail, {tail}", Status.NO)
                return (
                    f"if offset {offset} is unwritten, it is permanently filled with junk",
                    "an existing entry is kept, and is completed on all units of its chain",
                )
            case Trim(offset):
                log = await self._monitor.log()
                prefix = await log.prefix(Offset(offset))
                if prefix.start == prefix.end:
                    raise CommandError(plan_sentence(prefix.start, prefix.end), Status.NO)
                return prefix_sentence(prefix), *await trim_warnings(log, prefix.end)
            case _:
                assert_never(request)

    def begin(self, request: ActionRequest, who: str) -> Action:
        """Start an action in the background, based on the last plan that `who` has seen."""
        action = Action(next(self._numbers), _name(request), time.time())
        self._actions.append(action)
        self._log(f"{who} asks for: {action.description}")
        with planning(self._plans.pop((who, request), {})):
            task = asyncio.create_task(self._run(request, action))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return action

    async def close(self) -> None:
        """Stop tracking the actions. The cluster continues with those already submitted."""
        await cancel_and_wait(*self._tasks)

    def _log(self, text: str) -> None:
        self._write_log(f"{timestamp_text(time.time())} {text}")

    async def _run(self, request: ActionRequest, action: Action) -> None:
        try:
            action.message = await self._execute(request, action)
            action.outcome = "done"
        except (CorfuError, CommandError) as error:
            action.message, action.outcome = str(error), "failed"
        except asyncio.CancelledError:
            self._log(f"{action.description}: the console ends, the cluster goes on with it")
            raise
        prefix = "failed: " if action.outcome == "failed" else ""
        self._log(f"{action.description}: {prefix}{action.message}")

    async def _execute(self, request: ActionRequest, action: Action) -> str:
        """Run an action and return its result message."""
        match request:
            case Drain() | Undrain() | Replace():
                return await self._pursue_goal(*_goal(request), action)
            case Scrub():
                return await self._scrub(await self._units(request), action)
            case TransferLeader(replica):
                to, cluster = ReplicaId(replica), self._monitor.cluster
                before, epoch = await transfer_leader(cluster, to, TIMEOUT_S, dry_run=False)
                return f"replica {to} leads, epoch {epoch}; the previous leader was {before}"
            case Fill(offset):
                state = await (await self._monitor.log()).fill(offset)
                return f"offset {offset} holds {state.name.lower()}"
            case Trim(offset):
                log = await self._monitor.log()
                show, now = partial(setattr, action, "message"), log.endpoint.now
                waiter = Waiter(now, now() + log.settings.timeout_s, renews=True, show=show)
                return reached_sentence(await log.trim_counting(Offset(offset), waiter))
            case _:
                assert_never(request)

    async def _pursue_goal(self, goal: Goal, undo: bool, action: Action) -> str:
        def report(status: StatusIs) -> None:
            action.message = progress(status)

        async with open_leader_client(CommonOptions(self._monitor.cluster)) as cluster:
            reply = await set_goal(cluster, goal, TIMEOUT_S, undo=undo)
            record = reply.record
            if not reply.accepted or record is None:
                raise CommandError(f"refused: {reply.reason}", Status.NO)
            if record.status is GoalStatus.ACTIVE and not undo:
                record = await watch(cluster, record.goal.id, report, WATCH_TIMEOUT_S)
        if record.status is GoalStatus.CANCELLED and not undo:
            raise CommandError(f"cancelled: {record.detail}", Status.NO)
        return outcome_text(record)

    async def _scrub(self, units: list[int], action: Action) -> str:
        replicas = parse_addresses(self._monitor.cluster)
        async with connect_admin(replicas) as client:
            trackers = await start_scrub(client, replicas, units, TIMEOUT_S)
            while left := [each for each in trackers if not each.is_finished]:
                action.message = ", ".join(map(scrub_text, trackers))
                await asyncio.sleep(_SCRUB_POLL_S)
                await asyncio.gather(*(each.poll(client) for each in left))
            result = await scrub_result(client, replicas, trackers)
        if result.status is not Status.OK:
            problems = *map(scrub_text, result.failed), *result.cluster_problems
            raise CommandError(f"damage remains: {', '.join(problems)}", Status.NO)
        return ALL_INTACT

    async def _units(self, request: Scrub) -> list[int]:
        known = [each.unit for each in (await self._monitor.snapshots())[-1].best.units]
        if request.unit is None:
            return sorted(known)
        if request.unit not in known:
            raise CommandError(f"the cluster has no unit {request.unit}", Status.NO)
        return [request.unit]


def _goal(request: Drain | Undrain | Replace) -> tuple[Goal, bool]:
    """Return the goal of a request, and whether the request cancels that goal."""
    match request:
        case Drain(unit):
            return new_goal(GoalKind.DRAIN_UNIT, unit), False
        case Undrain(unit):
            return new_goal(GoalKind.DRAIN_UNIT, unit), True
        case Replace(unit, spare):
            return new_goal(GoalKind.REPLACE_UNIT, unit, spare), False


def _name(request: ActionRequest) -> str:
    match request:
        case Drain(unit):
            return f"drain unit {unit}"
        case Undrain(unit):
            return f"use unit {unit} again"
        case Replace(unit, spare):
            return f"replace unit {unit} by {spare}"
        case Scrub(unit):
            return "scrub all units" if unit is None else f"scrub unit {unit}"
        case TransferLeader(replica):
            return f"have replica {replica} lead"
        case Fill(offset):
            return f"fill offset {offset}"
        case Trim(offset):
            return f"trim below {offset}"
        case _:
            assert_never(request)
