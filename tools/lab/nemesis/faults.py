"""The faults of a run: drawn from its seed before anything starts, aimed, and made."""

from __future__ import annotations

import asyncio
import enum
import os
import random
import signal
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from corfu.health import Health
from corfu.layout import Layout
from corfu.messages import StatusIs, UnitStatus
from corfu.tools.cli.failure import CommandError, Status
from corfu.tools.cli.local_cluster import LocalCluster
from corfu.tools.cli.processes import Process, exit_text, last_line, terminate_with_parent
from corfu.tools.lab.workload.clients import GROUP, Load
from corfu.tools.lab.workload.members import Overseer
from corfu.types import ReplicaId, UnitId


class FaultKind(enum.StrEnum):
    """A kind of fault. Kills are SIGKILL, stops are SIGSTOP and SIGCONT."""

    KILL_LEADER = "kill-leader"
    KILL_REPLICA = "kill-replica"
    KILL_HEAD = "kill-head"
    KILL_MIDDLE = "kill-middle"
    KILL_TAIL = "kill-tail"
    KILL_SPARE = "kill-spare"
    KILL_CLUSTER = "kill-cluster"
    KILL_TWO = "kill-two"
    """Two units of one chain at once; the second one is missed only after 5 s."""

    STOP_LEADER = "stop-leader"
    STOP_REPLICA = "stop-replica"
    STOP_HEAD = "stop-head"
    STOP_MIDDLE = "stop-middle"
    STOP_TAIL = "stop-tail"
    WIPE = "wipe"
    WIPE_TWICE = "wipe-twice"
    """Wiped, and wiped again while the next leader is being elected."""

    LEADER_AND_UNIT = "kill-leader-and-unit"
    LONG_ABSENCE = "long-absence"
    """A unit comes back long after it has left the layout."""

    RESTART_REPLICA = "restart-replica"
    RESTART_UNIT = "restart-unit"
    """SIGTERM, and a start."""

    REPLACE = "replace"
    """`corfu unit replace`: the operator gives a living unit's place to a spare."""

    KILL_MEMBER = "kill-member"
    STOP_MEMBER = "stop-member"
    RESTART_MEMBER = "restart-member"
    RESET_GROUP = "reset-group"


GROUP_KINDS = frozenset(
    {FaultKind.KILL_MEMBER, FaultKind.STOP_MEMBER, FaultKind.RESTART_MEMBER, FaultKind.RESET_GROUP}
)
LEADER_KINDS = frozenset({FaultKind.KILL_LEADER, FaultKind.STOP_LEADER})
UNIT_KINDS = frozenset(
    {
        FaultKind.KILL_HEAD,
        FaultKind.KILL_MIDDLE,
        FaultKind.KILL_TAIL,
        FaultKind.STOP_HEAD,
        FaultKind.STOP_MIDDLE,
        FaultKind.STOP_TAIL,
        FaultKind.WIPE,
        FaultKind.LONG_ABSENCE,
    }
)
"""Faults of one unit that stands in a chain, and nothing beside it."""

_MIDDLE = frozenset({FaultKind.KILL_MIDDLE, FaultKind.STOP_MIDDLE, FaultKind.KILL_TWO})
_SPARE = frozenset({FaultKind.KILL_SPARE, FaultKind.REPLACE})
_FOLLOWER = frozenset(
    {
        FaultKind.KILL_REPLICA,
        FaultKind.STOP_REPLICA,
        FaultKind.STOP_LEADER,
        FaultKind.LEADER_AND_UNIT,
    }
)

OVERLAP_SHARE = 0.3
"""Of so many cycles nobody waits for full redundancy before the next fault."""

STOP_S = (2.0, 10.0)
ABSENCE_S = (8.0, 15.0)
DOWN_S = (0.0, 4.0)
FROZEN_S = (5.0, 16.0)
"""Of a member: within its lease of 7 s, beyond that, or until its slots have gone after 10 s."""


