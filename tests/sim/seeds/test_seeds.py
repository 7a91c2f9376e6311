"""Simulations with faults: every seed must keep all guarantees of the log.

For long runs, use `corfu simulate --seeds N --start S`. Seeds that once failed are kept here with
the options that they had then. Faults are drawn differently now, so such a seed may no longer
reproduce its bug.
"""

from __future__ import annotations

import gc
import os
import subprocess
import sys
from dataclasses import replace
from itertools import chain

import pytest
from msgspec import structs

from corfu.core.timers import Timer
from corfu.sequencer.leader import failure_detector
from corfu.storage_units.repair.scrub import Scrubber
from corfu.tools.lab.sim.draw import draw, draw_base, draw_without_streams, with_append_bursts
from corfu.tools.lab.sim.features import draw_with_features, with_backup, with_low_cost
from corfu.tools.lab.sim.machine.disk_worker import DiskLatency
from corfu.tools.lab.sim.machine.loop import VirtualLoop
from corfu.tools.lab.sim.options import Options
from corfu.tools.lab.sim.seed import simulate
from corfu.tools.lab.sim.shrink import shrink
from corfu.tools.lab.sim.simulate_command import SeedChoices
from tests.sim.pinned_seeds import UNSTRESSED
from tests.size import sized

pytestmark = pytest.mark.sized

STUCK_ONCE: dict[int, tuple[float, float, float, bool]] = {
    206090: (0.6721524566691484, 0.7, 0.1, True),
    300147: (0.42349332258110994, 0.7, 0.25, True),
    310108: (0.7681648567898869, 0.7, 0.1, False),
    815: (1.0436763358387147, 0.3, 0.1, False),
}
"""Regression seeds with their original options.

The options are the duration, six times the gap between faults, `probe_s`, and whether a minority
stopped. 206090 and 300147: an entry abandoned by its caller waited forever for a token and kept its
in-flight slot. 310108: the end of a run overlooked that a unit's disk had been wiped. 815: after
slow writes, a reader would have waited at a hole beyond its own timeout.
"""

FIRST = sized(0, 8, 0)
SEEDS = sized(3, 16, 1000)
BATCH = sized(3, 8, 25)
EVENTS_A_SEED = 5000
"""Minimum average number of events per seed."""

FURTHER = 1_000_000
"""First of the extra seeds that are run if a batch has too few events."""

SEEDS_TWICE = sized(3, 3, 12)

FAILED_ONCE = (3075, 30223)
"""Regression seeds.

3075: a cluster that lost its first units before its first entry never accepted appends again.
30223: two units with the old entries of one chain, but in no common chain, never found each other.
"""


def _loops() -> int:
    gc.collect()
    return sum(type(each) is VirtualLoop for each in gc.get_objects())


@pytest.mark.more
def test_finished_cluster_is_garbage_collected(caplog) -> None:
    """Rust objects reference methods of their owners. The collector must see these cycles."""
    # A warning captured by pytest would keep its exception, and so the cluster, alive.
    caplog.set_level("ERROR", "corfu.client")
    before = _loops()
    for seed in range(3):
        simulate(seed)
    assert _loops() <= before


@pytest.mark.rule(
    "durable-first",
    "restart-writes-again",  # killed, then a power cut
    "os-mode-reboot",  # seeds in sync mode `os`
    "head-decides",  # the checker's rule `one-value`
    "reserve-to-settle",  # full disks
    "maker-of-epoch-grants",  # the fault `leader_blink`
    "tail-confirmed",  # the checker's rule `tail`
    "trim-at-every-unit",
    "chain-passed-over",  # the fault `chain_away`
    "complete-before-token",  # the checker's rule `real-time`
    "settled-before-next",  # datagrams that come twice
    "final-values-kept",  # trims among cached reads
    "any-order",  # loss, duplicates, long delays, old datagrams again
    "filter-stops-at-empty",  # the checker's rule `filter`
    "fence-decides",  # resets among members
    "lease-ends-first",  # members that are frozen, asleep or cut off
)
@pytest.mark.parametrize("first", range(FIRST, SEEDS, BATCH))
def test_simulate_seeds_break_no_rule(first: int) -> None:
    events = faults = 0
    further = FURTHER + first
    for seed in chain(range(first, first + BATCH), range(further, further + BATCH)):
        if seed >= FURTHER and events >= EVENTS_A_SEED * BATCH:
            break
        report = simulate(seed, with_append_bursts(draw(seed), seed))
        assert report.problem is None, (
            f"{report.problem}\nreplay: corfu simulate --seeds 1 --start {seed} --trace"
        )
        events += report.events
        faults += len(report.injected)
    assert events >= EVENTS_A_SEED * BATCH
    assert faults >= BATCH


@pytest.mark.more
@pytest.mark.parametrize("seed", FAILED_ONCE)
def test_simulate_seed_that_once_failed_breaks_no_rule(seed: int) -> None:
    assert simulate(seed, draw_base(seed)).problem is None


