"""Transactions are all or nothing in every schedule, and each of their rules is needed."""

from __future__ import annotations

import pytest

from tests.size import SIZE, sized

from .checks import assert_found, assert_keeps_rules, assert_walks_keep_rules
from .explorer import STATES_MAX
from .transactions import TRANSACTION_BUGS, large_models, models

pytestmark = pytest.mark.sized


@pytest.mark.parametrize("name", models())
def test_transactions_are_atomic_in_every_schedule(name):
    report = assert_keeps_rules(models()[name], sized(500, 2_000, STATES_MAX))
    assert report.at_rest or SIZE != "full"


@pytest.mark.parametrize("model", large_models(), ids=lambda model: model.name)
def test_transactions_are_atomic_along_random_schedules_with_all_faults(model):
    assert_walks_keep_rules(model, sized(5, 20, 2_000), 300)


@pytest.mark.more
@pytest.mark.parametrize("name", list(TRANSACTION_BUGS)[:: sized(2, 1, 1)])
def test_schedule_shows_why_a_rule_of_transactions_is_needed(name):
    assert "raised" not in assert_found(name, 30_000)
