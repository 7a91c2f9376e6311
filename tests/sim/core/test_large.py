"""Large appends on a simulated cluster: the five rules, their order, and every kind of reader."""

from __future__ import annotations

import asyncio
from contextlib import aclosing

import pytest

import corfu
from corfu import Position
from corfu.client.directory.gateway_level import POINTER_CELL
from corfu.errors import ConflictError, LostError, NotAppendedError, UsageError
from corfu.formats.compression import Compression
from corfu.formats.entry import RECORD_BYTES_MAX
from corfu.formats.labels import Label, encode_headers
from corfu.formats.large import LARGE_BYTES_MAX, LargeAppend, is_main, is_part, parts_of
from corfu.messages import Cell
from corfu.sequencer.settings import SequencerSettings
from corfu.tools.lab.sim.machine.network import NetworkSettings
from corfu.types import State
from tests.sim.large_appends import KEY, lose_offset, run_large

EITHER_PATH = pytest.mark.parametrize("native_share", [0.0, 1.0])


async def stored(log):
    """Return the values of the whole log as they are stored."""
    return await log.internals.scanner.range_reader(log.internals.deadline(None))(
        0, await log.tail()
    )


async def data_of(records):
    return [record.data async for record in records]


def around_parts(log, before=lambda _: asyncio.sleep(0), after=lambda: asyncio.sleep(0)):
    """Await `before(token)` and `after()` around the parts of each attempt of a large append."""
    writer = log.internals.backend.appender._sender._large_writer
    write_parts = writer._write_parts

    async def delayed(entry, granted):
        await before(granted.token)
        offsets = await write_parts(entry, granted)
        await after()
        return offsets

    writer._write_parts = delayed


@pytest.mark.more
@EITHER_PATH
def test_every_reader_gets_the_joined_record_and_no_part(native_share):
    async def steps(_world, writer, reader):
        stream = writer.stream("s")
        await stream.append(b"before")
        position = await stream.append(b"large", key=KEY, headers={"h": None}, time=5)
        await stream.append(b"after")
        wanted = [b"before", b"large", b"after"]
        records = [record async for record in reader.stream("s").scan()]
        assert [record.data for record in records] == wanted
        found = records[1]
        assert (found.position, found.key, found.headers) == (position, KEY, (("h", None),))
        assert found.time == 5
        assert await data_of(reader.scan()) == wanted
        assert await data_of(reader.scan(position.offset + 1)) == [b"after"]
        assert (await reader.read(position)).data == b"large"
        assert await reader.read(position.offset + 1) == ()
        for streams in (None, ["s"]):
            async with aclosing(reader.follow(corfu.EARLIEST, streams=streams)) as following:
                assert [(await anext(following)).data for _ in wanted] == wanted
        async with reader.group("g", streams=["s"]) as member:
            delivered = aiter(member)
            assert {(await anext(delivered)).data for _ in wanted} == {*wanted}
        assert len(await data_of(reader.scan(raw=True))) == 3 + 4
        assert b"large" not in (await reader.read(position, raw=True)).data
        assert (writer.stats.records_appended, writer.stats.entries_appended) == (3, 3 + 4)

    run_large(steps, native_share=native_share)


@pytest.mark.more
@pytest.mark.parametrize("options", [{"keys": "on"}, {"native_share": 0.0}])
def test_records_of_several_streams_beyond_one_entry_are_atomic_and_compressed(options):
    async def steps(_world, writer, reader):
        a, b = writer.stream("a"), writer.stream("b")
        records = [a.record(bytes(RECORD_BYTES_MAX + 1)), b"plain", b.record(None)]
        positions = await writer.append_many(records)
        assert positions == [Position(positions[0].offset, index) for index in range(3)]
        assert await data_of(reader.scan(streams=["a", "b"])) == [records[0].data, None]
        assert await data_of(reader.scan(positions[1])) == [b"plain", b""]
        assert writer.endpoint.counters().bytes_out < 100_000

    run_large(steps, {"compression": Compression("zstd")}, **options)


