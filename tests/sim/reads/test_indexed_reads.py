"""Randomized comparison of every indexed read with a full scan. See `indexed_reads.py`."""

from collections import Counter

import pytest

from corfu.archiver.files import key_index_file
from corfu.archiver.files.key_index_file import KeyIndex
from corfu.storage_units.storage.index_search import IndexSearch
from corfu.tools.lab.sim.clients.indexes import index_constants
from corfu.transactional import stream_conditions
from corfu.transactional.row_cache import RowCache
from tests.planted.planting import edit, plant
from tests.planted.registry import BUGS
from tests.sim.indexed_reads import Comparison, new_scenario
from tests.size import sized

pytestmark = pytest.mark.more

LOOKUPS = {
    "forward lookups in posting files": (IndexSearch, "_first_in", lambda result: result[0]),
    "backward lookups in posting files": (IndexSearch, "_last_in", bool),
    "lookups in the archive": (KeyIndex, "postings", bool),
    "row lookups": (RowCache, "_search", bool),
}
"""The methods that read an index, each with the condition on a result for counting the call."""


@pytest.fixture
def lookups(monkeypatch):
    """Count the lookups, and make the archive's pages so small that one key fills several."""
    counts = Counter()

    def counting(label, method, is_match):
        def call(*arguments):
            result = method(*arguments)
            counts[label] += bool(is_match(result))
            return result

        return call

    for label, (owner, name, is_match) in LOOKUPS.items():
        monkeypatch.setattr(owner, name, counting(label, getattr(owner, name), is_match))
    monkeypatch.setattr(key_index_file, "_PAGE_POSTINGS", 4)
    return counts


def compare(seed):
    """Run a seed, whose lowest bits select the fast path, the archive and a Kafka gateway."""
    scenario = new_scenario(seed, native_share=seed & 1, archive=seed & 2 > 0, kafka=seed & 4 > 0)
    comparison = Comparison(scenario)
    with index_constants(scenario.options):
        scenario.play(lambda _: comparison.run())
    return comparison


@pytest.mark.parametrize("seed", sized((1, 6), (0, 3, 5, 6), range(200)))
def test_indexed_reads_equal_a_full_scan(seed, lookups):
    comparison = compare(seed)
    expected = {*LOOKUPS, "compared records", "compared rows", "damaged files", "batches"}
    expected |= {"accepted conditions", "refused conditions"}
    if not comparison.scenario.archivers:
        expected.remove("lookups in the archive")
    if not comparison.scenario.gateways:
        expected.remove("batches")
    assert expected <= set(lookups + comparison.counts)


@pytest.mark.parametrize(
    ("name", "seed"),
    [("first-key-indexed", 0), ("archive-first-key-indexed", 2)],
)
def test_comparison_finds_an_incomplete_index(name, seed):
    with plant(BUGS[name].edits), pytest.raises(AssertionError, match="differs from a full scan"):
        compare(seed)


def test_comparison_finds_a_condition_that_skips_the_archive():
    skip = "max(start, stream.start", "max(start, min(until, log.backend.archived_until)"
    bug = plant([edit(stream_conditions, "check_stream", skip)])
    with bug, pytest.raises(AssertionError, match="was accepted"):
        compare(3)
