"""The public API of the embedded log, in a real folder."""

from __future__ import annotations

import asyncio
import random
from contextlib import closing
from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest

import corfu
from corfu.embedded import names
from corfu.embedded.opening import local
from corfu.errors import (
    AppendUnknownError,
    LostError,
    NotAppendedError,
    TrimmedError,
    UnavailableError,
    UnwrittenError,
    UsageError,
)
from corfu.tools.lab.sim.machine.disk import SimDisk
from corfu.tools.lab.sim.machine.loop import VirtualLoop
from corfu.types import Offset, Position, State
from tests.unit.corfu.fake_local_log import fake_log


@pytest.mark.more
async def test_local_append_read_scan_and_reopen(tmp_path: Path) -> None:
    async with corfu.local(tmp_path / "log") as log:
        assert await log.append(b"a") == Position(Offset(0), 0)
        assert await log.append_many([b"b", b"", b"c"]) == [
            Position(Offset(1), i) for i in range(3)
        ]
        assert (await log.read(Position(Offset(1), 2))).data == b"c"
        with pytest.raises(UnwrittenError):
            await log.read(2)
    log = await corfu.local(tmp_path / "log")
    assert await log.tail() == 2
    assert [r.data async for r in log.scan()] == [b"a", b"b", b"", b"c"]
    start, end = Position(Offset(1), 1), Position(Offset(1), 2)
    assert [r.data async for r in log.scan(start, end)] == [b""]
    assert await log.fill(1) is State.DATA
    with pytest.raises(UsageError, match="not below the tail"):
        await log.fill(2)
    await log.close()
    with pytest.raises(UsageError, match="closed"):
        await log.tail()


async def test_local_appends_of_one_turn_share_a_commit() -> None:
    log, worker = fake_log(SimDisk())
    positions = await asyncio.gather(*(log.append(b"%d" % i) for i in range(100)))
    assert positions == [Position(Offset(0), i) for i in range(100)]
    assert worker.runs == 1
    await log.close()


async def test_local_append_is_not_visible_before_its_sync() -> None:
    log, worker = fake_log(SimDisk())
    worker.stalled = []
    task = asyncio.create_task(log.append(b"x"))
    await worker.stalled_one.wait()
    assert await log.tail() == 0
    with pytest.raises(UnwrittenError):
        await log.read(0)
    worker.stalled.pop()()
    assert (await task).offset == 0
    assert await log.tail() == 1
    worker.stalled = None
    await log.close()


async def test_local_append_timeout_is_certain_only_while_queued() -> None:
    log, worker = fake_log(SimDisk())
    worker.stalled = []
    first = asyncio.create_task(log.append(b"first", timeout=0.05))
    await worker.stalled_one.wait()
    with pytest.raises(NotAppendedError):
        await log.append(b"queued", timeout=0.001)
    with pytest.raises(AppendUnknownError):
        await first
    worker.stalled.pop()()
    worker.stalled = None
    await log.append(b"third")
    assert [r.data async for r in log.scan()] == [b"first", b"third"]
    await log.close()


async def test_local_later_call_follows_all_entries_of_a_batch(tmp_path: Path) -> None:
    records = [letter * 600_000 for letter in (b"a", b"b", b"c")]
    async with local(tmp_path) as log:
        batch = asyncio.create_task(log.append_many(records))
        await asyncio.sleep(0)
        await log.append(b"later")
        await batch
        assert [r.data async for r in log.scan()] == [*records, b"later"]


async def test_local_failed_disk_fails_all_calls_with_the_right_error() -> None:
    log, worker = fake_log(SimDisk())
    worker.stalled = []
    written = asyncio.create_task(log.append(b"written"))
    await worker.stalled_one.wait()
    queued = asyncio.create_task(log.append(b"queued"))
    follower = asyncio.create_task(anext(log.follow(0)))
    await asyncio.sleep(0)
    log.on_disk_error(OSError(5, "Input/output error"))
    with pytest.raises(AppendUnknownError, match="cannot be written"):
        await written
    with pytest.raises(NotAppendedError, match="cannot be written"):
        await queued
    with pytest.raises(UnavailableError, match="cannot be written"):
        await follower
    with pytest.raises(UnavailableError):
        await log.append(b"more")
    await log.close()


