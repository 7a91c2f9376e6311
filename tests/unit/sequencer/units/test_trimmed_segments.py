"""Which segments the planner merges after a trim."""

import pytest
from msgspec.structs import replace

from corfu.cluster.layout import Segment
from corfu.sequencer.state.model import RaiseTrimMark
from corfu.sequencer.units.planner import changes, plan
from corfu.sequencer.units.trimmed import merged_chains
from tests.unit.sequencer.state.states import LEADER, bad, good, proposal
from tests.unit.sequencer.units.planning import begun, chains_of, step, survey

pytestmark = pytest.mark.rule("trimmed-segments-merge")

ONE = ((1, 2),)
TWO = ((1, 2), (3, 4))


def trimmed(mark, *chains):
    """Return a state whose segments have ten offsets each and these chains."""
    state = begun(TWO)
    segments = [Segment(10 * at, 10 * at + 10, each) for at, each in enumerate(chains)]
    layout = replace(state.active, segments=(*segments[:-1], replace(segments[-1], end=None)))
    end = 10 * len(chains)
    return good(
        replace(state, active=layout, reserved_until=end, closed_until=end), RaiseTrimMark(mark)
    )


def test_any_number_of_trimmed_segments_merge_in_one_epoch():
    state = step(trimmed(1759, *[TWO, ONE] * 88, TWO), survey())
    assert state.active.segments == (Segment(0, 1760, ONE), Segment(1760, None, TWO))
    assert not changes(state, plan(state, survey(), LEADER))
    assert chains_of(step(good(state, RaiseTrimMark(1760)), survey()).active) == [TWO]


def test_segment_with_an_untrimmed_offset_cannot_be_merged():
    state = trimmed(9, ONE, TWO)
    bad(state, proposal(state, chains_below=(TWO, TWO)), "changes its number of chains")


def test_merge_drops_no_unit():
    assert merged_chains(trimmed(30, ONE, TWO, ONE)) == (TWO, TWO, ONE)


def test_abandoned_chain_is_merged_away_but_never_extended():
    abandoned = ((1, 2), ())
    assert merged_chains(trimmed(19, ONE, abandoned, TWO)) == (ONE, abandoned, TWO)
    assert merged_chains(trimmed(20, ONE, abandoned, TWO)) == (TWO, TWO, TWO)
