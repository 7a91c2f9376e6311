"""Changes that have left no record, and must still end an embedded log's conditional appends."""

import asyncio
import contextvars

import pytest

from corfu.errors import ChangedError, UsageError
from corfu.transactional.dead_letter_commit import FailedRecord, commit_dead_letter
from tests.sim.embedded.logs import embedded_test


@pytest.mark.parametrize("new_value", [None, b"denied"])
@embedded_test()
async def test_transaction_that_has_read_a_dropped_table_runs_again(folder, new_value):
    log, has_read, resume = await folder.log(), asyncio.Event(), asyncio.Event()
    grants, copies = log.table("grants"), log.table("copies")
    await grants.put("alice", "allowed")

    async def copy(tx):
        value = await tx.get(grants, "alice")
        has_read.set()
        await resume.wait()
        tx.put(copies, "alice", value or "missing")

    task = asyncio.create_task(log.transact(copy))
    await has_read.wait()
    await grants.drop()
    if new_value:
        await grants.put("alice", new_value)
    resume.set()
    await task
    assert await copies.get("alice") == (new_value or b"missing")


@pytest.mark.rule("condition-follows-queue")
@pytest.mark.parametrize("size", [1, 2 << 20])
@embedded_test()
async def test_conditional_append_and_transaction_follow_the_submitted_records(folder, size):
    log = await folder.log()
    stream = log.stream("s")
    await stream.append("first", key="a", unchanged_since=await log.tail())
    tail = await log.tail()
    stream.submit(bytes(size), key="a")
    with pytest.raises(ChangedError):
        await stream.append("outdated", key="a", unchanged_since=tail)
    stream.submit(bytes(size), key="b")
    await stream.append("conditional", key="c", unchanged_since=tail)
    stream.submit(bytes(size), key="d")
    await log.transact(lambda tx: tx.append(stream, "transaction", key="e"))
    assert b"".join([each.key async for each in stream.scan()]) == b"aabcde"


@pytest.mark.rule("purge-fences-letters")
@embedded_test()
async def test_dead_letter_that_waits_for_a_lock_does_not_follow_a_purge(folder):
    log, has_lock, resume = await folder.log(), asyncio.Event(), asyncio.Event()
    stream, dead, scans = log.stream("s"), log.stream("dead"), []
    await stream.append("secret", key="k")
    await dead.append("first")
    (record,) = [each async for each in stream.scan()]

    async def count_letters(tx):
        scans.append(await tx.scan(dead))
        if len(scans) == 1:
            # This conflict makes the second attempt lock the stream.
            await asyncio.create_task(dead.append("second"), context=contextvars.Context())
        else:
            has_lock.set()
            await resume.wait()
        tx.put(log.table("t"), "count", str(len(scans[-1])))

    counting = asyncio.create_task(log.transact(count_letters))
    await has_lock.wait()
    failed = FailedRecord("g", record, ValueError("bad"), lambda: True)
    letter = asyncio.create_task(commit_dead_letter(log.internals, "dead", failed))
    await asyncio.sleep(0.001)
    await stream.erase_key("k", purge=True)
    assert not letter.done()
    resume.set()
    await asyncio.gather(letter, counting)
    assert [each.data async for each in dead.scan()] == [b"first", b"second"]


@embedded_test()
async def test_conditional_append_that_waits_does_not_write_to_the_table_that_takes_its_name(
    folder,
):
    log = await folder.log()
    stream, other = log.stream("s"), log.table("other")
    await stream.append("old")
    await other.create()
    await stream.delete()
    tail = await log.tail()
    folder.worker.pause()
    calls = []
    for call in (
        other.put("delays", "the following calls"),
        log.table("s").create(),
        stream.append("record", key="k", unchanged_since=tail, timeout=5),
    ):
        calls.append(asyncio.ensure_future(call))
        await asyncio.sleep(0.1)
    folder.worker.resume()
    await asyncio.gather(*calls[:2])
    with pytest.raises(UsageError, match="is a table"):
        await calls[2]
    assert await log.table("s").get("k") is None
