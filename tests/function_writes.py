"""Checks of writes in a transaction's function, for every kind of log, and a way to make them."""

import asyncio
import threading
from contextvars import Context, copy_context

import pytest

import corfu
from corfu.api.function_calls import FUNCTION_CALLS
from corfu.errors import UsageError

REFUSED = "must write only through its `tx`"


def unrelated(work):
    """Run a coroutine in a task that is no part of the transaction's function that calls this."""
    context = copy_context()
    context.run(FUNCTION_CALLS.set, ())
    return asyncio.create_task(work, context=context)


def writes_of(log, stream, table):
    """Return every call that appends or deletes records. They suit both APIs."""
    return [
        lambda: log.append(b"x"),
        lambda: log.submit(b"x"),
        lambda: log.submit("text"),
        lambda: log.append_many([stream.record(b"x")]),
        lambda: log.append_many([stream.record(b"x")], unchanged_since=0),
        lambda: log.transact(lambda tx: tx.put(table, "k", "x")),
        lambda: log.group("nested", streams=[stream.name]).process(lambda *_: None),
        lambda: log.trim(corfu.LATEST),
        lambda: log.fill(0),
        lambda: log.drop_group("g"),
        lambda: log.drop_queue("q"),
        lambda: log.cancel_job("q", corfu.Position(0, 0)),
        lambda: log.replay_dead_letters("q"),
        lambda: stream.append(b"x"),
        lambda: stream.append(b"x", delay=5),
        lambda: stream.append(b"x", unchanged_since=0),
        lambda: stream.append_many([b"x"]),
        lambda: stream.submit(b"x", key=b"k"),
        lambda: stream.submit(bytes(2 << 20)),
        lambda: stream.trim(corfu.LATEST),
        lambda: stream.erase_key("k"),
        stream.delete,
        lambda: table.put("k", "x"),
        lambda: table.delete("k"),
        lambda: table.erase_key("k"),
        table.drop,
    ]


async def data_of(stream):
    return [each.data async for each in stream.scan()]


async def every_write_outside_the_transaction_is_refused(log):
    stream, table = log.stream("refused"), log.table("refused.rows")
    await stream.append(b"before", key="k")
    await table.put("k", "before")

    async def function(tx):
        for write in writes_of(log, stream, table):
            with pytest.raises(UsageError, match=REFUSED):
                await write()
        with pytest.raises(UsageError, match=REFUSED):
            await asyncio.gather(stream.append(b"in a task"))
        tx.append(stream, await table.get("k"))

    await log.transact(function)
    await stream.submit(b"after")
    assert await data_of(stream) == [b"before", b"before", b"after"]
    assert await table.items() == [(b"k", b"before")]


async def other_tasks_write_during_and_after_the_function(log):
    stream, has_begun, has_written = log.stream("tasks"), asyncio.Event(), asyncio.Event()

    async def write(event, data):
        await event.wait()
        await stream.submit(data)
        await stream.append(data)

    async def function(_tx):
        has_begun.set()
        await other
        return asyncio.create_task(write(has_written, b"later")), None

    other = asyncio.create_task(write(has_begun, b"other"))
    later, _ = await log.transact(function)
    has_written.set()
    await later
    assert await data_of(stream) == [b"other"] * 2 + [b"later"] * 2


async def write_of_a_handler_ends_the_processing(log):
    sales, counts = log.stream("sales"), log.table("counts")
    await sales.append(b"1")

    async def handle(tx, _record):
        await counts.put("mug", await tx.get(counts, "mug", b"") + b"x")

    with pytest.raises(UsageError, match=REFUSED):
        async with log.group("counter", streams=["sales"], idle_timeout=5) as member:
            await member.process(handle, tries=3, dead="sales.dead")
    assert await counts.items() == []
    assert await log.group_lag("counter") == 1


async def task_of_an_earlier_record_and_dead_letters_are_written(log):
    inputs, outputs, tasks = log.stream("inputs"), log.stream("outputs"), []
    await inputs.append_many([b"start", b"wait", b"fail", b"stop"])

    async def handle(_tx, record):
        if record.data == b"start" and not tasks:
            tasks.append(asyncio.create_task(outputs.append(b"from a task")))
        elif record.data == b"wait":
            await tasks[0]
        elif record.data == b"fail":
            raise ValueError("a bad record")
        elif record.data == b"stop":
            member.stop()

    async with log.group("worker", streams=["inputs"]) as member:
        await member.process(handle, dead="inputs.dead")
    assert await data_of(outputs) == [b"from a task"]
    assert await data_of(log.stream("inputs.dead")) == [b"fail"]


CHECKS = [
    every_write_outside_the_transaction_is_refused,
    other_tasks_write_during_and_after_the_function,
    write_of_a_handler_ends_the_processing,
    task_of_an_earlier_record_and_dead_letters_are_written,
]


def check_blocking_calls(log):
    """Check `transact` and `process` of `corfu.sync`, while another thread submits records."""
    stream, table, others = log.stream("blocking"), log.table("blocking.rows"), log.stream("others")
    stream.append(b"before", key="k")
    has_called_back = threading.Event()

    def call_back(_future):
        others.submit(b"callback")
        has_called_back.set()

    def submit():
        others.submit(b"thread").add_done_callback(call_back)

    def function(tx):
        for write in writes_of(log, stream, table):
            has_called_back.clear()
            # The fast path would add a record to the batch that this thread leaves open.
            thread = threading.Thread(target=Context().run, args=(submit,))
            thread.start()
            thread.join()
            with pytest.raises(UsageError, match=REFUSED):
                write()
            assert table.get("k") is None
            assert has_called_back.wait(30)
        tx.append(stream, b"committed")

    log.transact(function)
    with (
        pytest.raises(UsageError, match=REFUSED),
        log.group("blocking", streams=["blocking"], idle_timeout=5) as member,
    ):
        member.process(lambda _tx, _record: table.put("k", "x"))
    assert [each.data for each in stream.scan()] == [b"before", b"committed"]
    count = len(writes_of(log, stream, table))
    assert [each.data for each in others.scan()] == [b"thread", b"callback"] * count
