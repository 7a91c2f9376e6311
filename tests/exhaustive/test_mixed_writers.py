"""Conditions are safe beside plain writers, neither kind starves, and each rule is needed."""

from __future__ import annotations

import pytest

from tests.size import sized

from . import mixed_writers, stream_pauses
from .checks import assert_found, assert_keeps_rules
from .explorer import STATES_MAX

pytestmark = pytest.mark.sized

MODELS = mixed_writers.models() | stream_pauses.models()
BUGS = [*mixed_writers.MIXED_WRITER_BUGS, *stream_pauses.STREAM_PAUSE_BUGS]


@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", MODELS)
def test_no_schedule_violates_an_invariant(name):
    assert_keeps_rules(MODELS[name], sized(200, 5000, STATES_MAX))


@pytest.mark.more
@pytest.mark.parametrize("name", BUGS)
def test_planted_bug_is_found_and_its_moves_reproduce_it(name):
    assert_found(name)
