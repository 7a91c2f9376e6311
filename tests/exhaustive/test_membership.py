"""No schedule chooses two values for a Paxos slot while replicas are added and removed."""

import pytest

from . import membership
from .checks import assert_found, assert_keeps_rules
from .explorer import STATES_MAX

pytestmark = [pytest.mark.more, pytest.mark.rule("change-ends-the-term")]


@pytest.mark.parametrize("name", membership.models())
def test_no_schedule_violates_an_invariant(name):
    assert assert_keeps_rules(membership.models()[name], STATES_MAX).exhausted


@pytest.mark.parametrize("name", membership.MEMBERSHIP_BUGS)
def test_planted_bug_is_found_and_its_moves_reproduce_it(name):
    assert_found(name)
