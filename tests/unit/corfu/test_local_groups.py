"""Consumer groups of the embedded log."""

import asyncio
import errno

import pytest

import corfu
from corfu.tools.lab.sim.machine.disk import SimDisk
from tests.sim.members import join, produce
from tests.unit.corfu.fake_local_log import fake_log


def test_cursors_and_fences_survive_reopening(tmp_path):
    fences = []
    for expected in ([b"0", b"1"], [b"2", b"3"]):
        with corfu.sync.local(tmp_path, file_bytes=4 << 20) as log:
            if not log.streams():
                log.stream("s").append_many([b"%d" % number for number in range(6)])
            with join(log) as member:
                batches = member.batches(size=2)
                assert [record.data for record in next(batches)] == expected
                fences.append(next(batches)[0].fence)
            log.stream("t").create()
            with pytest.raises(corfu.UsageError, match="reads s, not t"):
                log.group("g", streams=["t"]).__enter__()
    assert fences[0] < fences[1]
    (tmp_path / "groups").write_bytes((tmp_path / "groups").read_bytes()[:-1])
    with pytest.raises(corfu.CorruptionError, match=r"groups.*move it away"):
        corfu.sync.local(tmp_path)


async def test_members_share_the_slots_and_process_each_record_once():
    log, _ = fake_log(SimDisk())
    seen, members = [], [join(log), join(log)]

    async def consume(member, joined):
        async with member:
            joined.set()
            async for record in member:
                seen.append((member, int(record.data)))
                if len(seen) == 200:
                    for each in members:
                        each.stop()

    async with log, asyncio.TaskGroup() as tasks:
        await produce(log, range(100), keys=20)
        for member in members:
            tasks.create_task(consume(member, joined := asyncio.Event()))
            await joined.wait()
        while len(members[1].slots) < 512:  # noqa: ASYNC110
            await asyncio.sleep(0)
        assert members[0].slots == frozenset(range(512))
        await produce(log, range(100, 200), keys=20)
    assert {member for member, _ in seen} == set(members)
    for key in range(20):
        assert [n for _, n in seen if n % 20 == key] == list(range(key, 200, 20))


async def test_new_group_starts_at_the_trim_mark_and_writes_dead_letters():
    log, _ = fake_log(SimDisk())
    async with log:
        await produce(log, [0])
        await log.trim(corfu.LATEST)
        await produce(log, [1, 2])

        def handle(record):
            member.stop()
            raise ValueError

        async with join(log) as member:
            await member.run(handle, dead="dead")
        assert [letter.data async for letter in log.stream("dead").scan()] == [b"1"]


async def test_cursors_that_cannot_be_stored_are_reported():
    log, worker = fake_log(SimDisk())
    async with log:
        await produce(log, [0])
        member = await join(log).__aenter__()
        await anext(aiter(member))
        member.done()
        worker.background = lambda _, done: done(OSError(errno.ENOSPC, "No space left"))
        with pytest.raises(corfu.UnavailableError, match="cannot store the cursors: No space"):
            await member.__aexit__(None, None, None)
        del worker.background


@pytest.mark.parametrize(("loop", "take"), [("__iter__", "take"), ("batches", "take_batch")])
def test_member_that_stops_just_before_its_worker_becomes_idle_ends(
    tmp_path, monkeypatch, loop, take
):
    def stop_and_take(*arguments, **options):
        member.stop()
        assignment.leave()
        return original(*arguments, **options)

    def refuse_to_wait(*_):
        raise AssertionError("nothing would wake this worker")

    with corfu.sync.local(tmp_path, file_bytes=4 << 20) as log:
        log.stream("a").create()
        with log.group("g", streams=["a"]) as member:
            assignment = member._member._assignment
            original = getattr(assignment, take)
            monkeypatch.setattr(assignment, take, stop_and_take)
            for wait in ("wait_and_clear", "wait_at_most"):
                monkeypatch.setattr(f"corfu.sync.member.BlockingEvent.{wait}", refuse_to_wait)
            assert list(getattr(member, loop)()) == []
