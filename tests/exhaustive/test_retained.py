"""A returning unit retains only final values in any schedule, and that needs each rule."""

from __future__ import annotations

import pytest

from . import bounds, retained
from .checks import assert_found, assert_keeps_rules
from .explorer import STATES_MAX

pytestmark = pytest.mark.long

MODELS = retained.models() | bounds.models()
BUGS = [*retained.RETAINED_BUGS, *bounds.BOUND_BUGS]


@pytest.mark.parametrize("name", MODELS)
def test_no_schedule_violates_an_invariant(name):
    assert assert_keeps_rules(MODELS[name], STATES_MAX).exhausted


@pytest.mark.parametrize("name", BUGS)
def test_planted_bug_is_found_and_its_moves_reproduce_it(name):
    assert_found(name)
