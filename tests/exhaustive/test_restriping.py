"""Restriping a segment changes no value in any schedule."""

import pytest

from . import restriping
from .checks import assert_found, assert_keeps_rules
from .explorer import STATES_MAX

pytestmark = [pytest.mark.more, pytest.mark.rule("restriped-once-copied")]


def test_no_schedule_violates_an_invariant():
    assert assert_keeps_rules(restriping.models()["restriping"], STATES_MAX).exhausted


@pytest.mark.parametrize("name", restriping.RESTRIPING_BUGS)
def test_planted_bug_is_found_and_its_moves_reproduce_it(name):
    assert_found(name)
