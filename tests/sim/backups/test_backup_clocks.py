"""Restores to a time, with wrong clocks and delayed replies."""

import asyncio

import pytest

from corfu.client.log_client import LogClient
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


@pytest.mark.parametrize("delay_s", [0, 6])
def test_time_during_the_request_for_the_tail_selects_its_records(monkeypatch, delay_s):
    async def write(source):
        log, tail, ends = await source.log(), LogClient.tail, {}

        async def append():
            position = await log.append(b"x")
            ends[await source.moment()] = position.offset + 1

        async def slow_tail(self, **options):
            await append()
            await append()
            end = await tail(self, **options)
            await append()
            await append()
            await asyncio.sleep(delay_s)
            return end

        for _ in range(2):
            writer = await source.writer()
            with monkeypatch.context() as patch:
                patch.setattr(LogClient, "tail", slow_tail)
                await writer.add_point()
        await source.back_up()
        for time, end in ends.items():
            plan, _, warnings = await select(source.store, time=time)
            assert (plan.end, warnings) == (end, [])

    Source(archivers=0).play(write)


def test_entry_with_an_early_time_does_not_select_the_point_after_a_deletion():
    async def write(source):
        log = await source.log()
        await log.append(b"trimmed by mistake")
        first = await source.back_up()
        time = await source.moment()
        await log.trim(1)
        await source.back_up()
        await log.append_entry(encode_entry([b"delayed"], int((time - 0.01) * 1e6)))
        await source.back_up()
        assert (await select(source.store, time=time)).plan.point == first

    Source(archivers=0).play(write)


def test_time_of_a_point_is_not_before_the_reply_with_its_tail():
    async def write(source):
        writer = await source.writer()
        writer._wall = lambda: 10.0007
        assert (await writer.add_point()).time_ms == 10_001

    Source(archivers=0).play(write)
