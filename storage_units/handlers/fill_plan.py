"""Planning of fills: the head's decision for each offset, and the work to apply it downstream.

These functions read the store and change nothing.
"""

from __future__ import annotations

from bisect import bisect_left

from msgspec import Struct, field

from corfu.config import HELD_MAX
from corfu.messages import FillList, HeldOffset
from corfu.storage_units.storage.state import ChainPosition
from corfu.storage_units.storage.store import Store
from corfu.storage_units.storage.tentative import TentativeEntry
from corfu.types import JUNK_ID, OFFSET_MAX, Digest, Epoch, Offset, Range, State

LIST_OFFSETS_MAX = 65536
"""Maximum number of junk offsets in a fill list; it bounds the work that one message causes."""


class RangeBuilder:
    """Merges consecutive offsets of a chain, which are `step` apart, into ranges."""

    def __init__(self, step: int) -> None:
        self._step = step
        self._runs: list[Range] = []

    def add(self, offset: Offset) -> None:
        """Add an offset that is higher than all earlier ones."""
        runs = self._runs
        if runs and runs[-1].end - 1 + self._step == offset:
            runs[-1] = Range(runs[-1].start, Offset(offset + 1))
        else:
            runs.append(Range(offset, Offset(offset + 1)))

    def add_all(self, offsets: range) -> None:
        """Add consecutive offsets of the chain that are higher than all earlier ones."""
        if offsets:
            self.add(Offset(offsets[0]))
            self._runs[-1] = Range(self._runs[-1].start, Offset(offsets[-1] + 1))

    def ranges(self) -> tuple[Range, ...]:
        """Return the ranges. Each starts at an added offset and ends right after one."""
        return tuple(self._runs)


class FillPlan(Struct, frozen=True):
    """The head's decision for a fill of `[start, end)`.

    Attributes:
        end: End of the decided range. It stops early at a fill list's size limit or at damage.
        junk: Ranges in which every offset of the chain is or becomes junk.
        empty: The parts of `junk` in which junk has yet to be stored.
        held: All other untrimmed offsets: entries and LOST offsets.
        unnamed: Offsets whose entry id must first be read from disk. If there are any, the plan is
            incomplete.
    """

    end: Offset
    junk: tuple[Range, ...]
    empty: tuple[Range, ...]
    held: tuple[HeldOffset, ...]
    unnamed: tuple[Offset, ...]


def plan_at_head(
    store: Store, position: ChainPosition, start: Offset, end: Offset, offsets_max: int
) -> FillPlan:
    """Decide the outcome of a fill of `[start, end)`.

    Rule `fill-is-a-list`: only the head decides which offsets become junk, and it lists them
    explicitly. If each unit filled its own EMPTY offsets, an entry that has so far reached only the
    head would become junk downstream.

    A record that is waiting for its fsync counts as held, and the list waits for that fsync too.
    """
    junk, empty = RangeBuilder(position.step), RangeBuilder(position.step)
    held: list[HeldOffset] = []
    unnamed: list[Offset] = []
    trimmed_below = store.unit_state.trim_mark
    horizon = store.horizon(is_head=True)
    chain_offsets = position.offsets(max(start, trimmed_below), end)
    examined = 0
    while examined < len(chain_offsets):
        offset = Offset(chain_offsets[examined])
        if offset >= horizon and examined < offsets_max and len(held) + len(unnamed) < HELD_MAX:
            # Everything from here on is EMPTY, typically the long unused rest of a window.
            rest = chain_offsets[examined:offsets_max]
            junk.add_all(rest)
            empty.add_all(rest)
            if offsets_max < len(chain_offsets):
                end = Offset(chain_offsets[offsets_max])
            break
        if examined == offsets_max or len(held) + len(unnamed) == HELD_MAX:
            return FillPlan(offset, junk.ranges(), empty.ranges(), tuple(held), tuple(unnamed))
        match store.state_at_head(offset):
            case State.EMPTY:
                junk.add(offset)
                empty.add(offset)
            case State.JUNK:
                stored = store.junk_run(chain_offsets[examined:offsets_max])
                junk.add_all(stored)
                examined += len(stored)
                continue
            case State.DATA:
                name = store.entry_name(offset)
                if name is None:
                    unnamed.append(offset)
                else:
                    held.append(HeldOffset(offset, State.DATA, name.entry_id, name.digest))
            case State.LOST:
                held.append(HeldOffset(offset, State.LOST, JUNK_ID, Digest(0)))
            case State.DAMAGED:
                # End the range before a damaged offset. It must not be filled, because it may have
                # held an acknowledged entry.
                return FillPlan(offset, junk.ranges(), empty.ranges(), tuple(held), tuple(unnamed))
            case State.TRIMMED:
                raise AssertionError("the walk begins at the trim mark")
        examined += 1
    return FillPlan(end, junk.ranges(), empty.ranges(), tuple(held), tuple(unnamed))


