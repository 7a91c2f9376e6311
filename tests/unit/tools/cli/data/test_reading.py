"""Where `corfu read --last` begins, and where `--to-time` ends."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

import corfu
from corfu.tools.cli.common import output
from corfu.tools.cli.data import reading
from corfu.tools.cli.data.reading import end_at_time, last_place
from corfu.tools.cli.data.record_formats import RecordFormat


@pytest.mark.more
@pytest.mark.parametrize("trimmed", [0, 50, 80, 97])
@pytest.mark.parametrize("count", [0, 10, 30, 90, 10**18])
async def test_last_records_are_found_however_much_is_trimmed(
    tmp_path: Path, monkeypatch, trimmed: int, count: int
) -> None:
    monkeypatch.setattr(reading, "_KEPT_POSITIONS_MAX", 20)
    async with corfu.local(tmp_path / "log") as log:
        places = [await log.append(b"%d" % number) for number in range(100)]
        await log.trim(trimmed)
        start = await last_place(log, count, "raise")
        found = [record.position async for record in log.scan(start)]
        assert found == places[max(trimmed, 100 - count) :]


@pytest.mark.more
@pytest.mark.parametrize("keys", [None, [b"0"], [b"0", b"2", b"0"]])
@pytest.mark.parametrize("streams", [["a"], ["b", "a"]])
async def test_last_records_of_streams_and_keys_are_found(tmp_path, monkeypatch, streams, keys):
    monkeypatch.setattr(reading, "_KEPT_POSITIONS_MAX", 3)
    async with corfu.local(tmp_path / "log") as log:
        for first in range(0, 60, 12):
            numbers = range(first, first + 12)
            await log.append_many(
                [log.stream("ab"[n % 2]).record("", key=f"{n % 3}") for n in numbers]
            )
        await log.trim(1)
        records = [each for name in streams async for each in log.stream(name).scan()]
        places = sorted(each.position for each in records if keys is None or each.key in keys)
        for count in (1, 3, 7, len(places)):
            assert await last_place(log, count, "raise", streams, keys=keys) == places[-count]
        assert await last_place(log, len(places) + 1, "raise", streams, keys=keys) is corfu.EARLIEST


@pytest.mark.more
@pytest.mark.parametrize("is_early", [False, True])
async def test_end_at_a_time_is_exact_even_if_seek_is_early(tmp_path, monkeypatch, is_early):
    async def earliest(_time):
        return 0

    async with corfu.local(tmp_path / "log") as log:
        for _ in range(3):
            await log.append(b"")
        times = [record.time async for record in log.scan()]
        if is_early:
            monkeypatch.setattr(log, "seek", earliest)
        ends = [await end_at_time(log, time) for time in (*times, times[-1] + 1)]
    assert ends == [*map(times.index, times), 3]


async def test_batch_of_a_group_is_synced_to_its_file_before_the_commit(
    tmp_path: Path, monkeypatch
) -> None:
    path, synced = tmp_path / "out", []
    monkeypatch.setattr(output, "sync_data", lambda _: synced.append(path.read_bytes()))
    form = RecordFormat(lambda records: b"".join(each.data for each in records))
    options = reading.ReadOptions(None, None, None, None, None, False, "raise", False, (), form)
    async with corfu.local(tmp_path / "log") as log:
        record = await log.read(await log.append(b"mug"))
    with path.open("w") as file, monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", file)
        await reading._RecordPrinter(options, {}).write([record])
    assert synced == [b"mug"]
