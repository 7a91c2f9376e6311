"""Fault kinds, and the fault plan that is drawn from the seed before a run starts."""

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
    """Kind of fault. "Kill" means SIGKILL, and "stop" means SIGSTOP followed by SIGCONT."""

    KILL_LEADER = "kill-leader"
    KILL_REPLICA = "kill-replica"
    KILL_HEAD = "kill-head"
    KILL_MIDDLE = "kill-middle"
    KILL_TAIL = "kill-tail"
    KILL_SPARE = "kill-spare"
    KILL_CLUSTER = "kill-cluster"
    KILL_TWO = "kill-two"
    """Kill two units of one chain at once. The second is declared dead only after 5 s."""

    STOP_LEADER = "stop-leader"
    STOP_REPLICA = "stop-replica"
    STOP_HEAD = "stop-head"
    STOP_MIDDLE = "stop-middle"
    STOP_TAIL = "stop-tail"
    WIPE = "wipe"
    WIPE_TWICE = "wipe-twice"
    """Wipe a unit, and wipe it again while the next leader is being elected."""

    LEADER_AND_UNIT = "kill-leader-and-unit"
    LONG_ABSENCE = "long-absence"
    """Kill a unit, and restart it long after it was removed from the layout."""

    RESTART_REPLICA = "restart-replica"
    RESTART_UNIT = "restart-unit"
    """Stop a unit with SIGTERM, then restart it."""

    REPLACE = "replace"
    """Replace a live unit with a spare, using `corfu unit replace`."""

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
"""Faults that affect exactly one unit of a chain, and no other process."""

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
"""Fraction of the cycles after which the next fault does not wait for full redundancy."""

STOP_S = (2.0, 10.0)
ABSENCE_S = (8.0, 15.0)
DOWN_S = (0.0, 4.0)
FROZEN_S = (5.0, 16.0)
"""Pause of a group member: within its 7 s lease, beyond it, or past reassignment at 10 s."""


@dataclass(frozen=True, slots=True)
class Cycle:
    """One planned fault.

    Attributes:
        number: Position in the plan, starting at 1.
        kind: The kind of fault.
        seconds: How long the victims stay down or stopped.
        draw: Random number in [0, 1) that selects among the eligible victims.
        overlap: Whether the next cycle starts as soon as appends resume.
    """

    number: int
    kind: FaultKind
    seconds: float
    draw: float
    overlap: bool


def possible(
    kinds: Sequence[FaultKind], *, sequencers: int, replicas: int, spares: int, members: int = 0
) -> tuple[FaultKind, ...]:
    """Return those of `kinds` that a cluster of this shape is guaranteed to survive."""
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
    """Return the fault plan of a seed. Every kind occurs once before any kind repeats."""
    assert kinds
    # With two generators, a shorter plan of a seed is a prefix of a longer one.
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


# Selects the processes that a fault can hit without voiding the log's guarantees. No I/O.
#
# A fault is injected only if the log guarantees to survive it: a majority of replicas remains, and
# every chain of every segment keeps another serving unit that has all of its entries. The cluster's
# status of a recently hit process is ignored, because it may be stale.

HEARD_MS_MAX = 800
"""A unit that has not answered a probe (sent every 250 ms) for this long is not relied on."""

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
    """The processes that a fault hits: a replica, units of a chain, or a spare."""

    replica: ReplicaId | None = None
    units: tuple[UnitId, ...] = ()
    place: str = ""
    """Chain position of the first unit, for display."""

    spare: UnitId | None = None


@dataclass(frozen=True, slots=True)
class Situation:
    """Snapshot of what is known about the cluster.

    Attributes:
        health: Result of one status poll of the replicas.
        recently_hit: Units that were hit so recently that `health` may not reflect it.
        fully_redundant: Whether redundancy is full (see `missing_redundancy`).
    """

    health: Health
    unsure: frozenset[UnitId]
    whole: bool

    @property
    def layout(self) -> Layout:
        """The layout from the most up-to-date replica."""
        return self.health.best.layout