def test_local_full_disk_refuses_appends_and_still_trims() -> None:
    # In real time, a stall of the test would make the timeouts expire before the disk is full.
    with closing(VirtualLoop()) as loop:
        loop.run_until_complete(fill_disk_and_trim())


async def fill_disk_and_trim() -> None:
    disk = SimDisk(capacity_bytes=5 << 16)
    log, _ = fake_log(disk)
    full = [log.append(bytes(8000), timeout=0.2) for _ in range(100)]
    ends = await asyncio.gather(*full, return_exceptions=True)
    positions = [end for end in ends if isinstance(end, Position)]
    refused = [end for end in ends if isinstance(end, NotAppendedError)]
    count = await log.tail()
    assert len(positions) + len(refused) == 100
    assert len(refused) > 10
    assert len(positions) > 10
    assert await log.trim(count - 1) == count - 1
    # The trim frees files, and with them appends go on.
    assert (await log.append(b"again", timeout=5)).offset == count
    await log.close()


async def test_local_trim_frees_files_and_ends_old_places(tmp_path: Path) -> None:
    folder = tmp_path / "log"
    async with local(folder, file_bytes=4 << 20) as log:
        for _ in range(40):
            await log.append(bytes(1 << 19))
        before = len(list(folder.glob("journal-*")))
        assert await log.trim(39) == 39
        assert await log.trim(5) == 39
        with pytest.raises(UsageError, match="above the tail"):
            await log.trim(41)
        # Freed a commit after the trim is durable; the next appends bring those commits.
        for _ in range(4):
            await log.append(b"x")
        with pytest.raises(TrimmedError, match="begins at 39"):
            await log.read(38)
    assert len(list(folder.glob("journal-*"))) < before / 2
    async with local(folder, file_bytes=4 << 20) as log:
        assert [r.position.offset async for r in log.scan()] == [39, 40, 41, 42, 43]
        with pytest.raises(TrimmedError):
            await anext(log.scan(0))


@pytest.mark.more
async def test_local_damage_is_lost_never_unwritten(tmp_path: Path) -> None:
    folder = tmp_path / "log"
    async with corfu.local(folder) as log:
        for i in range(10):
            await log.append(b"record %d" % i * 100)
    (path,) = [p for p in folder.glob("journal-*") if b"record 4" in p.read_bytes()]
    damaged = bytearray(path.read_bytes())
    damaged[damaged.index(b"record 4") + 50] ^= 1
    path.write_bytes(damaged)
    async with corfu.local(folder) as log:
        with pytest.raises(LostError, match="offset 4"):
            await log.read(4)
        assert len([r async for r in log.scan(on_lost="skip")]) == 9
        assert await log.fill(4) is State.LOST
        assert await log.tail() == 10


@pytest.mark.more
async def test_local_damage_while_open_is_lost(tmp_path: Path) -> None:
    folder = tmp_path / "log"
    async with corfu.local(folder) as log:
        await log.append(b"soon bad" * 100)
    async with corfu.local(folder) as log:
        (path,) = [p for p in folder.glob("journal-*") if b"soon bad" in p.read_bytes()]
        damaged = bytearray(path.read_bytes())
        damaged[damaged.index(b"soon bad")] ^= 1
        path.write_bytes(damaged)
        with pytest.raises(LostError):
            await log.read(0)


async def test_local_follow_sees_old_and_new_and_ends_when_closed() -> None:
    log, _ = fake_log(SimDisk())
    await log.append(b"old")
    follower = log.follow(corfu.EARLIEST)
    assert (await anext(follower)).data == b"old"
    waiting = asyncio.create_task(anext(follower))
    await log.append(b"new")
    assert (await waiting).data == b"new"
    waiting = asyncio.create_task(anext(follower))
    await asyncio.sleep(0)
    await log.close()
    with pytest.raises(UsageError, match="closed"):
        await waiting


@pytest.mark.more
async def test_local_opened_twice_is_refused_by_name(tmp_path: Path) -> None:
    async with corfu.local(tmp_path / "log"):
        with pytest.raises(UsageError, match="log is open"):
            await corfu.local(tmp_path / "log")
    async with corfu.local(tmp_path / "log"):
        pass


