"""`corfu read` as a group member, and with the labels of the whole log, on a simulated cluster."""

import asyncio
import errno

import pytest

import corfu
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.data.group_reading import GroupRead, GroupReader
from corfu.tools.cli.data.labelled_records import RecordLabeller
from tests.sim.gateways import scenario_test
from tests.sim.kafka_transactions import started
from tests.sim.members import simulated

DATA = [b"%d" % number for number in range(30)]


async def append_data(log):
    stream = log.stream("s")
    await stream.append_many([stream.record(data, key=data) for data in DATA])
    await log.append(b"not in the stream")


async def read_group(log, count=None, before_write=None):
    written = []

    async def write(batch):
        if before_write is not None:
            await before_write()
        written.extend(record.data for record in batch)

    options = GroupRead("g", ("s",), corfu.EARLIEST, count, False, "raise")
    await GroupReader(log, options, write).run()
    return written


@pytest.mark.more
@simulated
async def test_each_read_commits_exactly_what_it_has_printed(log, world):
    await append_data(log)
    reads = [await read_group(log, count) for count in (0, 1, 7, 100, None)]
    assert reads == [[], DATA[:1], DATA[1:8], DATA[8:], []]


@pytest.mark.more
@simulated
async def test_records_that_were_not_written_are_not_committed(log, world):
    async def fail():
        raise OSError(errno.ENOSPC, "No space left on device")

    await append_data(log)
    with pytest.raises(OSError, match="No space"):
        await read_group(log, before_write=fail)
    # A blocked output is no error, however long it lasts.
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(read_group(log, before_write=asyncio.Event().wait), 50)
    assert await read_group(log) == DATA


@pytest.mark.more
@simulated
async def test_read_of_a_group_that_is_stuck_in_another_member_times_out(log, world):
    await append_data(log)
    async with log.group("g", streams=["s"]) as stuck:
        await anext(aiter(stuck))
        with pytest.raises(CommandError, match="group g has stayed at") as failure:
            await read_group(log)
    assert failure.value.status is Status.UNAVAILABLE


async def labelled(log, *bounds):
    batches = RecordLabeller(log, pytest.fail, waits=False).labelled(log.scan_batches(*bounds))
    return [record async for batch in batches for record in batch]


@pytest.mark.more
@scenario_test()
async def test_whole_log_has_the_labels_that_readers_of_its_streams_get(scenario):
    log = await scenario.log()
    stream = log.stream("s")
    await log.append(b"bare")
    mixed = await log.append_many(
        [
            b"first",
            stream.record(None, key=b"k", time=5),
            b"",
            stream.record(b"", headers={"h": b""}),
        ]
    )
    await stream.append_many(DATA * 2)
    producer = await started(scenario)
    for data, commits in ((b"aborted", False), (b"committed", True)):
        await producer.write(0, data)
        await producer.end(commits=commits)
    await asyncio.sleep(1)
    of_streams = {each.position: each async for each in log.scan(streams=await log.streams())}
    wanted = [of_streams.get(each.position, each) async for each in log.scan()]
    assert wanted[-1] == of_streams[wanted[-1].position]
    assert await labelled(log) == wanted
    assert await labelled(log, mixed[1], mixed[3]) == wanted[2:4]
    late = await scenario.log()
    tail = await late.tail()
    assert len([each async for each in late.scan(0, tail)]) == len(wanted)
    scenario.replicas[0].kill()
    with pytest.raises(corfu.UnavailableError):
        await labelled(late, 0, tail)


@pytest.mark.more
@simulated
async def test_follower_names_a_stream_that_is_created_later(log, world):
    batches = RecordLabeller(log, pytest.fail, waits=True).labelled(log.follow_batches(0))
    async with await world.client()[0].open() as other:
        for name in ("s", "later"):
            await other.stream(name).append(b"")
            assert [record.stream for record in await anext(batches)] == [name]
    await batches.aclose()
