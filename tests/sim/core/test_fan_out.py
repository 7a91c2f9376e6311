"""Relayed appends and fan-out writes: their round trips, and their safety under faults."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from corfu.errors import ChangedError
from corfu.storage_units.handlers.writes import WriteHandler
from corfu.tools.lab.sim.draw import draw_without_streams
from corfu.tools.lab.sim.machine.disk_worker import DiskLatency
from corfu.tools.lab.sim.machine.network import NetworkSettings
from corfu.tools.lab.sim.seed import simulate
from tests.sim.filtered_reads import run
from tests.size import sized

pytestmark = pytest.mark.sized

SEEDS = sized(12, 12, 600)
BATCH = sized(12, 12, 25)

ROUND_TRIP_S = 0.01


@pytest.mark.rule("every-token-checked", "relay-from-recent-tail")
@pytest.mark.parametrize("native_share", [0.0, 1.0])
def test_distant_append_takes_one_and_a_half_round_trips_or_two_after_a_pause(native_share):
    async def steps(world, writer, _reader):
        orders = writer.stream("orders")
        # A client's first condition needs one more request.
        await orders.append(b"first", key="a", unchanged_since=0)
        delay_s = ROUND_TRIP_S / 2
        world.network.settings = NetworkSettings(delay_s_min=delay_s, delay_s_max=delay_s)

        async def round_trips(**condition):
            began = world.loop.now
            await orders.append(b"order", key="a", **condition)
            return round((world.loop.now - began) / ROUND_TRIP_S, 1)

        for _ in range(10):
            await round_trips()
        assert await round_trips() == 1.5
        seen = await writer.tail()
        assert await round_trips(unchanged_since=seen) == 1.5
        with pytest.raises(ChangedError):
            await round_trips(unchanged_since=seen)
        # Without a recent tail the client fans the entry out. A chain write would take three.
        seen = await writer.tail()
        await asyncio.sleep(2)
        assert await round_trips(unchanged_since=seen) == 2
        await asyncio.sleep(2)
        assert await round_trips() == 2
        assert len([record async for record in writer.scan(streams=["orders"])]) == 15

    latency = DiskLatency(stall_probability=0, sync_s_min=1e-5, sync_s_max=2e-5)
    run(
        steps, chains=1, units_per_chain=3, spread_share=1.0, native_share=native_share,
        latency=latency, window_offsets_min=4096,
    )  # fmt: skip


@pytest.mark.more
@pytest.mark.rule("stored-by-all", "refusal-is-not-enough", "offered-gives-way", "offered-hidden")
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
