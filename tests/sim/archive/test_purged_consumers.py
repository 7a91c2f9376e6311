"""Groups and queues that hold erased records in memory while a purge runs."""

import asyncio

import pytest

from corfu.messages import AnnouncePurge
from tests.sim.archive.cluster import archive_test
from tests.sim.archive.erasure import SECRET, purge
from tests.sim.embedded.logs import embedded_test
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
        # The search for a replayed letter in place of the record has loaded no table.
        assert not queue._log.tables.rows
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


@pytest.mark.parametrize("tries", [1, 2])
@short_lease_test
async def test_erased_record_in_progress_gets_no_retry_and_no_dead_letter(scenario, tries):
    log, calls, purged = await with_records(scenario, "ann", "bob"), [], asyncio.Event()

    async def handle(record):
        calls.append(record.key)
        await purged.wait()
        raise ValueError("bad")

    async with (await scenario.log()).group("g", streams=["jobs"], idle_timeout=1) as member:
        running = asyncio.create_task(member.run(handle, parallel=2, tries=tries, dead="dead"))
        await erase_ann(log)
        purged.set()
        await running
    assert calls.count(b"ann") == 1
    assert await letters_of(log) == [(b"bob", b"ValueError: bad")]


def isolate_at_first_letter(scenario, log):
    """Cut a client off when it begins to append an erased value. Return an event for that."""
    backend, is_isolated = log.internals.backend, asyncio.Event()

    def isolating(append):
        def call(records, *args):
            if not is_isolated.is_set() and any(each.data == SECRET for each in records):
                scenario.network.isolate(log.endpoint.address)
                is_isolated.set()
            return append(records, *args)

        return call

    backend.append, backend.append_if = isolating(backend.append), isolating(backend.append_if)
    return is_isolated


async def fail_all(log, consumer):
    def handle(*_args):
        raise ValueError("bad")

    if consumer == "queue":
        async with worker(log, tries=1, dead="dead", idle_timeout=20) as queue:
            await queue.run(handle)
    else:
        async with log.group("g", streams=["jobs"], idle_timeout=20) as member:
            await getattr(member, consumer)(handle, dead="dead")


@pytest.mark.rule("purge-fences-letters")
@pytest.mark.parametrize("erased", ["ann", "nobody"])
@pytest.mark.parametrize("consumer", ["run", "process", "queue"])
@short_lease_test
async def test_dead_letter_in_flight_is_not_appended_after_a_purge(scenario, consumer, erased):
    log, own = await with_records(scenario, "ann", "bob"), await scenario.log()
    is_isolated = isolate_at_first_letter(scenario, own)
    failing = asyncio.create_task(fail_all(own, consumer))
    await is_isolated.wait()
    await log.stream("jobs").erase_key(erased, purge=True, timeout=60)
    scenario.network.heal()
    await failing
    expected = [b"bob"] if erased == "ann" else [SECRET, b"bob"]
    assert list(dict(await letters_of(log))) == expected


@pytest.mark.rule("purge-fences-letters")
@archive_test(members=1, member_dead_s=10)
async def test_dead_letter_on_its_way_to_the_dispatcher_is_not_appended_after_a_purge(scenario):
    log = await with_records(scenario, "first", "ann", "bob")
    own, other = await scenario.log(), await scenario.log()
    async with worker(other, dead="dead", prefetch=False) as dispatcher:
        (await anext(dispatcher)).ack()
        async with worker(own, dead="dead") as queue:
            jobs = await anext(queue), await anext(queue)
            await log.stream("jobs").erase_key("ann")
            await asyncio.sleep(0.01)
            scenario.network.isolate(own.endpoint.address)
            for job in jobs:
                job.reject("bad")
            await purge(log)
            scenario.network.heal()
        assert await letters_of(log) == [(b"bob", b"bad")]
        assert [job async for job in dispatcher] == []


@pytest.mark.rule("purge-fences-letters")
@embedded_test()
async def test_purge_of_an_embedded_log_waits_for_a_dead_letter_in_flight(folder):
    log, has_begun, may_continue = await folder.log(), asyncio.Event(), asyncio.Event()
    await log.stream("jobs").append(SECRET, key="ann")
    writer = log.internals.backend._writer
    wait_for_batch = writer.wait_for_batch

    async def stall_once():
        writer.wait_for_batch = wait_for_batch
        has_begun.set()
        await may_continue.wait()

    async with worker(log, dead="dead") as queue:
        job = await anext(queue)
        await asyncio.sleep(1)
        await log.stream("jobs").erase_key("ann")
        writer.wait_for_batch = stall_once
        job.reject("bad")
        await has_begun.wait()
        folder.loop.call_later(1, may_continue.set)
        await log.purge()
        before = await letters_of(log)
    assert await letters_of(log) == before
