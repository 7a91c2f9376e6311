"""What readers of the whole log get beside Kafka gateways, with and without `raw`."""

import asyncio
from contextlib import aclosing

import pytest

import corfu
from corfu import Position
from corfu.formats.batches import Codec
from corfu.formats.entry import encode_entry
from corfu.formats.labels import Label, encode_headers
from corfu.messages import COMMANDS_STREAM
from corfu.scans import whole_log
from corfu.tools.cli.data.reading import last_place
from tests.sim.gateways import scenario_test
from tests.sim.kafka_transactions import started
from tests.sim.members import simulated
from tests.unit.corfu.batching import entry_of


async def data_of(records):
    return [record.data async for record in records]


@pytest.mark.more
@scenario_test()
async def test_only_committed_records_are_delivered_once(scenario):
    log = await scenario.log()
    await log.append(b"plain")
    await log.stream("s").append(b"\xc0\xfa like a command", key=b"k")
    producer = await started(scenario)
    for data, commits in ((b"aborted", False), (b"committed", True)):
        await producer.write(0, data)
        await producer.end(commits=commits)
    await producer.write(0, b"open")
    await asyncio.sleep(1)
    scenario.gateways[0].stop()
    await asyncio.sleep(1)
    wanted = [b"plain", b"\xc0\xfa like a command", b"committed"]
    assert await data_of(log.scan()) == wanted
    assert await data_of(log.scan(await last_place(log, 1, "raise"))) == wanted[-1:]
    async with aclosing((await scenario.log()).follow(corfu.EARLIEST)) as following:
        assert [(await anext(following)).data for _ in wanted] == wanted
    raw = b"".join(await data_of(log.scan(raw=True)))
    assert [raw.count(data) for data in (b"aborted", b"committed")] == [1, 2]


@simulated
async def test_follower_that_predates_the_gateways_skips_even_garbage_in_their_streams(log, world):
    async with aclosing(log.follow(corfu.EARLIEST)) as following:
        await log.stream("s").append(b"before")
        assert (await anext(following)).data == b"before"
        async with await world.client()[0].open() as other:
            await other.directory.open_gateways(other.internals.deadline(None))
            headers = encode_headers([Label(other.directory.known[COMMANDS_STREAM], 77)])
            await other.append_entry(encode_entry([b"garbage"], 0, headers))
        await log.stream("s").append(b"after")
        assert (await anext(following)).data == b"after"


@simulated
async def test_scan_starts_and_ends_inside_batches_and_expands_few_at_a_time(log, world):
    parts = [(9, 0, [(None, b"%d" % n, (), 0) for n in numbers]) for numbers in ((0, 1), (2, 3))]
    offset = await log.append_entry(entry_of(*parts, codec=Codec.GZIP))
    records = [record async for record in log.scan()]
    assert records == [(Position(offset, 2 + n), b"%d" % n) for n in range(4)]
    for number, (position, _) in enumerate(records):
        assert [record async for record in log.scan(position)] == records[number:]
        assert [record async for record in log.scan(0, position)] == records[:number]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(whole_log, "_BATCH_BYTES", 1)
        assert [len(batch) async for batch in log.scan_batches()] == [2, 2]
    for call in (log.scan, log.scan_batches, log.follow, log.follow_batches):
        with pytest.raises(corfu.UsageError, match="cannot be combined with streams"):
            call(streams=["s"], raw=True)
