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
from typing import Annotated, Any, assert_never

from msgspec import Meta, Struct

from corfu.addresses import parse_addresses
from corfu.display import moment_text
from corfu.errors import CorfuError
from corfu.goals import Goal, GoalKind, GoalStatus
from corfu.messages import (
    StatusIs,
)
from corfu.tools.cli.admin_client import asking
from corfu.tools.cli.failure import CommandError, Status
from corfu.tools.cli.goal_client import set_goal, watch
from corfu.tools.cli.goal_text import outcome_text, progress
from corfu.tools.cli.goals import PATIENCE_S, Wishes, new_goal, opened
from corfu.tools.cli.options import TIMEOUT_S
from corfu.tools.cli.scrub import begin, scrub_text
from corfu.tools.cli.sequencer import have_lead, transfer_plan
from corfu.tools.cli.trim import plan_sentence, prefix_sentence, reached_sentence, trim_warnings
from corfu.types import OFFSET_MAX, Offset, ReplicaId

from .monitor import Watcher

_KEPT = 20
"""So many deeds are told of, the newest."""

_SCRUB_LOOK_S = 0.5

Id = Annotated[int, Meta(ge=0, lt=1 << 32)]
GivenOffset = Annotated[int, Meta(ge=0, lt=OFFSET_MAX)]


class _Wish(Struct, frozen=True, tag_field="do", tag=str.lower, forbid_unknown_fields=True):
    """What is asked for, as the page sends it."""


class Drain(_Wish, frozen=True):
    """Bring all that a unit holds to others."""

    unit: Id


class Undrain(_Wish, frozen=True):
    """Let a unit be used again."""

    unit: Id


class Replace(_Wish, frozen=True):
    """Put a spare in the place of a unit."""

    unit: Id
    spare: Id


class Scrub(_Wish, frozen=True):
    """Have a unit read and check all that it holds; without one: all units."""

    unit: Id | None = None


class Lead(_Wish, frozen=True, tag="transfer"):
    """Have another replica lead."""

    replica: Id


class Fill(_Wish, frozen=True):
    """Close a hole."""

    offset: GivenOffset


class Trim(_Wish, frozen=True):
    """Delete all entries below an offset."""

    offset: GivenOffset


Wish = Drain | Undrain | Replace | Scrub | Lead | Fill | Trim


@dataclass(slots=True)
class Deed:
    """One wish that is carried out, and how far it is."""

    number: int
    what: str
    at: float
    """When it was asked for, in seconds since 1970."""
    said: str = "begins"
    ended: str = ""
    """`done` or `failed`; "" as long as it is under way."""


