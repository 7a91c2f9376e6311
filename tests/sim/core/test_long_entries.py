"""Prebuilt entries that are longer than a burst of datagrams."""

from __future__ import annotations

import asyncio
import random

import pytest

from corfu import codec
from corfu.config import LinkSettings
from corfu.errors import AppendError
from corfu.fastpath import native
from corfu.formats.entry import encode_entry, headers_of
from corfu.link.control import is_transfer
from corfu.link.reassembly import Reassembly
from corfu.link.transfer import BodyTransfer
from corfu.messages import KIND_OF, Write
from corfu.storage_units.settings import UnitSettings
from corfu.tools.lab.sim.machine.disk_worker import DiskLatency
from corfu.tools.lab.sim.machine.network import NetworkSettings
from tests.filtering import entry_of
from tests.sim.filtered_reads import run
from tests.size import sized

pytestmark = pytest.mark.sized

LONG = entry_of(1, size=100_000)
FAR = {"delay_s_min": 0.01, "delay_s_max": 0.01}
SMALL_WINDOW = LinkSettings(window_bytes_initial=5000, window_bytes_min=5000, window_bytes_max=5000)
NO_STALLS = DiskLatency(stall_probability=0.0)

needs_fast_path = pytest.mark.skipif(native() is None, reason="needs the compiled path")


async def measure_round_trip(world, log, **network):
    await asyncio.sleep(1)
    world.network.settings = NetworkSettings(**{"delay_s_max": 50e-6, **network})
    for _ in range(2):
        await log.append(b"measures the round trip")


def record_write_fragments(world):
    """Return a list that gets each fragment of a long Write that is sent from now on."""

    def record(datagram):
        frames = codec.decode_untrusted(datagram).frames
        sent.extend(it for it in frames if it.kind == KIND_OF[Write] and is_transfer(it.flags))

    sent = []
    world.network.capture(record, 1)
    return sent


@pytest.mark.parametrize("native_share", [0.0, pytest.param(1.0, marks=needs_fast_path)])
@pytest.mark.parametrize(
    "network", [{}, {"buffer_datagrams_max": 40}, FAR], ids=["near", "small buffers", "far"]
)
def test_long_entries_are_sent_as_transfers_on_every_network(network, native_share):
    async def steps(world, writer, reader):
        await measure_round_trip(world, writer, **network)
        sent, offsets = record_write_fragments(world), []
        for _ in range(3):
            appending = asyncio.create_task(writer.append_entry(LONG))
            await asyncio.sleep(0)
            assert not native_share or writer.internals.backend.appender.fast_path.load.entries
            offsets.append(await appending)
        assert sorted({each.offset for each in sent}) == offsets
        heads = reader.heads(0, offsets[-1] + 1)
        assert [each.offset async for some in heads for each in some if each.headers] == offsets

    run(steps, native_share=native_share, chains=1, latency=NO_STALLS)


