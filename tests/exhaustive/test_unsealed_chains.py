"""Epochs that leave a chain unsealed keep the log linearizable, and need each rule."""

from __future__ import annotations

import pytest

from tests.size import sized

from . import unsealed_chains
from .checks import assert_found, assert_keeps_rules
from .explorer import STATES_MAX

pytestmark = pytest.mark.sized

MODELS = unsealed_chains.models()
BUGS = list(unsealed_chains.UNSEALED_CHAIN_BUGS)


@pytest.mark.parametrize("name", MODELS)
def test_no_schedule_violates_an_invariant(name):
    assert_keeps_rules(MODELS[name], sized(500, STATES_MAX, STATES_MAX))


@pytest.mark.more
@pytest.mark.parametrize("name", BUGS)
def test_planted_bug_is_found_and_its_moves_reproduce_it(name):
    assert_found(name)
