"""The seeds of `corfu simulate --conditions`."""

import pytest

from corfu.tools.lab.sim.simulate_command import SeedChoices
from tests.sim.harness import passing_run

KINDS = ("append", "submit", "large", "unhashed", "kafka", "conditional", "transaction")


def options_of(seed, *features, sets=()):
    return SeedChoices("both", sets, frozenset(("conditions", *features))).options(seed)


def test_mixed_seeds_draw_the_workload_with_gateways_and_an_archive():
    drawn = map(SeedChoices("both", (), mixed=True).options, range(60))
    assert any(each.conditional_writers and each.gateways and each.archivers for each in drawn)


@pytest.mark.more
def test_seeds_commit_records_of_every_kind_of_writer():
    sets = ("starvation_check=true",)
    missing = {f"shared stream: {kind}" for kind in KINDS}
    for seed in range(20):
        missing -= passing_run(seed, options_of(seed, sets=sets)).faults.keys()
        if not missing:
            break
    assert not missing


@pytest.mark.more
@pytest.mark.parametrize("seed", range(100, 103))
def test_seed_with_an_archive_breaks_no_rule(seed):
    passing_run(seed, options_of(seed, "archive"))
