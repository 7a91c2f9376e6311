"""Sampling of the offsets that clients hold: granted, but still empty at the head of their chain.

Grants and writes do no work for this. A head gets a request with each probe while the log grows.
"""

from __future__ import annotations

from corfu.cluster.layout import Layout
from corfu.messages import EmptyFound, FindEmpty
from corfu.types import Offset

from .context import TermContext

_BUSY_S = 0.35
"""The usual interval, which ends with the next probe round (rule `control-work-shares-rounds`)."""

_SLOW_S = 0.19
"""The interval while a slow client is known. It ends before a reader fills the client's offset."""

_HELD_S = 0.047
"""The interval while an offset is held, which is the precision of the measured times."""

_IDLE_S, _IDLE_AFTER_S = 1.0, 3.0
"""The interval once there has been nothing to ask about for a while."""

_SILENT_S_MAX = 60.0
"""The interval doubles up to this while the head does not reply."""


async def sample_held_offsets(context: TermContext, layout: Layout, chain: int) -> None:
    """Report the empty offsets of one chain of the open segment to the core, until cancelled."""
    chains, slow_clients = layout.open_segment.chains, context.core.slow_clients
    head = layout.unit(chains[chain][0]).address
    start, pause_s, asked_at = layout.first_offset, _BUSY_S, context.now()
    try:
        while True:
            await context.driver.sleep_coalesced(pause_s)
            usual_s = _SLOW_S if slow_clients.count(context.now()) else _BUSY_S
            start = max(start, context.state.closed_until_of(*chains[chain]))
            start = Offset(start + (chain - start) % len(chains))
            if (tail := context.core.recent_tail) is None or tail <= start:
                slow_clients.record_empty(chain, (), context.now())
                pause_s = usual_s if context.now() - asked_at < _IDLE_AFTER_S else _IDLE_S
                continue
            # Ages count up to the request, so that a late reply is not blamed on a client.
            asked_at = context.now()
            request = FindEmpty(context.driver.new_request(), layout.epoch, start, tail)
            reply = await context.ask(head, request, context.settings.probe_budget_s)
            offsets = reply.offsets if isinstance(reply, EmptyFound) else ()
            is_held = slow_clients.record_empty(chain, offsets, asked_at)
            if isinstance(reply, EmptyFound):
                start, pause_s = min(offsets, default=reply.end), _HELD_S if is_held else usual_s
            else:
                pause_s = min(2 * pause_s, _SILENT_S_MAX)
    finally:
        slow_clients.record_empty(chain, (), context.now())
