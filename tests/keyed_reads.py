"""Test helpers: compares reads by key with a scan of the whole stream."""

from corfu import EARLIEST


async def listed(items):
    return [item async for item in items]


async def check_last(stream, key, records):
    for count in (2, len(records) + 1):
        assert await stream.last(count, key=key) == records[-count:], (key, count)


async def check_keys(stream):
    """Check `scan`, `follow` and `last` for every key and some absent ones. Return all records."""
    records = await listed(stream.scan())
    assert await stream.last() == (records[-1] if records else None)
    await check_last(stream, None, records)
    for key in sorted(({each.key for each in records} - {None}) | {b"", b"absent"}):
        own = [each for each in records if each.key == key]
        assert await listed(stream.scan(key=key)) == own, key
        assert await stream.last(key=key) == (own[-1] if own else None), key
        await check_last(stream, key, own)
        follower = stream.follow(EARLIEST, key=key)
        assert [await anext(follower) for _ in own] == own, key
        await follower.aclose()
    return records


async def append_keys(log, count=12):
    """Append to "s": empty keys, no keys, tombstones, and the same keys in another stream."""
    stream, other = log.stream("s"), log.stream("other")
    for number in range(count):
        key, data = f"k{number % 5}", b"%200d" % number
        await log.append_many(
            [
                stream.record(data, key=key),
                other.record(data, key=f"k{number % 3}"),
                b"plain",
                stream.record(None if number % 2 else data, key=[key, "", None][number % 3]),
            ]
        )
    return stream
