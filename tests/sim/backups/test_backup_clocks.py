"""Backups from a machine whose clock is wrong."""

import asyncio

import pytest

from corfu.formats.entry import encode_entry
from corfu.tools.backup.catalog import read_catalog
from tests.sim.backup import Source, select

YEAR_S = 365 * 86400


@pytest.mark.more
@pytest.mark.parametrize("skew_s", [YEAR_S, -YEAR_S])
@pytest.mark.parametrize("wrong", [(0,), (2,), (2, 3), (3, 4)])
def test_wrong_clock_prunes_nothing_and_every_time_selects_its_records(skew_s, wrong):
    async def write(source):
        log, times, points = await source.log(), [], []
        for number in range(5):
            for _ in range(2):
                await log.append(b"x")
                times.append(await source.moment())
            own_s = skew_s * (number in wrong)
            points.append(await source.back_up(skew_s=own_s, keep_s=3600, series_s=0))
            assert abs(points[-1].time_ms / 1000 - own_s - source.loop.now) < 3
        assert list((await read_catalog(source.store)).points()) == points
        assert "clock" in source.warnings[0]
        ends = [(await select(source.store, time=each)).plan.end for each in times]
        assert ends == list(range(1, 11))
        for point in points:
            plan = (await select(source.store, time=point.time_ms / 1000)).plan
            assert (plan.point, plan.end) == (point, point.end)

    Source(archivers=0).play(write)


def test_point_from_the_future_expires_like_the_others():
    async def write(source):
        future = await source.back_up(skew_s=YEAR_S)
        for _ in range(3):
            await asyncio.sleep(2)
            await source.back_up(keep_s=3, series_s=1)
        assert future not in (await read_catalog(source.store)).points()

    Source(archivers=0).play(write)


def test_writer_whose_clock_ends_the_restore_early_is_reported():
    async def write(source):
        log = await source.log()
        await log.append(b"first")
        await log.append_entry(encode_entry([b"from the future"], YEAR_S * 10**6))
        await log.append(b"left out")
        await asyncio.sleep(6)
        time = await source.moment()
        await source.back_up()
        plan, _, (warning,) = await select(source.store, time=time)
        assert (plan.end, "clocks disagree" in warning) == (1, True)

    Source(archivers=0).play(write)
