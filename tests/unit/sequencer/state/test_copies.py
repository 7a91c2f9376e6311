"""ProposeWithCopies: which copies may join a closed chain, and how they split its segment."""

import pytest
from msgspec.structs import astuple, replace

from corfu.sequencer.state.model import CloseUntil, ProposeWithCopies, Rebuilt
from corfu.sequencer.units.planner import plan
from tests.unit.sequencer.state.states import LEADER, bad, good, unit
from tests.unit.sequencer.units.planning import begun, survey

pytestmark = pytest.mark.rule("last-copy-serves")

COPY = Rebuilt(7, unit(7).incarnation, 10, 50, 2, 0)


def proposed(copy):
    state = begun(((1, 2), (3, 4)), 7)
    state = good(state, CloseUntil(state.active.epoch, 50))
    proposal = replace(plan(state, survey(), LEADER), units=(*state.active.units, unit(7)))
    return state, ProposeWithCopies(*astuple(proposal), (copy,))


def test_copy_joins_only_its_range_of_its_chain():
    segments = good(*proposed(COPY)).intent.layout.segments
    assert [(each.start, *each.chains) for each in segments] == [
        (0, (1, 2), (3, 4)),
        (10, (1, 2, 7), (3, 4)),
        (50, (1, 2), (3, 4)),
    ]


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"end": 51}, "not a closed range"),
        ({"start": 60}, "not a closed range"),
        ({"incarnation": b"x" * 16}, "not listed"),
        ({"chains": 1}, "belongs to no chain"),
        ({"chain": 2}, "belongs to no chain"),
        ({"unit": 3, "incarnation": unit(3).incarnation}, "two places"),
    ],
)
def test_invalid_copy_is_rejected(change, reason):
    bad(*proposed(replace(COPY, **change)), reason)
