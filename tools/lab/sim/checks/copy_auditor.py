"""Follows the copies of acknowledged entries on the units' disks, and checks the rules below.

An entry counts as acknowledged once the tail unit of its chain has committed it, because a reader
may then get it. The auditor only looks, so a seed runs the same with and without it.
`archive/audit.py` follows an entry after its eviction.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from dataclasses import dataclass, field
from typing import NamedTuple

from corfu.cluster.goals import GoalKind
from corfu.journal.format import journal_name
from corfu.sequencer.process import ReplicaProcess
from corfu.sequencer.state.goal_rules import active_goals
from corfu.sequencer.units.tracker import known_units
from corfu.storage_units.process import UnitProcess
from corfu.storage_units.storage.index import STATE_MASK, TENTATIVE, cell_location
from corfu.storage_units.storage.store import Store
from corfu.tools.lab.sim.fault.bit_rot import is_intact
from corfu.tools.lab.sim.machine.disk import SimDisk
from corfu.tools.lab.sim.world import Host, World
from corfu.types import Offset, State

from .invariants import RuleBroken
from .status import cluster_health

RULES = {
    "last-copy": "only a fault removes the last copy of an acknowledged entry that is not trimmed",
    "chain-copy": "a running unit keeps each such entry while it is in the entry's chain",
    "abandoned-copy": "no offset is declared lost while a unit that has long served stores it",
    "false-health": "the status is healthy only while each such entry has all its copies",
}

_POLL_S = 0.5

_NOTICE_S = 8.0
"""Time in which the replicas must notice a change, even if their clocks stand still meanwhile."""

_STORED_STATES = State.DATA, TENTATIVE
"""A restart makes a unit's newest copies tentative again, until the next epoch confirms them."""

_UNREAD = 0
"""Stands for the cell of a copy whose index block is paged out. Loading it would change the run."""


class _Folder(NamedTuple):
    """A unit's disk, and the number of faults that may have destroyed data on it."""

    disk: SimDisk
    damages: int


@dataclass(slots=True)
class _Unit:
    """What was last seen of one unit. `cells` has the index cell of each intact copy."""

    folder: _Folder
    cells: dict[Offset, int] = field(default_factory=dict)
    unconfirmed: frozenset[Offset] = frozenset()
    """Tentative entries of chains that the unit does not serve. Nothing can prove them final."""
    store: Store | None = None
    serves_since: float = 0.0
    unreachable_at: float = 0.0
    scanned_until: int = 0
    progress: tuple[int, ...] = ()
    found_count: int = 0


