"""Storage units that have left the layout and not returned, derived from the layout history."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass
from itertools import pairwise

from corfu.cluster.goals import GoalKind, GoalRecord
from corfu.cluster.layout import Layout, Unit
from corfu.text.display import timestamp_text
from corfu.types import Epoch, UnitId

from .problems import Problem, ProblemCode


@dataclass(frozen=True, slots=True)
class Departure:
    """A unit that left the layout in `epoch`, at the Unix time `at` if that is known.

    `abandoned` is True if an operator abandoned its chain.
    """

    unit: Unit
    epoch: Epoch
    abandoned: bool
    at: float | None = None

    @property
    def problem(self) -> Problem:
        """The departure and its remedy. The unit is expected until an operator gives it up."""
        name = f"unit {self.unit.id}"
        when = "" if self.at is None else f" at {timestamp_text(self.at)}"
        text = f"{name}, at {self.unit.address}, left the layout{when} (epoch {self.epoch})"
        if self.abandoned:
            remedy = "it was abandoned, and comes back only if it is formatted again"
            return Problem(ProblemCode.UNIT_ABANDONED, name, text, remedy)
        return Problem(ProblemCode.UNIT_LEFT, name, text, _remedy(self.unit.id))


def _remedy(id_: UnitId) -> str:
    return (
        "start it again, and it comes back by itself; if it is gone permanently, add a spare "
        f"and run corfu unit drain {id_}"
    )


def older_departures(
    gone: Set[UnitId], found: Iterable[Departure], goals: Iterable[GoalRecord]
) -> Iterator[Problem]:
    """Report the units in `gone` whose departures the layout history no longer has."""
    abandonments = (each.goal for each in goals if each.goal.kind is GoalKind.ABANDON_CHAIN)
    abandoned = (id_ for goal in abandonments for id_ in goal.units)
    for id_ in sorted(gone - {*abandoned, *(each.unit.id for each in found)}):
        text = f"unit {id_} left the layout, and has not returned"
        yield Problem(ProblemCode.UNIT_LEFT, f"unit {id_}", text, _remedy(id_))


def departures(
    past: Sequence[Layout], gone: Collection[UnitId], times: Mapping[Epoch, float]
) -> tuple[Departure, ...]:
    """Return the departures of the units in `gone`, as far as the `past` layouts show them."""
    found: dict[UnitId, Departure] = {}
    for before, after in pairwise(past):
        stayed = {unit.id for unit in after.units}
        for unit in before.units:
            if unit.id in gone and unit.id not in stayed:
                # A later departure replaces an earlier one: the unit may have returned and left
                # again.
                abandoned = _was_abandoned(before, after, unit.id)
                found[unit.id] = Departure(unit, after.epoch, abandoned, times.get(after.epoch))
    return tuple(found[id_] for id_ in sorted(found))


def _was_abandoned(before: Layout, after: Layout, id_: UnitId) -> bool:
    return any(
        id_ in chain and not now.chains[number]
        for now in after.segments
        if now.end is not None
        for segment in before.segments
        if len(segment.chains) == len(now.chains)
        and max(segment.start, now.start) < min(segment.end or now.end, now.end)
        for number, chain in enumerate(segment.chains)
    )
