"""The simulator's checks during lasting faults apply often, pass, and find planted bugs."""

import asyncio
from collections import Counter
from dataclasses import replace

import pytest

from corfu.storage_units.handlers.loads import RecordLoader
from corfu.tools.lab.sim.checks import availability
from corfu.tools.lab.sim.options import LASTING_KINDS, PARTIAL_KINDS, Options
from corfu.tools.lab.sim.seed import simulate
from corfu.tools.lab.sim.simulate_command import SeedChoices
from tests.sim.harness import passing_run

SMALL = Options(
    chains=1, spares=0, clients=1, appenders=1, append_gap_s=0.2, read_gap_s=0.2, large_share=0.0,
    soon=True, seconds=0.2, only_faults=frozenset(), change_gap_s=0.5, first_offset=(1 << 41) - 5,
)  # fmt: skip


@pytest.mark.parametrize(
    ("kind", "shape", "expected"),
    [
        ("broken_link", {}, True),
        ("broken_link", {"units_per_chain": 2}, False),
        ("broken_link", {"units_per_chain": 2, "spares": 1}, True),
        ("broken_link", {"units_per_chain": 2, "spares": 1, "replicas": 1}, False),
        ("lossy_machine", {"units_per_chain": 1, "spares": 2}, False),
        ("rolling_outages", {"replicas": 1}, False),
        ("dead_chain_election", {}, False),
        ("dead_chain_election", {"chains": 2}, True),
    ],
)
def test_fault_is_tolerable_only_if_enough_servers_remain(kind, shape, expected):
    assert availability._is_tolerable(kind, replace(SMALL, **shape)) is expected


@pytest.mark.more
@pytest.mark.parametrize("mixed", [False, True])
def test_ordinary_seeds_draw_tolerable_faults_partial_failures_and_high_offsets(mixed):
    counts = Counter()
    for options in map(SeedChoices("both", (), mixed=mixed).options, range(150)):
        counts.update({k: availability._is_tolerable(k, options) for k in options.lasting_kinds})
        counts.update(partial=bool(options.partial_kinds), high=options.first_offset > 1 << 40)
    assert min(counts.values()) >= 2, counts


@pytest.mark.more
@pytest.mark.parametrize("kind", LASTING_KINDS)
def test_cluster_with_high_offsets_stays_available_during_a_lasting_fault(kind):
    chains = 2 if kind == "dead_chain_election" else 1
    options = replace(SMALL, lasting_kinds=(kind,), chains=chains, datagram_bytes_max=8900)
    assert passing_run(1, options).faults[f"lasting {kind}"] == 1


@pytest.mark.more
def test_cluster_recovers_from_overlapping_partial_failures():
    options = replace(SMALL, kinds=PARTIAL_KINDS, only_faults=None, seconds=3.0, fault_gap_s=0.1)
    assert passing_run(1, options).faults.keys() >= set(PARTIAL_KINDS)


@pytest.mark.more
@pytest.mark.parametrize(
    ("pauses", "passes"),
    [([(0, 2.5)], True), ([(0, 3.5)], False), ([(0, 2), (5, 6.5)], False)],
    ids=["resumed in time", "resumed late", "paused again"],
)
def test_check_accepts_a_pause_of_appends_only_at_the_start(monkeypatch, pauses, passes):
    append = availability._TimedClient.append
    began = []

    async def append_after_pause(client, *size):
        for start, end in pauses if began else ():
            if start <= (elapsed := client._world.loop.now - began[0]) < end:
                await asyncio.sleep(end - elapsed)
        await append(client, *size)

    def inject_nothing(faults, _fault):
        began.append(faults._world.loop.now)

    monkeypatch.setattr(availability._TimedClient, "append", append_after_pause)
    monkeypatch.setattr(availability._LastingFaults, "_inject", inject_nothing)
    problem = simulate(1, replace(SMALL, lasting_kinds=("broken_link",))).problem
    assert problem is None if passes else "availability: broken_link" in problem


@pytest.mark.more
def test_fault_begins_only_after_a_stall_during_the_start_has_ended():
    options = SeedChoices("both", ()).options(950029)
    run = passing_run(950029, replace(options, seconds=0.2, only_faults=frozenset()))
    assert run.faults["lasting broken_link"] == 1


@pytest.mark.more
def test_seed_finds_loads_without_a_limit_of_bytes(monkeypatch):
    limits = ("storage_units.handlers.loads.LOAD_BYTES_MAX=5000",)
    options = replace(
        SMALL, lasting_kinds=("replaced_disk",), limits=limits, datagram_bytes_max=8900
    )
    passing_run(1, options)
    monkeypatch.setattr(RecordLoader, "_count_fitting", lambda _, offsets, **__: len(offsets))
    start_names = RecordLoader.start_names
    monkeypatch.setattr(
        RecordLoader, "start_names", lambda *args, **_: start_names(*args, headers_only=False)
    )
    assert "load-bound" in simulate(1, options).problem