class FillListWork(Struct):
    """The work that a downstream unit must do to apply a fill list.

    Attributes:
        missing: Entries to copy from the previous unit.
        empty: Ranges in which junk has yet to be stored.
        lost: LOST offsets that this unit has not yet recorded as such.
        unnamed: Offsets whose entry id must be read from disk before it can be compared.
        tentative: Offsets of the tentative entries that the list confirms.
        conflict: Description of a value that differs from the head's decision, or None.
    """

    missing: list[HeldOffset] = field(default_factory=list)
    empty: tuple[Range, ...] = ()
    lost: list[Offset] = field(default_factory=list)
    unnamed: list[Offset] = field(default_factory=list)
    tentative: list[Offset] = field(default_factory=list)
    conflict: str | None = None


def compare_fill_list(store: Store, position: ChainPosition, message: FillList) -> FillListWork:
    """Compare a fill list with the local store, and return the work needed to apply it."""
    work = FillListWork()
    for held in message.held:
        _compare_held(store, held, message.epoch, work)
    empty = RangeBuilder(position.step)
    for run in message.junk:
        offset = run.start
        while offset < run.end:
            match store.state(offset):
                case State.EMPTY | State.DAMAGED:
                    # The head's junk repairs damage too. Rule `tentative-gives-way`: the head has
                    # lost a tentative entry of an older epoch, which no reader has seen.
                    tentative = store.tentative.get(offset)
                    if tentative is not None and _was_decided(tentative, message.epoch):
                        work.conflict = f"{offset} was forwarded in this epoch, now it is junk"
                    empty.add(offset)
                case State.DATA:
                    work.conflict = f"{offset} holds an entry, the head decided for junk"
                case State.JUNK:
                    offset = Offset(store.junk_run(range(offset, run.end, position.step))[-1])
                case State.TRIMMED | State.LOST:
                    pass
            offset = Offset(offset + position.step)
    work.empty = empty.ranges()
    return work


def _was_decided(tentative: TentativeEntry, epoch: Epoch) -> bool:
    """Return True if the head forwarded this entry in `epoch`, so that it cannot be replaced.

    Rule `offered-gives-way`: the head may never have seen an entry that was only offered.
    """
    return tentative.epoch == epoch and not tentative.offered


def _compare_held(store: Store, held: HeldOffset, epoch: Epoch, work: FillListWork) -> None:
    state = store.state(held.offset)
    if state in (State.TRIMMED, State.LOST):
        return
    if held.state is State.LOST:
        work.lost.append(held.offset)
        return
    match state:
        case State.EMPTY | State.DAMAGED:
            tentative = store.tentative.get(held.offset)
            if tentative is None:
                work.missing.append(held)
            elif tentative.name[:2] == (held.entry_id, held.digest):
                # Every upstream unit has journalled the entries in the list.
                work.tentative.append(held.offset)
            elif _was_decided(tentative, epoch):
                work.conflict = f"{held.offset} was forwarded in this epoch as another entry"
            else:
                work.missing.append(held)
        case State.JUNK:
            work.conflict = f"{held.offset} holds junk, the head holds {held.entry_id.hex()}"
        case State.DATA:
            name = store.entry_name(held.offset)
            if name is None:
                work.unnamed.append(held.offset)
            elif name[:2] != (held.entry_id, held.digest):
                work.conflict = f"{held.offset} holds another entry than the head"


def is_valid_fill_list(position: ChainPosition, message: FillList) -> bool:
    """Return True if a list's offsets are ascending, disjoint, and within its range and chain."""
    if len(message.held) > HELD_MAX or not message.offset < message.end <= OFFSET_MAX:
        return False
    at = message.offset
    for held in message.held:
        if held.state not in (State.DATA, State.LOST) or not position.holds(held.offset):
            return False
        if held.offset < at or (held.state is State.DATA and held.entry_id == JUNK_ID):
            return False
        at = Offset(held.offset + 1)
    if at > message.end:
        return False
    at, count = message.offset, 0
    for run in message.junk:
        if not at <= run.start < run.end or not position.holds(run.start):
            return False
        at, count = run.end, count + (run.end - run.start - 1) // position.step + 1
    if at > message.end or count > LIST_OFFSETS_MAX:
        return False
    listed = [held.offset for held in message.held]
    return all(
        bisect_left(listed, run.start) == bisect_left(listed, run.end) for run in message.junk
    )
