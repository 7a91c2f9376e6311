"""Merges of trimmed segments and pipelined rebuilds lose no entry in any schedule."""

import pytest

from . import trimmed
from .checks import assert_found, assert_keeps_rules
from .explorer import STATES_MAX

pytestmark = [pytest.mark.more, pytest.mark.rule("trimmed-segments-merge")]


def test_no_schedule_violates_an_invariant():
    assert assert_keeps_rules(trimmed.models()["trimmed"], STATES_MAX).exhausted


@pytest.mark.parametrize("name", trimmed.TRIMMED_BUGS)
def test_planted_bug_is_found_and_its_moves_reproduce_it(name):
    assert_found(name)
