"""Handlers of GetRetained and GetLostEnd, which report the stored and the lost offsets."""

from __future__ import annotations

from corfu.core.effects import Effect, Send
from corfu.messages import GetLostEnd, GetRetained, LostEndIs, Retained, SealedIncarnation
from corfu.storage_units.storage.stream_index import clip
from corfu.types import OFFSET_MAX, Address, Incarnation, Offset, State

from .context import UnitContext

_OFFSETS_MAX = 1 << 17
_PYTHON_OFFSETS_MAX = 1 << 12
"""Offsets examined for one reply, in Rust and in Python: about 2 ms of work."""

_INCARNATIONS_MAX = 32


def report_retained(
    context: UnitContext, session: Incarnation, message: GetRetained, sender: Address, _now: float
) -> list[Effect]:
    """Handle a GetRetained. The reply is ordered, so it reports only durable values."""
    unit_state = context.unit_state
    current = SealedIncarnation(unit_state.incarnation, unit_state.sealed)
    # After a conflict, any value may be wrong.
    intact = () if unit_state.frozen else (*unit_state.intact_incarnations, current)
    end = min(message.run.end, OFFSET_MAX)
    offsets = clip(message.run.offsets, unit_state.trim_mark, end)
    stored, missing = _examine(context, offsets) if offsets else (end, end)
    reply = Retained(
        message.request, session, intact[-_INCARNATIONS_MAX:],
        Offset(min(stored, end)), Offset(min(missing, end)),
    )  # fmt: skip
    return [Send(sender, reply)]


def report_lost_end(
    context: UnitContext, message: GetLostEnd, sender: Address, _now: float
) -> list[Effect]:
    """Handle a GetLostEnd. It needs no epoch, because a lost offset never gets a value."""
    return [Send(sender, LostEndIs(message.request, context.unit_state.lost_until(message.offset)))]


def _examine(context: UnitContext, offsets: range) -> tuple[int, int]:
    """Return the end of the first stored offsets, and the end of the missing ones after them."""
    store = context.store
    first = Offset(offsets.start)
    if (lost_until := context.unit_state.lost_until(first)) > first:
        return lost_until, lost_until
    if first >= store.index.end:
        return first, offsets.stop
    part = offsets[: _OFFSETS_MAX if context.stream_index.is_native else _PYTHON_OFFSETS_MAX]
    step = min(part.step, OFFSET_MAX)
    stored = store.index.stored_until(first, part[-1] + 1, step)
    rest = clip(offsets, stored, offsets.stop)[:_PYTHON_OFFSETS_MAX]
    found = (o for o in rest if store.state(Offset(o)) not in (State.EMPTY, State.DAMAGED))
    return rest.start, next(found, rest.stop)