@pytest.mark.more
def test_disk_callback_after_a_pause_belongs_to_its_process() -> None:
    """Otherwise a busy unit polls its socket forever, without virtual time passing."""
    assert simulate(730306).problem is None


@pytest.mark.more
def test_full_chain_that_replaces_an_abandoned_one_opens_once_it_has_room() -> None:
    sets = "large_share=0.05", 'partial_kinds=["small_mtu","lossy_machine"]', "partial_s=3"
    assert simulate(1800111, SeedChoices("both", sets).options(1800111)).problem is None


@pytest.mark.more
def test_crash_while_a_unit_removes_its_list_of_incarnations_ends_only_that_unit() -> None:
    choices = SeedChoices("both", (), features=frozenset({"queue"}))
    assert simulate(951182, choices.options(951182)).problem is None


@pytest.mark.more
def test_append_that_is_cancelled_during_drain_and_then_fails_breaks_no_rule() -> None:
    assert simulate(9700194, SeedChoices("both", ()).options(9700194)).problem is None


@pytest.mark.more
def test_delayed_control_request_moves_the_timer_of_the_gap_search() -> None:
    assert simulate(9810280, SeedChoices("both", ()).options(9810280)).problem is None


@pytest.mark.more
def test_load_that_waits_for_index_pages_is_counted_once():
    choices = SeedChoices("both", (), mixed=True)
    assert simulate(9110222, choices.options(9110222)).problem is None


@pytest.mark.more
def test_final_log_passes_a_skipped_range_that_the_units_have_evicted():
    choices = SeedChoices("both", (), mixed=True)
    assert simulate(9110295, choices.options(9110295)).problem is None


@pytest.mark.more
def test_restore_to_a_time_allows_for_the_error_of_a_corrected_clock():
    choices = SeedChoices("both", (), mixed=True)
    assert simulate(9111112, choices.options(9111112)).problem is None


@pytest.mark.more
def test_recovery_uses_the_store_of_an_archive_move_that_the_survivor_has_only_accepted():
    choices = SeedChoices("both", (), mixed=True)
    assert simulate(9111153, choices.options(9111153)).problem is None


@pytest.mark.more
def test_replica_with_a_wrong_clock_does_not_become_the_only_one():
    choices = SeedChoices("both", (), mixed=True)
    assert simulate(9111294, choices.options(9111294)).problem is None


@pytest.mark.more
def test_spare_with_tentative_entries_of_its_former_chain_counts_as_recovered() -> None:
    """An old copy of its folder lacks the confirmations, and a spare cannot receive any."""
    choices = SeedChoices("safety", (*UNSTRESSED, "keys=off", "seconds=2"))
    for seed in range(820010, 820050):
        report = simulate(seed, choices.options(820010))
        assert report.problem is None, f"seed {seed}"
        if any("it becomes a spare" in event for event in report.event_list):
            return
    pytest.fail("no unit has become a spare")


@pytest.mark.more
@pytest.mark.parametrize("seed", STUCK_ONCE)
def test_simulate_seed_that_once_stalled_makes_progress(seed: int) -> None:
    seconds, gap_s, probe_s, minority_stops = STUCK_ONCE[seed]
    drawn = draw_without_streams(seed)
    options = replace(
        drawn,
        seconds=seconds,
        fault_gap_s=gap_s / 6,
        minority_stops=minority_stops,
        goal_load_s=0.7,
        unit_journal_bytes=2 * drawn.unit_journal_bytes,
        sequencer=structs.replace(drawn.sequencer, probe_s=probe_s),
        parallel_persist=True,
        spread_share=0.0,
    )
    assert simulate(seed, options).problem is None


@pytest.mark.parametrize("seed", range(sized(1, 2, 4)))
@pytest.mark.more
def test_simulate_clients_make_progress_when_a_minority_stops(seed: int) -> None:
    options = replace(draw(seed), minority_stops=True, replicas=3, units_per_chain=3)
    report = simulate(seed, options)
    assert report.problem is None
    assert report.faults["minority stops"] == 1


@pytest.mark.parametrize("name", ["ReplicaCore._tick_paxos", "SuccessorMonitor._tick"])
def test_simulate_timer_that_is_not_rescheduled_is_detected(monkeypatch, name):
    move = Timer.move
    monkeypatch.setattr(Timer, "move", lambda timer: timer.run.__qualname__ == name or move(timer))
    report = simulate(0, Options(kinds=("late",), fault_gap_s=5.0, seconds=1.0))
    assert f"timer of {name} not moved" in str(report.problem)


