"""Test helpers: Produce and Fetch requests to simulated gateways."""

import asyncio
from contextlib import aclosing

from aiokafka.record.memory_records import MemoryRecords

from corfu.formats.batches import make_batch
from corfu.formats.value import Value
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.state.errors import Code
from corfu.types import State


def batch(*values, times=None, **more):
    times = times or [0] * len(values)
    rows = [(None, b"%a" % value, (), ms) for value, ms in zip(values, times, strict=True)]
    return make_batch(rows, **more)


def numbered(sequence, **more):
    return batch(sequence, **{"producer": 7, "epoch": 0, "sequence": sequence} | more)


def producing(records, partition=0, acks=-1):
    part = m.ProduceRequest.Partition(partition, memoryview(records))
    return m.ProduceRequest(acks=acks, topic_data=[m.ProduceRequest.Topic("t", [part])])


def result(response):
    (answer,) = response.responses[0].partition_responses
    return answer.error_code.name if answer.error_code else answer.base_offset


async def produce(asker, *batches, partition=0):
    return [result(await asker.ask(producing(each, partition))) for each in batches]


async def fetch_all(asker, offsets, room=1 << 20, **more):
    parts = [
        m.FetchRequest.Partition(number, fetch_offset=offset, partition_max_bytes=room)
        for number, offset in offsets.items()
    ]
    request = m.FetchRequest(topics=[m.FetchRequest.Topic("t", parts)], **{"min_bytes": 1} | more)
    return (await asker.ask(request)).responses[0].partitions


async def fetch(asker, offset, partition=0, **more):
    return (await fetch_all(asker, {partition: offset}, **more))[0]


def batches_in(answer):
    """Decode a response with a real client's code."""
    assert answer.error_code == Code.NONE
    found = list(iter(MemoryRecords(b"".join(answer.records)).next_batch, None))
    assert all(each.validate_crc() for each in found)
    return found


async def consume(asker, offset=0, partition=0, **more):
    records = []
    while found := batches_in(answer := await fetch(asker, offset, partition, **more)):
        for each in found:
            new = [record for record in each if record.offset >= offset]
            records += [] if each.is_control_batch else new
            offset = new[-1].offset + 1
    assert offset == answer.high_watermark
    return records


def broker_of(scenario):
    return scenario.gateways[0].gateway.broker


async def restart(scenario, meanwhile=None):
    """Restart the gateway, so that its caches are empty."""
    scenario.gateways[0].stop()
    await asyncio.sleep(1)
    if meanwhile is not None:
        await meanwhile
    scenario.gateways[0].start()
    await scenario.settled()


def lose(scenario, *offsets):
    """Make the gateway's log report these entries as lost."""
    log = broker_of(scenario).log
    entry_at, heads = log.entry_at, log.heads

    def told(value):
        return Value(value.offset, State.LOST) if value.offset in offsets else value

    async def one(*given, **more):
        return told(await entry_at(*given, **more))

    async def many(*given, **more):
        async with aclosing(heads(*given, **more)) as scan:
            async for values in scan:
                yield list(map(told, values))

    async def listed(ranges, *rest, read=log.internals.backend.read_ranges):
        return await read([each for each in ranges if each[0] not in offsets], *rest)

    def begin(offset, on_value, begin=log.begin_entry_read):
        return offset not in offsets and begin(offset, on_value)

    log.begin_entry_read = begin
    log.entry_at, log.heads, log.internals.backend.read_ranges = one, many, listed


async def natively(scenario):
    return [record async for record in (await scenario.log()).stream("t").scan()]
