"""The table follower and mirrors are correct in every schedule, and need each of their rules."""

from __future__ import annotations

import pytest

from tests.size import sized

from . import mirrors, tables
from .checks import assert_found, assert_keeps_rules
from .explorer import STATES_MAX

pytestmark = pytest.mark.sized

MODELS = tables.models() | mirrors.models()
BUGS = list(tables.TABLE_BUGS | mirrors.MIRROR_BUGS)


@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", MODELS)
def test_no_schedule_violates_an_invariant(name):
    assert_keeps_rules(MODELS[name], sized(500, 3_000, STATES_MAX))


@pytest.mark.more
@pytest.mark.parametrize("name", BUGS[:: sized(3, 3, 1)])
def test_planted_bug_is_found_and_its_moves_reproduce_it(name):
    assert_found(name)
