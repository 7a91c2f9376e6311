"""Seal, Install, TrimTo, Probe: how the sequencer moves a unit from epoch to epoch."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping

from msgspec import Struct

from corfu.config import HELD_MAX
from corfu.effects import Effect, Send
from corfu.layout import Layout, problems
from corfu.messages import (
    Inspect,
    Inspected,
    InspectedOffset,
    Install,
    Installed,
    Ping,
    Pong,
    Probe,
    Probed,
    Reason,
    Rebuild,
    RebuildDone,
    RebuildItem,
    Refused,
    Resolution,
    Resolve,
    Resolved,
    Scrub,
    Seal,
    Sealed,
    SilentUnit,
    Trimmed,
    TrimTo,
    WrongEpoch,
)
from corfu.timers import Timers
from corfu.types import (
    OFFSET_MAX,
    Address,
    Incarnation,
    Offset,
    Range,
    RequestId,
    State,
    SyncMode,
    UnitId,
)

from .context import Copies, UnitContext, Wanted
from .index import JUNK_NAME, StoredEntry
from .state import UnitState, layout_record, seal_record

_BLOCKS_MAX = 6000
"""Most blocks in one Sealed: some 6 M offsets above closed_until, and it still fits a message."""

_OFFSET_US = 4
"""Estimated cost of inspecting one offset."""

ControlRequest = Seal | Install | TrimTo | Probe | Resolve | Rebuild | Scrub


class Control:
    """Takes orders from the sequencer; each is durable before it is answered."""

    def __init__(
        self,
        context: UnitContext,
        *,
        session: Incarnation,
        on_seal: Callable[[float], None],
        on_install: Callable[[float], None],
        silent: Callable[[float], tuple[SilentUnit, ...]],
    ) -> None:
        """Take the parts to tell.

        Args:
            context: What all handlers share.
            session: 16 bytes that no other process has.
            on_seal: Ends what waits in the old epoch.
            on_install: Told that the layout is another one.
            silent: Which next units do not answer pings.
        """
        self._context = context
        self._session = session
        self._on_seal = on_seal
        self._on_install = on_install
        self._silent = silent

    def misdirected(self, message: ControlRequest, sender: Address) -> list[Effect] | None:
        """Return the refusal of an order for another unit or incarnation; None if it is for us.

        A wiped and newly formatted folder at the old address must not be sealed into the place
        of the one that held the data.
        """
        unit_state = self._context.unit_state
        if (message.unit, message.incarnation) == (unit_state.unit, unit_state.incarnation):
            return None
        return self.refuse(message, Reason.WRONG_INCARNATION, sender)

    def refuse(self, message: ControlRequest, reason: Reason, sender: Address) -> list[Effect]:
        """Return a refusal that tells the own epoch."""
        sealed = self._context.unit_state.sealed
        return [Send(sender, Refused(message.request, sealed, Offset(0), reason))]

    def seal(self, message: Seal, sender: Address, now: float) -> list[Effect]:
        """Handle a Seal: refuse every older epoch for ever.

        It stands in the same queue as Writes: what was admitted before it is in the journal
        before it, so `Sealed` leaves only when that is durable, too, and lists it.
        """
        context = self._context
        unit_state, store = context.unit_state, context.store
        # Rule `seal-for-one-process`: one that was sent to the process before may come late, and an
        # old copy of the folder, put back meanwhile, would take it for new: it would serve the
        # epoch without what it had acknowledged in it.
        if message.session != self._session:
            return self.refuse(message, Reason.RESTARTED, sender)
        if message.epoch < unit_state.sealed:
            return self.refuse(message, Reason.STALE_EPOCH, sender)
        # Rule `old-folder-not-sealed`: were its epoch raised here, the next seal could not tell any
        # more that its folder is an old copy. Every Seal sent since the recorded one was activated
        # says so again, and the answer stays the same.
        if unit_state.sealed < message.sealed_for:
            context.log(
                f"ALARM: this folder knows epoch {unit_state.sealed} only, but the unit was sealed "
                f"for {message.sealed_for}: it is an old copy, and is not served"
            )
            return self.refuse(message, Reason.LOST_STATE, sender)
        if not store.has_order_room(2 + len(message.lost)):
            return self.refuse(message, context.no_room(), sender)
        if message.epoch > unit_state.sealed:
            unit_state.epoch_before, unit_state.sealed = unit_state.sealed, message.epoch
            store.put_other(seal_record(unit_state.sealed, unit_state.epoch_before))
            # Requests admitted and stored still forward and reply in their own epoch. What only
            # waits (held reads, fills that lack values) has changed nothing and ends here.
            self._on_seal(now)
        # Else the same Seal again: the same answer, with the epoch held before its first. That
        # holds after a restart as well; but what the process served of this epoch before, it
        # does not serve again (`UnitState.serving`).
        store.raise_marks(message.trim_mark, message.closed_until)
        store.put_lost(message.lost)
        sealed = Sealed(
            message.request,
            unit_state.sealed,
            unit_state.unit,
            unit_state.incarnation,
            self._session,
            unit_state.epoch_before,
            store.local_tail,
            unit_state.trim_mark,
            unit_state.closed_until,
            store.blocks(_BLOCKS_MAX),
            store.suspicion.unknown,
        )
        return [Send(sender, sealed)]

    def install(self, message: Install, sender: Address, now: float) -> list[Effect]:
        """Handle an Install: the activated layout of exactly the sealed epoch."""
        context = self._context
        unit_state, store = context.unit_state, context.store
        layout = message.layout
        reason = self._cannot_install(layout)
        if reason is not None:
            return self.refuse(message, reason, sender)
        if not store.has_order_room(4 + len(message.lost)):
            return self.refuse(message, context.no_room(), sender)
        if not unit_state.installed:
            record = layout_record(layout)
            if not store.has_room(len(record.body), reserve=True):
                return self.refuse(message, context.no_room(), sender)
            unit_state.take_layout(layout)
            store.index.expect_step(unit_state.step)
            store.put_other(record)
            store.bound_doubt(layout.first_offset)
            self._on_install(now)
        unit_state.window_end = max(unit_state.window_end, message.window_end)
        store.raise_marks(message.trim_mark, message.closed_until)
        store.put_lost(message.lost)
        store.gaps.begin()
        installed = Installed(
            message.request, unit_state.sealed, unit_state.unit, unit_state.incarnation
        )
        return [Send(sender, installed)]

    def _cannot_install(self, layout: Layout) -> Reason | None:
        unit_state = self._context.unit_state
        if layout.cluster != unit_state.cluster or problems(layout):
            return Reason.MALFORMED
        if layout.epoch != unit_state.sealed:
            return Reason.STALE_EPOCH
        # An acknowledgement promises what the layout says; this folder cannot keep more than
        # it was formatted for.
        if layout.sync is SyncMode.ALWAYS and unit_state.sync is not SyncMode.ALWAYS:
            return Reason.SYNC_MODE
        if unit_state.installed:
            assert unit_state.layout is not None
            if layout.digest() != unit_state.layout.digest():
                self._context.log(f"ALARM: a second, different layout of epoch {layout.epoch} came")
                return Reason.OTHER_LAYOUT
        return None

    def trim(self, message: TrimTo, sender: Address) -> list[Effect]:
        """Handle a TrimTo: raise the trim mark, durably; then free files."""
        context = self._context
        unit_state, store = context.unit_state, context.store
        if not store.has_mark_room():
            return self.refuse(message, context.no_room(), sender)
        store.raise_marks(message.mark, message.closed_until)
        # A file that was finished just now is not left to the next housekeeping: the answer is to
        # say whether it will be freed.
        store.files.drain_finished()
        store.reclaim()
        journal = store.journal
        trimmed = Trimmed(
            message.request, unit_state.unit, unit_state.incarnation, unit_state.trim_mark,
            journal.freed_files, journal.freed_bytes, store.freeing,
        )  # fmt: skip
        return [Send(sender, trimmed)]

    def probe(self, message: Probe, sender: Address, now: float) -> list[Effect]:
        """Handle a Probe. Ordered like any reply, so a disk that hangs does not look alive."""
        context = self._context
        unit_state, store = context.unit_state, context.store
        if store.has_mark_room():
            store.raise_marks(message.trim_mark, message.closed_until)
        unit_state.window_end = max(unit_state.window_end, message.window_end)
        probed = Probed(
            message.request,
            unit_state.unit,
            unit_state.incarnation,
            self._session,
            unit_state.sealed,
            unit_state.installed,
            unit_state.restarted,
            self.in_doubt(),
            unit_state.frozen,
            store.local_tail,
            unit_state.trim_mark,
            unit_state.closed_until,
            unit_state.window_end,
            store.journal.room(reserve=False) + context.free_bytes,
            unit_state.sync,
            self._silent(now),
        )
        return [Send(sender, probed)]

    def in_doubt(self) -> bool:
        """Tell whether this unit is the head for something damaged or doubtful.

        Only a head's doubt needs a new epoch: at a later unit the forwarded value is the repair.
        """
        unit_state, suspicion = self._context.unit_state, self._context.store.suspicion
        heads = [position for position in unit_state.chain_positions if position.previous is None]
        if suspicion.unknown and heads:
            return True
        return any(position.holds(offset) for offset in suspicion.named for position in heads)


# Inspect and Resolve: what a unit holds, told to others; and how a head's doubt is settled.


class Repair:
    """Tells what is held, and takes the leader's verdicts on what is damaged or in doubt."""

    def __init__(self, context: UnitContext, control: Control, copies: Copies) -> None:
        self._context = context
        self._control = control
        self._copies = copies

    def inspect(self, message: Inspect, sender: Address) -> list[Effect]:
        """Handle an Inspect, in any epoch: all that is known of up to 1,024 offsets."""
        context = self._context
        store, unit_state = context.store, context.unit_state
        if not message.start < message.end <= OFFSET_MAX:
            return self._refuse_inspect(message, Reason.MALFORMED, sender)
        end = Offset(min(message.end, message.start + HELD_MAX))
        context.scheduler.charge(_OFFSET_US * (end - message.start))
        listed: list[InspectedOffset] = []
        unnamed: list[Offset] = []
        for number in range(message.start, end):
            offset = Offset(number)
            tentative = store.tentative.get(offset)
            if tentative is not None:
                listed.append(InspectedOffset(offset, State.DATA, *tentative.name, tentative=True))
                continue
            state = store.state(offset)
            if state is State.EMPTY or state is State.TRIMMED:
                continue
            if state is State.DAMAGED and self._unheard_of(offset):
                continue
            name = JUNK_NAME
            if state is State.DATA:
                known = store.entry_name(offset)
                if known is None:
                    unnamed.append(offset)
                    continue
                name = known
            elif state is State.DAMAGED:
                name = store.suspect(offset) or JUNK_NAME
            doubtful = offset in store.suspicion.doubtful
            listed.append(InspectedOffset(offset, state, *name, doubtful=doubtful))
        if unnamed:
            return self._load_first(message, unnamed, sender)
        inspected = Inspected(
            message.request,
            unit_state.unit,
            unit_state.incarnation,
            unit_state.sealed,
            message.start,
            end,
            unit_state.trim_mark,
            tuple(listed),
        )
        return [Send(sender, inspected)]

    def _unheard_of(self, offset: Offset) -> bool:
        """Tell whether an offset counts as damaged only because it lies below closed_until.

        If it is another chain's, there is nothing to say about it.
        """
        store = self._context.store
        if store.index.get(offset) or offset in store.suspicion.named:
            return False
        return self._context.unit_state.chain_position_of(offset) is None

    def _load_first(self, message: Inspect, offsets: list[Offset], sender: Address) -> list[Effect]:
        def then(_: Mapping[Offset, StoredEntry], __: float) -> list[Effect]:
            return self.inspect(message, sender)

        return self._context.loads.start(offsets, then)

    def _refuse_inspect(self, message: Inspect, reason: Reason, sender: Address) -> list[Effect]:
        sealed = self._context.unit_state.sealed
        return [Send(sender, Refused(message.request, sealed, message.start, reason))]

    def resolve(self, message: Resolve, sender: Address, now: float) -> list[Effect]:
        """Handle a Resolve: settle damage and doubt of this head by the leader's verdicts.

        Only at the epoch that the restart caused, sealed and installed: then no forward or fill
        of an older epoch is under way that could still change what the other units answered.
        """
        context = self._context
        unit_state = context.unit_state
        if message.epoch != unit_state.sealed or not unit_state.serving:
            return [Send(sender, WrongEpoch(message.request, unit_state.sealed, Offset(0)))]
        if any(not self._is_head_for(item.offset) for item in message.items):
            return self._control.refuse(message, Reason.WRONG_UNIT, sender)
        # A verdict is about what was granted before this epoch. It opens no way either to offsets
        # that nobody was granted: the local tail would look as if the sequencer lost its state.
        if any(item.offset >= unit_state.window_end for item in message.items):
            return self._control.refuse(message, Reason.ABOVE_WINDOW, sender)
        if not context.store.has_order_room(1 + len(message.items)):
            return self._control.refuse(message, context.no_room(), sender)
        wanted: dict[Address, list[Wanted]] = {}
        for item in message.items:
            reason = self._settle(item, message, wanted)
            if reason is not None:
                return self._control.refuse(message, reason, sender)
        if wanted:
            # One source after the other; the rest when the message is handled anew.
            source, values = next(iter(wanted.items()))
            return self._copies.start(
                message.request,
                source,
                message.epoch,
                values,
                lambda later: self.resolve(message, sender, later),
                now,
                reserve=True,
            )
        if message.all_known:
            # Every sound value of the chain is here now, so what could not be named was one of
            # them, or was never acknowledged.
            context.store.settle_unknown()
        doubt = self._control.in_doubt()
        resolved = Resolved(message.request, unit_state.unit, unit_state.incarnation, doubt)
        return [Send(sender, resolved)]

    def _is_head_for(self, offset: Offset) -> bool:
        position = self._context.unit_state.chain_position_of(offset)
        return position is not None and position.previous is None

    def _settle(
        self, item: Resolution, message: Resolve, wanted: dict[Address, list[Wanted]]
    ) -> Reason | None:
        """Apply one verdict, or note what must be copied for it; returns why it cannot be."""
        context = self._context
        store, offset = context.store, item.offset
        state = store.state_at_head(offset)
        sound = state in (State.DATA, State.JUNK)
        match item.state:
            case _ if state in (State.TRIMMED, State.LOST):
                return None
            case State.LOST:
                store.put_lost([Range(offset, Offset(offset + 1))])
            case State.EMPTY:
                # Below closed_until it was decided, so it cannot have been empty. And what is
                # sound here is the head's decision, which nobody else's EMPTY can undo.
                if not sound and offset >= context.unit_state.closed_until:
                    store.settle_empty(offset)
            case State.JUNK:
                if not sound:
                    run = Range(offset, Offset(offset + 1))
                    store.put_junk(run, 1, message.epoch)
            case State.DATA:
                if item.source is None:
                    return Reason.MALFORMED
                if not sound:
                    value = Wanted(offset, item.entry_id, item.digest)
                    wanted.setdefault(item.source, []).append(value)
                    return None
                name = store.entry_name(offset)
                if name is not None and name[:2] != (item.entry_id, item.digest):
                    context.freeze(f"{offset} is held, and another unit holds another value")
                    return Reason.CONFLICT
            case State.TRIMMED | State.DAMAGED:
                return Reason.MALFORMED
        return None


