"""The bursts of a seed keep several entries in flight, and their order is checked."""

from dataclasses import replace

import pytest

from corfu.fastpath import native
from corfu.formats.entry_ids import predecessor_of
from corfu.tools.lab.sim.seed import simulate
from corfu.tools.lab.workload import final_log
from tests.planted.planting import plant
from tests.planted.registry import BUGS
from tests.sim.harness import QUIET, passing_run

pytestmark = pytest.mark.more

needs_fast_path = pytest.mark.skipif(native() is None, reason="needs the fast path")


@pytest.mark.parametrize("native_share", [0, pytest.param(1, marks=needs_fast_path)])
@pytest.mark.parametrize("ordered_share", [0, 1])
@pytest.mark.parametrize("chains", [1, 2])
def test_many_entries_of_bursts_name_a_predecessor(
    monkeypatch, chains, ordered_share, native_share
):
    predecessors = []

    def recorded(id_, offset):
        predecessors.append(predecessor_of(id_, offset))
        return predecessors[-1]

    monkeypatch.setattr(final_log, "predecessor_of", recorded)
    options = replace(
        QUIET, clients=0, burst_gap_s=0.1, entry_bytes_target=1024, streams=True, seconds=0.3,
        chains=chains, ordered_share=ordered_share, native_share=native_share,
    )  # fmt: skip
    passing_run(0, options)
    assert predecessors.count(None) < 0.7 * len(predecessors)


def test_reordering_is_found_in_a_seed_without_the_usual_clients():
    bug = BUGS["retry-before-later-entries-settle"]
    options = replace(bug.options, clients=0)
    with plant(bug.edits):
        assert any("stream-order" in (simulate(seed, options).problem or "") for seed in range(50))
