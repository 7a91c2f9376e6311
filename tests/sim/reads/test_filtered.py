"""Filtered readers see the same records as unfiltered ones, with little extra traffic."""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress

import pytest

from corfu.client.cluster import Cluster
from corfu.client.settings import ClientSettings
from corfu.errors import UnavailableError
from corfu.formats.entry import headers_of
from corfu.journal.format import journal_name
from corfu.ports import UnansweredError
from corfu.storage_units.settings import UnitSettings
from corfu.storage_units.storage import store
from corfu.storage_units.storage.index import cell_location
from corfu.tools.lab.sim.fault.bit_rot import _store
from corfu.tools.lab.sim.fault.nemesis import Nemesis
from corfu.tools.lab.sim.first_offset import start_log_at
from corfu.tools.lab.sim.machine.disk_worker import DiskLatency
from corfu.tools.lab.sim.machine.network import NetworkSettings
from corfu.tools.lab.sim.operators.operator import Operator
from corfu.tools.lab.sim.options import Options
from corfu.tools.lab.sim.world import World
from corfu.types import State
from tests.filtering import Seen, entry_of, following, only, put, token
from tests.sim.filtered_reads import run
from tests.sim.harness import play
from tests.size import sized

pytestmark = pytest.mark.sized

MINE, OTHER = entry_of(1), entry_of(2, size=1000)


def test_quiet_follower_gets_little_traffic_and_prompt_records():
    async def steps(_world, writer, reader):
        seen = await following(reader, only(1))
        before = reader.endpoint.counters().bytes_in
        own = []
        for _ in range(3):
            for _ in range(20):
                await put(writer, OTHER)
            own.append(await put(writer, MINE))
            await asyncio.sleep(0.001)
            assert seen.offsets == own
        assert reader.endpoint.counters().bytes_in - before < 3000
        last = await put(writer, OTHER)
        await asyncio.sleep(1.1)
        assert (seen.offsets, seen.reached) == (own, last + 1)

    run(steps)


@pytest.mark.parametrize("chains", [1, 2])
def test_holes_time_out_concurrently_and_a_slow_writer_is_not_skipped(chains):
    async def steps(_world, writer, reader):
        seen = await following(reader, only(1))
        slow = await token(writer)
        for _ in range(6):
            await token(writer)
            await put(writer, entry_of(2, size=20_000))
        own = await put(writer, MINE)
        await asyncio.sleep(0.05)
        assert seen.offsets == []
        await put(writer, MINE, slow)
        await asyncio.sleep(0.35)
        assert seen.offsets == [slow.offset, own]

    # A stalled fsync would delay a fill by longer than a second timeout.
    run(steps, chains=chains, latency=DiskLatency(stall_probability=0))


def test_prebuilt_entries_are_stored_unchanged_and_counted_by_their_heads():
    entries = [entry_of(1, size=5000), entry_of(2, 3, size=200_000), entry_of(2), entry_of()]

    async def steps(_world, writer, reader):
        assert [await writer.append_entry(entry) for entry in entries] == [0, 1, 2, 3]
        heads = [value async for values in reader.heads(0, 4, whole=[1]) for value in values]
        assert [value.headers for value in heads] == [headers_of(entry) for entry in entries]
        assert [value.record_count for value in heads] == [1, 2, 1, 0]
        assert [value.entry_bytes for value in heads[:3]] == [len(each) for each in entries[:3]]
        assert list(heads[0].records) == [bytes(5000)]
        assert not heads[1].records
        assert list((await reader.entry_at(1)).records) == [bytes(200_000)] * 2

    run(steps)


def test_malformed_entries_count_by_their_heads_whether_they_come_whole_or_not():
    sound = entry_of(2, size=5000)
    too_many, other_codec = sound[:8] + b"\xff" + sound[9:], b"\x01\x77" + sound[2:]

    async def steps(_world, writer, reader):
        for entry in (b"\x01", sound[:30], too_many, other_codec, sound[:-1], sound):
            await put(writer, entry)
        heads = [value async for values in reader.heads(0, 6) for value in values if value.headers]
        assert [(value.offset, value.record_count) for value in heads] == [(3, 1), (4, 1), (5, 1)]

    run(steps)


