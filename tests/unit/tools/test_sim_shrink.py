"""Shrinking of a failing seed, and the formatting of its options as overrides."""

from __future__ import annotations

from dataclasses import replace

import pytest

from corfu.tools.lab.sim.draw import draw
from corfu.tools.lab.sim.fault.nemesis import Fault
from corfu.tools.lab.sim.options import RELIABLE_NETWORK, Options
from corfu.tools.lab.sim.overrides import (
    OverrideError,
    apply_overrides,
    override_texts,
    parse_overrides,
)
from corfu.tools.lab.sim.seed import SeedReport
from corfu.tools.lab.sim.shrink import shrink
from tests.size import some


def _run(seed: int, options: Options) -> SeedReport:
    """Fail if faults 3 and 7 of twelve happen, with two chains or more."""
    numbers = [n for n in range(1, 13) if options.only_faults is None or n in options.only_faults]
    fails = {3, 7} <= set(numbers) and options.chains >= 2
    return SeedReport(
        seed=seed,
        problem=f"RuleBroken: lost offset {seed} of {options.chains}" if fails else None,
        virtual_s=1.0,
        events=1,
        operations=1,
        appended=1,
        trace_hash=0,
        injected=tuple(Fault(n, float(n), "kill") for n in numbers),
    )


@pytest.mark.more
def test_shrink_leaves_only_what_the_failure_needs() -> None:
    options = Options(chains=2, clients=3, goals=("drain",))
    shrunk = shrink(5, options, run=_run)
    assert shrunk is not None
    assert [fault.number for fault in shrunk.report.injected] == [3, 7]
    small = shrunk.options
    assert (small.clients, small.appenders, small.goals, small.network) == (
        1,
        1,
        (),
        RELIABLE_NETWORK,
    )
    assert small.chains == 2, "without two chains it does not fail"
    assert _run(5, small).problem == shrunk.report.problem


@pytest.mark.sized
@pytest.mark.parametrize("seed", range(some(20)))
def test_shrunk_options_can_always_be_written_as_overrides(seed: int) -> None:
    options = replace(draw(seed), chains=2)
    shrunk = shrink(seed, options, run=_run)
    assert shrunk is not None
    texts = override_texts(shrunk.options, draw(seed))
    assert apply_overrides(draw(seed), parse_overrides(texts)) == shrunk.options


def test_shrink_of_what_does_not_fail_finds_nothing() -> None:
    assert shrink(5, Options(chains=1), run=_run) is None


def test_shrink_does_not_follow_another_failure() -> None:
    def run(seed: int, options: Options) -> SeedReport:
        report = _run(seed, options)
        if options.clients == 1:
            return replace(report, problem="AssertionError: something else altogether")
        return report

    shrunk = shrink(5, Options(clients=3), run=run)
    assert shrunk is not None
    assert shrunk.options.clients == 3
    assert str(shrunk.report.problem).startswith("RuleBroken")


def test_shrink_stops_after_so_many_runs() -> None:
    shrunk = shrink(5, Options(), runs_max=4, run=_run)
    assert shrunk is not None
    assert shrunk.runs == 4


@pytest.mark.sized
@pytest.mark.parametrize("seed", range(some(40)))
def test_overrides_round_trip(seed: int) -> None:
    drawn = draw(seed)
    wanted = replace(
        drawn,
        chains=1,
        seconds=1.25,
        goals=("replace", "drain"),
        only_faults=frozenset({3, 1}),
        network=RELIABLE_NETWORK,
        visits=not drawn.visits,
        client=Options().client,
    )
    texts = override_texts(wanted, drawn)
    assert apply_overrides(drawn, parse_overrides(texts)) == wanted


@pytest.mark.parametrize(
    "text", ["chains", "nothing=1", "chains=many", "chains=true", "visits=1", "network={}"]
)
def test_invalid_overrides_are_refused(text: str) -> None:
    with pytest.raises(OverrideError):
        parse_overrides([text])