@dataclass(frozen=True, slots=True)
class Cycle:
    """One fault to make.

    Attributes:
        number: From 1.
        kind: What to do.
        seconds: How long whatever is hit stays down or stopped.
        draw: Chooses among the victims that are possible then; in [0, 1).
        overlap: Go on to the next cycle as soon as appends go on.
    """

    number: int
    kind: FaultKind
    seconds: float
    draw: float
    overlap: bool


def possible(
    kinds: Sequence[FaultKind], *, sequencers: int, replicas: int, spares: int, members: int = 0
) -> tuple[FaultKind, ...]:
    """Return those of `kinds` that a cluster of this shape can be asked to survive."""
    excluded: set[FaultKind] = set()
    if sequencers < 3:
        excluded |= _FOLLOWER
    if replicas < 3:
        excluded |= _MIDDLE
    if replicas < 2:
        excluded |= UNIT_KINDS | {FaultKind.WIPE_TWICE, FaultKind.LEADER_AND_UNIT}
    if spares < 1:
        excluded |= _SPARE
    if members < 1:
        excluded |= GROUP_KINDS
    return tuple(kind for kind in kinds if kind not in excluded)


def draw_cycles(seed: int, count: int, kinds: Sequence[FaultKind]) -> tuple[Cycle, ...]:
    """Return the cycles of a seed; every kind comes once before any comes again."""
    assert kinds
    # Two generators: fewer cycles of a seed are the beginning of more.
    rng = random.Random(f"nemesis-{seed}")  # noqa: S311 - a repeatable run is the point
    kinds_rng = random.Random(f"nemesis-kinds-{seed}")  # noqa: S311
    order: list[FaultKind] = []
    while len(order) < count:
        order += kinds_rng.sample(kinds, len(kinds))
    return tuple(
        Cycle(
            number,
            kind,
            round(rng.uniform(*_range(kind)), 1),
            rng.random(),
            rng.random() < OVERLAP_SHARE,
        )
        for number, kind in enumerate(order[:count], 1)
    )


def _range(kind: FaultKind) -> tuple[float, float]:
    if kind is FaultKind.LONG_ABSENCE:
        return ABSENCE_S
    if kind is FaultKind.STOP_MEMBER:
        return FROZEN_S
    if kind.startswith("stop-"):
        return STOP_S
    return DOWN_S


# Which process a fault may hit now, so that the promises still hold. Pure.
#
# A fault is made only where the log promises to survive it: a majority of replicas stays, and every
# chain of every segment keeps another unit that serves and holds all of it. What the cluster said a
# moment ago about a process that was touched since does not count.

HEARD_MS_MAX = 800
"""A unit that a probe (every 250 ms) has not found for longer is not counted on."""

_PLACES = {
    FaultKind.KILL_HEAD: "head",
    FaultKind.STOP_HEAD: "head",
    FaultKind.KILL_MIDDLE: "middle",
    FaultKind.STOP_MIDDLE: "middle",
    FaultKind.KILL_TAIL: "tail",
    FaultKind.STOP_TAIL: "tail",
}

_UNIT_WANTED = frozenset(
    {
        *_PLACES,
        FaultKind.WIPE,
        FaultKind.WIPE_TWICE,
        FaultKind.LEADER_AND_UNIT,
        FaultKind.LONG_ABSENCE,
        FaultKind.RESTART_UNIT,
        FaultKind.REPLACE,
    }
)


@dataclass(frozen=True, slots=True)
class Victims:
    """What a fault hits: a replica, units of chains, or spares."""

    replica: ReplicaId | None = None
    units: tuple[UnitId, ...] = ()
    place: str = ""
    """For people: where the first of the units stands."""

    spare: UnitId | None = None


