"""Kafka, Pulsar, the archive, transactions and a queue in one simulated cluster."""

import itertools
import shlex
from collections import Counter
from dataclasses import replace

import pytest
from click.testing import CliRunner

from corfu.tools.lab.sim import draw, simulate_command
from corfu.tools.lab.sim.features import FEATURES, draw_features
from corfu.tools.lab.sim.options import TRIM_KINDS
from corfu.tools.lab.sim.seed import SeedReport
from corfu.tools.lab.sim.shrink import shrink
from corfu.tools.lab.sim.simulate_command import SeedChoices
from tests.sim.harness import passing_run
from tests.sim.pinned_seeds import UNSTRESSED
from tests.size import sized

# A seed with all features and a disaster takes minutes.
pytestmark = [pytest.mark.sized, pytest.mark.timeout(1200)]

MIXED = SeedChoices("both", (), mixed=True)
FAILED_ONCE = (
    *(5000238, 5000264, 5001844, 5001987, 5002270, 7100238),
    *(7400051, 7500085, 7500111, 7500116, 7600134, 7600145),
    *(7700027, 7700172, 7700319, 7700602, 7800371, 8202116, 8202181, 8300222),
)


def features_in(options):
    counts = (
        *(options.gateways, options.pulsar_gateways, options.archivers),
        *(options.transactors, options.queue_workers),
    )
    return set(itertools.compress(FEATURES, counts))


def test_mixed_seeds_draw_every_subset_and_mostly_several_features():
    subsets = Counter(map(draw_features, range(2000)))
    assert len(subsets) == 2 ** len(FEATURES) - 1
    assert sum(count for subset, count in subsets.items() if len(subset) > 1) > 1800


def test_mixed_seed_has_exactly_its_features_and_no_trims_beside_tables():
    for seed in range(100):
        options = MIXED.options(seed)
        assert features_in(options) == draw_features(seed)
        if options.has_tables:
            assert not options.trim_clients
            assert set(options.gateway_kinds).isdisjoint(TRIM_KINDS) or not options.gateways


def test_shrunk_mixed_seed_loses_needless_features_and_its_replay_has_its_options(monkeypatch):
    runs = []

    def fail_with_a_queue(seed, options):
        runs.append(options)
        return SeedReport(seed, "job-lost" if options.queue_workers else None, 0, 0, 0, 0, 0)

    def shrink_quickly(seed, options, progress):
        shrunk = shrink(seed, options, run=fail_with_a_queue, runs_max=40)
        runs.append(shrunk.options)
        return shrunk

    monkeypatch.setattr(simulate_command, "run_seed", fail_with_a_queue)
    monkeypatch.setattr(simulate_command, "shrink", shrink_quickly)
    words = ["--mixed", "--seeds", "1", "--jobs", "1"]
    output = CliRunner().invoke(simulate_command.simulate, words).output
    first, shrunk = runs[0], runs[-1]
    assert (features_in(first), features_in(shrunk)) == (set(FEATURES), {"queue"})
    replay = shlex.split(output.partition("replay: corfu simulate")[2].splitlines()[0])
    runs.clear()
    CliRunner().invoke(simulate_command.simulate, [*replay, "--jobs", "1", "--no-shrink"])
    assert runs == [shrunk]


@pytest.mark.long
def test_cluster_with_all_features_serves_the_clients_of_each():
    report = passing_run(0, replace(MIXED.options(0), seconds=1.5, object_store=False))
    assert {"transactions", "jobs delivered", "manifests"} <= report.faults.keys()
    started = {line.split()[1] for line in report.event_list if line.endswith("starts")}
    assert {"gateway1", "pulsar1"} <= started


@pytest.mark.long
@pytest.mark.parametrize("seed", range(sized(5, 5, 100)))
def test_mixed_seed_breaks_no_rule(seed):
    passing_run(seed, MIXED.options(seed))


@pytest.mark.long
@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(8178343, id="an archiver is overloaded with reads"),
        pytest.param(8178347, id="a posting file spans a restriped segment"),
    ],
)
def test_mixed_seed_that_once_failed_as_drawn_breaks_no_rule(seed):
    passing_run(seed, MIXED.options(seed))


@pytest.mark.long
@pytest.mark.parametrize("seed", FAILED_ONCE)
def test_mixed_seed_that_once_failed_breaks_no_rule(seed, monkeypatch):
    # These seeds failed in the clusters that their features drew.
    for step in ("with_mixed_cluster", "with_some_resizing"):
        monkeypatch.setattr(simulate_command, step, lambda options, _: options)
    if seed == 5001987:
        # It failed without its chain outages.
        monkeypatch.setattr(draw, "OUTAGE_SHARE", 0)
    passing_run(seed, replace(MIXED, sets=UNSTRESSED).options(seed))
