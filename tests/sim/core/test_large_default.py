"""Large appends through each call of the API, in a cluster and in an embedded log."""

import asyncio
import re
from contextlib import aclosing

import pytest

import corfu
from corfu.errors import TooLargeError
from corfu.formats.labels import HEADERS_BYTES_MAX
from corfu.formats.large import BASIC_LABEL_BYTES_MAX, LARGE_BYTES_MAX, is_main
from tests.sim.archive.cluster import archive_test
from tests.sim.embedded.logs import embedded_test

KEY = bytes(HEADERS_BYTES_MAX)
"""A record with this key needs a large append, which is cheap to simulate."""

SMALL = {"archivers": 0, "replicas": 1, "chains": 1, "units_per_chain": 1}


async def data_of(log, name):
    return [record.data async for record in log.stream(name).scan()]


def large_calls(log):
    a, b, table = log.stream("a"), log.stream("b"), log.table("t")
    return [
        lambda: a.append(b"1", key=KEY),
        lambda: a.submit(b"2", key=KEY),
        lambda: a.append_many([b"3", a.record(b"4", key=KEY)]),
        lambda: log.append_many([each.record(b"5", key=KEY[:40_000]) for each in (a, b)]),
        lambda: log.transact(lambda tx: tx.append("a", b"6", key=KEY)),
        lambda: table.put(KEY, b"row"),
    ]


async def check_accepted(log):
    for call in large_calls(log):
        await call()
    assert b"".join(await data_of(log, "a")) == b"123456"
    assert await log.table("t").get(KEY) == b"row"


async def check_limits(log):
    """The largest record and the largest key are what the errors say."""
    stream = log.stream("limits")
    with pytest.raises(TooLargeError, match=f"at most {LARGE_BYTES_MAX:,} bytes of data"):
        await stream.append(bytes(LARGE_BYTES_MAX + 1))
    assert len(stream.record(bytes(LARGE_BYTES_MAX), key=b"k", time=1).data) == LARGE_BYTES_MAX
    with pytest.raises(TooLargeError, match=f"at most {BASIC_LABEL_BYTES_MAX:,} bytes") as refused:
        await stream.append(b"", key=bytes(BASIC_LABEL_BYTES_MAX))
    found = int(re.search(r"this one has ([\d,]+)", str(refused.value))[1].replace(",", ""))
    key = bytes(BASIC_LABEL_BYTES_MAX - (found - BASIC_LABEL_BYTES_MAX))
    with pytest.raises(TooLargeError):
        await stream.append(b"", key=key + b"k")
    await stream.append(b"", key=key)
    assert [each.key async for each in stream.scan()] == [key]


async def check_dead_letters(log, key):
    def fail(*_arguments):
        raise KeyError

    await log.stream("in").append(b"poison", key=key)
    for name, join, method in (
        ("queue", log.queue, "run"),
        ("group", log.group, "run"),
        ("processor", log.group, "process"),
    ):
        dead = log.stream(f"{name}.dead")
        await dead.create()
        policy = {"tries": 1, "dead": dead.name}
        at_join, at_run = (policy, {}) if name == "queue" else ({}, policy)
        async with (
            join(name, streams=["in"], **at_join) as consumer,
            aclosing(dead.follow(corfu.EARLIEST)) as letters,
        ):
            running = asyncio.create_task(getattr(consumer, method)(fail, **at_run))
            letter = await asyncio.wait_for(anext(letters), 10)
            consumer.stop()
            await running
        assert (letter.key, letter.data) == (key, b"poison")


@archive_test(**SMALL)
async def test_new_cluster_accepts_large_appends(scenario):
    await check_accepted(log := await scenario.log())
    await check_dead_letters(log, KEY)
    await check_limits(log)


@embedded_test()
async def test_embedded_log_accepts_large_appends(folder):
    await check_accepted(log := await folder.log())
    await check_dead_letters(log, KEY)
    await check_limits(log)


@pytest.mark.parametrize("native_share", [0.0, 1.0])
@pytest.mark.parametrize("ordered", [False, True])
def test_submitted_records_keep_their_order_around_large_ones(native_share, ordered):
    @archive_test(**SMALL, native_share=native_share)
    async def run(scenario):
        log = await scenario.client(ordered=ordered)[0].open()
        stream, keys = log.stream("a"), [b"", KEY, b"", b"", KEY, KEY, b""]
        # The second round knows the stream's id.
        for _ in range(2):
            submitted = [stream.submit(str(n), key=key) for n, key in enumerate(keys)]
            positions = [await each for each in submitted]
            found = [(int(r.data), r.position) async for r in stream.scan(positions[0])]
            assert found == list(enumerate(positions))

    run()


@pytest.mark.rule("one-entry")
@archive_test(**SMALL)
async def test_process_halves_its_batch_and_only_a_single_result_is_large(scenario):
    log, sizes = await scenario.log(), [40_000, 40_000, len(KEY), 1]
    await log.stream("in").append_many(list(map(str, sizes)))
    await log.stream("out").create()

    def handle(tx, record):
        tx.append("out", record.data, key=bytes(int(record.data)))

    async with log.group("g", streams=["in"]) as member:
        running = asyncio.create_task(member.process(handle))
        outputs = [r async for r in log.stream("out").follow(corfu.EARLIEST, idle_timeout=1)]
        member.stop()
        await running
    assert [int(each.data) for each in outputs] == sizes
    read = log.internals.backend.read
    entries = [await read(each.position.offset, scenario.deadline()) for each in outputs]
    assert [is_main(each.headers) for each in entries] == [False, False, True, False]