# Rebuild: a unit takes over what a chain holds that it does not stand in yet.
#
# What the folder held before, under an earlier incarnation, is only a hint that saves copying:
# every offset is compared by id and digest with what the chain holds, and what differs is replaced.


class Rebuilds:
    """Makes what is held equal to what the leader lists."""

    def __init__(self, context: UnitContext, copies: Copies) -> None:
        self._context = context
        self._copies = copies

    def rebuild(
        self, message: Rebuild, sender: Address, now: float, copied: int = 0
    ) -> list[Effect]:
        """Handle a Rebuild; answered when all of it is durable here."""
        context = self._context
        store, unit_state = context.store, context.unit_state
        if message.epoch != unit_state.sealed or not unit_state.serving:
            return [Send(sender, WrongEpoch(message.request, unit_state.sealed, Offset(0)))]
        # Where the unit has a seat its chain has decided with it, and nothing is ever replaced.
        if any(unit_state.chain_position_of(item.offset) is not None for item in message.items):
            return self._refuse(message, Reason.WRONG_UNIT, sender)
        # Old chains lie below T of the layout that is installed here, and T below the window.
        if any(item.offset >= unit_state.window_end for item in message.items):
            return self._refuse(message, Reason.ABOVE_WINDOW, sender)
        if not store.has_junk_room(2 + len(message.items)):
            return self._refuse(message, context.no_room(), sender)
        if self._copies.busy(message.request, now):
            return []
        context.scheduler.charge(2 * _OFFSET_US * len(message.items))
        store.raise_marks(message.trim_mark, message.closed_until)
        unnamed = [item.offset for item in message.items if self._must_look(item)]
        if unnamed:
            return self._load_first(message, unnamed, sender, copied)
        wanted: dict[UnitId, list[Wanted]] = {}
        for item in message.items:
            self._take(item, message, wanted)
        if not wanted:
            # What counts is what is held in the end, whatever was done for it.
            wrong = [item.offset for item in message.items if not self._holds(item)]
            if wrong:
                context.log(f"a rebuild left {len(wrong)} offsets wrong, the first {wrong[0]}")
                return self._refuse(message, Reason.DAMAGED, sender)
            done = RebuildDone(message.request, unit_state.unit, unit_state.incarnation, copied)
            return [Send(sender, done)]
        assert unit_state.layout is not None
        known = {unit.id: unit.address for unit in unit_state.layout.units}
        source, values = next(iter(wanted.items()))
        if source not in known:
            return self._refuse(message, Reason.MALFORMED, sender)

        def then(later: float) -> list[Effect]:
            size = sum(store.length_bound(value.offset) for value in values)
            return self.rebuild(message, sender, later, copied + size)

        return self._copies.start(
            message.request,
            known[source],
            message.epoch,
            values,
            then,
            now,
            reserve=False,
            replace=True,
        )

    def _refuse(self, message: Rebuild, reason: Reason, sender: Address) -> list[Effect]:
        sealed = self._context.unit_state.sealed
        return [Send(sender, Refused(message.request, sealed, Offset(0), reason))]

    def _must_look(self, item: RebuildItem) -> bool:
        """Tell whether the name of what is held must be read from disk, to compare it."""
        store = self._context.store
        held = item.state is State.DATA and store.state(item.offset) is State.DATA
        return held and store.entry_name(item.offset) is None

    def _load_first(
        self, message: Rebuild, offsets: list[Offset], sender: Address, copied: int
    ) -> list[Effect]:
        if self._context.loads.full:
            return self._refuse(message, Reason.BUSY, sender)

        def then(_: Mapping[Offset, StoredEntry], later: float) -> list[Effect]:
            return self.rebuild(message, sender, later, copied)

        return self._context.loads.start(offsets, then)

    def _holds(self, item: RebuildItem) -> bool:
        """Tell whether exactly an item's value is held; nobody holds what was trimmed."""
        store, offset = self._context.store, item.offset
        state = store.state(offset)
        if state is not State.DATA:
            return state in (State.TRIMMED, item.state)
        name = store.entry_name(offset)
        return name is not None and name[:2] == (item.entry_id, item.digest)

    def _take(
        self, item: RebuildItem, message: Rebuild, wanted: dict[UnitId, list[Wanted]]
    ) -> None:
        store, offset = self._context.store, item.offset
        state = store.state(offset)
        if state in (State.TRIMMED, State.LOST):
            return
        here = Range(offset, Offset(offset + 1))
        match item.state:
            case State.LOST:
                store.put_lost([here])
            case State.JUNK:
                if state is not State.JUNK:
                    store.put_junk(here, 1, message.epoch)
            case State.DATA if item.source is not None:
                name = store.entry_name(offset) if state is State.DATA else None
                if name is None or name[:2] != (item.entry_id, item.digest):
                    value = Wanted(offset, item.entry_id, item.digest)
                    wanted.setdefault(item.source, []).append(value)
            case _:
                # No chain holds anything else; the comparison in the end shows it.
                pass


