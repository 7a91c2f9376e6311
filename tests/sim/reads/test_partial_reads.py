"""What the members of a group, and the readers of listed records, receive over the network."""

import asyncio
from contextlib import aclosing
from functools import partial

import pytest

from corfu.client.reads import record_ranges
from corfu.client.settings import ClientSettings
from corfu.formats.entry import decode_entry
from corfu.formats.labels import SLOTS
from corfu.queues.reading import QueueReader
from corfu.scans.positions import read_stored_records
from corfu.storage_units.handlers import selection
from corfu.storage_units.settings import UnitSettings
from tests.sim.archive.cluster import ArchiveScenario
from tests.sim.cluster import ClusterScenario
from tests.unit.corfu.partial_entries import KINDS, compression, entry

pytestmark = pytest.mark.more


class Traffic:
    """Counts the bytes that are sent to the clients that are opened from now on."""

    def __init__(self, world):
        self.bytes, first, send = 0, len(world.client_addresses), world.network._send

        def counted(source, target, data):
            self.bytes += len(data) * (target in world.client_addresses[first:])
            send(source, target, data)

        world.network._send = counted


def scenario(where, kind="plain", *, is_fast=True, **options):
    options["client"] = ClientSettings(compression=compression(kind))
    options["native_share"] = float(is_fast)
    if where == "disk":
        options["unit"] = UnitSettings(cache_bytes_max=0, journal_file_bytes=1 << 21)
    return (ArchiveScenario if where == "archive" else ClusterScenario)(**options)


async def new_stream(log):
    await log.stream("s").create()
    return (await log.internals.scanner.ids_of(["s"], 20, waits=False))[0]


async def traffic_of_readers(world, count, start, expected, append):
    """Let some clients follow a share of the slots each. Return their bytes and their records."""
    traffic, found, share = Traffic(world), [], SLOTS // count

    async def follow(log, slots):
        batches = log.internals.scanner.read_streams(["s"], start, follow=True, slots=slots)
        async with aclosing(batches):
            async for batch in batches:
                found.extend(batch.records)

    logs = [await world.log() for _ in range(count)]
    traffic.bytes = 0
    async with asyncio.TaskGroup() as group, asyncio.timeout(5):
        tasks = [
            group.create_task(follow(log, range(n * share, (n + 1) * share)))
            for n, log in enumerate(logs)
        ]
        await append()
        while len(found) < expected:  # noqa: ASYNC110 - the time is simulated
            await asyncio.sleep(0.005)
        for task in tasks:
            task.cancel()
    return traffic.bytes, sorted(found, key=lambda each: each.position)


@pytest.mark.parametrize(
    ("where", "kind", "records", "is_fast"),
    [
        *[("live", kind, 600, True) for kind in KINDS],
        *[(where, "ZSTD", 40, fast) for where in ("memory", "disk") for fast in (False, True)],
        ("live", "dictionary", 600, False),
        ("archive", "GZIP", 600, True),
        ("live", "NONE", 1, True),
        ("live", "NONE", 1, False),
    ],
)
def test_sixteen_readers_receive_at_most_three_times_as_much_as_one(where, kind, records, is_fast):
    async def steps(world):
        log = await (world.archive_on() if where == "archive" else world.log())
        stream, sizes = await new_stream(log), []
        count = 150 if records < 100 else 30 if kind == "dictionary" else 8
        entries = [entry(kind, records, (stream,), seed) for seed in range(count)]
        for readers in (1, 16):
            start, left = await log.tail(), iter(entries)

            async def append(left=left):
                for each in left:
                    await log.append_entry(each)

            if where != "live":
                await append()
            if where == "archive":
                await world.run_archive(log)
            size, found = await traffic_of_readers(world, readers, start, count * records, append)
            assert found == [each async for each in log.stream("s").scan(start)]
            sizes.append(size)
        assert sizes[1] <= 3 * sizes[0]

    scenario(where, kind, is_fast=is_fast, chains=1).play(steps)


@pytest.mark.parametrize("is_fast", [False, True])
@pytest.mark.parametrize("where", ["memory", "disk", "archive"])
def test_listed_records_are_read_without_the_rest_of_their_entries(monkeypatch, where, is_fast):
    monkeypatch.setattr(record_ranges, "CHOICE_RANGES_MAX", 5)
    monkeypatch.setattr(selection, "_REDUCING_US_MAX", 1)

    async def steps(world):
        log = await (world.archive_on() if where == "archive" else world.log())
        stream = await new_stream(log)
        entries = [entry(kind, 100, (stream,) * 4) for kind in ("GZIP", "plain", "lz4") * 2]
        for each in entries:
            await log.append_entry(each)
        every = [each async for each in log.stream("s").scan()]
        if where == "archive":
            await world.run_archive(log)
        traffic, reader, deadline = Traffic(world), await world.log(), world.loop.time() + 20
        wanted, inner = every[::170] + every[-3:], reader.internals
        positions = [each.position for each in wanted]
        found = await QueueReader(inner, "q", ["s"], "raise").fetch_records(positions)
        assert found == dict(zip(positions, wanted, strict=True))
        edges = every[797].position, every[803].position
        assert [each async for each in reader.stream("s").scan(*edges)] == every[797:803]
        first = every[0].position.offset
        stored = await read_stored_records(inner.backend, [(first, 2), (first, 4)], deadline)
        if where in ("memory", "disk"):
            assert stored[first].record_at(2) == decode_entry(entries[0]).records[2]
            assert stored[first].record_at(4) is None
            assert traffic.bytes < sum(map(len, entries)) / 5
        else:
            assert not stored

    scenario(where, is_fast=is_fast, chains=2).play(steps)


def test_sixteen_members_that_process_do_not_receive_each_others_commits():
    sizes = []

    async def steps(world, members):
        log, seen = await world.log(), set()
        stream, traffic = await new_stream(log), Traffic(world)

        async def count_by_key():
            own = await world.log()
            table, out = own.table("counts"), own.stream("out")

            async def handle(tx, record):
                tx.append(out, record.data, key=record.key)
                if record.key:
                    tx.put(table, record.key, b"%d" % (int(await tx.get(table, record.key, 0)) + 1))
                seen.add(record.position)

            async with own.group("g", streams=["s"]) as member:
                await member.process(handle)

        async with asyncio.TaskGroup() as group, asyncio.timeout(20):
            tasks = [group.create_task(count_by_key()) for _ in range(members)]
            await asyncio.sleep(3)
            traffic.bytes = 0
            for seed in range(8):
                await log.append_entry(entry("plain", 520, (stream,), seed))
                await asyncio.sleep(0.05)
            sizes.append(traffic.bytes)
            assert len(seen) == 8 * 520
            assert sum([int(value) for _, value in await log.table("counts").items()]) == 8 * 480
            for task in tasks:
                task.cancel()
        # A scan of the table omits the appends that share its entries.
        traffic = Traffic(world)
        await (await world.log()).table("counts").items()
        assert traffic.bytes < sizes[0] / 2

    for members in (1, 16):
        scenario("live", chains=1).play(partial(steps, members=members))
    assert sizes[1] <= 3 * sizes[0]
