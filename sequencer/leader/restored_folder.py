"""Detects that the only replica was restored from a copy made in the current epoch.

Asynchronous, using only the ports. Rule `units-know-no-more`: marks and stream ids leave a replica
only after they are chosen, so no crash can put the units ahead of it.
"""

from __future__ import annotations

from corfu.cluster.layout import Unit
from corfu.formats.key_placement import FIRST_MURMUR2_ID
from corfu.formats.stream_totals import TOTAL
from corfu.messages import GetTotals, Probed, TotalsAre
from corfu.sequencer.state.closing import open_ranges
from corfu.types import Offset, StreamId

from .context import TermContext

_IDS_AHEAD_MAX = 1 << 16
"""Higher ids come from malformed entries, since offsets are closed within seconds."""


async def find_forgotten_state(context: TermContext, units: tuple[Unit, ...]) -> str | None:
    """Describe what one of the probed units knows and this leader does not; None if nothing."""
    state = context.state
    if len(state.replicas) > 1 or not state.active.epoch:
        return None
    if state.active.leader.ballot == context.core.ballot:
        # This term has passed the check before.
        return None
    closed_until = max([state.closed_until, *(each.until for each in state.closed_for)])
    for unit in filter(state.listed, units):
        if (reply := context.core.tracker.last_reply(unit)) is None:
            continue
        if reply.probed.closed_until > closed_until:
            return f"unit {unit.id} knows that offset {closed_until} is closed"
        if (stream := await _unassigned_stream(context, unit, reply.probed)) is not None:
            return f"unit {unit.id} knows the unassigned stream id {stream}"
    return None


async def _unassigned_stream(context: TermContext, unit: Unit, probed: Probed) -> StreamId | None:
    """Return an id above the directory's last one, if a unit has indexed one at an open offset."""
    next_id = StreamId(context.core.directory.last_id + 1)
    for each in open_ranges(context.state):
        start, end = each.start, min(each.end, probed.local_tail)
        while unit.id in each.chain:
            start = Offset(start + (each.stripe - start) % each.stripes)
            if start >= end:
                break
            request = GetTotals(context.driver.new_request(), start, end, next_id)
            reply = await context.ask(unit.address, request, context.settings.seal_s)
            if not isinstance(reply, TotalsAre) or reply.end <= start:
                return None
            if reply.totals and len(reply.totals) >= TOTAL.size:
                stream = StreamId(TOTAL.unpack_from(reply.totals)[0])
                if any(0 <= stream - id_ < _IDS_AHEAD_MAX for id_ in (next_id, FIRST_MURMUR2_ID)):
                    return stream
            start = reply.end
    return None