def victims(kind: FaultKind, now: Situation) -> tuple[Victims, ...]:
    """Return all valid choices of victims for this kind of fault now, in a fixed order."""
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
            # A graceful restart may also hit the leader.
            chosen = ids if kind is FaultKind.RESTART_REPLICA else others
            return tuple(Victims(id_) for id_ in chosen)
        case FaultKind.KILL_CLUSTER:
            # No disk is lost, but the units of a short chain could restart in doubt, with no other
            # unit left to resolve it.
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
            # Any group member may fail at any time. No server is hit.
            return (Victims(),) if kind in GROUP_KINDS else tuple(_units(kind, now))


def may_go(units: frozenset[UnitId], now: Situation) -> bool:
    """Return True if `units` can all fail at once, with their disks, without data loss.

    Every chain that contains one of them, including those of closed segments, must keep a serving
    unit. All remaining units of those chains must be healthy, because a unit in doubt needs the
    others to resolve it.
    """
    sound = sound_units(now)
    return all(
        sound.issuperset(set(chain) - units) and bool(set(chain) - units)
        for segment in now.layout.segments
        for chain in segment.chains
        if units & set(chain)
    )


def sound_units(now: Situation) -> frozenset[UnitId]:
    """Return the layout's units that serve its epoch and are not in doubt or frozen."""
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
    """Describe why a cluster of this shape is not fully redundant, or return None if it is.

    Full redundancy means that every chain of every segment has its full length, no problem or
    change is pending, and all other units are available as spares.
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
    """Describe the conflicts and lost ranges, which only a protocol violation can cause."""
    found = [f"unit {unit.unit} saw a conflict" for unit in health.best.units if unit.frozen]
    return found + [f"lost: [{lost.start}, {lost.end})" for lost in health.best.lost]


def _is_listed(best: StatusIs, unit: UnitStatus) -> bool:
    """Return True if the layout lists this incarnation of the unit."""
    return any(
        (each.id, each.incarnation) == (unit.unit, unit.incarnation) for each in best.layout.units
    )


def _replica_may_go(health: Health) -> bool:
    answering = sum(replica.answer is not None for replica in health.replicas)
    majority = len(health.replicas) // 2 + 1
    # A single replica may be hit too: the service is unavailable until it has restarted.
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


# Injects faults into a local cluster by signalling its processes and wiping their folders.
#
# Killed processes are restarted and wiped units are formatted. The cluster must do all other
# recovery by itself.

UNSURE_S = 1.5
"""Time after a process resumes during which the cluster's status of it may be stale."""

CLUSTER_DOWN_S_MAX = 1.0


class Faults:
    """Injects the server faults of one run, one at a time."""

    def __init__(self, cluster: LocalCluster) -> None:
        self._cluster = cluster
        self._down: set[UnitId] = set()
        self._touched: dict[UnitId, float] = {}
        self.at = 0.0
        """Time at which the latest fault hit its first process."""

    @property
    def unsure(self) -> frozenset[UnitId]:
        """Units that are down, or were hit so recently that the cluster may not have noticed."""
        now = time.monotonic()
        lately = {id_ for id_, at in self._touched.items() if now - at < UNSURE_S}
        return frozenset(self._down | lately)

    async def make(self, cycle: Cycle, victims: Victims) -> None:
        """Inject a fault and undo it. On return, every process is running.

        Raises:
            CommandError: A process failed to restart, or to stop on SIGTERM.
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
        """Kill a unit, format its folder, restart it, and return the new process."""
        await process.kill()
        await self._cluster.reformat(process)
        await asyncio.sleep(down_s)
        return await self._cluster.restart(process)

    async def _wipe_twice(self, cycle: Cycle, victims: Victims) -> None:
        leader, unit = self._targets(victims)
        again = await self._wipe(unit, 0.0)
        # This leader is about to discover the new incarnation. The next leader finds another.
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
    """Inject a fault of `GROUP_KINDS` and undo it.

    Raises:
        CommandError: A member exited unexpectedly, or failed to start or stop.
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
    """Replace unit `old` with the spare `new`, as an operator would. `old` becomes a spare.

    Raises:
        CommandError: The command failed.
    """
    await _command(cluster, "unit", "replace", str(old), str(new))
    # A replaced unit stays drained until the operator undoes the goal.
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
    """Return a one-line description of a fault."""
    return _TEXTS[cycle.kind].format(
        replica=victims.replica,
        place=victims.place,
        units=" and ".join(map(str, victims.units)),
        spare=victims.spare,
        down=f"for {cycle.seconds:.1f} s",
        after=f"after {cycle.seconds:.1f} s",
    )
