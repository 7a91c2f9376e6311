"""Transactions are all or nothing in every schedule, and each of their rules is needed."""

from __future__ import annotations

import random

import pytest

from tests.size import SIZE, sized

from .explorer import STATES_MAX, Explorer
from .planted import PLANTED
from .transactions import TRANSACTION_BUGS, large_models, models


@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", models())
def test_transactions_are_atomic_in_every_schedule(name):
    report = Explorer(models()[name]).run(sized(500, 2_000, STATES_MAX))
    assert report.violation is None, str(report.violation)
    assert (report.exhausted and report.at_rest) or SIZE != "full"


@pytest.mark.timeout(900)
@pytest.mark.parametrize("model", large_models(), ids=lambda model: model.name)
def test_transactions_are_atomic_along_random_schedules_with_all_faults(model):
    explorer, rng = Explorer(model), random.Random(model.name)
    for _ in range(sized(5, 20, 2_000)):
        broken = explorer.walk(rng, 300)
        assert broken is None, str(broken)


@pytest.mark.more
@pytest.mark.parametrize("name", list(TRANSACTION_BUGS)[:: sized(2, 1, 1)])
def test_schedule_shows_why_a_rule_of_transactions_is_needed(name):
    bug = PLANTED[name]
    violation = bug.explore(30_000).violation
    assert violation is not None, f"not found: {bug.what}"
    assert "raised" not in violation.what
    with bug.planted() as model:
        assert Explorer(model).follow(violation.moves) == violation.what