class CopyAuditor:
    """Reviews each unit periodically, and whenever its process starts or ends."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._units = {host.name: _Unit(_folder_of(host)) for host in world.units}
        self._acknowledged: set[Offset] = set()
        self._found_count = 0
        self._abandoned: set[Offset] = set()
        self._no_abandonment_at = 0.0
        self._falsely_healthy_since: float | None = None
        self._task: asyncio.Task[None] | None = None

    def begin(self) -> None:
        """Start the audit, if the run has one."""
        if self._world.options.audits_copies:
            self._world.on_process_change = self._review
            self._task = asyncio.create_task(self._run(), name="copy audit")

    async def _run(self) -> None:
        world = self._world
        while True:
            await asyncio.sleep(_POLL_S)
            self._review_all()
            self._check_abandonments()
            # Nobody can know of a flipped bit before a scrub has found it.
            missing = None if "rot" in world.faults else self._missing_copies()
            if missing is None or not self._is_reported_healthy():
                self._falsely_healthy_since = None
            elif self._falsely_healthy_since is None:
                self._falsely_healthy_since = world.loop.now
            elif world.loop.now - self._falsely_healthy_since > _NOTICE_S:
                world.fail(RuleBroken(f"false-health: {missing}"))

    def finish(self) -> None:
        """Raise RuleBroken unless each entry has all its copies. The cluster has recovered."""
        if self._task is None:
            return
        if not self._task.cancel():
            self._task.result()
        self._review_all()
        self._world.check()
        if (missing := self._missing_copies()) is not None:
            raise RuleBroken(f"false-health: after the recovery, {missing}")

    def _review_all(self) -> None:
        # A unit's review may find entries of which the units before it have copies.
        for host in 2 * self._world.units:
            self._review(host)

    def _review(self, host: Host) -> None:
        if (unit := self._units.get(host.name)) is None:
            return
        is_damaged = unit.folder != _folder_of(host)
        if (store := _store_of(host)) is None:
            # A stopped unit keeps its copies. After a fault, its next start shows which are left.
            unit.store = None
            return
        journal, state = store.journal, store.unit_state
        progress = journal.commits_done, journal.freed_files, state.sealed, state.closed_until
        is_same_process = unit.store is store
        is_unchanged = is_same_process and not is_damaged and unit.progress == progress
        if is_unchanged and unit.found_count == self._found_count:
            return
        if not is_same_process:
            unit.store, unit.serves_since = store, self._world.loop.now
        unit.folder, unit.progress = _folder_of(host), progress
        self._find_acknowledged(unit, store)
        unit.found_count = self._found_count
        unit.unconfirmed = frozenset(
            offset
            for offset in store.tentative.offsets()
            if not state.serving or state.chain_position_of(offset) is None
        )
        known = unit.cells if is_same_process and not is_damaged else {}
        before, unit.cells = unit.cells, self._intact_cells(host, store, known)
        for offset in sorted(before.keys() - unit.cells.keys()):
            self._on_removed(host, unit, offset, is_damaged=is_damaged)
            if offset in known and self._must_keep(host, store, offset):
                self._world.fail(RuleBroken(f"chain-copy: {host.name} has lost offset {offset}"))

    def _must_keep(self, host: Host, store: Store, offset: Offset) -> bool:
        """Return True if both a unit and the replicas count its copy as one of the chain's."""
        world = self._world
        state = max(world.states(), key=lambda each: each.active.epoch, default=None)
        # A flipped bit can remove a copy long after the fault, when its index block is loaded.
        if state is None or "rot" in world.faults or offset not in self._acknowledged:
            return False
        return (
            offset >= self._trim_mark()
            and store.unit_state.serving
            and store.unit_state.chain_position_of(offset) is not None
            and world.units.index(host) + 1 in state.active.segment_of(offset).chain_of(offset)
        )

    def _find_acknowledged(self, unit: _Unit, store: Store) -> None:
        state, index = store.unit_state, store.index
        start = Offset(max(unit.scanned_until, state.trim_mark))
        parts = [] if state.layout is None else state.layout.unskipped(start, index.end)
        for offset in (Offset(at) for part in parts for at in range(*part)):
            if not index.is_paged_out(offset) and index.get(offset) & STATE_MASK == State.DATA:
                position = state.chain_position_of(offset)
                is_tail = position is not None and position.next is None and state.serving
                if is_tail and not store.memory.pending(offset):
                    self._found_count += offset not in self._acknowledged
                    self._acknowledged.add(offset)
        unit.scanned_until = state.closed_until

    def _intact_cells(
        self, host: Host, store: Store, known: dict[Offset, int]
    ) -> dict[Offset, int]:
        """Return the cells of a unit's copies. All but the `known` are read from its disk."""
        state, index, names = store.unit_state, store.index, set(host.disk.names())
        cells = {}
        for offset in self._acknowledged:
            if offset < state.trim_mark or (state.lost and state.is_lost(offset)):
                continue
            if index.is_paged_out(offset):
                if offset in known or state.chain_position_of(offset) is not None:
                    cell = known.get(offset, _UNREAD)
                    cells[offset] = _UNREAD if cell & STATE_MASK == TENTATIVE else cell
            elif (cell := index.get(offset)) & STATE_MASK in _STORED_STATES:
                has_file = journal_name(cell_location(cell).serial) in names
                if has_file and (known.get(offset) == cell or is_intact(host, store, cell)):
                    cells[offset] = cell
        return cells

    def _on_removed(self, host: Host, unit: _Unit, offset: Offset, *, is_damaged: bool) -> None:
        world, store = self._world, unit.store
        assert store is not None
        if offset < store.unit_state.trim_mark:
            self._acknowledged.discard(offset)
        elif store.unit_state.is_lost(offset):
            self._acknowledged.discard(offset)
            has_served = world.loop.now - unit.serves_since > _NOTICE_S
            if has_served and not is_damaged and not world.options.disasters:
                world.fail(RuleBroken(f"abandoned-copy: {host.name} stores offset {offset}"))
        elif offset in self._acknowledged and not self._has_copy(offset, host):
            self._acknowledged.discard(offset)
            if not is_damaged and offset >= self._trim_mark():
                world.fail(RuleBroken(f"last-copy: {host.name} has discarded offset {offset}"))

    def _check_abandonments(self) -> None:
        """Check the entries whose chain has become empty. A spare does not learn of that."""
        world = self._world
        state = max(world.states(), key=lambda each: each.active.epoch, default=None)
        reachable = self._reachable_units()
        for name in self._units.keys() - reachable:
            self._units[name].unreachable_at = world.loop.now
        if state is None or world.options.disasters:
            return
        layout = state.active
        if any(() in each.chains for each in layout.segments):
            kept = (o for o in self._acknowledged - self._abandoned if o >= state.trim_mark)
            abandoned = {o for o in kept if not layout.segment_of(o).chain_of(o)}
            self._abandoned |= abandoned
            for name, unit in self._units.items():
                # The leader inspects the units before it accepts the goal, and not afterwards.
                served_s = self._no_abandonment_at - max(unit.serves_since, unit.unreachable_at)
                stored = (abandoned & unit.cells.keys()) - unit.unconfirmed
                if served_s > _NOTICE_S and stored:
                    world.fail(RuleBroken(f"abandoned-copy: {name} stores offset {min(stored)}"))
        if not any(active_goals(each, GoalKind.ABANDON_CHAIN) for each in world.states()):
            self._no_abandonment_at = world.loop.now

    def _reachable_units(self) -> set[str]:
        """Return the units from which every leader has recently heard; none without a leader."""
        heard, leaders = Counter[str](), self._world.leaders()
        for host in leaders:
            assert isinstance(host.process, ReplicaProcess)
            core = host.process.core
            replies = {unit.id: core.tracker.last_reply(unit) for unit in known_units(core.state)}
            for id_, reply in replies.items():
                if reply is not None and host.clock - reply.heard_at < _POLL_S:
                    heard[self._world.units[id_ - 1].name] += 1
        return {name for name, count in heard.items() if count == len(leaders)}

    def _has_copy(self, offset: Offset, other_than: Host) -> bool:
        """Return True if another unit has an entry, also if it has got it since its review."""
        for host in self._world.units:
            if host is not other_than:
                unit, store = self._units[host.name], _store_of(host)
                if offset in unit.cells or (store is not None and _may_hold(store, offset)):
                    return True
        return False

    def _trim_mark(self) -> int:
        return max((state.trim_mark for state in self._world.states()), default=0)

    def _missing_copies(self) -> str | None:
        """Describe an entry that has too few copies in its chain, or return None."""
        states = self._world.states()
        if (state := max(states, key=lambda each: each.active.epoch, default=None)) is None:
            return None
        layout, trim_mark = state.active, self._trim_mark()
        holders = Counter[Offset]()
        for id_ in (each.id for each in layout.units):
            cells = self._units[self._world.units[id_ - 1].name].cells
            held = (offset for offset, cell in cells.items() if cell & STATE_MASK != TENTATIVE)
            holders.update(o for o in held if id_ in layout.segment_of(o).chain_of(o))
        for offset in sorted(self._acknowledged):
            is_kept = offset >= trim_mark and layout.segment_of(offset).chain_of(offset)
            if is_kept and holders[offset] < state.wanted_replicas:
                return f"offset {offset} has {holders[offset]} of {state.wanted_replicas} copies"
        return None

    def _is_reported_healthy(self) -> bool:
        """Return True if the replicas' status replies would show no problem."""
        health = cluster_health(self._world)
        return health is not None and not health.missing


def _folder_of(host: Host) -> _Folder:
    return _Folder(host.disk, host.disk.counters.damages)


def _store_of(host: Host) -> Store | None:
    process = host.process
    return process.core.store if isinstance(process, UnitProcess) and process.serves else None


def _may_hold(store: Store, offset: Offset) -> bool:
    return store.index.is_paged_out(offset) or store.state(offset) is State.DATA
