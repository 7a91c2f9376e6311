"""The parts of a large append are read in ranges, or taken from a scan of the whole log."""

import asyncio
import random

import pytest

from corfu.client.reads.chain_reader import Retry
from corfu.errors import ConflictError, UnavailableError
from corfu.formats.labels import Label, encode_headers
from corfu.formats.large import LargeAppend
from corfu.tools.lab.sim.machine.network import NetworkSettings
from tests.sim.large_appends import run_large

RECORD = random.Random(1).randbytes(1_100_000)
SETTINGS = {"part_bytes": 20_000, "cache_bytes": 0}
PARTS, FIRST_GROUP = 56, 32


def record_reads(log, *, ranges_fail=False):
    """Return a list that gets the offsets of each reply."""
    chains, replies = log.internals.backend.reader.chains, []
    read = chains.read

    async def recorded(span, start, end, **options):
        if ranges_fail and end - start > 1:
            replies.append([])
            raise Retry("the unit did not answer")
        found, reached = await read(span, start, end, **options)
        replies.append(sorted(found.values))
        return found, reached

    chains.read = recorded
    return replies


async def data_of(records):
    return [record.data async for record in records]


@pytest.mark.parametrize("chains", [1, 2])
def test_stream_reads_consecutive_parts_together(chains):
    async def steps(_world, writer, reader):
        await writer.stream("s").append(RECORD)
        replies = record_reads(reader)
        assert await data_of(reader.stream("s").scan()) == [RECORD]
        assert [*map(len, replies)] == [1] * FIRST_GROUP + [
            (PARTS - FIRST_GROUP) // chains
        ] * chains

    run_large(steps, SETTINGS, chains=chains)


def test_range_has_no_more_parts_than_one_reply():
    async def steps(_world, writer, reader):
        await writer.stream("s").append(RECORD)
        replies = record_reads(reader)
        assert await data_of(reader.stream("s").scan()) == [RECORD]
        assert [*map(len, replies)] == [1] * FIRST_GROUP + [12, 12]

    run_large(steps, SETTINGS | {"read_bytes": 250_000})


def test_parts_are_read_singly_once_the_link_is_slow():
    async def steps(world, writer, reader):
        await writer.stream("s").append(RECORD)
        assert await data_of(reader.stream("s").scan()) == [RECORD]
        world.network.settings = NetworkSettings(delay_s_min=0.02, delay_s_max=0.02)
        replies = record_reads(reader)
        assert await data_of(reader.stream("s").scan()) == [RECORD]
        assert [*map(len, replies)] == [FIRST_GROUP] + [1] * (PARTS - FIRST_GROUP)

    run_large(steps, SETTINGS)


def test_range_and_single_reads_share_the_timeout_of_a_scan():
    async def steps(world, writer, reader):
        await writer.stream("s").append(RECORD)
        backend, deadlines = reader.internals.backend, []

        async def wait_for_ranges(_offsets, _record_bytes, deadline):
            deadlines.append(deadline)
            await asyncio.sleep(deadline - reader.endpoint.now())
            world.network.settings = NetworkSettings(loss=1.0)
            return {}

        backend.read_written = wait_for_ranges
        with pytest.raises(UnavailableError):
            await data_of(reader.stream("s").scan(timeout=10))
        assert reader.endpoint.now() - deadlines[0] < 2
        world.network.settings = NetworkSettings()

    run_large(steps, SETTINGS)


def test_scan_of_the_whole_log_receives_each_part_once():
    async def steps(_world, writer, reader):
        for record in (b"before", RECORD, RECORD, b"after"):
            await writer.stream("s").append(record)
        replies = record_reads(reader)
        assert await data_of(reader.scan()) == [b"before", RECORD, RECORD, b"after"]
        offsets = sorted(offset for reply in replies for offset in reply)
        assert offsets == list(range(await reader.tail()))

    run_large(steps, SETTINGS)


def test_scan_that_ends_among_the_parts_reads_the_others():
    async def steps(_world, writer, reader):
        main = (await writer.stream("s").append(RECORD)).offset
        assert await data_of(reader.scan(main, main + PARTS // 2)) == [RECORD]

    run_large(steps, SETTINGS)


def test_failed_range_makes_a_client_read_singly_for_a_while():
    async def steps(_world, writer, reader):
        await writer.stream("s").append(RECORD)
        replies = record_reads(reader, ranges_fail=True)
        for pause_s, failures in [(0, 1), (1, 1), (5, 2)]:
            await asyncio.sleep(pause_s)
            assert await data_of(reader.stream("s").scan()) == [RECORD]
            assert replies.count([]) == failures

    run_large(steps, SETTINGS)


@pytest.mark.rule("joined-is-bounded")
def test_parts_beyond_the_tail_are_neither_awaited_nor_filled():
    async def steps(_world, writer, reader):
        tail = (await writer.append(b"first")).offset + 2
        entry = LargeAppend([b"record"], encode_headers([Label()]), 0).main_entry([tail, tail + 1])
        appender = writer.internals.backend.appender
        await appender.direct.begin_part(entry, writer.internals.deadline(None))
        reader.internals.scanner._parts._is_link_fast = True
        for records in (reader.scan(), reader.follow(0)):
            with pytest.raises(ConflictError, match="unreadable large append"):
                await asyncio.wait_for(data_of(records), 10)
        assert (await writer.append(b"next")).offset == tail

    run_large(steps, SETTINGS)