class Deeds:
    """Plans and carries out what operators ask for, and remembers the last ones."""

    def __init__(self, watcher: Watcher, tell: Callable[[str], None]) -> None:
        """Work on the cluster of a watcher; `tell` is given a line for the log of the process."""
        self._watcher = watcher
        self._tell = tell
        self._numbers = itertools.count(1)
        self._deeds: deque[Deed] = deque(maxlen=_KEPT)
        self._tasks: set[asyncio.Task[None]] = set()

    def as_json(self) -> list[dict[str, Any]]:
        """Return the last deeds, newest first."""
        return [
            {name: getattr(each, name) for name in Deed.__slots__} for each in reversed(self._deeds)
        ]

    async def plan(self, wish: Wish) -> tuple[str, ...]:
        """Return, step by step, what would be done; changes nothing.

        Raises:
            CommandError: It is refused, or nobody answers.
            CorfuError: The same, said by the log itself.
        """
        match wish:
            case Drain() | Undrain() | Replace():
                goal, undo = _goal(wish)
                wishes = self._wishes(undo=undo)
                async with opened(wishes) as cluster:
                    plan = await set_goal(cluster, goal, TIMEOUT_S, dry_run=True, undo=undo)
                if not plan.accepted:
                    raise CommandError(f"refused: {plan.reason}", Status.NO)
                return plan.steps
            case Scrub():
                units = await self._units(wish)
                names = ", ".join(map(str, units))
                return (
                    f"these units read and check all that they hold, beside their work: {names}",
                    "what is damaged is healed from the other units of its chain",
                )
            case Lead(replica):
                to = ReplicaId(replica)
                before, _ = await have_lead(self._watcher.cluster, to, TIMEOUT_S, dry_run=True)
                if before == to:
                    raise CommandError(f"replica {to} leads already", Status.NO)
                return transfer_plan(before, to), "appends pause for one change of the epoch"
            case Fill(offset):
                tail = await (await self._watcher.log()).tail()
                if offset >= tail:
                    raise CommandError(f"offset {offset} is not below the tail, {tail}", Status.NO)
                return (
                    f"if nothing was written at offset {offset}, it never holds anything",
                    "an entry that is there stays, and is completed on all units of its chain",
                )
            case Trim(offset):
                log = await self._watcher.log()
                prefix = await log.prefix(Offset(offset))
                if prefix.start == prefix.end:
                    raise CommandError(plan_sentence(prefix.start, prefix.end), Status.NO)
                return prefix_sentence(prefix), *await trim_warnings(log, TIMEOUT_S)
            case _:
                assert_never(wish)

    def begin(self, wish: Wish, who: str) -> Deed:
        """Carry a wish out, without waiting for its end."""
        deed = Deed(next(self._numbers), _name(wish), time.time())
        self._deeds.append(deed)
        self._say(f"{who} asks for: {deed.what}")
        task = asyncio.create_task(self._carry_out(wish, deed))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return deed

    async def close(self) -> None:
        """Watch no more; what the cluster was asked for, it goes on with."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _say(self, text: str) -> None:
        self._tell(f"{moment_text(time.time())} {text}")

    async def _carry_out(self, wish: Wish, deed: Deed) -> None:
        try:
            deed.said = await self._do(wish, deed)
            deed.ended = "done"
        except (CorfuError, CommandError) as error:
            deed.said, deed.ended = str(error), "failed"
        except asyncio.CancelledError:
            self._say(f"{deed.what}: the console ends, the cluster goes on with it")
            raise
        self._say(f"{deed.what}: {'failed: ' if deed.ended == 'failed' else ''}{deed.said}")

    async def _do(self, wish: Wish, deed: Deed) -> str:
        """Do it; return how it ended."""
        match wish:
            case Drain() | Undrain() | Replace():
                return await self._reach(*_goal(wish), deed)
            case Scrub():
                return await self._scrub(await self._units(wish), deed)
            case Lead(replica):
                to, cluster = ReplicaId(replica), self._watcher.cluster
                before, epoch = await have_lead(cluster, to, TIMEOUT_S, dry_run=False)
                return f"replica {to} leads, epoch {epoch}; before it was {before}"
            case Fill(offset):
                state = await (await self._watcher.log()).fill(offset)
                return f"offset {offset} holds {state.name.lower()}"
            case Trim(offset):
                log = await self._watcher.log()
                return reached_sentence(await log.trim_counting(Offset(offset)))
            case _:
                assert_never(wish)

    async def _reach(self, goal: Goal, undo: bool, deed: Deed) -> str:
        def tell(status: StatusIs) -> None:
            deed.said = progress(status)

        async with opened(self._wishes(undo=undo)) as cluster:
            reply = await set_goal(cluster, goal, TIMEOUT_S, undo=undo)
            record = reply.record
            if not reply.accepted or record is None:
                raise CommandError(f"refused: {reply.reason}", Status.NO)
            if record.status is GoalStatus.ACTIVE and not undo:
                record = await watch(cluster, record.goal.id, tell, PATIENCE_S)
        if record.status is GoalStatus.CANCELLED and not undo:
            raise CommandError(f"called off: {record.detail}", Status.NO)
        return outcome_text(record)

    async def _scrub(self, units: list[int], deed: Deed) -> str:
        replicas = parse_addresses(self._watcher.cluster)
        async with asking(replicas) as asker:
            watches = await begin(asker, replicas, units, TIMEOUT_S)
            while left := [each for each in watches if not each.over(time.monotonic())]:
                deed.said = ", ".join(map(scrub_text, watches))
                await asyncio.sleep(_SCRUB_LOOK_S)
                await asyncio.gather(*(each.look(asker) for each in left))
        wrong = [scrub_text(each) for each in watches if each.silent or not each.sound]
        if wrong:
            raise CommandError(f"damage is left: {', '.join(wrong)}", Status.NO)
        return "all is sound"

    async def _units(self, wish: Scrub) -> list[int]:
        known = [each.unit for each in (await self._watcher.looks())[-1].health.best.units]
        if wish.unit is None:
            return sorted(known)
        if wish.unit not in known:
            raise CommandError(f"the cluster has no unit {wish.unit}", Status.NO)
        return [wish.unit]

    def _wishes(self, *, undo: bool) -> Wishes:
        return Wishes(self._watcher.cluster, TIMEOUT_S, False, undo, True, "json")


def _goal(wish: Drain | Undrain | Replace) -> tuple[Goal, bool]:
    """Return the goal that a wish states, or lifts."""
    match wish:
        case Drain(unit):
            return new_goal(GoalKind.DRAIN_UNIT, unit), False
        case Undrain(unit):
            return new_goal(GoalKind.DRAIN_UNIT, unit), True
        case Replace(unit, spare):
            return new_goal(GoalKind.REPLACE_UNIT, unit, spare), False


def _name(wish: Wish) -> str:
    match wish:
        case Drain(unit):
            return f"drain unit {unit}"
        case Undrain(unit):
            return f"use unit {unit} again"
        case Replace(unit, spare):
            return f"replace unit {unit} by {spare}"
        case Scrub(unit):
            return "scrub all units" if unit is None else f"scrub unit {unit}"
        case Lead(replica):
            return f"have replica {replica} lead"
        case Fill(offset):
            return f"fill offset {offset}"
        case Trim(offset):
            return f"trim below {offset}"
        case _:
            assert_never(wish)