# The next units of the own chains: pings tell whether they can be reached from here.

_SILENT_AFTER = 2
"""Intervals without an answer before a unit is called silent."""

_UNANSWERED_MIN = 8
"""So many pings in a row must be lost for that: where one in ten is, that is never by chance."""

_AGAIN_SHARE = 0.2
"""The part of the interval after which a ping is repeated that has no answer by the usual time."""

_USUAL_FADES = 0.9
"""What is left of a slow answer's time with each quicker one."""

_EARLY_SHARE = 0.2
"""The part of the time between pings by which one leaves earlier beside something else."""

_REST_INTERVALS = 20
"""Intervals between pings while no entry is stored: nobody waits then for one to be forwarded."""


class _Neighbour(Struct):
    address: Address
    heard: float
    unanswered: int = 0
    asked: float = 0.0
    """When the first ping was sent that is not answered, or the last one that is."""
    again_at: float = math.inf
    usual_s: float = 0.0
    """How long its slower answers take."""


class Neighbours:
    """Pings each next unit, and says since when one is silent.

    A broken link between two units is seen by nobody else: both answer the replicas.
    """

    def __init__(
        self,
        unit_state: UnitState,
        interval_s: float,
        new_request: Callable[[], RequestId],
        timers: Timers,
    ) -> None:
        self._unit_state = unit_state
        self._interval_s = interval_s
        self._new_request = new_request
        self._next: dict[UnitId, _Neighbour] = {}
        self._all_at = math.inf
        """When to ping all of them next."""
        self._pinged_at = 0.0
        self._resting = False
        self._timer = timers.add(self._tick, self._deadline)

    def installed(self, now: float) -> None:
        """Take the next units from a layout just installed; known ones keep their silence."""
        before = self._next
        self._next = {}
        for position in self._unit_state.chain_positions:
            if position.end is not None and position.end <= self._unit_state.closed_until:
                continue
            if position.next is None:
                continue
            unit = position.chain[position.index + 1]
            known = before.get(unit.id)
            if known is None or known.address != unit.address:
                known = _Neighbour(unit.address, now)
            self._next[unit.id] = known
        self._all_at = now if self._next else math.inf
        self._timer.move()

    def _tick(self, now: float) -> list[Effect]:
        """Ping whom it is time for."""
        if now >= self._all_at:
            return self._ping_all(now)
        return self._ping([each for each in self._next.values() if now >= each.again_at], now)

    def join(self, now: float) -> list[Effect]:
        """Ping if it is almost time: this process has been woken by something else anyway."""
        early_s = _EARLY_SHARE * (self._all_at - self._pinged_at)
        return [] if now < self._all_at - early_s else self._ping_all(now)

    def rest(self, resting: bool) -> None:
        """Ping less often from now on, or as often as usual."""
        if resting == self._resting or not self._next:
            return
        self._resting = resting
        self._all_at = min(self._all_at, self._pinged_at + self._pause_s)
        self._timer.move()

    @property
    def _pause_s(self) -> float:
        return self._interval_s * (_REST_INTERVALS if self._resting else 1)

    def _ping_all(self, now: float) -> list[Effect]:
        self._pinged_at = now
        self._all_at = now + self._pause_s
        return self._ping([*self._next.values()], now)

    def _ping(self, units: list[_Neighbour], now: float) -> list[Effect]:
        for each in units:
            each.again_at = now + _AGAIN_SHARE * self._interval_s
            if not each.unanswered:
                # The rest before this ping was no silence.
                each.heard = max(each.heard, now - self._interval_s)
                each.asked = now
                each.again_at += each.usual_s
            each.unanswered += 1
        self._timer.move()
        own = self._unit_state.unit
        return [Send(each.address, Ping(self._new_request(), own), ordered=False) for each in units]

    def _deadline(self) -> float:
        return min([self._all_at, *[each.again_at for each in self._next.values()]])

    def pong(self, message: Pong, sender: Address, now: float) -> None:
        """Note an answer."""
        known = self._next.get(message.unit)
        if known is not None and known.address == sender:
            if known.unanswered:
                took_s = min(now - known.asked, self._interval_s)
                known.usual_s = max(took_s, _USUAL_FADES * known.usual_s)
            known.heard = now
            known.unanswered = 0
            known.again_at = math.inf
            self._timer.move()

    def silent(self, now: float) -> tuple[SilentUnit, ...]:
        """Return the next units that do not answer."""
        limit = _SILENT_AFTER * self._interval_s
        return tuple(
            SilentUnit(unit, int((now - known.heard) * 1000))
            for unit, known in self._next.items()
            # Counted as well: a process that was stopped has asked nobody meanwhile.
            if now - known.heard > limit and known.unanswered >= _UNANSWERED_MIN
        )