@needs_fast_path
@pytest.mark.parametrize("keys", ["off", "on"])
def test_python_handles_no_fragment_despite_new_journal_files_and_refusals(keys, monkeypatch):
    async def steps(world, writer, reader):
        await measure_round_trip(world, writer)
        monkeypatch.delattr(BodyTransfer, "next_frame")
        monkeypatch.delattr(Reassembly, "add")
        offsets = []
        for _ in range(world.options.unit_journal_bytes // len(LONG) + 1):
            offsets.append(await writer.append_entry(LONG))
            await asyncio.sleep(0.2)
        # The head refuses the second entry as busy, and Python repeats it.
        before = writer.stats.entries_slow_path
        offsets += await asyncio.gather(writer.append_entry(LONG), writer.append_entry(LONG))
        assert writer.stats.entries_slow_path > before
        for offset in offsets:
            assert list((await reader.entry_at(offset)).records) == [bytes(100_000)]
        monkeypatch.undo()

    unit = UnitSettings(backlog_bytes_max=len(LONG))
    run(steps, native_share=1.0, chains=1, keys=keys, unit=unit)


@needs_fast_path
def test_transfer_continues_when_its_write_is_handed_over_to_python():
    async def steps(world, writer, _reader):
        await measure_round_trip(world, writer, **FAR)
        sent, fast_path = record_write_fragments(world), writer.internals.backend.appender.fast_path
        appending = asyncio.create_task(writer.append_entry(LONG))
        await asyncio.sleep(0.05)
        assert sent
        assert fast_path.load.entries == 1
        fast_path.client.hand_over_all()
        fast_path._hand_over()
        await asyncio.sleep(0.3)
        assert len(sent) < sent[0].fragments
        assert await appending == sent[0].offset
        assert [each.fragment for each in sent] == list(range(sent[0].fragments))

    run(steps, native_share=1.0, chains=1, link=SMALL_WINDOW, latency=NO_STALLS)


@pytest.mark.parametrize("native_share", [0.0, 1.0])
def test_transfer_ends_when_its_append_has_timed_out(native_share):
    async def steps(world, writer, _reader):
        await measure_round_trip(world, writer, **FAR)
        sent = record_write_fragments(world)
        with pytest.raises(AppendError):
            await writer.append_entry(LONG, timeout=0.05)
        await asyncio.sleep(1)
        assert len(sent) < sent[0].fragments / 2

    run(steps, native_share=native_share, chains=1, link=SMALL_WINDOW, latency=NO_STALLS)


@needs_fast_path
@pytest.mark.parametrize("buffer", [4096, 20])
def test_long_entry_is_read_with_one_request_even_through_a_small_buffer(buffer):
    async def steps(world, log, _reader):
        await measure_round_trip(world, log)
        offset = await log.append_entry(LONG)
        await log.entry_at(offset)
        world.network.settings = NetworkSettings(delay_s_max=50e-6, buffer_datagrams_max=buffer)
        assert list((await log.internals.backend.read_once(offset)).records) == [bytes(100_000)]
        assert bool(world.network.counters.overflowed) == (buffer == 20)

    run(steps, native_share=1.0, chains=1)


@needs_fast_path
def test_single_entry_reads_are_bounded_and_recover_from_loss_and_cancellation():
    async def steps(world, log, _reader):
        await asyncio.sleep(1)
        *_, offset = [await log.append_entry(entry_of(1)) for _ in range(3)]
        expected, values = await log.entry_at(offset), []
        usual, world.network.settings = world.network.settings, NetworkSettings(loss=1.0)
        count = sum(log.begin_entry_read(offset, values.append) for _ in range(100))
        assert count == min(7, 2 * log.settings.ahead_bytes >> 20)
        cancelled, *waiting = [asyncio.create_task(log.entry_at(offset)) for _ in range(20)]
        await asyncio.sleep(0.01)
        world.network.settings = usual
        cancelled.cancel()
        assert await asyncio.gather(*waiting) == [expected] * 19
        assert sum(log.begin_entry_read(offset, values.append) for _ in range(100)) == count
        await asyncio.sleep(0.1)
        assert values == [None] * count + [expected] * count

    run(steps, native_share=1.0, chains=1)


@pytest.mark.parametrize("native_share", [0.0, 1.0])
def test_prebuilt_entry_fails_at_its_deadline_and_leaves_nothing_in_flight(native_share):
    async def steps(world, writer, _reader):
        await writer.append(b"finds the leader")
        world.network.settings = NetworkSettings(loss=1.0)
        began = world.loop.now
        with pytest.raises(AppendError):
            await writer.append_entry(LONG, timeout=0.2)
        assert world.loop.now - began < 0.21
        await asyncio.sleep(0.001)
        assert not writer.appending

    run(steps, native_share=native_share)


@pytest.mark.parametrize("seed", range(sized(1, 6, 60)))
def test_long_entries_are_stored_once_and_intact_on_a_bad_network(seed):
    rng = random.Random(seed)
    headers = headers_of(LONG)
    records = [rng.randbytes(rng.choice((65_400, 65_480, 150_000))) for _ in range(4)]

    async def steps(world, log, _reader):
        await asyncio.sleep(1)
        await log.append(b"finds the leader")
        await log.append(b"measures the way")
        delay_s = rng.choice((50e-6, 200e-6))
        world.network.settings = NetworkSettings(loss=0.01, duplicate=0.01, delay_s_max=delay_s)
        entries = [encode_entry([record], 0, headers) for record in records]
        offsets = await asyncio.gather(*map(log.append_entry, entries))
        values = await asyncio.gather(*map(log.entry_at, offsets))
        assert [value.records[0] for value in values] == records
        heads = log.heads(0, await log.tail())
        found = [each.offset async for some in heads for each in some if each.headers]
        assert found == sorted(offsets)

    run(steps, seed, native_share=0.8, units_per_chain=3)


@pytest.mark.parametrize("native_share", [0.0, pytest.param(1.0, marks=needs_fast_path)])
@pytest.mark.parametrize(
    ("size", "link", "per_entry"),
    [(100_000, LinkSettings(), 2), (60_000, LinkSettings(), 1), (100_000, SMALL_WINDOW, 1)],
    ids=["long", "one burst", "small window"],
)
def test_backlog_of_long_records_shares_entries_within_the_window(
    size, link, per_entry, native_share
):
    async def steps(world, writer, reader):
        await measure_round_trip(world, writer)
        records = [bytes([number]) * size for number in range(6)]
        positions = await asyncio.gather(*map(writer.submit, records))
        assert [each.index for each in positions] == [n % per_entry for n in range(6)]
        assert [each.data async for each in reader.scan(positions[0])] == records

    run(steps, native_share=native_share, link=link, latency=NO_STALLS)


@pytest.mark.parametrize("buffer_bytes", [100_000, 4 << 20])
@pytest.mark.parametrize("native_share", [0.0, 1.0])
def test_long_entries_on_a_slow_link_take_no_tokens_that_they_cannot_use_in_time(
    native_share, buffer_bytes
):
    async def steps(world, writer, _reader):
        writer.endpoint.link.receive_buffers.set_own(buffer_bytes)
        await measure_round_trip(world, writer, receive_s=0)
        network, send, free_at = world.network, world.network._send, 0.0

        def send_slowly(sender, to, datagram):
            nonlocal free_at
            if sender != writer.endpoint.address:
                send(sender, to, datagram)
            elif free_at < world.loop.now + 0.2:
                free_at = max(free_at, world.loop.now) + len(datagram) / 1e6
                world.loop.call_at(free_at, send, sender, to, datagram, context=network.context)

        network._send = send_slowly
        await asyncio.gather(*(writer.append(bytes(10**6), timeout=15) for _ in range(10)))

    sizes = {"datagram_bytes_max": 8900, "unit_journal_bytes": 8 << 20}
    run(steps, native_share=native_share, chains=1, latency=NO_STALLS, **sizes)