@dataclass(frozen=True, slots=True)
class Situation:
    """What is known of the cluster at one moment.

    Attributes:
        health: One look at the replicas.
        unsure: Units that were touched so lately that `health` may not show it.
        whole: Whether redundancy is full (see `lacking`).
    """

    health: Health
    unsure: frozenset[UnitId]
    whole: bool

    @property
    def layout(self) -> Layout:
        """The layout of the best answer."""
        return self.health.best.layout


def victims(kind: FaultKind, now: Situation) -> tuple[Victims, ...]:
    """Return all that a fault of this kind may hit now, in a fixed order; () if nothing."""
    health = now.health
    if health.leader is None or health.best.pending_epoch is not None:
        return ()
    leader = health.leader.replica
    match kind:
        case FaultKind.KILL_LEADER | FaultKind.STOP_LEADER:
            return (Victims(leader),) if _replica_may_go(health) else ()
        case FaultKind.KILL_REPLICA | FaultKind.STOP_REPLICA | FaultKind.RESTART_REPLICA:
            if not _replica_may_go(health):
                return ()
            ids = [each.id for each in health.replicas if each.id is not None]
            others = [id_ for id_ in ids if id_ != leader]
            # The leader too is stopped in order now and then.
            chosen = ids if kind is FaultKind.RESTART_REPLICA else others
            return tuple(Victims(id_) for id_ in chosen)
        case FaultKind.KILL_CLUSTER:
            # Nothing is wiped meanwhile, and all disks stay: but a chain that is short would be
            # in doubt with nobody left to settle it.
            return (Victims(leader),) if now.whole else ()
        case FaultKind.KILL_SPARE:
            return tuple(Victims(spare=id_) for id_ in _spares(now))
        case FaultKind.KILL_TWO:
            return tuple(_two(now))
        case FaultKind.LEADER_AND_UNIT | FaultKind.WIPE_TWICE:
            if not _replica_may_go(health):
                return ()
            return tuple(Victims(leader, each.units, each.place) for each in _units(kind, now))
        case FaultKind.REPLACE:
            spare = next(iter(_spares(now)), None)
            if spare is None:
                return ()
            return tuple(Victims(None, each.units, each.place, spare) for each in _units(kind, now))
        case _:
            assert kind in _UNIT_WANTED | GROUP_KINDS
            # Any member may go at any time, and no server with it.
            return (Victims(),) if kind in GROUP_KINDS else tuple(_units(kind, now))


def may_go(units: frozenset[UnitId], now: Situation) -> bool:
    """Tell whether all of `units` may fail at once, disks and all, and nothing is lost.

    Every chain that one of them stands in, also of old entries, must keep a unit that serves. And
    all the rest of those chains must be sound: a unit in doubt needs the others to settle it.
    """
    sound = sound_units(now)
    return all(
        sound.issuperset(set(chain) - units) and bool(set(chain) - units)
        for segment in now.layout.segments
        for chain in segment.chains
        if units & set(chain)
    )


def sound_units(now: Situation) -> frozenset[UnitId]:
    """Return the units of the layout that serve its epoch and have nothing to settle."""
    best = now.health.best
    return frozenset(
        unit.unit
        for unit in best.units
        if _is_listed(best, unit)
        and unit.unit not in now.unsure
        and unit.heard_ms is not None
        and unit.heard_ms <= HEARD_MS_MAX
        and unit.epoch == best.layout.epoch
        and not (unit.restarted or unit.doubt or unit.frozen)
    )


def lacking(health: Health, *, units: int, chains: int, replicas: int) -> str | None:
    """Return what a cluster of this shape lacks of full redundancy; None if nothing.

    Every chain of every segment has its full width, nothing is wrong or under way, and all other
    units stand ready as spares.
    """
    if health.problems:
        return health.problems[0]
    best = health.best
    if len(best.layout.open_segment.chains) < chains:
        return f"only {len(best.layout.open_segment.chains)} chains take appends"
    for segment in best.layout.segments:
        for number, chain in enumerate(segment.chains):
            if len(chain) < replicas:
                return f"chain {number} of the entries from {segment.start} has {len(chain)} units"
    known = [unit.unit for unit in best.units]
    if len(set(known)) < units:
        gone = sorted(set(range(1, units + 1)) - set(known))
        return f"units {', '.join(map(str, gone))} have not come back"
    return f"unit {max(known, key=known.count)} is known twice" if len(known) > units else None


