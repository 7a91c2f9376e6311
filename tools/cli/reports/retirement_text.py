"""Retired chains as text and JSON. No I/O."""

from __future__ import annotations

from typing import NamedTuple

from corfu.cluster.goals import Goal
from corfu.cluster.retirement import MOVE, REMOVED, is_retirement, moving_units, segments_with
from corfu.health.summary import percent
from corfu.messages import StatusIs
from corfu.types import Offset, UnitId


class RetiredChain(NamedTuple):
    """A retired chain. `state` is "retiring", "retired", "moving", "leaving" or "removable"."""

    units: tuple[UnitId, ...]
    state: str
    entries_below: Offset | None

    def __str__(self) -> str:
        name = f"the chain of the units {' '.join(map(str, self.units))} is retired"
        match self.state:
            case "removable":
                return f"{name}: they have left the layout, and can be switched off and removed"
            case "retired":
                return (
                    f"{name}: keep them until the offsets below {self.entries_below} are trimmed "
                    f"or evicted, or run corfu chain retire {self.units[0]} --move"
                )
            case "moving":
                return f"{name}: keep them until their entries are moved"
            case _:
                return f"{name}: keep them until they have left the layout"


def retired_chains(status: StatusIs) -> list[RetiredChain]:
    """Return the retired chains, and the recently removed ones whose units are still drained."""
    listed = {unit.id for unit in status.layout.units}
    found: dict[frozenset[UnitId], RetiredChain] = {}
    for record in filter(is_retirement, status.goal_records):
        units = record.goal.units
        end = None
        if REMOVED in record.goal.parameters:
            units = tuple(id_ for id_ in units if id_ in status.drained)
            state = "removable" if listed.isdisjoint(units) else "leaving"
        else:
            end = next((each.end for each in reversed(segments_with(status.layout, units))), None)
            state = "moving" if MOVE in record.goal.parameters else "retired" if end else "retiring"
        if units:
            found[frozenset(units)] = RetiredChain(units, state, end)
    return list(found.values())


def move_progress(status: StatusIs, _goal: Goal) -> str | None:
    """Describe the progress of all copying; None if only a layout change is left."""
    if not status.rebuilds and moving_units(status.goal_records):
        return "the move waits; the same command with --dry-run shows why"
    done = sum(each.reached - each.start for each in status.rebuilds)
    total = sum(each.end - each.start for each in status.rebuilds)
    return f"entries are being copied: {percent(done, total)} %" if done < total else None
