"""How `corfu status` reports units that left the layout."""

from __future__ import annotations

from msgspec.structs import replace

from corfu.cluster.goals import GoalKind, GoalRecord, GoalStatus
from corfu.cluster.layout import Layout, Segment
from corfu.health.departures import departures, older_departures
from corfu.text.display import duration_text
from corfu.tools.cli.common.connections import new_goal
from corfu.types import Epoch, Offset, UnitId
from tests.unit.corfu.client_world import make_layout

PAIRS = ((UnitId(1), UnitId(2)), (UnitId(3), UnitId(4)))


def layout(epoch: int, *segments: Segment) -> Layout:
    return replace(make_layout(epoch, segments=segments), first_offset=segments[-1].start)


BOTH = layout(1, Segment(Offset(0), None, PAIRS))
ONE_LEFT = layout(2, Segment(Offset(0), None, (PAIRS[0], PAIRS[1][:1])))
BACK = layout(3, Segment(Offset(0), None, PAIRS))
LEFT_AGAIN = replace(ONE_LEFT, epoch=Epoch(4))


def test_unit_is_named_with_the_epoch_in_which_it_left_last() -> None:
    (found,) = departures((BOTH, ONE_LEFT, BACK, LEFT_AGAIN), {UnitId(4)}, {4: 1_000_000.0})
    assert (found.unit, found.epoch, found.abandoned) == (BOTH.unit(UnitId(4)), 4, False)
    assert departures((BOTH, ONE_LEFT), {UnitId(1)}, {}) == ()
    text = str(found.problem)
    assert " at 1970-01-1" in text
    assert "start it again" in text
    assert "at 1970" not in str(departures((BOTH, ONE_LEFT), {UnitId(4)}, {})[0].problem)


def test_unit_of_an_abandoned_chain_comes_back_only_formatted() -> None:
    closed = Segment(Offset(0), Offset(9), (PAIRS[0], ()))
    after = layout(2, closed, Segment(Offset(9), None, PAIRS[:1]))
    found = departures((BOTH, after), {UnitId(3), UnitId(4)}, {})
    assert [(each.unit.id, each.abandoned) for each in found] == [(3, True), (4, True)]
    assert "formatted again" in str(found[0].problem)


def test_unit_that_the_history_lacks_is_reported_unless_it_was_abandoned() -> None:
    found = departures((BOTH, ONE_LEFT), {4, 5, 6}, {})
    goal = GoalRecord(new_goal(GoalKind.ABANDON_CHAIN, 6), GoalStatus.DONE, "")
    assert [each.subject for each in older_departures({4, 5, 6}, found, [goal])] == ["unit 5"]


def test_duration_is_formatted_with_useful_precision() -> None:
    told = [duration_text(s) for s in (2.34, 59.9, 125, 7320, 200_000)]
    assert told == ["2.3 s", "59.9 s", "2 min", "2 h 2 min", "2 d 7 h"]
