"""Test helpers: calls of `append_many` that exceed one entry, for clusters and embedded logs."""

import random
import uuid
from contextlib import aclosing

import pytest

import corfu
from corfu import Position
from corfu.errors import TooLargeError
from corfu.formats.large import LARGE_BYTES_MAX, LARGE_RECORDS_MAX


def keyed_records(log, count, streams="s", size=8, seed=0):
    """Return records with UUID keys, which alternate between the streams."""
    rng, handles = random.Random(seed), [log.stream(name) for name in streams]
    return [
        handles[n % len(handles)].record(
            (b"%d" % n).rjust(size), key=str(uuid.UUID(int=rng.getrandbits(128)))
        )
        for n in range(count)
    ]


def contents(records):
    return [(each.stream, each.key, each.data) for each in records]


async def scanned(log, streams, start=corfu.EARLIEST):
    scan = log.scan_batches(start, streams=list(streams))
    return [record async for batch in scan for record in batch]


async def check_readers(log, records, positions):
    """Check scans, follows, reads and lookups of the only records in their streams."""
    assert positions == [Position(positions[0].offset, n) for n in range(len(records))]
    streams, middle = sorted({each.stream for each in records}), len(records) // 2
    found = await scanned(log, streams)
    assert contents(found) == contents(records)
    assert [each.position for each in found] == positions
    assert await scanned(log, streams, positions[-3]) == found[-3:]
    stream, key = log.stream(records[middle].stream), records[middle].key
    async with aclosing(stream.follow(positions[middle])) as following:
        assert await anext(following) == found[middle]
    assert [each async for each in stream.scan(key=key)] == [found[middle]]
    assert await stream.last(key=key) == await stream.read(positions[middle]) == found[middle]
    assert await stream.last(key="absent") is None
    assert (await log.read(positions[-1])).data == records[-1].data


async def check_refusals(log):
    """Check that calls beyond each limit store nothing."""
    stream, tail = log.stream("refused"), await log.tail()
    half = bytes(LARGE_BYTES_MAX // 2)
    for target, records, limit in [
        (log, [bytes(1 << 19)] * 32 + [b"x"], "16,777,216 bytes of data"),
        (stream, [half, half, b"x"], "16,777,216 bytes of data"),
        (stream, [b"12"] * (LARGE_RECORDS_MAX + 1), "200,000 records"),
        (stream, [stream.record(b"", key=bytes(1 << 19))] * 32, "16,777,216 bytes of keys"),
        (log, [log.stream(f"s{n}").record(bytes(20_000)) for n in range(65)], "64 streams"),
    ]:
        with pytest.raises(TooLargeError, match=f"at most {limit}.*`submit`"):
            await target.append_many(records)
    assert await log.tail() == tail
