"""The table follower and mirrors are correct in every schedule, and need each of their rules."""

from __future__ import annotations

import pytest

from tests.size import SIZE, sized

from . import mirrors, tables
from .explorer import STATES_MAX, Explorer
from .planted import PLANTED

MODELS = tables.models() | mirrors.models()
BUGS = list(tables.TABLE_BUGS | mirrors.MIRROR_BUGS)


@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", MODELS)
def test_no_schedule_violates_an_invariant(name):
    report = Explorer(MODELS[name]).run(sized(500, 3_000, STATES_MAX))
    assert report.violation is None, str(report.violation)
    assert report.exhausted or SIZE != "full"


@pytest.mark.more
@pytest.mark.parametrize("name", BUGS[:: sized(3, 3, 1)])
def test_planted_bug_is_found_and_its_moves_reproduce_it(name):
    bug = PLANTED[name]
    violation = bug.explore().violation
    assert violation is not None, f"not found: {bug.what}"
    with bug.planted() as model:
        assert Explorer(model).follow(violation.moves) == violation.what
