"""Seeds with stalled writers and followers of the last release, and with cancelled transactions."""

from collections import Counter

import pytest

from corfu.storage_units.handlers.token_queries import TokenQuerier
from corfu.transaction_reads import TransactionReads
from tests.planted.planting import edit, plant
from tests.sim.released_clients import released_clients, run_seed

pytestmark = pytest.mark.more


@pytest.fixture(scope="module", autouse=True)
def _released_clients():
    with released_clients():
        yield


def test_seeds_with_released_clients_break_no_rule():
    counts = Counter()
    for seed, features in enumerate([(), (), (), ["transactions"], ["transactions"]]):
        report = run_seed(seed, features)
        assert report.problem is None, f"seed {seed}"
        counts.update(report.faults)
    for event in ("released appends", "released reads", "transactions cancelled"):
        assert counts[event], event


def test_unit_that_passes_the_tokens_of_released_clients_is_found():
    change = "self._unnamed.add(offset)", "self._streams.put_token(offset, ())"
    with plant([edit(TokenQuerier, "on_reply", change)]):
        assert "passed: " in first_problem(range(40))


def test_cancelled_commit_that_loses_its_condition_is_found():
    change = "self._followed_reads.has_changed = True", "self._single = {}"
    with plant([edit(TransactionReads, "end", change)]):
        assert "serializable: " in first_problem(range(31, 100), ["transactions"])


def first_problem(seeds, features=()):
    return next(filter(None, (run_seed(seed, features).problem for seed in seeds)), "")
