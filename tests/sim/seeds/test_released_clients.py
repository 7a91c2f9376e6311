"""Seeds with stalled writers and followers of the last release, and with cancelled transactions."""

from collections import Counter

import pytest

from corfu.client.appends.packing import OutgoingEntry
from corfu.storage_units.handlers.token_queries import TokenQuerier
from corfu.transactional.transaction_reads import TransactionReads
from tests.planted.planting import edit, plant
from tests.sim.released_clients import released, released_clients, run_seed

pytestmark = pytest.mark.more


def test_seeds_with_released_clients_break_no_rule():
    counts = Counter()
    with released_clients():
        for seed, features in enumerate([()] * 3 + [["transactions"]] * 10):
            if seed >= 5 and counts["transactions cancelled"]:
                break
            report = run_seed(seed, features)
            assert report.problem is None, f"seed {seed}"
            counts.update(report.faults)
    for event in ("released appends", "released reads", "transactions cancelled"):
        assert counts[event], event
    assert counts["peer late admin change"], "a mirror's target gets its own duplicates"


def test_unit_that_passes_the_tokens_of_released_clients_is_found():
    change = "self._unnamed.add(offset)", "self._streams.put_token(offset, ())"
    with plant([edit(TokenQuerier, "on_reply", change)]):
        assert is_rule_broken("passed", range(40))


def test_cancelled_commit_that_loses_its_condition_is_found(monkeypatch):
    """The bug also needs an entry that requests tokens after its call was cancelled."""

    def has_timed_out(entry):
        return all(call.future.done() and not call.future.cancelled() for call in entry.calls)

    monkeypatch.setattr(OutgoingEntry, "is_abandoned", property(has_timed_out))
    keep = "if not call.future.done()", "if call.future.cancelled() or not call.future.done()"
    change = "self._followed_reads.has_changed = True", "self._single = {}"
    edits = [
        edit(TransactionReads, "end", change),
        edit(OutgoingEntry, "remove_abandoned_calls", keep),
    ]
    with plant(edits):
        assert is_rule_broken("serializable", range(31, 100), ["transactions"])


def is_rule_broken(rule, seeds, features=()):
    """Run seeds with released clients whose tokens name no streams, as when there are too many.

    A seed reports only its first violation, which may be another effect of the planted bug.
    """
    with released_clients():
        released("client.appends.tokens").union_of = lambda _: None
        return any(f"{rule}: " in (run_seed(seed, features).problem or "") for seed in seeds)
