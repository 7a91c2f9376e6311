"""Planning blocks the leader, so its cost must not grow with the square of the segments."""

import cProfile

import pytest
from msgspec.structs import replace

from corfu.cluster import lineages
from corfu.cluster.layout import Segment, segments_in
from corfu.sequencer.units.planner import UnitSurvey, plan, rebuilds
from tests.unit.sequencer.state.states import activated, fresh

STABLE, FAILING = (1, 2, 3), (4, 5, 6)


def after_outages(count):
    """Return a state in which the second chain has left the open segment `count` times."""
    state, end = activated(fresh((STABLE, FAILING))), 2 * count - 1
    closed = (Segment(at, at + 1, (STABLE,) if at % 2 else (STABLE, FAILING)) for at in range(end))
    layout = replace(state.active, segments=(*closed, Segment(end, None, (STABLE,))))
    return replace(state, active=layout, reserved_until=end + 1, closed_until=end)


def layout_scans(state, dead):
    """Return how often planning searches all segments for a lineage."""
    survey = UnitSurvey(dead, dead, (), answering=frozenset(STABLE + FAILING) - dead)
    with cProfile.Profile() as profile:
        plan(state, survey, state.active.leader)
        rebuilds(state)
    code = lineages.connected_units.__code__
    return sum(each.callcount for each in profile.getstats() if each.code is code)


@pytest.mark.parametrize("dead", [(), (1,), (4,), FAILING])
def test_number_of_layout_scans_does_not_depend_on_the_outages(dead):
    few, many = (layout_scans(after_outages(count), frozenset(dead)) for count in (3, 400))
    assert 0 < few == many


def test_segments_in_finds_exactly_the_overlapping_segments():
    whole = (Segment(0, 2, ()), Segment(2, 5, ()), Segment(5, None, ()))
    for segments in (whole, whole[:-1], ()):
        for end in range(8):
            for start in range(end):
                expected = tuple(e for e in segments if any(map(e.holds, range(start, end))))
                assert segments_in(segments, start, end) == expected
