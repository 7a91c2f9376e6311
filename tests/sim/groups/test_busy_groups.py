"""Group members at the tail of a busy stream: what they receive, and how often they poll."""

import asyncio

import pytest

from corfu.client.reads.chain_reader import ChainReader
from corfu.client.reads.filtered import _SegmentScan
from corfu.client.reads.poll_pacing import PAUSE_S_MAX, PollPacer
from corfu.formats.labels import SLOTS
from corfu.formats.partial import partial_value
from corfu.messages import Entries
from corfu.tools.lab.sim.machine.disk_worker import DiskLatency
from tests.sim.filtered_reads import run

RECORDS, RECORD_BYTES, PER_ENTRY = 800, 1000, 20


def data_of(key):
    return key.ljust(RECORD_BYTES, b".")


async def share_stream(writer, reader):
    """Append an entry every millisecond, and check what the two members of a group deliver."""
    stream, delivered = writer.stream("s"), []
    await stream.create()
    keys = [b"%d" % number for number in range(RECORDS)]
    async with writer.group("g", streams=["s"]) as one, reader.group("g", streams=["s"]) as two:
        running = asyncio.gather(one.run(delivered.append), two.run(delivered.append))
        await asyncio.sleep(2)
        assert len(one.slots) == len(two.slots) == SLOTS // 2
        for first in range(0, RECORDS, PER_ENTRY):
            for key in keys[first : first + PER_ENTRY]:
                last = stream.submit(data_of(key), key=key)
            await asyncio.sleep(0.001)
        await last
        await asyncio.sleep(0.1)
        one.stop()
        two.stop()
        await running
    assert sorted((each.key, each.data) for each in delivered) == sorted(
        (key, data_of(key)) for key in keys
    )
    return delivered


@pytest.mark.more
def test_members_receive_only_their_own_records():
    async def steps(_world, writer, reader):
        records, ask_parts = set(), reader.endpoint.ask_parts
        codec = reader.internals.backend.codec

        async def measured(to, message, budget_s, gap_s, on_part):
            def measure(part):
                for each in part.entries if isinstance(part, Entries) else ():
                    records.update(
                        partial_value(0, each.entry, codec).records if each.entry else ()
                    )
                return on_part(part)

            await ask_parts(to, message, budget_s, gap_s, measure)

        reader.endpoint.ask_parts = measured
        delivered = await share_stream(writer, reader)
        share = sum(map(bool, records)) / RECORDS
        assert share == pytest.approx(0.5, abs=0.08)
        # The member's client must not serve its other readers from the partial entries.
        scanned = {each.position: each.data async for each in reader.scan(0)}
        assert scanned == {each.position: each.data for each in delivered}

    run(steps, chains=1)


@pytest.mark.more
@pytest.mark.parametrize("is_distant", [False, True])
def test_member_pauses_between_slow_reads_unless_the_network_is_the_cause(monkeypatch, is_distant):
    read, poll, pauses, began = ChainReader.read_filtered, _SegmentScan._poll, [], {}

    async def steps(world, writer, reader):
        async def timed_poll(self, chain):
            began[asyncio.current_task()] = world.loop.now
            await poll(self, chain)

        async def slow_read(self, *args):
            if asyncio.current_task() in began:
                pauses.append(world.loop.now - began[asyncio.current_task()])
            if is_distant or len(pauses) > 6:
                await asyncio.sleep(0.004)
            return await read(self, *args)

        monkeypatch.setattr(_SegmentScan, "_poll", timed_poll)
        monkeypatch.setattr(ChainReader, "read_filtered", slow_read)
        await share_stream(writer, reader)

    # A Read may wait for the unit's fsync, so a slow disk would also cause pauses.
    run(steps, chains=1, latency=DiskLatency(sync_s_max=0.0002, stall_probability=0))
    assert len(pauses) > 6
    assert max(pauses[:6]) == 0
    assert max(pauses) == 0 if is_distant else max(pauses) > 0.008
    assert round(max(pauses), 6) <= PAUSE_S_MAX


@pytest.mark.parametrize(
    ("read_s", "entry_us", "pause_s"),
    [
        (0.0003, 1_000_000, 0),
        (0.0022, 1_000_000, 0.008),
        (5.0, 1_000_000, PAUSE_S_MAX),
        (0.002, 800_000, 0),
        (0.002, 1_200_000, 0),
        (0.002, None, 0),
    ],
)
def test_pause_needs_slow_reads_and_no_backlog(read_s, entry_us, pause_s):
    pacer = PollPacer()
    pacer.record(0.0002, entry_us)
    for _ in range(60):
        pacer.record(read_s, entry_us)
    assert pacer.pause_s(1_000_000) == pytest.approx(pause_s, rel=0.02)


def test_pauses_end_when_the_route_stays_longer():
    pacer = PollPacer()
    for read_s in [0.001] + [0.010] * 1500:
        pacer.record(read_s, 0)
    assert pacer.pause_s(0) == 0
