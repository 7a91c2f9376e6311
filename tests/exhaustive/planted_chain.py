"""Planted bugs in the chain and its clients. Each function's docstring describes its bug."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from corfu.client.appends import write as write_module
from corfu.client.appends.write import Inconclusive, WriteOutcome
from corfu.client.cluster import Cluster
from corfu.core.effects import Effect, Send
from corfu.messages import (
    FanOutWrite,
    Fill,
    Filled,
    FillList,
    Forward,
    HeldOffset,
    Message,
    NotWritten,
    Offer,
    Write,
    Written,
    WrongEpoch,
)
from corfu.ports import UnansweredError
from corfu.storage_units.handlers import fills as fills_module
from corfu.storage_units.handlers import writes as writes_module
from corfu.storage_units.handlers.context import UnitContext
from corfu.storage_units.handlers.control import ControlHandler
from corfu.storage_units.handlers.fill_plan import FillPlan, compare_fill_list
from corfu.storage_units.handlers.fills import FillHandler
from corfu.storage_units.handlers.head_decisions import HeadDecider
from corfu.storage_units.handlers.notices import NoticeHandler, _confirmation
from corfu.storage_units.handlers.selection import Selector
from corfu.storage_units.handlers.writes import WriteHandler
from corfu.storage_units.storage import recovery as recovery_module
from corfu.storage_units.storage.records import RecordKind
from corfu.storage_units.storage.state import ChainPosition
from corfu.storage_units.storage.store import Store
from corfu.types import Address, Offset, Range, State

from . import chain_clients
from .planting import Patch


def _fill_begins_at_tail() -> tuple[Patch, ...]:
    """A fill begins at the tail unit, which junks what it does not hold."""

    async def ask_fill(
        cluster: Cluster, offset: Offset, budget_s: float, *, only_if_written: bool = False
    ) -> HeldOffset | NotWritten | Inconclusive:
        layout = cluster.layout
        request = cluster.endpoint.new_request()
        message = Fill(request, layout.epoch, offset, Offset(offset + 1), only_if_written)
        tail = layout.chain_of(offset)[-1]
        try:
            reply = await cluster.endpoint.ask(tail.address, message, budget_s)
        except UnansweredError:
            return Inconclusive("no answer")
        if isinstance(reply, Filled):
            held = write_module.offset_state_in(reply, offset)
            assert held is not None
            return held
        return reply if isinstance(reply, NotWritten) else Inconclusive("refused")

    def chain_position_of(self: FillHandler, message: Fill) -> ChainPosition | None:
        return self._context.unit_state.chain_position_of_range(message.offset, message.end)

    return (
        Patch(write_module, "ask_fill", ask_fill),
        Patch(chain_clients, "ask_fill", ask_fill),
        Patch(FillHandler, "_chain_position", chain_position_of),
    )


def _fill_junks_data() -> tuple[Patch, ...]:
    """A head overwrites its data with junk."""

    def plan(
        store: Store, position: ChainPosition, start: Offset, end: Offset, offsets_max: int
    ) -> FillPlan:
        run = (Range(start, end),)
        return FillPlan(end, run, run, (), ())

    return (Patch(fills_module, "plan_at_head", plan),)


def _head_acknowledges() -> tuple[Patch, ...]:
    """The head acknowledges a write that the tail unit does not have."""
    pass_on = writes_module._forward_or_reply

    def hasty(message: Write | Forward, position: ChainPosition, client: Address) -> list[Effect]:
        done = Written(message.request, message.epoch, message.offset, message.entry_id)
        return [*pass_on(message, position, client), Send(client, done)]

    return (Patch(writes_module, "_forward_or_reply", hasty),)


def _forward_before_durable() -> tuple[Patch, ...]:
    """A unit forwards a write before it is durable."""
    pass_on = writes_module._forward_or_reply

    def hasty(message: Write | Forward, position: ChainPosition, client: Address) -> list[Effect]:
        return _unordered(pass_on(message, position, client))

    return (Patch(writes_module, "_forward_or_reply", hasty),)


def _fill_list_before_durable() -> tuple[Patch, ...]:
    """A unit forwards junk before it is durable."""
    pass_on = fills_module._forward_list_or_reply

    def hasty(
        message: Fill | FillList,
        position: ChainPosition,
        decided: FillPlan | FillList,
        client: Address,
    ) -> list[Effect]:
        return _unordered(pass_on(message, position, decided, client))

    return (Patch(fills_module, "_forward_list_or_reply", hasty),)


def _fill_list_without_values() -> tuple[Patch, ...]:
    """A downstream unit forwards a fill list without the values that it lacks."""
    apply = FillHandler._apply

    def careless(
        self: FillHandler,
        message: FillList,
        work: Any,
        position: ChainPosition,
        sender: Address,
        now: float,
    ) -> list[Effect]:
        work.missing.clear()
        return apply(self, message, work, position, sender, now)

    return (Patch(FillHandler, "_apply", careless),)


def _fill_list_junks_what_lacks() -> tuple[Patch, ...]:
    """A downstream unit writes junk at every offset of a fill list that is EMPTY there."""

    def careless(store: Store, position: ChainPosition, message: FillList) -> Any:
        work = compare_fill_list(store, position, message)
        lacking = tuple(Range(held.offset, Offset(held.offset + 1)) for held in work.missing)
        work.empty += lacking
        work.missing.clear()
        return work

    return (Patch(fills_module, "compare_fill_list", careless),)


def _read_before_durable() -> tuple[Patch, ...]:
    """A read returns a value before its fsync."""
    replies = Selector._replies

    def hasty(self: Selector, *arguments: Any) -> list[Effect]:
        return _unordered(replies(self, *arguments))

    return (Patch(Selector, "_replies", hasty),)


def _refusal_before_durable() -> tuple[Patch, ...]:
    """AlreadyWritten is sent before the value is durable."""
    already = UnitContext.already_written

    def hasty(self: UnitContext, *arguments: Any) -> list[Effect]:
        return _unordered(already(self, *arguments))

    return (Patch(UnitContext, "already_written", hasty),)


def _old_epoch_served() -> tuple[Patch, ...]:
    """A sealed unit continues to serve requests of the previous epoch."""
    check_epoch = UnitContext.check_epoch

    def careless(self: UnitContext, message: Any, to: Address) -> list[Effect] | None:
        return None if message.epoch < self.unit_state.sealed else check_epoch(self, message, to)

    return (Patch(UnitContext, "check_epoch", careless),)


def _sealed_before_durable() -> tuple[Patch, ...]:
    """Sealed is sent before the seal and the preceding writes are durable."""
    seal = ControlHandler.seal

    def hasty(self: ControlHandler, *arguments: Any) -> list[Effect]:
        return _unordered(seal(self, *arguments))

    return (Patch(ControlHandler, "seal", hasty),)


def _seal_forgotten() -> tuple[Patch, ...]:
    """A restart loses the seal."""
    replay_header_only = recovery_module.Replayer._replay_header_only

    def forgetful(self: Any, header: Any) -> None:
        if header.kind != RecordKind.SEAL:
            replay_header_only(self, header)

    return (Patch(recovery_module.Replayer, "_replay_header_only", forgetful),)


def _second_value_stored() -> tuple[Patch, ...]:
    """A head stores a second write over the junk that it holds."""
    write_at = WriteHandler._write_at

    def careless(
        self: WriteHandler, message: Write, position: ChainPosition, sender: Address, now: float
    ) -> list[Effect]:
        store = self._context.store
        if store.state_at_head(message.offset) is State.JUNK:
            store.index.set(message.offset, 0)
        return write_at(self, message, position, sender, now)

    return (Patch(WriteHandler, "_write_at", careless),)


def _refusal_settles() -> tuple[Patch, ...]:
    """A writer treats WrongEpoch as proof that its entry was not written."""
    judge = write_module.outcome_of_write

    def hasty(token: Any, entry: Any, reply: Message) -> WriteOutcome | None:
        return WriteOutcome.OTHER if isinstance(reply, WrongEpoch) else judge(token, entry, reply)

    return (Patch(write_module, "outcome_of_write", hasty),)


def _silence_settles() -> tuple[Patch, ...]:
    """A writer treats a timeout as proof that its entry was not written."""

    async def nothing(self: Any, entry: Any, token: Any) -> WriteOutcome | None:
        return WriteOutcome.OTHER

    return (Patch(write_module.Writer, "_settle", nothing),)


def _tentative_read() -> tuple[Patch, ...]:
    """A read returns an entry that is not known to be durable upstream."""
    select = Selector.select

    def careless(self: Selector, offsets: Any, *arguments: Any, **options: Any) -> Any:
        book = self._context.store.tentative
        options["tentative"] = frozenset(Offset(at) for at in offsets if Offset(at) in book)
        return select(self, offsets, *arguments, **options)

    return (Patch(Selector, "select", careless),)


def _written_before_own_fsync() -> tuple[Patch, ...]:
    """A unit forwards a notice, or replies, before its own fsync."""

    def hasty(self: NoticeHandler, confirmed: Any) -> list[Effect]:
        said = [
            _confirmation(at, entry, entry.confirm_to)
            for at, entry in confirmed
            if entry.confirm_to
        ]
        return self._messages_for(said)

    return (Patch(NoticeHandler, "_queue_confirmations", hasty),)


def _flag_of_the_sender_alone() -> tuple[Patch, ...]:
    """A unit claims that an entry is durable upstream when it is only durable locally."""
    take = WriteHandler._store_tentative

    def careless(self: WriteHandler, message: Forward, position: ChainPosition) -> list[Effect]:
        if position.next is not None:
            self._notices.confirm_later(message, position)
        return take(self, message, position)

    return (Patch(WriteHandler, "_store_tentative", careless),)


def _tentative_forgotten() -> tuple[Patch, ...]:
    """A restart treats tentative entries as held."""
    replay_data = recovery_module.Replayer._replay_data

    def careless(self: Any, offset: Offset, place: Any, header: Any) -> None:
        replay_data(self, offset, place, header._replace(flags=0))

    return (Patch(recovery_module.Replayer, "_replay_data", careless),)


def _tentative_kept_by_all() -> tuple[Patch, ...]:
    """In a new epoch, every unit holds its tentative entries, instead of only the head."""

    def careless(self: HeadDecider) -> None:
        store = self._store
        for offset in sorted(store.tentative.entries):
            store.confirm(offset)

    return (Patch(HeadDecider, "on_install", careless),)


def _offer_stays() -> tuple[Patch, ...]:
    """An offered entry is treated as the head's decision."""
    put = Store.put_tentative

    def mistaken(self: Store, *entry: Any, offered: bool = False) -> None:
        put(self, *entry, offered=False)

    return (Patch(Store, "put_tentative", mistaken),)


