"""The search for entries that an abandonment would declare LOST although a unit stores them."""

from __future__ import annotations

from collections.abc import Sequence

from corfu.cluster.layout import Unit
from corfu.config import BLOCK_OFFSETS
from corfu.messages import Inspect, Inspected, OffsetRun
from corfu.sequencer.units.tracker import known_units
from corfu.types import Offset, State, UnitId

from .context import TermContext

_BLOCKS_MAX = 64

_REGISTRATION_S = 8.0
"""A unit that waits to be dropped registers with each replica at least this often."""


def waiting_unit_refusal(context: TermContext, ids: Sequence[UnitId]) -> str | None:
    """Return a refusal if one of these units runs although it answers no probe, or else None."""
    since = context.now() - _REGISTRATION_S
    for unit in context.state.active.units:
        if unit.id in ids and context.core.tracker.is_waiting(unit, since):
            return (
                f"unit {unit.id} runs with its folder, but answers no probe: after a power loss, "
                "run corfu recover chains. Otherwise check the network"
            )
    return None


async def stored_entry_refusal(context: TermContext, lost: Sequence[OffsetRun]) -> str | None:
    """Return a refusal if a running unit stores an entry of these runs, or else None.

    Such an entry is not known to be final, or the plan would use it. Its unit has lost power, runs
    an older release, has an old copy of its folder, or its final ranges are no longer stored.
    """
    for unit in known_units(context.state):
        for run in lost:
            if context.is_responsive(unit) and (refusal := await _inspect(context, unit, run)):
                return refusal
    return None


async def _inspect(context: TermContext, unit: Unit, run: OffsetRun) -> str | None:
    """Inspect the start of a run, where both a rebuild and a membership of a chain begin."""
    at = run.start
    for _ in range(_BLOCKS_MAX):
        end = min(run.end, Offset(at + BLOCK_OFFSETS))
        message = Inspect(context.driver.new_request(), at, end)
        reply = await context.ask(context.locate(unit).address, message, context.settings.seal_s)
        if not isinstance(reply, Inspected):
            if not context.is_responsive(unit):
                break
            return f"unit {unit.id} has not reported whether it has these entries: try again"
        known = [each for each in reply.offsets if each.offset in run.offsets]
        for each in known:
            if each.state is State.DATA and not each.tentative:
                return (
                    f"unit {unit.id} stores entries from offset {each.offset} on, which the "
                    "cluster cannot verify: save them with corfu recover salvage. To give them "
                    "up, stop that unit and repeat this command"
                )
        at = reply.end
        if at >= run.end or not any(each.state in (State.JUNK, State.LOST) for each in known):
            break
    return None
