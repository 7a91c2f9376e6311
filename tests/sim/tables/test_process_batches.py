"""`Member.process_batches`, in a cluster and in an embedded log."""

import asyncio

import pytest

import corfu
from tests.sim.archive.cluster import read
from tests.sim.embedded.logs import embedded_test
from tests.sim.parity import on_both


async def append_inputs(log, count):
    inputs = [b"%d" % number for number in range(count)]
    await log.append_many([log.stream("in").record(each, key="key") for each in inputs])
    return inputs


async def process(log, handle, **options):
    async with log.group("g", streams=["in"], idle_timeout=1) as member:
        await member.process_batches(handle, **options)


async def data_of(log, stream):
    return [each.data for each in await read(log, stream)]


def copy(tx, records):
    for record in records:
        tx.append("out", record.data)


def copy_until_poison(tx, records):
    copy(tx, records)
    if any(each.data == b"37" for each in records):
        raise ValueError("poison")


@on_both
async def test_slow_handler_gets_full_batches_in_order(place, log):
    inputs, sizes = await append_inputs(log, 1200), []

    async def handle(tx, records):
        sizes.append(len(records))
        await asyncio.sleep(0.01)
        copy(tx, records)
        records.clear()

    await process(log, handle, size=200)
    await process(await place.log(), handle)
    assert sizes == [200] * 6
    assert await data_of(await place.log(), "out") == inputs


@on_both
async def test_only_the_failing_record_becomes_a_dead_letter(place, log):
    inputs, batches = await append_inputs(log, 100), []

    def handle(tx, records):
        batches.append([each.data for each in records])
        copy_until_poison(tx, records)

    await process(log, handle, size=16, tries=3)
    assert await data_of(log, "out") == inputs[:37] + inputs[38:]
    assert await data_of(log, "g.dead") == [b"37"]
    assert batches.count([b"37"]) == 3
    assert len(batches[-2]) == 16


@embedded_test()
async def test_error_is_raised_after_the_records_before_the_failing_one(folder):
    inputs = await append_inputs(log := await folder.log(), 100)
    with pytest.raises(ValueError, match="poison"):
        await process(log, copy_until_poison)
    assert await data_of(log, "out") == inputs[:37]
    await process(log, copy)
    assert await data_of(log, "out") == inputs


@embedded_test()
async def test_batch_whose_writes_exceed_an_entry_is_split(folder):
    inputs = await append_inputs(log := await folder.log(), 20)

    def handle(tx, records):
        for record in records:
            tx.append("out", record.data, headers={"long": bytes(10_000)})

    await process(log, handle)
    assert await data_of(log, "out") == inputs


@embedded_test()
async def test_stop_commits_the_batch_in_progress(folder):
    inputs = await append_inputs(log := await folder.log(), 100)

    def handle(tx, records):
        member.stop()
        copy(tx, records)

    async with log.group("g", streams=["in"]) as member:
        with pytest.raises(corfu.UsageError, match="size must be 1 or more"):
            await member.process_batches(handle, size=0)
        with pytest.raises(corfu.UsageError, match=r"^the handler must be a function, not int"):
            await member.process(5)
        await member.process_batches(handle, size=30)
    assert await data_of(log, "out") == inputs[:30]
