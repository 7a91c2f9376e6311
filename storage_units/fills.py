"""Fill at the head and FillList after it: settling offsets for ever."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec import Struct, field

from corfu.config import HELD_MAX
from corfu.effects import Effect, Send
from corfu.messages import Fill, Filled, FillList, HeldOffset, NotWritten, Reason
from corfu.types import JUNK_ID, OFFSET_MAX, Address, Digest, Epoch, Offset, Range, State

from .context import UnitContext
from .copies import EntryCopier, WantedEntry
from .index import StoredEntry
from .memory import TentativeEntry
from .state import ChainPosition
from .store import Store
from .writes import NoticeHandler

# What a fill means, offset by offset: at the head out of what it holds, after it out of a list.
#
# Pure: looks at the store, changes nothing.

LIST_OFFSETS_MAX = 65536
"""Most offsets of junk in one list: bounds the work that one message can ask for."""


class RangeBuilder:
    """Joins offsets that follow each other in a chain into ranges."""

    def __init__(self, step: int) -> None:
        self._step = step
        self._runs: list[Range] = []

    def add(self, offset: Offset) -> None:
        """Add an offset above all before it."""
        runs = self._runs
        if runs and runs[-1].end - 1 + self._step == offset:
            runs[-1] = Range(runs[-1].start, Offset(offset + 1))
        else:
            runs.append(Range(offset, Offset(offset + 1)))

    def add_all(self, offsets: range) -> None:
        """Add all of these, above all before them."""
        if offsets:
            self.add(Offset(offsets[0]))
            self._runs[-1] = Range(self._runs[-1].start, Offset(offsets[-1] + 1))

    def ranges(self) -> tuple[Range, ...]:
        """Return the ranges; each starts at, and ends right after, an offset of the chain."""
        return tuple(self._runs)


class FillPlan(Struct, frozen=True):
    """The head's decision for `[start, end)`.

    Attributes:
        end: Where it ends; not past what a list may hold, nor past damage.
        junk: Ranges in which each offset of the chain is, or becomes, junk.
        empty: Those parts of them where junk has yet to be stored.
        held: All else that is not trimmed.
        unnamed: Offsets whose id must be read first; then the plan is not complete.
    """

    end: Offset
    junk: tuple[Range, ...]
    empty: tuple[Range, ...]
    held: tuple[HeldOffset, ...]
    unnamed: tuple[Offset, ...]


def plan_at_head(
    store: Store, position: ChainPosition, start: Offset, end: Offset, offsets_max: int
) -> FillPlan:
    """Decide a fill of `[start, end)`.

    Rule `fill-is-a-list`: what is junk is said for each offset, here and nowhere else. "Junk where
    EMPTY", applied by each unit for itself, would make junk on a later unit of a value that only
    the head holds yet.

    A record that waits for its fsync counts as held; the list waits with it.
    """
    junk, empty = RangeBuilder(position.step), RangeBuilder(position.step)
    held: list[HeldOffset] = []
    unnamed: list[Offset] = []
    trimmed_below = store.unit_state.trim_mark
    horizon = store.horizon(is_head=True)
    chain_offsets = position.offsets(max(start, trimmed_below), end)
    for examined, number in enumerate(chain_offsets):
        offset = Offset(number)
        if offset >= horizon and examined < offsets_max and len(held) + len(unnamed) < HELD_MAX:
            # What a window has left, most likely: long, and the same in all of it.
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
                junk.add(offset)
            case State.DATA:
                name = store.entry_name(offset)
                if name is None:
                    unnamed.append(offset)
                else:
                    held.append(HeldOffset(offset, State.DATA, name.entry_id, name.digest))
            case State.LOST:
                held.append(HeldOffset(offset, State.LOST, JUNK_ID, Digest(0)))
            case State.DAMAGED:
                # The range ends before a damaged offset: that must not be filled, since an
                # acknowledged entry may have stood there.
                return FillPlan(offset, junk.ranges(), empty.ranges(), tuple(held), tuple(unnamed))
            case State.TRIMMED:
                raise AssertionError("the walk begins at the trim mark")
    return FillPlan(end, junk.ranges(), empty.ranges(), tuple(held), tuple(unnamed))


class FillListWork(Struct):
    """What a unit after the head still has to do for a list.

    Attributes:
        lacking: Values it must copy from the unit before it.
        empty: Ranges in which junk has yet to be stored.
        lost: Offsets it has not heard to be lost.
        unnamed: Offsets whose id must be read before they can be compared.
        tentative: Offsets where what the head names is tentative here: the list confirms it.
        conflict: Says what differs from the head's decision; None if nothing does.
    """

    missing: list[HeldOffset] = field(default_factory=list)
    empty: tuple[Range, ...] = ()
    lost: list[Offset] = field(default_factory=list)
    unnamed: list[Offset] = field(default_factory=list)
    tentative: list[Offset] = field(default_factory=list)
    conflict: str | None = None


def compare_fill_list(store: Store, position: ChainPosition, message: FillList) -> FillListWork:
    """Compare a list with what is held here."""
    work = FillListWork()
    for held in message.held:
        _compare_held(store, held, message.epoch, work)
    empty = RangeBuilder(position.step)
    for run in message.junk:
        for number in range(run.start, run.end, position.step):
            offset = Offset(number)
            match store.state(offset):
                case State.EMPTY | State.DAMAGED:
                    # What the head says repairs damage, junk as well. Rule `tentative-gives-way`:
                    # the head lost a tentative entry of an older epoch, and nobody was shown it.
                    tentative = store.tentative.get(offset)
                    if tentative is not None and _was_decided(tentative, message.epoch):
                        work.conflict = f"{offset} was forwarded in this epoch, now it is junk"
                    empty.add(offset)
                case State.DATA:
                    work.conflict = f"{offset} holds an entry, the head decided for junk"
                case State.JUNK | State.TRIMMED | State.LOST:
                    pass
    work.empty = empty.ranges()
    return work


def _was_decided(tentative: TentativeEntry, epoch: Epoch) -> bool:
    """Tell whether the head of this epoch has forwarded an entry, so that it stays.

    Rule `offered-gives-way`: of what the client alone has sent it may know nothing.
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
                # Every unit above has journalled what the list names.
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
    """Tell whether a list is well formed: within the range and the chain, ascending, disjoint."""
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
    in_junk = {o for run in message.junk for o in range(run.start, run.end, position.step)}
    return in_junk.isdisjoint([held.offset for held in message.held])


