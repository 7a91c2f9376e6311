"""Groups and queues beside trims and drops, in a cluster and in an embedded log."""

import asyncio
from dataclasses import replace

import pytest

import corfu
from tests.sim.archive.cluster import read
from tests.sim.embedded.logs import embedded_test
from tests.sim.parity import on_both


async def consume(log, group="g"):
    async with log.group(group, streams=["s"], idle_timeout=0.5) as member:
        return [record.data async for record in member]


async def project(log, totals):
    async def add(tx, record):
        tx.put(totals, "sum", str(int(await tx.get(totals, "sum", b"0")) + int(record.data)))

    async with log.group("g", streams=["s"], idle_timeout=0.5) as member:
        await member.process(add, dead="dead")
    return int(await totals.get("sum"))


@on_both
async def test_purge_deletes_a_job_that_was_just_finished(place, log):
    await log.stream("s").append("job")
    await log.stream("s").retain(until_finished=True)
    async with log.queue("q", streams=["s"]) as queue:
        (await anext(aiter(queue))).ack()
    await log.purge()
    assert await read(log, "s") == []


@embedded_test()
async def test_purge_deletes_a_job_that_a_running_worker_has_finished(folder):
    log = await folder.log()
    await log.stream("s").append("job")
    await log.stream("s").retain(until_finished=True)
    async with log.queue("q", streams=["s"]) as queue:
        (await anext(aiter(queue))).ack()
        await queue.flush()
        await log.purge()
        assert await read(log, "s") == []


@on_both
async def test_trims_fail_no_group_that_has_missed_nothing(place, log):
    await log.stream("s").create()
    for of_stream in (False, True):
        await log.stream("s").append("read")
        assert await consume(log) == [b"read"]
        await log.stream("other").append("unread")
        await (log.stream("s") if of_stream else log).trim(corfu.LATEST)
        log = await place.log()
    assert await consume(log) == []


@on_both
async def test_trim_fails_no_group_that_has_left_after_its_last_record(place, log):
    await log.stream("s").append("read")
    async with log.group("g", streams=["s"]) as member:
        await anext(aiter(member))
        member.done()
    await log.append("unread")
    await log.trim(corfu.LATEST)
    assert await consume(log) == []


@on_both
async def test_trim_fails_no_group_whose_next_record_is_kept_for_a_queue(place, log):
    await log.stream("s").create()
    assert await consume(log) == []
    await log.append("unread")
    async with log.queue("q", streams=["s"], start=corfu.LATEST):
        pass
    await log.stream("s").append("job")
    await log.trim(corfu.LATEST)
    assert await consume(log) == [b"job"]


@on_both
async def test_second_trim_does_not_hide_a_missed_record(place, log):
    await log.stream("s").create()
    assert await consume(log) == []
    await log.stream("s").append("missed")
    await log.stream("s").trim(corfu.LATEST)
    await log.append("unread")
    await log.trim(corfu.LATEST)
    with pytest.raises(corfu.TrimmedError, match="group g has fallen behind"):
        await consume(log)


@pytest.mark.parametrize("erases", [False, True])
@embedded_test()
async def test_concurrent_trim_does_not_hide_a_missed_record(folder, erases):
    log = await folder.log()
    await log.stream("s").create()
    assert await consume(log) == []
    await (stream := log.stream("s")).append("missed", key="k")
    await log.append("unread")
    first = asyncio.ensure_future(stream.erase_key("k") if erases else stream.trim(corfu.LATEST))
    await asyncio.sleep(0.001)
    assert not first.done()
    folder.worker.latency = replace(folder.worker.latency, fetch_s_min=0.1, fetch_s_max=0.1)
    await asyncio.gather(log.trim(corfu.LATEST), first)
    with pytest.raises(corfu.TrimmedError, match="group g has fallen behind"):
        await consume(log)


@embedded_test(file_bytes=4 << 20)
async def test_trim_fails_no_member_whose_reader_has_paused_after_the_last_record(folder):
    log = await folder.log()
    await log.stream("s").create()
    async with log.group("g", streams=["s"], idle_timeout=0.5) as member:
        await asyncio.sleep(0.1)
        await log.stream("s").append_many([b""] * 30_000)
        await asyncio.sleep(0.1)
        assert member._assignment.front.is_full
        await log.append("unread")
        await log.trim(corfu.LATEST)
        assert sum([len(batch) async for batch in member.batches(size=10_000, wait=0)]) == 30_000


@on_both
async def test_dropped_group_starts_again_and_frees_its_stream(place, log):
    await log.stream("s").append("1")
    assert await consume(log) == [b"1"]
    async with log.group("g", streams=["s"]):
        with pytest.raises(corfu.UsageError, match="the group has members"):
            await log.drop_group("g")
    await log.drop_group("g")
    log = await place.log()
    assert await consume(log) == [b"1"]
    for _ in range(2):
        await log.drop_group("g")
    await log.stream("s").delete()


@embedded_test()
async def test_group_whose_creation_has_timed_out_stays_dropped(folder):
    log = await folder.log()
    await log.stream("s").append("1")
    folder.worker.pause()
    with pytest.raises(corfu.UnavailableError):
        async with log.group("g", streams=["s"], start=corfu.LATEST):
            pass
    folder.worker.resume()
    await log.drop_group("g")
    assert await consume(await folder.log()) == [b"1"]


@on_both
async def test_group_of_a_queue_is_dropped_only_with_the_queue(place, log):
    await log.stream("s").append("job")
    async with log.queue("q", streams=["s"]):
        pass
    with pytest.raises(corfu.UsageError, match=r"use drop_queue\('q'\)"):
        await log.drop_group("q.queue")
    with pytest.raises(corfu.UsageError, match=r"the queue q reads .* corfu queue drop q\)"):
        await log.stream("s").delete()


@on_both
async def test_projection_refuses_its_dropped_table_until_the_group_is_dropped(place, log):
    await log.stream("s").append("1")
    assert await project(log, log.table("totals")) == 1
    await (log := await place.log()).table("totals").drop()
    await log.stream("s").append("2")
    for _ in range(2):
        with pytest.raises(corfu.UsageError, match=r"totals was dropped.* drop_group\('g'\)"):
            await project(log, log.table("totals"))
    assert await log.table("totals").items() == []
    await log.drop_group("g")
    assert await project(log, log.table("totals")) == 3


@on_both
async def test_projection_can_accept_the_loss_of_its_table(place, log):
    await log.stream("s").append("1")
    assert await project(log, log.table("totals")) == 1
    await log.table("totals").drop()
    await log.stream("s").append("2")
    assert await project(log, log.table("totals", on_lost="skip")) == 2
    await log.stream("s").append("3")
    assert await project(log, log.table("totals")) == 5


@embedded_test()
async def test_member_that_joins_during_a_drop_processes_each_record_again(folder):
    log = await folder.log()
    await log.stream("s").append("1")
    assert await project(log, log.table("old")) == 1
    drop = asyncio.ensure_future(log.drop_group("g"))
    while await log.internals.backend.group_cursors("g", log.internals.deadline(None)):  # noqa: ASYNC110
        await asyncio.sleep(0)
    assert await project(log, log.table("new")) == 1
    await drop
