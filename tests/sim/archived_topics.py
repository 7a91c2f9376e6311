"""Test helpers: produces to and consumes from Kafka topics whose records are archived."""

from corfu.formats.batches import Codec, make_batch
from corfu.gateway.kafka import messages as m
from tests.sim.kafka_partitions import batches_in


async def produce(scenario, *records, topic="t", partition=0, codec=Codec.NONE):
    kind = m.ProduceRequest
    rows = [(key, data, (), time_ms) for key, data, time_ms in records]
    part = kind.Partition(partition, memoryview(make_batch(rows, codec=codec)))
    reply = await scenario.ask(kind(None, -1, 30_000, [kind.Topic(topic, [part])]))
    code = reply.responses[0].partition_responses[0].error_code
    assert not code, code.name


async def consume(scenario, offset=0, *, topic="t", partition=0):
    """Return the keys and data from an offset to the end, by offset, or else the error code."""
    kind, found = m.FetchRequest, {}
    for _ in range(1000):
        part = kind.Partition(partition, fetch_offset=offset, partition_max_bytes=3000)
        reply = await scenario.ask(kind(500, 1, topics=[kind.Topic(topic, [part])]))
        (response,) = reply.responses[0].partitions
        if response.error_code:
            return response.error_code
        if offset == response.high_watermark:
            return found
        for batch in batches_in(response):
            # Like many clients, advance only by records and markers.
            for record in batch:
                if record.offset >= offset and not batch.is_control_batch:
                    found[record.offset] = record.key, record.value
                offset = max(offset, record.offset + 1)
    raise AssertionError(f"the consumer is stuck at offset {offset}")


async def commit(scenario, offsets, topic="t"):
    kind = m.OffsetCommitRequest
    parts = [kind.Partition(n, committed_offset=offset) for n, offset in offsets.items()]
    reply = await scenario.ask(kind("g", topics=[kind.Topic(name=topic, partitions=parts)]), 8)
    assert not any(each.error_code for each in reply.topics[0].partitions)
