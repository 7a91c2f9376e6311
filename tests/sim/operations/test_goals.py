"""Operator goals under faults: every goal is reached, and only abandoned data is lost.

To run more seeds of a kind, use `with_goals(draw_without_streams(seed), seed, kinds)`.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from corfu.tools.lab.sim.draw import (
    GOALS,
    draw_base,
    draw_without_streams,
    with_goals,
    with_replica_goals,
)
from corfu.tools.lab.sim.options import Options
from corfu.tools.lab.sim.seed import simulate
from tests.size import sized

pytestmark = pytest.mark.sized

SEEDS = sized(1, 1, 3)
SEEDS_MAX = 20


@pytest.mark.rule(
    "goal-is-state",
    "drained-once-copied",  # the kinds `drain` and `replace`
    "abandoned-by-name",  # the kind `abandon`
)
@pytest.mark.more
@pytest.mark.parametrize("kind", GOALS[:: sized(4, 4, 1)])
def test_simulate_goals_of_one_kind_are_reached_and_break_no_rule(kind: str) -> None:
    reached = seed = 0
    # Which seeds reach this case depends on the timing of the whole cluster.
    while seed < SEEDS or not reached:
        assert seed < SEEDS_MAX
        report = simulate(seed, with_goals(draw_without_streams(seed), seed, (kind,)))
        assert report.problem is None, f"seed {seed}: {report.problem}"
        reached += report.faults.get("lost chain", 0) if kind == "abandon" else 0
        reached += sum(n for name, n in report.faults.items() if name.startswith("goal "))
        seed += 1


@pytest.mark.more
@pytest.mark.parametrize(
    ("seed", "kinds"),
    [
        (51, ("drain",)),
        (116, GOALS),
        (202, GOALS),
        (221, GOALS),
    ],
)
def test_simulate_goals_that_once_failed_break_no_rule(seed: int, kinds: tuple[str, ...]) -> None:
    """Regression seeds.

    51: a unit whose drain was undone had data that other units also had, and did not become a
    spare. 202, 221: an abandoned unit that returned, formatted, before its goal had ended was
    planned to be abandoned again, so the command was refused.
    """
    report = simulate(seed, with_goals(draw_base(seed), seed, kinds))
    assert report.problem is None


def members(options: Options) -> Options:
    options = replace(options, replicas=max(3, options.replicas), goals=(), goal_gap_s=1.0)
    return with_replica_goals(options)


@pytest.mark.rule("change-ends-the-term")
@pytest.mark.more
def test_simulate_replicas_replaced_amid_faults_break_no_rule() -> None:
    replaced = transferred = seed = 0
    while seed < SEEDS or not (replaced and transferred):
        assert seed < SEEDS_MAX
        report = simulate(seed, members(draw_without_streams(seed)))
        assert report.problem is None, f"seed {seed}: {report.problem}"
        replaced += report.faults.get("goal replace_replica", 0)
        transferred += report.faults.get("transfer", 0)
        seed += 1


@pytest.mark.more
@pytest.mark.parametrize("seed", [143])
def test_simulate_members_that_once_failed_break_no_rule(seed: int) -> None:
    """Regression seeds.

    143: a reformatted unit contacted only the replicas that it was started with, of which only one
    follower remained. It was never registered, so its chain stayed short.
    """
    assert simulate(seed, members(draw_base(seed))).problem is None