async def test_local_close_that_is_cancelled_frees_the_folder() -> None:
    freed: list[None] = []
    log, worker = fake_log(SimDisk(), on_close=lambda: freed.append(None))
    worker.stalled = []
    append = asyncio.create_task(log.append(b"x"))
    await worker.stalled_one.wait()
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.01):
            await log.close()
    assert freed == [None]
    with pytest.raises(AppendUnknownError, match="closed"):
        await append
    await log.close()
    assert freed == [None]


async def test_local_file_instead_of_folder_is_unavailable(tmp_path: Path) -> None:
    (tmp_path / "log").write_text("a file")
    with pytest.raises(UnavailableError, match="log"):
        await corfu.local(tmp_path / "log")
    with pytest.raises(UsageError, match="file_bytes"):
        corfu.local(tmp_path / "x", file_bytes=1000)


async def test_local_arguments_of_a_wrong_kind_are_usage_errors(tmp_path: Path) -> None:
    wrong: Any = 5
    for opening in (
        lambda: local(wrong),
        lambda: local(tmp_path, file_bytes="1"),  # type: ignore[arg-type]
        lambda: local(tmp_path, dictionary=wrong),
        lambda: corfu.connect("127.0.0.1:9", dictionary=wrong),
    ):
        with pytest.raises(UsageError):
            opening()
    async with local(tmp_path / "log") as log:
        for records in (b"one", "one", None):
            with pytest.raises(UsageError, match="must be a list"):
                await log.append_many(records)  # type: ignore[arg-type]
        with pytest.raises(UsageError, match="timeout must be a number"):
            await log.close(timeout="5")  # type: ignore[arg-type]
        await log.close(timeout=0)


# The names of streams.


@pytest.mark.more
async def test_power_cut_after_any_disk_operation_leaves_no_record_without_its_stream() -> None:
    disk, cuts, told = SimDisk(), [], []
    log, worker = fake_log(disk)

    def watched(work):
        def each_of(operations):
            for operation in operations:
                yield operation
                cuts.append((deepcopy(disk), len(told)))

        return lambda operations, done: work(each_of(operations), done)

    worker.run, worker.background = watched(worker.run), watched(worker.background)
    for some in ("ab", "c"):
        told += await asyncio.gather(*[log.stream(name).append(name.encode()) for name in some])
    await log.close()
    assert len(cuts) > 15
    for seed, (cut, acknowledged) in enumerate(cuts):
        cut.power_cut(random.Random(seed))
        async with fake_log(cut)[0] as log:
            found = [each async for each in log.scan(on_lost="skip")]
            assert len(found) >= acknowledged
            for position, name in found:
                own = log.stream(name.decode()).scan(on_lost="skip")
                assert [each.position async for each in own] == [position]


async def test_damaged_names_are_reported_and_recreated_streams_find_their_records() -> None:
    disk = SimDisk()
    async with fake_log(disk)[0] as log:
        await log.append_many([log.stream(name).record(name.encode()) for name in "ab"])
    disk.flip("streams", 12, 1)
    with pytest.raises(corfu.CorruptionError, match="create each stream again"):
        fake_log(disk)
    disk.remove("streams")
    async with fake_log(disk)[0] as log:
        await log.stream("b").create()
        assert [each.data async for each in log.stream("b").scan()] == [b"b"]


async def test_name_that_cannot_be_written_fails_its_append_and_no_other() -> None:
    log, worker = fake_log(SimDisk())
    async with log:
        full = OSError(28, "No space left on device")
        worker.background = lambda _, done: asyncio.get_running_loop().call_soon(done, full)
        refused, behind = log.stream("a").submit(b"1"), log.submit(b"2")
        with pytest.raises(NotAppendedError, match="creating the stream 'a': No space"):
            await refused
        await behind
        del worker.background
        await log.stream("a").append(b"3")
        assert [each.data async for each in log.scan()] == [b"2", b"3"]


async def test_streams_whose_names_give_one_id_stay_apart_up_to_the_limit(monkeypatch) -> None:
    monkeypatch.setattr(names, "_ID_MAX", 5)
    monkeypatch.setattr(names, "STREAMS_MAX", 5)
    async with fake_log(SimDisk())[0] as log:
        await log.append_many([log.stream(name).record(b"") for name in "abcde"])
        assert [each.stream async for each in log.scan(streams=[*"abcde"])] == [*"abcde"]
        with pytest.raises(corfu.LimitError):
            await log.stream("f").append(b"")
