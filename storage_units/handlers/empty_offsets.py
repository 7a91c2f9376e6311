"""The offsets that no write has reached, from which the leader finds slow clients."""

from __future__ import annotations

from corfu.core.effects import Effect, Send
from corfu.messages import EmptyFound, FindEmpty, Reason
from corfu.types import Address, Offset

from .context import UnitContext

_SEARCHED_MAX, _LISTED_MAX = 16_384, 128
"""The most offsets that are examined for one reply, and listed in it."""


def find_empty(
    context: UnitContext, message: FindEmpty, sender: Address, _now: float
) -> list[Effect]:
    """Handle a FindEmpty. An entry counts as written before it is durable."""
    if (refused := context.check_epoch(message, sender)) is not None:
        return refused
    position = context.unit_state.chain_position_of(message.offset)
    if position is None or position.previous is not None or position.end is not None:
        return context.refuse(message, Reason.WRONG_UNIT, sender)
    store, step, at = context.store, position.step, message.offset
    end = Offset(min(message.end, at + _SEARCHED_MAX * step))
    found = []
    for _ in range(_LISTED_MAX):
        if at >= end or (at := store.index.stored_until(at, end, step)) >= end:
            break
        if store.is_empty(at):
            found.append(at)
        at = Offset(at + step)
    reply = EmptyFound(message.request, message.epoch, message.offset, min(at, end), tuple(found))
    return [Send(sender, reply, ordered=False)]
