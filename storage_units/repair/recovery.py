"""A serving unit's part in a forced recovery: reports, the fence, and reads in any epoch."""

from __future__ import annotations

from collections.abc import Mapping

from corfu.cluster.generations import generation_of
from corfu.config import ENTRY_BYTES_MAX
from corfu.core.effects import Effect, Send
from corfu.messages import (
    ReadRun,
    Reason,
    RecoverUnit,
    RecoveryStep,
    Refused,
    RunRead,
    Seal,
    StoredValue,
    UnitReport,
)
from corfu.storage_units.handlers.context import UnitContext
from corfu.storage_units.handlers.control import ControlHandler
from corfu.storage_units.storage.index import StoredEntry
from corfu.storage_units.storage.store import Store
from corfu.types import JUNK_ID, Address, Epoch, Incarnation, Offset, RequestId, State

_VALUES_MAX, _OFFSETS_MAX = 1024, 1 << 15
"""The most offsets that one `RunRead` covers, with and without values."""


def report_of(
    request: RequestId, store: Store, session: Incarnation, *, is_waiting: bool
) -> UnitReport:
    """Return the reply to a `RecoverUnit`."""
    state = store.unit_state
    return UnitReport(
        request, state.unit, state.incarnation, session, is_waiting, state.sealed, state.layout,
        state.trim_mark, state.closed_until, max(state.window_end, store.horizon(is_head=False)),
        tuple(state.lost), state.uses_archive,
    )  # fmt: skip


def held_offsets(message: ReadRun, store: Store) -> tuple[int, list[Offset]]:
    """Return how many offsets of a run one reply covers, and those of them that have a value."""
    offsets = message.run.offsets[: _VALUES_MAX if message.with_values else _OFFSETS_MAX]
    held: list[Offset] = []
    size = 0
    for count, offset in enumerate(map(Offset, offsets)):
        if (state := store.state(offset)) is State.DATA and message.with_values:
            size += store.length_bound(offset)
            if held and size > ENTRY_BYTES_MAX:
                return count, held
        if state in (State.DATA, State.JUNK):
            held.append(offset)
    return len(offsets), held


def run_reply(
    message: ReadRun, count: int, held: list[Offset], values: list[StoredValue]
) -> RunRead:
    """Return the reply to a `ReadRun`. If values were asked for, only those count as held."""
    bits = bytearray((count + 7) // 8)
    for offset in [value.offset for value in values] if message.with_values else held:
        index = (offset - message.run.start) // message.run.step
        bits[index // 8] |= 1 << index % 8
    return RunRead(message.request, count, bytes(bits), tuple(values))


class RecoveryHandler:
    """Handles `RecoverUnit` and `ReadRun` at a unit that has lost nothing."""

    def __init__(self, context: UnitContext, control: ControlHandler, session: Incarnation) -> None:
        self._context = context
        self._control = control
        self._session = session
        self._fenced_by: RequestId | None = None

    def recover(self, message: RecoverUnit, sender: Address, now: float) -> list[Effect]:
        """Report the unit's state, after the fence if one is requested."""
        state = self._context.unit_state
        if message.step is not RecoveryStep.REPORT and message.request != self._fenced_by:
            if message.step is not RecoveryStep.FENCE or message.session != self._session:
                return self._refuse(message, Reason.RESTARTED, sender)
            # Rule `generation-fences`: of two recoveries with one generation, only one succeeds.
            if generation_of(message.epoch) <= generation_of(state.sealed):
                return self._refuse(message, Reason.STALE_EPOCH, sender)
            seal = Seal(
                message.request, message.epoch, state.unit, state.incarnation, self._session,
                Epoch(0), Offset(0), Offset(0), (),
            )  # fmt: skip
            refusal = self._control.seal(seal, sender, now)
            if state.sealed != message.epoch:
                return refusal
            self._fenced_by = message.request
            self._context.log(f"a recovery has fenced off the replicas before epoch {state.sealed}")
        store = self._context.store
        return [Send(sender, report_of(message.request, store, self._session, is_waiting=False))]

    def read(self, message: ReadRun, sender: Address) -> list[Effect]:
        """Report which offsets of a run have values, and read those if they are asked for."""
        if message.session != self._session:
            return self._refuse(message, Reason.RESTARTED, sender)
        store = self._context.store
        count, held = held_offsets(message, store)
        self._context.scheduler.charge(count)
        wanted = held if message.with_values else []
        junk = [StoredValue(at, JUNK_ID, b"") for at in wanted if store.state(at) is State.JUNK]
        # An entry that still waits for its commit cannot be read from the disk.
        on_disk = [
            at for at in wanted if store.state(at) is State.DATA and not store.memory.pending(at)
        ]

        def reply(read: Mapping[Offset, StoredEntry], _now: float) -> list[Effect]:
            values = [StoredValue(at, name.entry_id, entry) for at, (name, entry) in read.items()]
            return [Send(sender, run_reply(message, count, held, values + junk))]

        if not on_disk:
            return reply({}, 0.0)
        return self._context.loads.start(on_disk, reply, keep_names=False)

    def _refuse(self, message: RecoverUnit | ReadRun, reason: Reason, to: Address) -> list[Effect]:
        sealed = self._context.unit_state.sealed
        return [Send(to, Refused(message.request, sealed, Offset(0), reason))]
