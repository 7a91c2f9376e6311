"""The console as a client of its cluster: it watches it, and makes the changes operators ask for.

It looks once a second, while somebody asks. Every change shows its plan first.
It uses the same functions as the command of that name.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, assert_never

from msgspec import Meta, Struct

import corfu
from corfu.addresses import parse_addresses
from corfu.client.log_client import LogClient
from corfu.errors import CorfuError
from corfu.health import moment_text
from corfu.keys import AccessKey, Role
from corfu.layout import Goal, GoalKind, GoalStatus
from corfu.messages import (
    GroupsAre,
    GroupSummary,
    KeysAre,
    ListGroups,
    ListKeys,
    ListStreams,
    StatusIs,
    StreamsAre,
    is_internal,
)
from corfu.tools.cli.connection import KEYS_S, SERVER_S, STATUS_TIMEOUT_S, TIMEOUT_S, Asker, asking
from corfu.tools.cli.failure import CommandError, Status
from corfu.tools.cli.goals import (
    PATIENCE_S,
    Wishes,
    new_goal,
    opened,
    outcome_text,
    progress,
    set_goal,
    watch,
)
from corfu.tools.cli.group import summary_json
from corfu.tools.cli.key_status import has_keys, key_lines, listed_json
from corfu.tools.cli.layout import history_json, remembered
from corfu.tools.cli.looks import KAFKA_S, KafkaOnlooker, Look, Onlooker, state_of
from corfu.tools.cli.records import plan_sentence, prefix_sentence, reached_sentence, trim_warnings
from corfu.tools.cli.scrub import begin, scrub_text
from corfu.tools.cli.sequencer import have_lead, transfer_plan
from corfu.types import OFFSET_MAX, Address, ClusterId, Offset, ReplicaId

from .metrics import Listing

if TYPE_CHECKING:
    from corfu.tools.kafka.sight import Sight

_FRESH_S = 0.9
_KEYS_FRESH_S = 5.0

_SHOWN_MAX = 200
"""So many streams, and groups, are on the page; about so many are asked of the leader a second."""


class Watcher:
    """Shares each look among all who ask: a page left open costs the same as ten."""

    def __init__(self, cluster: str, dictionaries: tuple[bytes, ...] = ()) -> None:
        """Watch a cluster, given by its addresses; nothing is asked before somebody wants it."""
        self.cluster = cluster
        self.closing = asyncio.Event()
        """Pages that are open are to hear no more: the process ends."""
        self._onlooker = Onlooker(cluster)
        self._turn = asyncio.Lock()
        self._opening = asyncio.Lock()
        self._log: tuple[tuple[ClusterId, AccessKey | None], LogClient] | None = None
        self._listing: Listing | None = None
        self._listing_until = 0.0
        self._keys: KeysAre | None = None
        self._keys_until = 0.0
        self._dictionaries = dictionaries
        self._gateways = KafkaOnlooker(cluster, dictionaries)
        self._kafka_turn = asyncio.Lock()
        self._kafka: Sight | None = None
        self._kafka_until = 0.0

    async def looks(self) -> tuple[Look, ...]:
        """Return the last looks, ascending, the newest of them less than a second old.

        Raises:
            CommandError: No replica answers.
            CorfuError: It cannot be asked.
        """
        async with self._turn:
            looks = self._onlooker.looks
            if not looks or time.monotonic() - looks[-1].at > _FRESH_S:
                await self._onlooker.look()
            return tuple(looks)

    async def state(self) -> dict[str, Any]:
        """Return what the page shows, also if nobody answers."""
        try:
            state = state_of(await self.looks())
            listing = await self.listing()
            keys = await self.keys()
            kafka = await self.kafka()
        except (CommandError, CorfuError) as error:
            return {"error": str(error)}
        return {
            **state,
            "listing": listing and _listing_json(listing, state["trimmed"]),
            "kafka": kafka and kafka.as_json(),
            "keys": keys
            and {"summary": key_lines(keys), "used": has_keys(keys), "listed": listed_json(keys)},
        }

    async def keys(self) -> KeysAre | None:
        """Return how far the cluster has keys; if ours is an admin's, also which there are."""
        async with self._turn:
            if time.monotonic() >= self._keys_until:
                asker, health = await self._onlooker.asker(), self._onlooker.looks[-1].health
                if asker.key is None or asker.key.role < Role.ADMIN:
                    self._keys = await asker.keys(health)
                else:
                    leader = health.leader_address
                    found = leader and await asker.ask(
                        leader, ListKeys(asker.new_request()), KEYS_S
                    )
                    self._keys = found if isinstance(found, KeysAre) else None
                self._keys_until = time.monotonic() + _KEYS_FRESH_S
            return self._keys

    async def listing(self) -> Listing | None:
        """Return the streams and groups; None if the leader of the last look does not tell them."""
        async with self._turn:
            if time.monotonic() >= self._listing_until:
                leader = self._onlooker.looks[-1].health.leader_address
                found = await _ask_listing(await self._onlooker.asker(), leader) if leader else None
                count = 0 if found is None else len(found.groups) + len(found.streams) / 10
                self._listing = found
                self._listing_until = time.monotonic() + max(_FRESH_S, count / _SHOWN_MAX)
            return self._listing

    async def kafka(self) -> Sight | None:
        """Return the Kafka gateways, their topics and groups; None if none has ever run."""
        async with self._kafka_turn:
            if time.monotonic() >= self._kafka_until:
                async with self._turn:
                    look, key = self._onlooker.looks[-1], (await self._onlooker.asker()).key
                self._kafka = await self._gateways.look(look, key, KAFKA_S)
                self._kafka_until = time.monotonic() + _FRESH_S
            return self._kafka

    async def history(self) -> list[dict[str, object]]:
        """Return the layouts that were active, newest first, with what each changed."""
        health = (await self.looks())[-1].health
        async with self._turn:
            asker = await self._onlooker.asker()
            past = await asker.past(health, STATUS_TIMEOUT_S)
            return history_json(past, await remembered(asker, health))[::-1]

    async def log(self) -> LogClient:
        """Return the log, opened when it is needed first, or anew for another cluster or key.

        Raises:
            CommandError: No replica answers.
            CorfuError: It cannot be opened.
        """
        whose = (await self.looks())[-1].whose
        async with self._turn:
            key = (await self._onlooker.asker()).key
        now = whose, key
        async with self._opening:
            if self._log is not None and self._log[0] != now:
                await self._close_log()
            if self._log is None:
                log = corfu.connect(
                    self.cluster,
                    timeout=STATUS_TIMEOUT_S,
                    key=key,
                    dictionary=self._dictionaries or None,
                )
                self._log = now, await log.__aenter__()
            return self._log[1]

    async def close(self) -> None:
        """Close what was opened."""
        await self._close_log()
        await self._gateways.close()
        await self._onlooker.close()

    async def _close_log(self) -> None:
        if self._log is not None:
            (_, log), self._log = self._log, None
            await log.close()