def _stored_before_durable() -> tuple[Patch, ...]:
    """Stored is sent before the entry is durable."""
    stored = writes_module._stored_reply

    def hasty(message: Offer | FanOutWrite, position: ChainPosition, client: Address) -> Send:
        return replace(stored(message, position, client), ordered=False)

    return (Patch(writes_module, "_stored_reply", hasty),)


def _offer_dropped_by_new_head() -> tuple[Patch, ...]:
    """A unit that becomes head forgets what it was offered."""
    installed = HeadDecider.on_install

    def forgetful(self: HeadDecider) -> None:
        store = self._store
        for offset, entry in list(store.tentative.entries.items()):
            if entry.offered:
                store.tentative.drop(offset)
                store.index.set(offset, 0)
        installed(self)

    return (Patch(HeadDecider, "on_install", forgetful),)


def _unordered(effects: list[Effect]) -> list[Effect]:
    return [
        replace(effect, ordered=False) if isinstance(effect, Send) else effect for effect in effects
    ]


Bugs = dict[str, tuple[str, Callable[[], tuple[Patch, ...]]]]

CHAIN_BUGS: Bugs = {
    "fill-begins-at-tail": ("chain-clients", _fill_begins_at_tail),
    "fill-junks-data": ("chain-clients", _fill_junks_data),
    "head-acknowledges": ("chain-clients", _head_acknowledges),
    "forward-before-durable": ("chain-clients", _forward_before_durable),
    "fill-list-before-durable": ("chain-clients", _fill_list_before_durable),
    "fill-list-without-values": ("chain-clients", _fill_list_without_values),
    "fill-list-junks-what-lacks": ("chain-clients", _fill_list_junks_what_lacks),
    "read-before-durable": ("chain-clients", _read_before_durable),
    "refusal-before-durable": ("chain-clients", _refusal_before_durable),
    "old-epoch-served": ("chain-seal", _old_epoch_served),
    "sealed-before-durable": ("chain-seal", _sealed_before_durable),
    "seal-forgotten": ("chain-crash", _seal_forgotten),
    "second-value-stored": ("chain-clients", _second_value_stored),
    "refusal-settles": ("chain-tail-dropped", _refusal_settles),
    "silence-settles": ("chain-retry", _silence_settles),
    "tentative-read": ("parallel-clients", _tentative_read),
    "written-before-own-fsync": ("parallel-clients", _written_before_own_fsync),
    "flag-of-the-sender-alone": ("parallel-three", _flag_of_the_sender_alone),
    "parallel-sealed-before-durable": ("parallel-crash", _sealed_before_durable),
    "tentative-forgotten": ("parallel-crash", _tentative_forgotten),
    "tentative-kept-by-all": ("parallel-lost", _tentative_kept_by_all),
    "offered-read": ("offered-clients", _tentative_read),
    "offer-stays": ("offered-clients", _offer_stays),
    "stored-before-durable": ("offered-clients", _stored_before_durable),
    "offer-dropped-by-new-head": ("offered-head-dropped", _offer_dropped_by_new_head),
}
