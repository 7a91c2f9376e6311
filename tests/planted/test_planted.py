"""Tests of the checkers: each planted bug must be found, through a rule that it violates.

The seeds come from `found.json`; `python -m tests.planted --save` searches for new ones.
"""

from __future__ import annotations

import json

import pytest
from click.testing import CliRunner

from corfu.sequencer.paxos import proposer
from corfu.sequencer.paxos.acceptor import Acceptor
from corfu.sequencer.paxos.context import PaxosContext
from tests.size import sized

from . import found as saved
from .bug import Bug
from .cli import SECONDS, SEEDS, main
from .harmless import HARMLESS
from .planting import StaleBugError, edit, function_of, plant
from .registry import ALL_CHANGES, BUGS
from .search import Finding, InvalidBugError, run_planted, search, violation_of

pytestmark = pytest.mark.sized

FOUND = saved.load()
FAST_S = sized(0.07, 0.2, 2.0)
REPLAY_SEEDS = 300
SECONDS_LONG = 300.0
"""CPU time limit of a search. A busy machine needs three times as much as an idle one."""


def replay_marks(found: Finding) -> list[pytest.MarkDecorator]:
    """Choose when a bug's replay runs.

    If the first seed of a search has found a bug, its replay is likely to stay cheap when the runs
    of seeds change. It takes one run with the bug, and a longer one without it.
    """
    if found.replay_s < FAST_S:
        return []
    if found.seeds == 1 and found.replay_s < 1:
        return [pytest.mark.more]
    return [pytest.mark.long]


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=replay_marks(FOUND[name])) for name in BUGS if name in FOUND]
)
def test_planted_bug_is_found_from_its_saved_seed(name: str) -> None:
    """Find a bug, starting at the seed that found it last.

    Any change to message timing changes the whole run of a seed. Only one seed in thirty finds the
    rarest bugs, so many seeds are needed before concluding that a bug is no longer found.
    """
    found = search(BUGS[name], REPLAY_SEEDS, SECONDS_LONG, first=FOUND[name].seed)
    assert found.violation is not None, (
        f"{found.problem}\nlook for another seed: python -m tests.planted {name} --save"
    )


@pytest.mark.rule("seal-for-one-process")  # the bug `seal-for-any-process`
@pytest.mark.long
@pytest.mark.parametrize("name", list(BUGS))
def test_search_from_seed_0_finds_planted_bug(name: str) -> None:
    assert search(BUGS[name], SEEDS, SECONDS_LONG).violation is not None


@pytest.mark.more
@pytest.mark.parametrize("bug", HARMLESS, ids=lambda bug: bug.name)
def test_simulate_with_harmless_change_breaks_no_rule(bug: Bug) -> None:
    ends = [run_planted(bug, seed) for seed in range(3)]
    assert [end.problem for end in ends] == ["none"] * 3
    assert sum(end.activations for end in ends) > 0


def test_every_planted_bug_has_a_saved_seed() -> None:
    assert sorted(FOUND) == sorted(BUGS)
    for found in FOUND.values():
        assert found.violation is not None
        assert found.seeds <= SEEDS
        assert found.seconds <= SECONDS


def test_every_bug_matches_the_production_code_and_is_reverted() -> None:
    for bug in ALL_CHANGES.values():
        before = [vars(holder)[each.name] for each in bug.edits for holder in each.namespaces()]
        with plant(bug.edits):
            broken = [vars(holder)[each.name] for each in bug.edits for holder in each.namespaces()]
            assert all(new is not old for new, old in zip(broken, before, strict=True))
        after = [vars(holder)[each.name] for each in bug.edits for holder in each.namespaces()]
        assert all(new is old for new, old in zip(after, before, strict=True))


@pytest.mark.parametrize(
    ("name", "old"),
    [
        ("promise_all", "assert"),
        ("promise", "assert ballot > self.promised"),
        ("promise", "return"),
    ],
)
def test_plant_rejects_a_stale_edit(name: str, old: str) -> None:
    with pytest.raises(StaleBugError), plant([edit(Acceptor, name, (old, "pass"))]):
        pass


def test_plant_of_many_edits_when_one_is_stale_changes_nothing() -> None:
    before = vars(Acceptor)["promise"]
    good = edit(Acceptor, "promise", ("assert ballot >= self.promised", "planted()"))
    stale = edit(Acceptor, "accept", ("no such words", "pass"))
    with pytest.raises(StaleBugError), plant([good, stale]):
        pass
    assert vars(Acceptor)["promise"] is before


def test_plant_of_module_function_reaches_the_modules_that_imported_it() -> None:
    imported = function_of(vars(PaxosContext)["quorum"]).__globals__
    before = proposer.majority
    with plant([edit(proposer, "majority", ("+ 1", "+ planted(2)"))]) as planted:
        assert proposer.majority(3) == imported["majority"](3) == 3
        assert planted.count == 2
    assert proposer.majority is imported["majority"] is before


@pytest.mark.parametrize(
    ("problem", "kind"),
    [
        ("RuleBroken: one-value: offset 3 is data and junk; durable: and so on", "one-value"),
        ("RuleBroken: liveness: not settled in 60 s: x", "liveness"),
        ("RuleBroken: alarm: CONFLICT at unit 2", "alarm"),
        ("RuleBroken: replica2 and replica1 differ at slot 20", "replicas differ"),
        ("RuleBroken: AssertionError()", "own assertion"),
        ("AssertionError: ", "own assertion"),
        ("RuleBroken: RuntimeError('epoch 3 is another ballot')", "own check"),
        ("FinalLogError: unit 2 holds another value", "units compared"),
    ],
)
def test_violation_of_problem_is_the_rule_that_was_broken(problem: str, kind: str) -> None:
    assert violation_of(problem) == kind


@pytest.mark.parametrize(
    "problem", ["RuleBroken: TypeError('x')", "NameError: y", "RuleBroken: KeyError(3)"]
)
def test_crash_is_not_a_violation(problem: str) -> None:
    with pytest.raises(InvalidBugError):
        violation_of(problem)


def test_command_lists_every_bug() -> None:
    result = CliRunner().invoke(main, ["--list"])
    assert result.exit_code == 0
    assert [line.split()[0] for line in result.output.splitlines()] == list(BUGS)


def test_command_prints_a_table_of_every_bug_and_what_found_it() -> None:
    result = CliRunner().invoke(main, ["--markdown"])
    assert result.exit_code == 0
    rows = [line.strip("| ").split(" | ") for line in result.output.splitlines()[2:]]
    assert [(name, found) for name, _, found, *_ in rows] == [
        (name, FOUND[name].violation) for name in BUGS
    ]


def test_command_when_a_bug_is_not_found_in_time_exits_with_1() -> None:
    # Seed 0 does not find this bug.
    result = CliRunner().invoke(main, ["lowest-vote-wins", "--seeds", "1", "--jobs", "1"])
    assert result.exit_code == 1
    assert "0 of 1 found" in result.output


def test_command_reports_the_rule_that_found_a_bug() -> None:
    result = CliRunner().invoke(main, ["junk-over-data", "--jobs", "1", "-o", "json"])
    assert result.exit_code == 0
    # Which rule finds the bug first depends on the timing of the seed.
    violation = search(BUGS["junk-over-data"], SEEDS, SECONDS_LONG).violation
    assert "alarm" in violation
    assert [found["violation"] for found in json.loads(result.stdout)["found"]] == [violation]
