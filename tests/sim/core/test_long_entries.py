"""Prebuilt entries that are longer than a normal burst of datagrams."""

from __future__ import annotations

import asyncio
import random

import pytest

from corfu.errors import AppendError
from corfu.fastpath import native
from corfu.formats.entry import encode_entry, headers_of
from corfu.link.long_bursts import LongBursts
from corfu.link.sender import Sender
from corfu.storage_units.settings import UnitSettings
from corfu.tools.lab.sim.machine.disk_worker import DiskLatency
from corfu.tools.lab.sim.machine.network import NetworkSettings
from tests.filtering import entry_of
from tests.sim.filtered_reads import run
from tests.size import sized

pytestmark = pytest.mark.sized

LONG = entry_of(1, size=100_000)


@pytest.mark.rule("long-burst-first")
@pytest.mark.skipif(native() is None, reason="needs the compiled path")
@pytest.mark.parametrize(
    ("network", "bursts"),
    [
        ({}, 4),
        ({"buffer_datagrams_max": 40}, 1),
        ({"delay_s_min": 0.01, "delay_s_max": 0.01}, 0),
    ],
    ids=["near", "small buffers", "far"],
)
def test_long_entries_are_sent_in_bursts_only_while_those_get_through(network, bursts):
    async def steps(world, writer, reader):
        await asyncio.sleep(1)
        world.network.settings = NetworkSettings(**{"delay_s_max": 50e-6, **network})
        for _ in range(2):
            await writer.append(b"measures the way")
        offsets, compiled = [], 0
        for _ in range(4):
            appending = asyncio.create_task(writer.append_entry(LONG))
            await asyncio.sleep(0)
            compiled += writer.internals.backend.appender.fast_path.load.entries
            offsets.append(await appending)
        assert compiled == bursts
        heads = reader.heads(0, offsets[-1] + 1)
        assert [each.offset async for some in heads for each in some if each.headers] == offsets

    # After a disk stall, a burst would count as lost.
    run(steps, native_share=1.0, chains=1, latency=DiskLatency(stall_probability=0.0))


@pytest.mark.rule("long-burst-first")
@pytest.mark.skipif(native() is None, reason="needs the compiled path")
def test_new_journal_files_and_refusals_do_not_turn_long_bursts_into_transfers(monkeypatch):
    async def steps(world, writer, _reader):
        await asyncio.sleep(1)
        world.network.settings = NetworkSettings(delay_s_max=50e-6)
        for _ in range(2):
            await writer.append(b"measures the round trip")
        transfers, begin = [], Sender._begin_transfer
        monkeypatch.setattr(
            Sender, "_begin_transfer", lambda *args: transfers.append(args[1]) or begin(*args)
        )
        for _ in range(world.options.unit_journal_bytes // len(LONG) + 1):
            await writer.append_entry(LONG)
            await asyncio.sleep(0.2)
        assert transfers == []
        # The head refuses the second entry as busy, and it is sent again as a transfer.
        await asyncio.gather(writer.append_entry(LONG), writer.append_entry(LONG))
        assert transfers
        await asyncio.sleep(1)
        transfers.clear()
        await writer.append_entry(LONG)
        assert transfers == []

    run(steps, native_share=1.0, chains=1, unit=UnitSettings(backlog_bytes_max=len(LONG)))


@pytest.mark.rule("long-burst-first")
@pytest.mark.skipif(native() is None, reason="needs the compiled path")
@pytest.mark.parametrize("buffer", [4096, 20])
def test_long_entries_are_read_in_bursts_only_while_those_get_through(buffer, monkeypatch):
    failures, failed = [], LongBursts.failed

    async def steps(world, log, _reader):
        await asyncio.sleep(1)
        offsets = [await log.append_entry(entry) for entry in (entry_of(), entry_of(), LONG, LONG)]
        assert list((await log.entry_at(offsets[0])).records) == [bytes(1)]
        world.network.settings = NetworkSettings(delay_s_max=50e-6, buffer_datagrams_max=buffer)
        monkeypatch.setattr(LongBursts, "failed", lambda own: failures.append(failed(own)))
        before = log.endpoint.counters().frames_out
        for offset in offsets[2:]:
            assert list((await log.entry_at(offset)).records) == [bytes(100_000)]
        counted = log.endpoint.counters()
        is_transferred = counted.frames_out - before > 10
        assert (is_transferred, len(failures)) == ((True, 1) if buffer == 20 else (False, 0))

    run(steps, native_share=1.0, chains=1)


@pytest.mark.skipif(native() is None, reason="needs the compiled path")
def test_burst_reads_are_bounded_and_recover_from_loss_and_cancellation():
    async def steps(world, log, _reader):
        await asyncio.sleep(1)
        *_, offset = [await log.append_entry(entry_of(1)) for _ in range(3)]
        expected, values = await log.entry_at(offset), []
        usual, world.network.settings = world.network.settings, NetworkSettings(loss=1.0)
        count = sum(log.begin_entry_read(offset, values.append) for _ in range(100))
        assert count == 2 * log.settings.ahead_bytes >> 20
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


@pytest.mark.rule("long-burst-first")
@pytest.mark.parametrize(
    ("long_bursts", "network", "transfers"),
    [
        (True, {}, 0),
        (True, {"buffer_datagrams_max": 40}, 3),
        (True, {"delay_s_min": 0.01, "delay_s_max": 0.01}, 3),
        (False, {}, 3),
    ],
    ids=["near", "small buffers", "far", "not a gateway"],
)
def test_python_path_of_a_gateway_sends_long_bursts_too(long_bursts, network, transfers):
    async def steps(world, _writer, reader):
        await asyncio.sleep(1)
        world.network.settings = NetworkSettings(**{"delay_s_max": 50e-6, **network})
        log, driver = world.open_client(ordered=False, long_bursts=long_bursts)
        sender, begun = driver.link._sender, set()
        begin = sender._begin_transfer
        sender._begin_transfer = lambda key, *more: begun.add(key) or begin(key, *more)
        async with await log.open():
            await log.append(b"measures the round trip")
            await asyncio.sleep(1)
            offsets = [await log.append_entry(LONG) for _ in range(3)]
            assert len(begun) == transfers
            assert not any(peer.in_flight for peer in sender._peers.values())
        heads = reader.heads(0, offsets[-1] + 1)
        assert [each.offset async for some in heads for each in some if each.headers] == offsets

    run(steps, native_share=0.0, chains=1)
