"""The removal of a deleted stream loses no later record in any schedule."""

import pytest

from . import stream_removal
from .checks import assert_found, assert_keeps_rules
from .explorer import STATES_MAX

pytestmark = pytest.mark.long


def test_no_schedule_violates_an_invariant():
    assert assert_keeps_rules(stream_removal.models()["stream-removal"], STATES_MAX).exhausted


@pytest.mark.parametrize("name", stream_removal.REMOVAL_BUGS)
def test_planted_bug_is_found_and_its_moves_reproduce_it(name):
    assert_found(name)
