"""Groups and queues that hold erased records in memory while a purge runs."""

import asyncio

import pytest

from corfu.messages import AnnouncePurge
from tests.sim.archive.cluster import archive_test
from tests.sim.archive.erasure import SECRET, purge
from tests.sim.queues.workers import letters_of, worker

pytestmark = [pytest.mark.more, pytest.mark.rule("purge-outwaits-leases")]

short_lease_test = archive_test(members=1)


async def with_records(scenario, *keys):
    log = await scenario.archive_on(hot_s=3600)
    jobs = log.stream("jobs")
    await log.stream("dead").create()
    for key in keys:
        await jobs.append(SECRET if key == "ann" else key, key=key)
    return log


async def erase_ann(log):
    await log.stream("jobs").erase_key("ann", purge=True, timeout=60)


@pytest.mark.parametrize("dispatcher", ["own", "other"])
@short_lease_test
async def test_queue_does_not_deliver_a_job_that_it_has_read_ahead(scenario, dispatcher):
    log = await with_records(scenario, "first", "ann", "last")
    async with worker(await scenario.log()) as first:
        (await anext(first)).ack()
        async with worker(await scenario.log()) as second:
            await erase_ann(log)
            jobs = first if dispatcher == "own" else second
            assert [job.data async for job in jobs if job.ack() is None] == [b"last"]


@short_lease_test
async def test_worker_ignores_the_records_of_a_dispatcher_that_has_missed_a_purge(scenario):
    log = await with_records(scenario, "first", "ann", "last")
    async with worker(await scenario.log()) as first:
        (await anext(first)).ack()
        first._context.membership.handle_reply = lambda _reply, _sent: None
        async with worker(await scenario.log()) as second:
            await erase_ann(log)
            assert [job.data async for job in second if job.ack() is None] == [b"last"]
        del first._context.membership.handle_reply


@pytest.mark.parametrize("outcome", ["reject", "retry"])
@short_lease_test
async def test_erased_job_in_progress_gets_no_retry_and_no_dead_letter(scenario, outcome):
    log = await with_records(scenario, "ann", "bob")
    async with worker(await scenario.log(), dead="dead") as queue:
        ann, bob = await anext(queue), await anext(queue)
        await erase_ann(log)
        getattr(ann, outcome)()
        bob.reject("bad")
        assert [job async for job in queue] == []
    assert await letters_of(log) == [(b"bob", b"bad")]


@pytest.mark.parametrize("fault", [None, "frozen", "frozen under an earlier leader"])
@archive_test()
async def test_member_does_not_deliver_a_record_that_it_has_read_ahead(scenario, fault):
    log = await with_records(scenario, "first", "ann", "last")
    await log.stream("jobs").erase_key("nobody")
    seen, may_continue = [], asyncio.Event()

    async def consume(own):
        async with own.group("g", streams=["jobs"]) as member:
            async for record in member:
                seen.append(record.data)
                await may_continue.wait()
                if record.key == b"last":
                    return

    process = scenario.loop.group("member")
    consuming = process.run(asyncio.create_task, consume(await scenario.log()))
    await asyncio.sleep(1)
    await log.stream("jobs").erase_key("ann")
    if fault:
        process.pause()
    if fault == "frozen under an earlier leader":
        (leader,) = scenario.leaders()
        leader.kill()
        leader.start()
    await purge(log)
    may_continue.set()
    process.resume()
    await consuming
    assert list(dict.fromkeys(seen)) == [b"first", b"last"]


@short_lease_test
async def test_batch_that_is_returned_after_a_purge_is_read_again(scenario):
    log = await with_records(scenario, "first", "ann", "last")
    async with (await scenario.log()).group("g", streams=["jobs"]) as member:
        assert len(await anext(member.batches(size=3))) == 3
        await erase_ann(log)
        assert [each.data for each in await anext(member.batches(size=3))] == [b"first", b"last"]


@short_lease_test
async def test_purge_waits_only_for_the_leases_of_members(scenario):
    log = await with_records(scenario, "ann")

    async def wait_s():
        request = AnnouncePurge(log.endpoint.new_request())
        reply = await log.archive.cluster.ask_leader(request, scenario.deadline(), "announce")
        return reply.wait_ms / 1e3

    dead_s = scenario.options.member_dead_s
    await asyncio.sleep(dead_s)
    async with log.group("g", streams=["jobs"]):
        assert await wait_s() == 0
        await log.stream("jobs").erase_key("ann")
        assert 0.6 * dead_s < await wait_s() < 0.8 * dead_s
    assert await wait_s() == 0