async def _ask_listing(asker: Asker, leader: Address) -> Listing | None:
    """Ask without patience: the rest of the page waits, and an old leader never answers."""
    streams: list[str] = []
    groups: list[GroupSummary] = []
    while True:
        page = await asker.ask(leader, ListStreams(asker.new_request(), len(streams)), SERVER_S)
        if not isinstance(page, StreamsAre):
            return None
        streams += [each.name for each in page.streams]
        if len(streams) >= page.total:
            break
    more = bool(streams)
    while more:
        after = groups[-1].name if groups else ""
        page = await asker.ask(leader, ListGroups(asker.new_request(), after), STATUS_TIMEOUT_S)
        if not isinstance(page, GroupsAre):
            return None
        groups += page.groups
        more = page.more
    return Listing(tuple(sorted(each for each in streams if not is_internal(each))), tuple(groups))


def _listing_json(listing: Listing, trim_mark: Offset) -> dict[str, object]:
    """Return what the page shows: of very many groups those that are furthest behind."""
    behind = sorted(listing.groups, key=lambda each: each.cursor)[:_SHOWN_MAX]
    return {
        "streams": listing.streams[:_SHOWN_MAX],
        "stream_count": len(listing.streams),
        "groups": [summary_json(each, trim_mark) for each in sorted(behind, key=lambda g: g.name)],
        "group_count": len(listing.groups),
    }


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
