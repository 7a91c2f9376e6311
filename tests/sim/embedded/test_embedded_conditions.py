"""An embedded log's conditional appends: shared commits, and changes that have left no record."""

import asyncio
import contextvars

import pytest

from corfu.errors import ChangedError, UsageError
from corfu.transactional.dead_letter_commit import FailedRecord, commit_dead_letter
from corfu.types import Position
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


WRITES = {
    "put": lambda log, key, tail: log.table("t").put(key, "value"),
    "transaction": lambda log, key, tail: log.transact(increment, log.table("t"), key),
    "append": lambda log, key, tail: log.stream("s").append("v", key=key, unchanged_since=tail),
}


async def increment(tx, table, key):
    tx.put(table, key, str(int(await tx.get(table, key, b"0")) + 1))


@pytest.mark.parametrize("kind", WRITES)
@embedded_test()
async def test_concurrent_writes_of_different_keys_share_commits_but_not_entries(folder, kind):
    log, write = await folder.log(), WRITES[kind]
    await write(log, "first", await log.tail())
    journal, tail = log.internals.backend.known.store.journal, await log.tail()
    commits = journal.commits_done
    await asyncio.gather(*(write(log, f"key-{number}", tail) for number in range(100)))
    assert journal.commits_done - commits <= 5
    assert await log.tail() == tail + 100


@embedded_test()
async def test_concurrent_writes_of_one_key_see_each_other(folder):
    log = await folder.log()
    await asyncio.gather(*(WRITES["transaction"](log, f"key-{n % 2}", 0) for n in range(20)))
    assert await log.table("t").items() == [(b"key-0", b"10"), (b"key-1", b"10")]
    await log.stream("s").append("first")
    tail = await log.tail()
    calls = (WRITES["append"](log, f"key-{number % 2}", tail) for number in range(6))
    results = await asyncio.gather(*calls, return_exceptions=True)
    assert [type(each) for each in results] == [Position] * 2 + [ChangedError] * 4


@pytest.mark.parametrize("is_queued", [False, True])
@embedded_test()
async def test_cancelled_write_conflicts_only_if_it_is_committed(folder, is_queued):
    log = await folder.log()
    await WRITES["append"](log, "first", await log.tail())
    tail, tasks = await log.tail(), []
    folder.worker.pause()
    for key in ("delays" if is_queued else "key", "key"):
        tasks.append(asyncio.ensure_future(WRITES["append"](log, key, tail)))
        await asyncio.sleep(0.1)
    tasks[is_queued].cancel()
    last = asyncio.ensure_future(WRITES["append"](log, "key", tail))
    await asyncio.sleep(0.1)
    folder.worker.resume()
    (result, *_) = await asyncio.gather(last, *tasks, return_exceptions=True)
    assert type(result) is (Position if is_queued else ChangedError)
    assert len([each async for each in log.stream("s").scan(key="key")]) == 1


@embedded_test()
async def test_transaction_on_a_stream_does_not_follow_the_plain_append_before_a_put(folder):
    log, resume = await folder.log(), asyncio.Event()
    stream, table = log.stream("s"), log.table("t")
    await stream.append("first")
    await table.create()

    async def count(tx):
        tx.put(table, "count", str(len(await tx.scan(stream))))
        await resume.wait()

    counting = asyncio.ensure_future(log.transact(count))
    await asyncio.sleep(0.1)
    folder.worker.pause()
    calls = []
    for call in (table.put("delays", ""), stream.append("second"), table.put("behind", "")):
        calls.append(asyncio.ensure_future(call))
        await asyncio.sleep(0.1)
    resume.set()
    await asyncio.sleep(0.1)
    folder.worker.resume()
    await asyncio.gather(counting, *calls)
    assert await table.get("count") == b"2"
