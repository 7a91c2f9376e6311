"""Test helpers: produces to and consumes from Kafka topics whose records are archived."""

import struct

from corfu.formats.batches import (
    BATCH_HEAD_BYTES,
    Codec,
    _read_bytes,
    _read_varint,
    make_batch,
    open_batch,
)
from corfu.gateway.kafka import messages as m


async def produce(scenario, *records, topic="t", partition=0, codec=Codec.NONE):
    kind = m.ProduceRequest
    rows = [(key, data, (), time_ms) for key, data, time_ms in records]
    part = kind.Partition(partition, memoryview(make_batch(rows, codec=codec)))
    reply = await scenario.ask(kind(None, -1, 30_000, [kind.Topic(topic, [part])]))
    assert not reply.responses[0].partition_responses[0].error_code


def decode(data):
    """Yield the offset after each batch, and its records by offset. Offsets may have gaps."""
    while data:
        base, length = struct.unpack_from(">qi", data)
        batch, data = data[: 12 + length], data[12 + length :]
        (last,), (count,) = struct.unpack_from(">i", batch, 23), struct.unpack_from(">i", batch, 57)
        if count == last + 1:
            yield base + count, {base + n: r[:2] for n, r in enumerate(open_batch(batch))}
            continue
        found, at = {}, BATCH_HEAD_BYTES
        for _ in range(count):
            size, start = _read_varint(batch, at)
            delta, at = _read_varint(batch, _read_varint(batch, start + 1, 64)[1])
            key, at = _read_bytes(batch, at)
            found[base + delta], at = (key, _read_bytes(batch, at)[0]), start + size
        yield base + last + 1, found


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
        first, records = offset, response.records
        for end, each in decode(b"".join(records) if isinstance(records, list) else bytes(records)):
            offset, found = end, found | {at: r for at, r in each.items() if at >= first}
    raise AssertionError(f"the consumer is stuck at offset {offset}")


async def commit(scenario, offsets, topic="t"):
    kind = m.OffsetCommitRequest
    parts = [kind.Partition(n, committed_offset=offset) for n, offset in offsets.items()]
    reply = await scenario.ask(kind("g", topics=[kind.Topic(name=topic, partitions=parts)]), 8)
    assert not any(each.error_code for each in reply.topics[0].partitions)