def conflicts(health: Health) -> list[str]:
    """Return what only a broken rule can bring about."""
    found = [f"unit {unit.unit} saw a conflict" for unit in health.best.units if unit.frozen]
    return found + [f"lost: [{lost.start}, {lost.end})" for lost in health.best.lost]


def _is_listed(best: StatusIs, unit: UnitStatus) -> bool:
    """Tell whether it is this incarnation of the unit that the layout lists."""
    return any(
        (each.id, each.incarnation) == (unit.unit, unit.incarnation) for each in best.layout.units
    )


def _replica_may_go(health: Health) -> bool:
    answering = sum(replica.answer is not None for replica in health.replicas)
    majority = len(health.replicas) // 2 + 1
    # A single replica is started again at once: the service waits for it.
    return len(health.replicas) == 1 or answering - 1 >= majority


def _units(kind: FaultKind, now: Situation) -> Iterator[Victims]:
    wanted = _PLACES.get(kind)
    for chain in now.layout.open_segment.chains:
        for index, id_ in enumerate(chain):
            place = _place(index, len(chain))
            if wanted in (None, place) and may_go(frozenset({id_}), now):
                yield Victims(None, (id_,), place)


def _two(now: Situation) -> Iterator[Victims]:
    for chain in now.layout.open_segment.chains:
        for index, id_ in enumerate(chain):
            other = chain[(index + 1) % len(chain)]
            if other != id_ and may_go(frozenset({id_, other}), now):
                yield Victims(None, (id_, other), _place(index, len(chain)))


def _place(index: int, length: int) -> str:
    if index == 0:
        return "head"
    return "tail" if index == length - 1 else "middle"


def _spares(now: Situation) -> tuple[UnitId, ...]:
    best = now.health.best
    listed = {unit.id for unit in best.layout.units}
    return tuple(
        unit.unit
        for unit in best.units
        if unit.unit not in listed
        and unit.unit not in now.unsure
        and unit.heard_ms is not None
        and unit.heard_ms <= HEARD_MS_MAX
    )


# Making faults: signals to the processes of a local cluster, and new disks for its units.
#
# What is killed here is started again here, and what is wiped is formatted; nothing else is done
# for the cluster.

UNSURE_S = 1.5
"""So long after a process goes on, what the cluster says of it may be of before."""

CLUSTER_DOWN_S_MAX = 1.0