@pytest.mark.rule("one-large-at-a-time")
@EITHER_PATH
@pytest.mark.parametrize("ordered", [False, True])
def test_concurrent_calls_keep_their_order_and_large_ones_do_not_overlap(native_share, ordered):
    async def steps(world, _writer, reader):
        async with await world.client(ordered=ordered)[0].open() as writer:
            stream = writer.stream("s")
            await stream.create()
            keys = [None, KEY, None, KEY, None]
            positions = await asyncio.gather(*(stream.append(b"", key=key) for key in keys))
        assert positions == sorted(positions)
        first = (await stored(reader))[positions[1].offset]
        assert max(parts_of(first).offsets) < positions[3].offset

    run_large(steps, native_share=native_share)


@pytest.mark.rule("main-below-parts")
def test_filled_token_is_replaced_with_new_parts_that_survive_a_trim_to_the_record():
    async def steps(_world, writer, reader):
        filled = []

        async def fill_first(token):
            if not filled:
                filled.append(await reader.fill(token.offset))

        around_parts(writer, fill_first)
        position = await writer.stream("s").append(b"large", key=KEY)
        assert (filled, position.offset, writer.stats.retries) == ([State.JUNK], 5, 1)
        await writer.trim(position.offset)
        assert await data_of(reader.scan()) == [b"large"]

    run_large(steps)


@pytest.mark.rule("main-below-parts")
def test_three_filled_tokens_end_as_not_appended_and_no_reader_gets_anything():
    async def steps(_world, writer, reader):
        around_parts(writer, lambda token: reader.fill(token.offset))
        with pytest.raises(NotAppendedError, match="lost its offset 3 times"):
            await writer.stream("s").append(b"large", key=KEY)
        assert sum(is_part(value.headers) for value in await stored(reader)) == 3 * 4
        assert await data_of(reader.scan()) == await data_of(reader.stream("s").scan()) == []

    run_large(steps)


@pytest.mark.rule("main-below-parts")
@EITHER_PATH
def test_failover_during_the_parts_appends_the_record_once(native_share):
    async def steps(world, writer, reader):
        epochs = []

        async def kill_first_leader(token):
            if not epochs:
                world.leaders()[0].kill()
            epochs.append(token.epoch)

        around_parts(writer, kill_first_leader)
        await writer.stream("s").append(b"large", key=KEY)
        assert epochs[0] < epochs[-1]
        assert await data_of(reader.scan()) == [b"large"]

    run_large(steps, native_share=native_share)


@pytest.mark.rule("main-after-parts")
@EITHER_PATH
def test_timeout_during_the_parts_is_not_appended_and_leaves_no_main_entry(native_share):
    async def steps(world, writer, reader):
        async def cut_network(_token):
            world.network.settings = NetworkSettings(loss=1.0)

        await writer.stream("s").create()
        around_parts(writer, cut_network)
        with pytest.raises(NotAppendedError):
            await writer.stream("s").append(b"large", key=KEY, timeout=0.1)
        world.network.settings = NetworkSettings()
        await asyncio.sleep(1)
        assert not writer.appending
        assert [value.state for value in await stored(reader)][:1] == [State.JUNK]
        assert writer.stats.records_appended == 0

    run_large(steps, native_share=native_share)


@pytest.mark.more
@pytest.mark.rule("one-large-at-a-time")
@pytest.mark.parametrize("streams", [None, ["s"]])
def test_follower_of_a_busy_log_learns_to_wait_for_a_slow_writer(streams):
    async def steps(world, writer, reader):
        async def keep_busy(log):
            while True:
                await log.stream("s").append(b"")
                await asyncio.sleep(0.05)

        async def first_large():
            async with aclosing(reader.follow(corfu.EARLIEST, streams=streams)) as records:
                return await anext(record.position async for record in records if record.data)

        await writer.stream("s").create()
        async with await world.client()[0].open() as other:
            busy, following = map(asyncio.create_task, (keep_busy(other), first_large()))
            around_parts(writer, after=lambda: asyncio.sleep(0.6))
            assert await writer.stream("s").append(b"large", key=KEY) == await following
            assert writer.stats.retries == 1
            busy.cancel()

    run_large(steps)


