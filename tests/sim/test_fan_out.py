"""Fan-out writes under faults, and in clusters with servers that do not support them."""

from __future__ import annotations

from dataclasses import replace

import pytest

from corfu.storage_units.handlers.writes import WriteHandler
from corfu.tools.lab.sim.draw import draw_without_streams
from corfu.tools.lab.sim.seed import simulate
from tests.size import sized

pytestmark = pytest.mark.sized

SEEDS = sized(4, 12, 600)
BATCH = sized(4, 12, 25)


@pytest.mark.more
@pytest.mark.rule("stored-by-all", "refusal-is-not-enough", "offered-gives-way", "offered-hidden")
@pytest.mark.timeout(300)
@pytest.mark.parametrize("first", range(0, SEEDS, BATCH))
def test_simulate_fan_out_writes_break_no_rule(first: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Half of the seeds also have units and clients without fan-out support.

    A quarter run without the fast path, because the writes that it handles are not counted.
    """
    offered = 0
    take = WriteHandler._store_offer

    def counted(*args: object) -> object:
        nonlocal offered
        offered += 1
        return take(*args)  # type: ignore[arg-type]

    monkeypatch.setattr(WriteHandler, "_store_offer", counted)
    for seed in range(first, first + BATCH):
        mixed = {"spread_share": 0.5, "older_share": 0.3} if seed % 2 else {"spread_share": 1.0}
        if seed % 4 == 0:
            mixed |= {"native_share": 0.0, "blocking_share": 0.0}
        report = simulate(seed, replace(draw_without_streams(seed), **mixed))
        assert report.problem is None, f"seed {seed}: {report.problem}"
    assert offered >= BATCH // 4
