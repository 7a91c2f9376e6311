"""Key_Shared routing keeps each key in order in every schedule, and needs each of its rules."""

from __future__ import annotations

import pytest

from tests.size import sized

from . import key_shared
from .checks import assert_found, assert_keeps_rules
from .explorer import STATES_MAX

pytestmark = pytest.mark.sized

MODELS = key_shared.models()


@pytest.mark.parametrize("name", MODELS)
def test_no_schedule_violates_an_invariant(name):
    assert_keeps_rules(MODELS[name], sized(300, 3_000, STATES_MAX))


@pytest.mark.more
@pytest.mark.parametrize("name", key_shared.KEY_SHARED_BUGS)
def test_planted_bug_is_found_and_its_moves_reproduce_it(name):
    assert_found(name)
