"""The simulator's checks of progress and of cancelled writes find planted bugs."""

import itertools
import math
from dataclasses import replace

import pytest

from corfu.client.appends.packing import OutgoingEntry
from corfu.link import sender
from corfu.tools.lab.sim.checks.invariants import RuleBroken
from corfu.tools.lab.sim.checks.progress import check_progress
from corfu.tools.lab.sim.limits import lowered_limits
from corfu.tools.lab.sim.options import Options
from corfu.tools.lab.sim.seed import simulate
from corfu.tools.lab.sim.simulate_command import SeedChoices
from corfu.tools.lab.sim.world import World
from corfu.transactional import contention
from tests.sim.harness import passing_run, play

pytestmark = pytest.mark.more

MIXED = SeedChoices("both", (), mixed=True)
CANCELLING = Options(
    replicas=1, chains=1, units_per_chain=1, spares=0, clients=0, soon=True, seconds=3.0,
    only_faults=frozenset(), transactors=1, transact_gap_s=0.2, cancelled_writes=True,
)  # fmt: skip


def progress_problem(seed):
    """Run only the first part of a mixed seed, without its narrow hashes."""
    with lowered_limits(MIXED.options(seed)) as options:
        world = World(seed, options)
        try:
            play(world, check_progress(world))
        except RuleBroken as error:
            return str(error)
    return None


def seeds_that_lower(*names):
    for seed in itertools.count():
        options = MIXED.options(seed)
        if options.burst_calls and all(name in str(options.limits) for name in names):
            yield seed


@pytest.mark.parametrize(
    ("bug", "limits"),
    [
        pytest.param(
            (contention, "_UNLOCKED_CHECKS", math.inf),
            ("CONDITION_HASHES_MAX",),
            id="a refused commit takes no lock",
        ),
        pytest.param(
            (sender, "_WINDOWED_KINDS", frozenset()),
            ("CLIENT_REQUESTS_MAX", "turn_us", "retry_budget_burst"),
            id="reads in flight have no limit",
        ),
    ],
)
def test_mixed_seed_finds_a_client_without_progress(monkeypatch, bug, limits):
    monkeypatch.setattr(*bug)
    seeds = itertools.islice(seeds_that_lower(*limits), 10)
    seed = next(seed for seed in seeds if str(progress_problem(seed)).startswith("progress"))
    monkeypatch.undo()
    assert progress_problem(seed) is None


def test_seed_finds_a_cancelled_write_that_takes_a_new_token(monkeypatch):
    monkeypatch.setattr(OutgoingEntry, "is_abandoned", False)
    monkeypatch.setattr(OutgoingEntry, "remove_abandoned_calls", lambda *_, **__: None)
    assert any("cancelled-order" in str(simulate(seed, CANCELLING).problem) for seed in range(10))


def test_seed_with_cancellations_and_lowered_limits_passes_and_repeats():
    limits = MIXED.options(next(seeds_that_lower("CONDITION_HASHES_MAX"))).limits
    options = replace(
        CANCELLING, seconds=1.0, queue_workers=1, call_cancel_share=0.7, limits=limits
    )
    report = passing_run(0, options)
    kinds = "writes", "reads", "table calls", "queue calls", "members"
    assert {f"{kind} cancelled" for kind in kinds} <= report.faults.keys()
    assert report == passing_run(0, options)


def test_batch_of_several_transactions_commits_with_one_entry_per_read():
    seed = 11300160
    options = MIXED.options(seed)
    assert options.client.read_bytes == 1
    assert "transactional.processing.PROCESS_BATCH_SIZE=2" in options.limits
    assert progress_problem(seed) is None
