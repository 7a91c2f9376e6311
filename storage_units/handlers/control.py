"""Handler of the sequencer's control requests: Seal, Install, TrimTo and Probe."""

from __future__ import annotations

from collections.abc import Callable

from corfu.cluster.generations import generation_of, is_other_generation
from corfu.cluster.layout import Layout, problems
from corfu.config import BLOCK_OFFSETS
from corfu.core.effects import Effect, Send
from corfu.messages import (
    GenerationProbe,
    GenerationTrimTo,
    Install,
    Installed,
    Probe,
    Probed,
    Reason,
    Rebuild,
    Refused,
    Resolve,
    Scrub,
    Seal,
    Sealed,
    SilentUnit,
    Trimmed,
    TrimTo,
)
from corfu.messages.overloads import PurgeJournal
from corfu.storage_units.storage.records import layout_record, seal_record
from corfu.types import (
    Address,
    Incarnation,
    Offset,
    SyncMode,
)

from .context import UnitContext

_BLOCKS_MAX = 6000
"""Maximum blocks that fit in a Sealed reply."""

_LISTED_BLOCKS_MAX = 32
"""A Sealed reply lists the values of only this many blocks below that of the local tail.

While another chain is down, closed_until stays behind, and a full list would soon take longer than
the failure timeout. A folder that was rolled back lacks the newest values, so those reveal it.
"""

INSPECT_OFFSET_US = 4
"""Estimated cost of inspecting one offset, in microseconds."""

ControlRequest = Seal | Install | TrimTo | Probe | Resolve | Rebuild | Scrub | PurgeJournal


