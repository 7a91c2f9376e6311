"""Layout requests of clients that no longer know any running replica."""

from __future__ import annotations

from corfu.core.effects import Effect, Send
from corfu.messages import GetLayout, LayoutIs
from corfu.types import Address, Offset

from .context import UnitContext


def send_layout(
    context: UnitContext, message: GetLayout, sender: Address, _now: float
) -> list[Effect]:
    """Reply with the installed layout, if the client has an older one.

    Only activated layouts are installed. The reply has no marks, because with an archive the log
    begins below a unit's trim mark.
    """
    layout = context.unit_state.layout
    if layout is None or not 0 < message.newer_than < layout.epoch:
        return []
    reply = LayoutIs(message.request, layout.epoch, layout, None, Offset(0), Offset(0), ())
    return [Send(sender, reply)]
