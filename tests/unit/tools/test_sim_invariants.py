from __future__ import annotations

import pytest

from corfu.tools.lab.sim.checks.invariants import RuleBroken, reports_violation
from corfu.tools.lab.sim.options import Options
from corfu.tools.lab.sim.world import World

CONFLICT = "ALARM: CONFLICT at unit 2: 7 holds junk, forwarded was 00ff"
LOST = "ALARM: unit 1 was sealed for epoch 3 and now says 1: it has lost state"


@pytest.mark.parametrize(
    ("text", "disks_intact", "broken"),
    [
        (CONFLICT, True, True),
        (CONFLICT, False, True),
        (LOST, True, True),
        (LOST, False, False),
        ("ALARM: unit 2 refuses to be sealed: LOST_STATE", True, False),
    ],
)
def test_reports_violation_allows_lost_state_after_a_wipe(
    text: str, *, disks_intact: bool, broken: bool
) -> None:
    assert reports_violation(text, disks_intact=disks_intact) is broken


def test_world_fails_when_a_process_logs_a_violation() -> None:
    world = World(1, Options())
    world.check()
    world.units[0].on_log(CONFLICT)
    with pytest.raises(RuleBroken, match="alarm: unit1: ALARM: CONFLICT"):
        world.check()
    world.loop.close()


def test_world_tolerates_lost_state_after_a_wipe() -> None:
    world = World(1, Options())
    world.count("wipe")
    world.units[0].on_log(LOST)
    world.check()
    world.loop.close()