class ControlHandler:
    """Handles the sequencer's control requests. Each change is durable before its reply."""

    def __init__(
        self,
        context: UnitContext,
        *,
        session: Incarnation,
        on_seal: Callable[[float], None],
        on_install: Callable[[float], None],
        silent: Callable[[float], tuple[SilentUnit, ...]],
    ) -> None:
        """Create the handler.

        Args:
            context: State shared by all handlers.
            session: 16 bytes that uniquely identify this process.
            on_seal: Ends the requests that are waiting in the old epoch.
            on_install: Called after a new layout is installed.
            silent: Returns the successors that do not answer pings.
        """
        self._context = context
        self._session = session
        self._on_seal = on_seal
        self._on_install = on_install
        self._silent = silent

    def check_recipient(self, message: ControlRequest, sender: Address) -> list[Effect] | None:
        """Return a refusal if the request is for another unit or incarnation, else None.

        A reformatted folder at the old address must not be sealed in place of the folder that held
        the data.
        """
        unit_state = self._context.unit_state
        if (message.unit, message.incarnation) == (unit_state.unit, unit_state.incarnation):
            return None
        return self.refuse(message, Reason.WRONG_INCARNATION, sender)

    def generation_problem(self, message: ControlRequest) -> Reason | None:
        """Return why a request from the other side of a forced recovery is not obeyed, or None.

        Rules `marks-in-generation` and `unfenced-stay-out`. All other requests must name exactly
        the sealed epoch.
        """
        sealed = self._context.unit_state.sealed
        match message:
            case GenerationProbe() | GenerationTrimTo():
                generation = message.generation
            case Probe() | TrimTo():
                generation = 0
            case Seal():
                generation = generation_of(message.epoch)
            case _:
                return None
        if not is_other_generation(sealed, generation):
            return None
        return Reason.STALE_EPOCH if generation < generation_of(sealed) else Reason.LOST_STATE

    def refuse(self, message: ControlRequest, reason: Reason, sender: Address) -> list[Effect]:
        """Return a refusal that reports the unit's sealed epoch."""
        sealed = self._context.unit_state.sealed
        return [Send(sender, Refused(message.request, sealed, Offset(0), reason))]

    def seal(self, message: Seal, sender: Address, now: float) -> list[Effect]:
        """Handle a Seal: permanently refuse all older epochs.

        Seals share a queue with Writes, so everything admitted earlier precedes the seal in the
        journal. The `Sealed` reply lists those entries, and is sent only once they are durable too.
        """
        context = self._context
        unit_state, store = context.unit_state, context.store
        # Rule `seal-for-one-process`: a Seal for the previous process may arrive late. If an old
        # copy of the folder was restored meanwhile, it would accept that Seal as new, and serve the
        # epoch without the entries that it had acknowledged in it.
        if message.session != self._session:
            return self.refuse(message, Reason.RESTARTED, sender)
        if message.epoch < unit_state.sealed:
            return self.refuse(message, Reason.STALE_EPOCH, sender)
        # Rule `old-folder-not-sealed`: if the epoch were raised here, the next seal could no longer
        # detect that the folder is an old copy. Every Seal sent since the recorded epoch was
        # activated repeats `sealed_for`, and gets the same refusal.
        if unit_state.sealed < message.sealed_for:
            context.log(
                f"ALARM: this folder knows epoch {unit_state.sealed} only, but the unit was sealed "
                f"for {message.sealed_for}: it is an old copy, and is not served"
            )
            return self.refuse(message, Reason.LOST_STATE, sender)
        if not store.has_order_room(2 + len(message.lost)):
            return self.refuse(message, context.no_room_reason(), sender)
        if message.epoch > unit_state.sealed:
            unit_state.epoch_before, unit_state.sealed = unit_state.sealed, message.epoch
            store.put_other(seal_record(unit_state.sealed, unit_state.epoch_before))
            # Requests that are already admitted and stored still forward and reply in their own
            # epoch. Requests that are only waiting (parked reads, fills that lack values) have
            # changed nothing, and end here.
            self._on_seal(now)
        # A repeated Seal gets the same reply, including the epoch that preceded its first delivery.
        # This also holds after a restart, but a restarted unit does not serve that epoch again
        # (`UnitState.serving`).
        store.raise_marks(message.trim_mark, message.closed_until)
        store.put_lost(message.lost)
        recent = (store.local_tail // BLOCK_OFFSETS - _LISTED_BLOCKS_MAX) * BLOCK_OFFSETS
        listed_from = Offset(max(unit_state.closed_until, recent))
        sealed = Sealed(
            message.request,
            unit_state.sealed,
            unit_state.unit,
            unit_state.incarnation,
            self._session,
            unit_state.epoch_before,
            store.local_tail,
            unit_state.trim_mark,
            listed_from,
            store.blocks(listed_from, _BLOCKS_MAX),
            store.damage.unknown,
        )
        return [Send(sender, sealed)]

    def install(self, message: Install, sender: Address, now: float) -> list[Effect]:
        """Handle an Install: adopt the activated layout, which must be of the sealed epoch."""
        context = self._context
        unit_state, store = context.unit_state, context.store
        layout = message.layout
        reason = self._install_refusal(layout)
        if reason is not None:
            return self.refuse(message, reason, sender)
        if not store.has_order_room(4 + len(message.lost)):
            return self.refuse(message, context.no_room_reason(), sender)
        if not unit_state.installed:
            record = layout_record(layout)
            if not store.has_room(len(record.body), reserve=True):
                return self.refuse(message, context.no_room_reason(), sender)
            unit_state.install_layout(layout)
            self._resize_cache()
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

    def _resize_cache(self) -> None:
        """Size the entry cache for the unit's position in its newest chain."""
        context = self._context
        size = context.settings.cache_bytes_max
        if context.unit_state.is_upstream:
            size = min(size, context.settings.upstream_cache_bytes_max)
        context.store.memory.resize(size)

    def _install_refusal(self, layout: Layout) -> Reason | None:
        unit_state = self._context.unit_state
        if layout.cluster != unit_state.cluster or problems(layout):
            return Reason.MALFORMED
        if layout.epoch != unit_state.sealed:
            return Reason.STALE_EPOCH
        # An acknowledgement promises the layout's sync mode, and a folder cannot offer more
        # durability than it was formatted for.
        if layout.sync is SyncMode.ALWAYS and unit_state.sync is not SyncMode.ALWAYS:
            return Reason.SYNC_MODE
        if unit_state.installed:
            assert unit_state.layout is not None
            if layout.digest() != unit_state.layout.digest():
                self._context.log(f"ALARM: a second, different layout of epoch {layout.epoch} came")
                return Reason.OTHER_LAYOUT
        return None

    def trim(self, message: TrimTo, sender: Address) -> list[Effect]:
        """Handle a TrimTo: raise the trim mark durably, then free journal files."""
        context = self._context
        unit_state, store = context.unit_state, context.store
        if not store.has_trim_room():
            return self.refuse(message, context.no_room_reason(), sender)
        store.raise_marks(message.mark, message.closed_until)
        # Process newly finished files now instead of at the next housekeeping, because the reply
        # must report whether they will be freed.
        store.files.drain_finished()
        store.reclaim()
        journal = store.journal
        trimmed = Trimmed(
            message.request, unit_state.unit, unit_state.incarnation, unit_state.trim_mark,
            journal.freed_files, journal.freed_bytes, store.freeing,
        )  # fmt: skip
        return [Send(sender, trimmed)]

    def probe(self, message: Probe, sender: Address, now: float) -> list[Effect]:
        """Handle a Probe. The reply is ordered, so a unit with a hung disk does not seem alive."""
        context = self._context
        unit_state, store = context.unit_state, context.store
        has_higher_mark = (
            message.trim_mark > unit_state.trim_mark
            or message.closed_until > unit_state.closed_until
        )
        if has_higher_mark and store.has_trim_room():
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
            store.append_room(context.free_bytes),
            unit_state.sync,
            self._silent(now),
        )
        return [Send(sender, probed)]

    def in_doubt(self) -> bool:
        """Return True if this unit is the head for a damaged or doubtful offset.

        Only doubt at a head requires a new epoch: a downstream unit is repaired by the forwarded
        value.
        """
        unit_state, damage = self._context.unit_state, self._context.store.damage
        if not (damage.unknown or damage.offsets):
            return False
        heads = [position for position in unit_state.chain_positions if position.previous is None]
        if damage.unknown and heads:
            return True
        return any(position.holds(offset) for offset in damage.offsets for position in heads)
