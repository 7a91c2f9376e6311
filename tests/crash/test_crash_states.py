"""The crash campaign, split into portions that run in parallel and each assert a minimum count."""

from __future__ import annotations

import pytest

from tests.crash.campaign import DAMAGES, Campaign, Limits
from tests.crash.plan import SHARES, SUBJECTS, first_seed
from tests.size import more_unless, sized

pytestmark = pytest.mark.sized

PORTION = 10_000
PART = sized(0.01, 0.02, 1.0)
"""Of the shares in `plan.py`."""

STATES_MIN = sized(80, 80, 300)
"""Of each kind of damage to each disk."""

LARGER_SAMPLES = {("replica", "sector"): 1000, ("unit", "crash again"): 300}
"""With fewer states, these end early in a trace, and their counts depend on the seed."""


def portions() -> list[tuple[str, str, int, int]]:
    """Return (whose disk, damage, first seed, states) of each test."""
    found: list[tuple[str, str, int, int]] = []
    for (kind, damage), share in SHARES.items():
        states = max(LARGER_SAMPLES.get((kind, damage), STATES_MIN), round(PART * share))
        count = -(-states // PORTION)
        found += [
            (kind, damage, first_seed(damage, 1 + 1000 * part), -(-states // count))
            for part in range(count)
        ]
    return found


def test_portions_add_up_to_the_minimum_number_of_states() -> None:
    assert sum(states for *_, states in portions()) >= PART * 500_000
    assert {(kind, damage) for kind, damage, *_ in portions()} == set(SHARES)


@pytest.mark.parametrize(
    ("kind", "damage", "seed", "states"),
    more_unless(lambda kind, *_: kind == "journal", portions()),
)
def test_recovery_from_a_damaged_disk_keeps_acknowledged_data(
    kind: str, damage: str, seed: int, states: int
) -> None:
    tally = Campaign(SUBJECTS[kind](), damage, Limits()).run(seed, states)
    assert not tally.problems, "\n".join(map(str, tally.problems))
    assert tally.total >= states
    # It was compared with something, and rot was there to be found.
    assert tally.checked > states // 4
    if not damage.startswith("crash"):
        assert tally.detected > states // 10
        assert tally.beyond <= states // 20


def test_problem_is_reproduced_by_its_seed_and_number(monkeypatch: pytest.MonkeyPatch) -> None:
    from corfu.journal.folder import JournalFolder

    monkeypatch.setattr(JournalFolder, "_refuse_cut", lambda self, serial: None)
    first = Campaign(SUBJECTS["journal"](), "cut", Limits()).run(1, 500).problems[0]
    again = Campaign(SUBJECTS["journal"](), "cut", Limits(), first.number).run(first.seed, 500)
    assert first in again.problems
    assert {problem.number for problem in again.problems} == {first.number}


@pytest.mark.parametrize("damage", DAMAGES)
def test_recovery_with_compact_state_records_keeps_acknowledged_data(
    monkeypatch: pytest.MonkeyPatch, damage: str
) -> None:
    monkeypatch.setattr("corfu.journal.planner._FULL_STATE_FILES_MAX", 1)
    for module in ("state", "live", "folder", "planner"):
        monkeypatch.setattr(f"corfu.journal.{module}.RUN_ENDS", 2)
    monkeypatch.setattr("tests.crash.journal_subject._LIVE_MAX", 8)
    monkeypatch.setattr("tests.crash.journal_subject._RELEASE_SHARE", 0.1)
    states = sized(150, 600, 20_000)
    tally = Campaign(SUBJECTS["journal"](), damage, Limits()).run(first_seed(damage, 1), states)
    assert not tally.problems, "\n".join(map(str, tally.problems))
    assert tally.checked > states // 4