@pytest.mark.rule("left-out-not-kept")
def test_filtered_out_entries_can_be_read_afterwards():
    async def steps(_world, writer, reader):
        for entry in (OTHER, MINE, OTHER):
            await put(writer, entry)
        assert (await Seen().read(reader, only(1), 0, 3)).offsets == [1]
        assert [len(record.data) async for record in reader.scan()] == [1000, 1, 1000]

    run(steps)


def test_scan_of_heads_skips_the_trimmed_offsets():
    world, first = World(0, Options(replicas=1)), 1 << 40
    start_log_at(world, first)

    async def steps():
        log, found = await world.client()[0].open(), []
        offset = await put(log, MINE)
        async for values in log.heads(0, offset + 1):
            found += [(each.offset, each.state) for each in values]
            assert len(found) < 20_000
        assert (found[0], found[-1]) == ((0, State.TRIMMED), (offset, State.DATA))

    play(world, steps())


def test_trim_is_reported_to_lagging_readers_but_not_to_waiting_ones():
    async def steps(_world, writer, reader):
        seen = await following(reader, only(1))
        for _ in range(6):
            await put(writer, OTHER)
        await writer.trim(6)
        await put(writer, MINE)
        await asyncio.sleep(0.05)
        assert seen.offsets == [6]
        late = await Seen().read(reader, only(1), 3, 7)
        assert (late.values[0].offset, late.values[0].state) == (3, State.TRIMMED)
        assert late.values[-1] == seen.values[0]

    run(steps)


def test_end_of_a_trimmed_range_is_not_mistaken_for_an_entry():
    async def steps(_world, writer, reader):
        for _ in range(6):
            await put(writer, OTHER)
        await writer.trim(6)
        last = (await Seen().read(reader, only(1), 0, 5)).values[-1]
        assert (last.offset, last.state) == (4, State.TRIMMED)

    run(steps)


def test_damaged_entries_are_read_from_another_copy_and_filtered():
    async def steps(world, writer, reader):
        for entry in (OTHER, entry_of(1, size=1000), MINE):
            await put(writer, entry)
        tail_unit = world.units[1]
        for offset in (0, 1):
            place = cell_location(_store(tail_unit).index.get(offset))
            tail_unit.disk.flip(journal_name(place.serial), place.position + 500, 1)
        for stream, offsets in ((2, [0]), (1, [1, 2])):
            seen = await Seen().read(reader, only(stream), 0, 3)
            assert (seen.offsets, seen.values[0].records) == (offsets, (bytes(1000),))
        assert sum("fails its digest" in line for line in tail_unit.log) == 2

    run(steps, chains=1, unit_cache_bytes=0)


def test_scan_yields_the_entries_before_an_unresponsive_chain_and_then_fails():
    async def steps(world, writer, reader):
        for _ in range(4):
            await put(writer, MINE)
        for host in world.units[2:4]:
            host.pause()
        seen, begun = Seen(), world.loop.now
        with pytest.raises(UnavailableError, match="did not answer"):
            await seen.read(reader, only(1), 0, 4, timeout_s=2)
        assert seen.offsets == [0]
        assert 2 <= world.loop.now - begun < 3

    run(steps)


def test_reader_that_cannot_park_notices_a_write_before_a_long_hole_timeout_ends(monkeypatch):
    async def steps(_world, writer, reader):
        slow = await token(writer)
        read = asyncio.ensure_future(reader.read(slow.offset))
        await asyncio.sleep(0.05)
        await put(writer, MINE, slow)
        assert await asyncio.wait_for(read, 0.5)

    monkeypatch.setattr(Cluster, "hole_wait_s", lambda _: 3.0)
    run(steps, unit=UnitSettings(parked_max=0))


def test_follower_that_cannot_park_polls_rarely():
    async def steps(_world, writer, reader):
        seen = await following(reader, only(1))
        await asyncio.sleep(3)
        await put(writer, MINE)
        await asyncio.sleep(1.1)
        assert seen.offsets == [0]
        assert reader.endpoint.counters().messages_in < 60

    run(steps, unit=UnitSettings(parked_max=0))


