"""The estimate of the log's size from the units' journals."""

from types import SimpleNamespace

import pytest

from corfu.client.journal_usage import JournalUsage
from corfu.cluster.capacity import JOURNAL_USED_COUNTER


@pytest.mark.parametrize(
    ("used", "log_bytes"),
    [
        pytest.param({"a": 10, "b": 10, "c": 20, "d": 20}, 30, id="healthy"),
        pytest.param({"a": 10, "d": 20}, 30, id="silent units"),
        pytest.param({"a": 10, "b": 1, "c": 20, "d": 20}, 30, id="rebuild"),
        pytest.param({"a": 10, "c": 20, "e": 40}, 70, id="read-only chain"),
    ],
)
def test_each_chain_counts_once(used, log_bytes):
    counters = {unit: {JOURNAL_USED_COUNTER: size} for unit, size in used.items()}
    segments = [SimpleNamespace(chains=each) for each in (["a", "cd", "ef"], ["ab", "cd"])]
    layout = SimpleNamespace(segments=segments, unit=lambda id_: SimpleNamespace(address=id_))
    assert JournalUsage(counters, layout).log_bytes == log_bytes