@pytest.mark.rule("one-large-at-a-time")
def test_reader_of_single_offsets_learns_to_wait_for_a_slow_writer():
    """A Kafka gateway reads open offsets in this way."""

    async def steps(_world, writer, reader):
        reads = []

        async def start_reading(token):
            # The reader knows this offset from a unit, and has no reason to ask for the tail.
            reader.internals.backend.cluster.saw(token.offset)
            read_range = reader.internals.scanner.range_reader(reader.internals.deadline(None))
            reads.append(asyncio.create_task(read_range(token.offset, token.offset + 1)))

        around_parts(writer, start_reading, lambda: asyncio.sleep(0.6))
        await writer.stream("s").append(b"large", key=KEY)
        states = [value.state for (value,) in await asyncio.gather(*reads)]
        assert states == [State.JUNK, State.DATA]

    run_large(steps)


@pytest.mark.rule("one-large-at-a-time")
def test_leader_learns_not_to_fill_the_offset_of_a_slow_writer():
    async def steps(_world, writer, reader):
        around_parts(writer, after=lambda: asyncio.sleep(3))
        for _ in range(2):
            await writer.stream("s").append(b"large", key=KEY)
        assert writer.stats.retries == 1
        assert await data_of(reader.stream("s").scan()) == [b"large"] * 2

    run_large(steps)


@pytest.mark.rule("part-lost-all-lost")
def test_lost_part_makes_the_main_entry_lost():
    async def steps(_world, writer, reader):
        position = await writer.stream("s").append(b"large", key=KEY)
        await writer.stream("s").append(b"after")
        lose_offset(reader, position.offset + 2)
        for reading in (reader.read(position), data_of(reader.stream("s").scan())):
            with pytest.raises(LostError) as lost:
                await reading
            assert lost.value.offset == position.offset
        assert await data_of(reader.scan(on_lost="skip")) == [b"after"]

    run_large(steps)


@pytest.mark.rule("joined-is-bounded")
def test_main_entry_without_parts_stops_only_the_readers_of_its_stream():
    async def steps(_world, writer, reader):
        await writer.stream("s").create()
        headers = encode_headers([Label(writer.directory.known["s"])])
        await writer.append_entry(LargeAppend([b"x"], headers, 0).main_entry([10**6]))
        await writer.stream("other").append(b"other")
        assert is_main((await stored(reader))[0].headers)
        with pytest.raises(ConflictError, match="offset 0 holds an unreadable large append"):
            await data_of(reader.stream("s").scan())
        assert await data_of(reader.stream("other").scan()) == [b"other"]

    run_large(steps)


def test_gateway_level_1_refuses_before_a_token_is_taken():
    async def steps(_world, writer, _reader):
        directory, deadline = writer.directory, writer.internals.deadline(None)
        await directory.open_gateways(deadline)
        await directory.raise_cell(Cell(POINTER_CELL, 1, (1).to_bytes(2)), deadline)
        stream = writer.stream("s")
        large, small = await asyncio.gather(
            stream.append(b"", key=KEY), stream.append(b""), return_exceptions=True
        )
        assert isinstance(large, UsageError)
        assert "corfu gateway upgrade" in str(large)
        assert small == Position(0, 0)
        await directory.raise_cell(Cell(POINTER_CELL, 2, (2).to_bytes(2)), deadline)
        assert await stream.append(b"", key=KEY) == Position(1, 0)

    run_large(steps, sequencer=SequencerSettings(enable_all_features=False))


@EITHER_PATH
def test_appends_beyond_the_limits_are_refused_and_name_the_limit(native_share):
    async def steps(_world, writer, _reader):
        a, big = writer.stream("a"), bytes(RECORD_BYTES_MAX + 1)
        await a.append(b"lets the fast path learn the stream")
        for call, text in [
            (a.append(bytes(LARGE_BYTES_MAX + 1)), "16,777,216 bytes of data"),
            (a.append(b"", key=bytes(1 << 20)), "1,048,576 bytes of keys"),
            (a.append(b"", headers={"n" * 65_536: b""}), "65,535 bytes in the name"),
            (writer.append(big), "only the records of a stream"),
        ]:
            with pytest.raises(UsageError, match=text):
                await call
        assert await writer.tail() == 1

    run_large(steps, native_share=native_share)