def test_follower_that_is_not_asked_for_more_stops_reading():
    async def steps(_world, writer, reader):
        for _ in range(100):
            await put(writer, OTHER)
        lists = reader.internals.backend.scan(0, None, 30, only(2))
        await anext(lists)
        await asyncio.sleep(2)
        assert reader.endpoint.counters().bytes_in < 40_000
        await lists.aclose()

    run(steps, client=ClientSettings(read_bytes=4096))


def test_readers_continue_into_a_segment_with_more_chains():
    async def steps(world, writer, reader):
        seen = await following(reader, only(1))
        own = [await put(writer, entry) for entry in (MINE, OTHER) * 3][::2]
        operator = Operator(world)
        operator.begin()
        await asyncio.sleep(2)
        await operator.finish()
        await writer.tail()
        assert [len(each.chains) for each in writer.internals.backend.cluster.layout.segments] == [
            2,
            3,
        ]
        own += [await put(writer, entry) for entry in (MINE, OTHER) * 3][::2]
        await asyncio.sleep(0.5)
        assert seen.offsets == own
        assert (await Seen().read(reader, only(1), 0, own[-1] + 1)).offsets == own

    run(steps, spares=2, goals=("add_chain",), goal_gap_s=0.3, change_gap_s=0.5)


FILTERS = only(1), only(2, 3, slots=range(512)), only(*range(3, 90)), only(99), only(150)
UNLISTED = range(100, 170)
"""More streams than an entry's summary lists. Only an index can omit such an entry."""


def without_false_positives(values, wanted):
    is_wanted = not wanted.streams.isdisjoint(UNLISTED)
    return [value for value in values if is_wanted or len(value.records) != len(UNLISTED)]


async def write_forever(log, rng):
    while True:
        streams = rng.choice([(), (1,), (2,), (2,), (2,), (3,), (3, 1), UNLISTED])
        size = rng.choice([1] * 20 + [20_000, 70_000]) if len(streams) == 1 else 1
        with suppress(UnavailableError, UnansweredError):
            grant = await token(log)
            await asyncio.sleep(rng.choice([0] * 20 + [0.02, 0.3]))
            if rng.random() > 0.03:
                await put(log, entry_of(*streams, slot=rng.randrange(1024), size=size), grant)
        await asyncio.sleep(rng.uniform(0, 0.06))


@pytest.mark.more
@pytest.mark.parametrize("seed", range(sized(1, 10, 300)))
def test_readers_with_and_without_filter_agree_under_faults(seed, monkeypatch):
    rng = random.Random(seed)
    monkeypatch.setattr(store, "_STREAM_KEYS_MAX", rng.choice([8, 9999]))

    async def steps(world, writer, reader):
        followers = [await following(reader, wanted) for wanted in FILTERS]
        writing = [asyncio.create_task(write_forever(writer, rng)) for _ in range(3)]
        await asyncio.sleep(0.5)
        nemesis = Nemesis(world)
        nemesis.begin()
        await asyncio.sleep(4)
        await nemesis.heal()
        await asyncio.sleep(1)
        for task in writing:
            assert task.cancel()
        tail = await writer.tail(timeout=120)
        # Check the followers first, so that no other reader fills their holes.
        async with asyncio.timeout(120):
            while any(each.reached < tail for each in followers):
                assert [each.task.result() for each in followers if each.task.done()] == []
                await asyncio.sleep(0.1)
        everything = await Seen().read(writer, None, 0, tail, 120)
        assert any(value.headers for value in everything.values)
        for wanted, follower in zip(FILTERS, followers, strict=True):
            expected = [value for value in everything.values if wanted.wants(value.headers)]
            expected = without_false_positives(expected, wanted)
            followed = [value for value in follower.values if value.offset < tail]
            scanned = (await Seen().read(reader, wanted, 0, tail, 120)).values
            assert without_false_positives(followed, wanted) == expected
            assert without_false_positives(scanned, wanted) == expected

    run(
        steps,
        seed,
        chains=rng.randint(1, 3),
        units_per_chain=rng.randint(2, 3),
        may_lose=False,
        unit_cache_bytes=rng.choice([0, 64 << 20]),
        client=ClientSettings(read_bytes=rng.choice([500, 1 << 20, 1 << 20])),
        network=NetworkSettings(loss=rng.choice([0, 0.02, 0.08]), duplicate=0.03),
    )