@pytest.mark.long
def test_simulate_log_that_stops_with_a_minority_is_detected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Liveness is checked: if dead units are never removed, their chains stop."""
    monkeypatch.setattr(failure_detector, "droppable", lambda *_, **__: frozenset())
    options = Options(kinds=("late",), fault_gap_s=5.0, seconds=1.0, minority_stops=True)
    problems = [str(simulate(seed, options).problem) for seed in range(3)]
    assert any("liveness: clients made no progress" in problem for problem in problems)


@pytest.mark.rule("torn-everywhere-empty")
@pytest.mark.more
@pytest.mark.parametrize("seed", range(sized(1, 1, 12)))
def test_simulate_power_cuts_of_all_servers_never_declare_an_offset_lost(seed: int) -> None:
    """An entry that is torn at every unit was never synced, so its offset is not lost."""
    options = Options(
        replicas=1,
        chains=1,
        units_per_chain=2,
        spares=0,
        clients=1,
        append_gap_s=0.002,
        record_bytes_max=4000,
        latency=DiskLatency(sync_s_min=5e-3, sync_s_max=20e-3),
        kinds=("power_cut_all",),
        fault_gap_s=1.0,
        seconds=8.0,
        may_lose=False,
    )
    assert simulate(seed, options).problem is None


@pytest.mark.more
def test_simulate_simultaneous_calls_keep_their_order_while_full_entries_are_sent() -> None:
    """Regression: a recorded call waited before it was submitted, and a later one overtook it."""
    options = replace(
        draw_without_streams(5052),
        kinds=("power_cut_all",),
        goals=(),
        minority_stops=False,
        units_per_chain=2,
        spares=0,
        clients=1,
        parallel_persist=True,
        record_bytes_max=4000,
        append_gap_s=0.002,
        latency=DiskLatency(sync_s_min=5e-3, sync_s_max=20e-3),
        fault_gap_s=1.0,
        seconds=6.0,
    )
    assert simulate(5052, options).problem is None


@pytest.mark.more
def test_shrunk_seed_is_short_and_fails_alike(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Scrubber, "_step", Scrubber._end)
    options = Options(
        chains=1,
        spares=0,
        clients=1,
        appenders=1,
        kinds=("rot", "pause", "isolate"),
        seconds=2.0,
        settle_s=10.0,
        fault_gap_s=0.3,
        parallel_persist=False,
    )
    shrunk = shrink(4, options, runs_max=4)
    assert shrunk is not None
    assert len(shrunk.report.injected) <= 3
    assert "rot" in {fault.kind for fault in shrunk.report.injected}
    again = simulate(4, shrunk.options)
    assert (again.problem, again.trace_hash) == (shrunk.report.problem, shrunk.report.trace_hash)


@pytest.mark.rule("scrub-reads-all")
@pytest.mark.more
def test_simulate_corrupted_disks_are_eventually_repaired() -> None:
    rotten = 0
    for seed in range(sized(2, 2, 6)):
        options = replace(draw(seed), kinds=("rot",), units_per_chain=2 + seed % 2, seconds=3.0)
        report = simulate(seed, options)
        assert report.problem is None, seed
        rotten += any("rots at offset" in event for event in report.event_list)
    assert rotten


@pytest.mark.rule("new-process-new-epoch")
def test_simulate_unit_that_gets_old_folders_back_loses_nothing() -> None:
    """Regression: seed 10 restored a folder without an epoch, and the leader waited forever."""
    options = replace(draw_without_streams(10), kinds=("restore",), goals=(), minority_stops=False)
    report = simulate(10, options)
    assert report.problem is None
    assert any("old copy of its folder" in event for event in report.event_list)


@pytest.mark.long
def test_simulate_scrub_that_reads_nothing_is_detected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Test of the simulator itself: without scrubbing, every run with bit rot must fail."""
    monkeypatch.setattr(Scrubber, "_step", Scrubber._end)
    options = Options(kinds=("rot",), spares=0, fault_gap_s=0.3, settle_s=20.0)
    report = simulate(2, options)
    assert report.problem is not None
    assert "liveness" in report.problem


@pytest.mark.more
@pytest.mark.parametrize("first", range(0, SEEDS_TWICE, 3))
def test_simulate_same_seeds_in_other_processes_give_same_traces(first: int) -> None:
    """No ordering may depend on hashing, object addresses or the machine."""
    code = (
        "from corfu.tools.lab.sim.seed import simulate\n"
        f"print(*(simulate(seed).trace_hash for seed in range({first}, {first + 3})))"
    )
    traces = [
        subprocess.run(
            [sys.executable, "-c", code],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            check=True,
        ).stdout.split()
        for hash_seed in ("1", "2")
    ]
    assert len(set(traces[0])) == 3
    assert traces[0] == traces[1]


@pytest.mark.more
@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(581047, id="record compacted before a trim"),
        pytest.param(581160, id="archived record that the units have lost"),
        pytest.param(581168, id="trim after a point with a wrong clock"),
    ],
)
def test_seed_with_backups_that_once_failed_breaks_no_rule(seed) -> None:
    options = with_backup(draw_with_features(seed, {"archive"}), seed)
    assert simulate(seed, with_low_cost(options, seed)).problem is None
