"""No entry is appended without or before its predecessor, and that needs each rule."""

from __future__ import annotations

import pytest

from . import predecessors
from .checks import assert_found, assert_keeps_rules
from .explorer import STATES_MAX

pytestmark = pytest.mark.long

MODELS = predecessors.models()
BUGS = list(predecessors.PREDECESSOR_BUGS)


@pytest.mark.parametrize("name", MODELS)
def test_no_schedule_violates_an_invariant(name):
    assert assert_keeps_rules(MODELS[name], STATES_MAX).exhausted


@pytest.mark.parametrize("name", BUGS)
def test_planted_bug_is_found_and_its_moves_reproduce_it(name):
    assert_found(name)