class Faults:
    """Makes the faults of one run, one at a time."""

    def __init__(self, cluster: LocalCluster) -> None:
        self._cluster = cluster
        self._down: set[UnitId] = set()
        self._touched: dict[UnitId, float] = {}
        self.at = 0.0
        """When the first process of the fault was hit."""

    @property
    def unsure(self) -> frozenset[UnitId]:
        """Units that are down, or were hit so lately that the cluster may not know it."""
        now = time.monotonic()
        lately = {id_ for id_, at in self._touched.items() if now - at < UNSURE_S}
        return frozenset(self._down | lately)

    async def make(self, cycle: Cycle, victims: Victims) -> None:
        """Make a fault and undo it; on return every process runs.

        Raises:
            CommandError: A process did not start again, or did not stop when it was told to.
        """
        self._down.update(self._hit(victims, cycle.kind))
        self.at = time.monotonic()
        try:
            await self._carry_out(cycle, victims)
        finally:
            now = time.monotonic()
            self._touched.update(dict.fromkeys(self._down, now))
            self._down.clear()

    def _hit(self, victims: Victims, kind: FaultKind) -> Iterable[UnitId]:
        if kind is FaultKind.KILL_CLUSTER:
            return map(UnitId, self._cluster.shape.unit_addresses())
        return victims.units if victims.spare is None else (*victims.units, victims.spare)

    async def _carry_out(self, cycle: Cycle, victims: Victims) -> None:
        match cycle.kind:
            case FaultKind.KILL_CLUSTER:
                down_s = min(cycle.seconds, CLUSTER_DOWN_S_MAX)
                await self._kill_and_restart(list(self._cluster.processes), down_s)
            case FaultKind.STOP_LEADER | FaultKind.STOP_REPLICA:
                await self._stop(self._targets(victims), cycle.seconds)
            case FaultKind.STOP_HEAD | FaultKind.STOP_MIDDLE | FaultKind.STOP_TAIL:
                await self._stop(self._targets(victims), cycle.seconds)
            case FaultKind.WIPE:
                (unit,) = self._targets(victims)
                await self._wipe(unit, cycle.seconds)
            case FaultKind.WIPE_TWICE:
                await self._wipe_twice(cycle, victims)
            case FaultKind.RESTART_REPLICA | FaultKind.RESTART_UNIT:
                await self._restart_in_order(self._targets(victims), cycle.seconds)
            case FaultKind.REPLACE:
                assert victims.spare is not None
                await replace_unit(self._cluster.cluster, victims.units[0], victims.spare)
            case _:
                await self._kill_and_restart(self._targets(victims), cycle.seconds)

    def _targets(self, victims: Victims) -> list[Process]:
        found: list[Process] = []
        if victims.replica is not None:
            found.append(self._cluster.process("sequencer", victims.replica))
        found += [self._cluster.process("storage", id_) for id_ in victims.units]
        if victims.spare is not None:
            found.append(self._cluster.process("storage", victims.spare))
        return found

    async def _kill_and_restart(self, processes: list[Process], down_s: float) -> None:
        await asyncio.gather(*(process.kill() for process in processes))
        await asyncio.sleep(down_s)
        await asyncio.gather(*(self._cluster.restart(process) for process in processes))

    async def _stop(self, processes: list[Process], stopped_s: float) -> None:
        for process in processes:
            process.pause()
        try:
            await asyncio.sleep(stopped_s)
        finally:
            for process in processes:
                process.resume()

    async def _wipe(self, process: Process, down_s: float) -> Process:
        """Kill a unit, give it an empty folder, and start it; returns the new process."""
        await process.kill()
        await self._cluster.reformat(process)
        await asyncio.sleep(down_s)
        return await self._cluster.restart(process)

    async def _wipe_twice(self, cycle: Cycle, victims: Victims) -> None:
        leader, unit = self._targets(victims)
        again = await self._wipe(unit, 0.0)
        # The new unit is just about to be met by this leader: the next one meets another.
        await leader.kill()
        await self._wipe(again, 0.0)
        await asyncio.sleep(cycle.seconds)
        await self._cluster.restart(leader)

    async def _restart_in_order(self, processes: list[Process], down_s: float) -> None:
        for process in processes:
            status = await process.terminate()
            if status != 0:
                raise CommandError(
                    f"{process.program.name} was told to stop and {exit_text(status)}: "
                    f"{last_line(process.output())}",
                    Status.NO,
                )
        await asyncio.sleep(down_s)
        await asyncio.gather(*(self._cluster.restart(process) for process in processes))


async def make_group_fault(cycle: Cycle, load: Load, overseer: Overseer) -> None:
    """Make a fault of `GROUP_KINDS` and undo it.

    Raises:
        CommandError: A member has died by itself, did not stop when it was told to, or not start.
        UnavailableError: No leader answered the reset.
    """
    load.require_all()
    member = load.members[int(cycle.draw * len(load.members))]
    if cycle.kind is FaultKind.RESET_GROUP:
        await overseer.reset(GROUP, random.Random(cycle.draw))  # noqa: S311
    elif cycle.kind is FaultKind.STOP_MEMBER:
        member.process.send_signal(signal.SIGSTOP)
        await asyncio.sleep(cycle.seconds)
        load.require_all()
        member.process.send_signal(signal.SIGCONT)
    else:
        kills = cycle.kind is FaultKind.KILL_MEMBER
        await load.end_member(member, signal.SIGKILL if kills else signal.SIGTERM)
        await asyncio.sleep(cycle.seconds)
        await load.start_members()