class FillHandler:
    """Settles offsets: with what the head holds, else with junk."""

    def __init__(self, context: UnitContext, copies: EntryCopier, notices: NoticeHandler) -> None:
        self._context = context
        self._copier = copies
        self._notices = notices

    def fill(self, message: Fill, sender: Address, now: float) -> list[Effect]:
        """Handle a Fill at the head: turn it into a list, store its junk, pass it on."""
        context = self._context
        refused = context.check_epoch(message, sender)
        if refused is not None:
            return refused
        start, end = message.offset, message.end
        if not start < end <= OFFSET_MAX or (message.only_if_written and end - start != 1):
            return context.refuse(message, Reason.MALFORMED, sender)
        position = self._chain_position(message)
        if isinstance(position, Reason):
            return context.refuse(message, position, sender)
        # Rule `window-end`: an offset nobody could have been granted yet must not be filled, or
        # every append would find junk.
        if end > context.unit_state.window_end:
            return context.refuse(message, Reason.ABOVE_WINDOW, sender)
        if message.only_if_written and not position.holds(start):
            return context.refuse(message, Reason.WRONG_UNIT, sender)
        return self._fill_at(message, position, sender, now)

    def _chain_position(self, message: Fill) -> ChainPosition | Reason:
        """Return the head's seat for the range, or why there is none."""
        unit_state = self._context.unit_state
        position = unit_state.chain_position_of_range(message.offset, message.end)
        if position is not None:
            return position if position.previous is None else Reason.WRONG_UNIT
        assert unit_state.layout is not None
        segment = unit_state.layout.segment_of(message.offset)
        one_segment = segment.end is None or message.end <= segment.end
        return Reason.WRONG_UNIT if one_segment else Reason.MALFORMED

    def _fill_at(
        self, message: Fill, position: ChainPosition, sender: Address, now: float
    ) -> list[Effect]:
        context = self._context
        store = context.store
        if message.only_if_written and store.state_at_head(message.offset) is State.EMPTY:
            # A fact about the head at this moment; a write may come right after. It settles
            # nothing, so it is not called Filled.
            reply = NotWritten(message.request, message.epoch, message.offset)
            return [Send(sender, reply)]
        offsets_max = context.settings.fill_offsets_max
        plan = plan_at_head(store, position, message.offset, message.end, offsets_max)
        if plan.unnamed:
            return self._load_first(message, plan.unnamed, sender, sender)
        if plan.end < message.end and plan.end <= position.first(message.offset):
            # Damage at the very first offset: there is no shorter range to answer for.
            return context.refuse(message, Reason.DAMAGED, sender)
        if plan.empty:
            reason = self._cannot_store_junk(len(plan.empty))
            if reason is not None:
                return context.refuse(message, reason, sender)
            self._store_junk(plan.empty, position, message.epoch)
        return _forward_list_or_reply(message, position, plan, sender)

    def fill_list(self, message: FillList, sender: Address, now: float) -> list[Effect]:
        """Handle a FillList: apply exactly the head's decision, then pass it on.

        First it copies the values that it lacks and journals them, then the junk, and only then it
        forwards or replies: a list alone would claim values that a crash, or a lost Forward, left
        out.
        """
        context, client = self._context, message.client
        refused = context.check_epoch(message, client)
        if refused is not None:
            return refused
        position = context.unit_state.chain_position_of_range(message.offset, message.end)
        if position is None or position.previous is None or position.previous != sender:
            return context.refuse(message, Reason.WRONG_UNIT, client)
        if not is_valid_fill_list(position, message):
            return context.refuse(message, Reason.MALFORMED, client)
        context.raise_window_end(message.end)
        if message.end > context.unit_state.window_end:
            return context.refuse(message, Reason.ABOVE_WINDOW, client)
        work = compare_fill_list(context.store, position, message)
        if work.conflict is not None:
            context.freeze(work.conflict)
            return context.refuse(message, Reason.CONFLICT, client)
        if work.unnamed:
            return self._load_first(message, work.unnamed, sender, client)
        confirmed = self._notices.confirm(work.tentative)
        return [*confirmed, *self._apply(message, work, position, sender, now)]

    def _apply(
        self,
        message: FillList,
        work: FillListWork,
        position: ChainPosition,
        sender: Address,
        now: float,
    ) -> list[Effect]:
        context, client = self._context, message.client
        if work.missing or work.empty or work.lost:
            reason = self._cannot_store_junk(len(work.empty) + len(work.lost))
            if reason is not None:
                return context.refuse(message, reason, client)
        if work.missing:
            if not context.store.has_completion_room(0):
                return context.refuse(message, context.no_room_reason(), client)
            wanted = [WantedEntry(held.offset, held.entry_id, held.digest) for held in work.missing]
            return self._copier.start(
                message.request,
                sender,
                message.epoch,
                wanted,
                # Anew, from the epoch on: a seal in between has dropped it.
                lambda later: self.fill_list(message, sender, later),
                now,
                reserve=False,
                no_room=lambda _: context.refuse(message, context.no_room_reason(), client),
            )
        context.store.put_lost(Range(o, Offset(o + 1)) for o in work.lost)
        self._store_junk(work.empty, position, message.epoch)
        return _forward_list_or_reply(message, position, message, client)

    def _cannot_store_junk(self, runs: int) -> Reason | None:
        context = self._context
        if context.unit_state.frozen:
            return Reason.CONFLICT
        # Junk may use the reserve: settling must go on when a full unit takes no entries.
        if not context.store.has_junk_room(runs):
            return context.no_room_reason()
        return None

    def _store_junk(self, runs: Sequence[Range], position: ChainPosition, epoch: Epoch) -> None:
        for run in runs:
            self._context.store.put_junk(run, position.step, epoch)

    def _load_first(
        self,
        message: Fill | FillList,
        offsets: Sequence[Offset],
        sender: Address,
        client: Address,
    ) -> list[Effect]:
        """Read the names of old entries, then handle the message anew."""
        context = self._context
        if context.loads.full:
            return context.refuse(message, Reason.BUSY, client)

        def resume(_: Mapping[Offset, StoredEntry], later: float) -> list[Effect]:
            if isinstance(message, Fill):
                return self.fill(message, sender, later)
            return self.fill_list(message, sender, later)

        return context.loads.start(offsets, resume)


def _forward_list_or_reply(
    message: Fill | FillList, position: ChainPosition, decided: FillPlan | FillList, client: Address
) -> list[Effect]:
    """Send the list to the next unit, or the answer to the asker; ordered, in its own epoch."""
    request, epoch, offset = message.request, message.epoch, message.offset
    end, junk, held = decided.end, decided.junk, decided.held
    if position.next is None:
        if client == position.chain[position.index].address:
            # This unit had it asked for, to be mended; nobody waits for the answer.
            return []
        return [Send(client, Filled(request, epoch, offset, end, junk, held))]
    return [Send(position.next, FillList(request, epoch, offset, end, client, junk, held))]