async def replace_unit(cluster: str, old: UnitId, new: UnitId) -> None:
    """Give `old`'s place to the spare `new`, as an operator does; then `old` is a spare.

    Raises:
        CommandError: The command failed.
    """
    await _command(cluster, "unit", "replace", str(old), str(new))
    # What was taken out of use stays so until the operator says otherwise.
    await _command(cluster, "unit", "replace", str(old), str(new), "--undo")


async def _command(cluster: str, *arguments: str) -> None:
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "corfu.tools.cli.main", *arguments),
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.PIPE,
        env={**os.environ, "CORFU_CLUSTER": cluster},
        preexec_fn=terminate_with_parent(),
    )
    try:
        _, said = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    if process.returncode != 0:
        raise CommandError(f"corfu {' '.join(arguments)}: {last_line(said.decode())}", Status.NO)


_TEXTS = {
    FaultKind.KILL_LEADER: "kill -9 leader {replica} {down}",
    FaultKind.KILL_REPLICA: "kill -9 replica {replica} {down}",
    FaultKind.KILL_HEAD: "kill -9 {place} unit {units} {down}",
    FaultKind.KILL_MIDDLE: "kill -9 {place} unit {units} {down}",
    FaultKind.KILL_TAIL: "kill -9 {place} unit {units} {down}",
    FaultKind.KILL_SPARE: "kill -9 spare unit {spare} {down}",
    FaultKind.KILL_CLUSTER: "kill -9 the whole cluster",
    FaultKind.KILL_TWO: "kill -9 units {units} of one chain {down}",
    FaultKind.STOP_LEADER: "SIGSTOP leader {replica} {down}",
    FaultKind.STOP_REPLICA: "SIGSTOP replica {replica} {down}",
    FaultKind.STOP_HEAD: "SIGSTOP {place} unit {units} {down}",
    FaultKind.STOP_MIDDLE: "SIGSTOP {place} unit {units} {down}",
    FaultKind.STOP_TAIL: "SIGSTOP {place} unit {units} {down}",
    FaultKind.WIPE: "wipe {place} unit {units}, back {after}",
    FaultKind.WIPE_TWICE: "wipe {place} unit {units}, kill -9 leader {replica} {down}, wipe again",
    FaultKind.LEADER_AND_UNIT: "kill -9 leader {replica} and {place} unit {units} {down}",
    FaultKind.LONG_ABSENCE: "kill -9 {place} unit {units} {down}",
    FaultKind.RESTART_REPLICA: "SIGTERM replica {replica} {down}",
    FaultKind.RESTART_UNIT: "SIGTERM {place} unit {units} {down}",
    FaultKind.REPLACE: "replace {place} unit {units} by unit {spare}",
    FaultKind.KILL_MEMBER: "kill -9 a member, a new one {after}",
    FaultKind.STOP_MEMBER: "SIGSTOP a member {down}",
    FaultKind.RESTART_MEMBER: "SIGTERM a member, a new one {after}",
    FaultKind.RESET_GROUP: "reset the group",
}


def describe(cycle: Cycle, victims: Victims) -> str:
    """Say in words what a fault does."""
    return _TEXTS[cycle.kind].format(
        replica=victims.replica,
        place=victims.place,
        units=" and ".join(map(str, victims.units)),
        spare=victims.spare,
        down=f"for {cycle.seconds:.1f} s",
        after=f"after {cycle.seconds:.1f} s",
    )
