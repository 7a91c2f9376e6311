"""A client with many entries in flight keeps their order through faults, and no append fails."""

import asyncio
import itertools
from dataclasses import replace

import pytest

from corfu.client.appends.order import OVERTAKEN
from corfu.errors import AppendError, NotAppendedError
from corfu.fastpath import native
from corfu.messages import Reason
from corfu.storage_units.handlers.context import UnitContext
from corfu.tools.lab.sim.checks.recovery import newest_state
from corfu.tools.lab.sim.machine.disk_worker import DiskLatency
from corfu.tools.lab.sim.machine.network import NetworkSettings, SimNetwork
from tests.sim.cluster import ClusterScenario

pytestmark = pytest.mark.more

STREAMS = ("", "a", "b")
BURST_RECORDS, RECORD_BYTES = 6, 400

NETWORK = NetworkSettings(delay_s_min=0.0005, delay_s_max=0.0015)

each_path = pytest.mark.parametrize("path", ["fast_path", "fallback"])
each_mode = pytest.mark.parametrize("mode", ["default", "ordered"])
each_shape = pytest.mark.parametrize("chains", [1, 2])


class OrderScenario(ClusterScenario):
    """A cluster with chains of three units, and one client whose entries hold a few records."""

    def __init__(self, path, chains, replicas=1):
        if path == "fast_path" and native() is None:
            pytest.skip("needs the fast path")
        super().__init__(
            replicas=replicas, chains=chains, units_per_chain=3, entry_bytes_target=1024,
            native_share=float(path == "fast_path"), latency=DiskLatency(stall_probability=0),
            change_gap_s=0.5, snapshot_slots=1000,
        )  # fmt: skip
        self.calls = []
        """The stream, data and result of each call, in order."""

    async def connect(self, mode):
        self.is_ordered = mode == "ordered"
        self.writer = await self.client(ordered=self.is_ordered)[0].open(timeout=20)
        for name in filter(None, STREAMS):
            await self.writer.stream(name).append(b"first")
        await asyncio.sleep(0.1)
        self.start_offset = await self.writer.tail()
        self.network.settings = NETWORK

    def submit(self, timeout=30.0, *, as_task=False):
        name = STREAMS[len(self.calls) // 2 % len(STREAMS)]
        data = (b"%d" % len(self.calls)).ljust(RECORD_BYTES)
        target = self.writer.stream(name) if name else self.writer
        result = (target.append if as_task else target.submit)(data, timeout=timeout)
        self.calls.append((name, data, future := asyncio.ensure_future(result)))
        return future

    async def submit_bursts(self, count):
        for _ in range(count):
            for _ in range(BURST_RECORDS):
                self.submit()
            await asyncio.sleep(0.002)

    async def fill_pipeline(self):
        """Submit until the first entry is acknowledged, so that others are at every stage."""
        while not (self.calls and self.calls[0][2].done()):
            await self.submit_bursts(1)
        assert self.writer.stats.entries_under_way > 2

    def units_at(self, index):
        """Return the unit at one place of each chain, since the client may use any of them."""
        chains = newest_state(self).active.open_segment.chains
        return [self.units[chain[index] - 1] for chain in chains]

    async def check_calls(self, *excused):
        """Check the results and the order of all calls. Only those in `excused` may fail."""
        await asyncio.wait([result for *_, result in self.calls])
        self.network.settings = NETWORK
        reader = await self.log()
        stored = [(each.data, each.position) async for each in reader.scan(self.start_offset)]
        position_of = dict(stored)
        assert len(position_of) == len(stored)
        for _, data, result in self.calls:
            if result not in excused or not (result.cancelled() or result.exception()):
                assert position_of[data] == result.result()
            elif not result.cancelled() and isinstance(result.exception(), NotAppendedError):
                assert data not in position_of
        for streams in [STREAMS] if self.is_ordered else [(each,) for each in STREAMS]:
            own = (data for name, data, _ in self.calls if name in streams)
            positions = [position_of[data] for data in own if data in position_of]
            assert positions == sorted(positions), streams


@each_path
@each_mode
@each_shape
@pytest.mark.parametrize("victim", ["head", "middle", "tail", "leader"])
@pytest.mark.rule("stored-after-predecessor")
def test_kill_keeps_the_order_and_fails_no_append(path, mode, chains, victim):
    async def run(world):
        await world.connect(mode)
        epoch = newest_state(world).active.epoch
        await world.fill_pipeline()
        if victim == "leader":
            world.leader.kill()
        else:
            for host in world.units_at(("head", "middle", "tail").index(victim)):
                host.kill()
        await world.submit_bursts(2)
        await world.check_calls()
        assert newest_state(world).active.epoch > epoch

    OrderScenario(path, chains, replicas=3 if victim == "leader" else 1).play(run)


@each_path
@each_mode
@each_shape
@pytest.mark.parametrize("loss", [0.02, 0.2])
def test_packet_loss_keeps_the_order_and_fails_no_append(path, mode, chains, loss):
    async def run(world):
        await world.connect(mode)
        world.network.settings = replace(NETWORK, loss=loss, duplicate=0.05)
        await world.submit_bursts(8)
        await world.check_calls()

    OrderScenario(path, chains).play(run)


@each_path
@each_shape
@pytest.mark.parametrize("timeout", [0.0001, 0.004, 0.3])
def test_timeout_during_a_failover_fails_no_other_append(path, chains, timeout):
    """The timeout ends while the record is queued, is in flight, or waits for the new epoch."""

    async def run(world):
        await world.connect("default")
        await world.submit_bursts(2)
        for host in world.units_at(0):
            host.kill()
        hurried = world.submit(timeout)
        await world.submit_bursts(2)
        await world.check_calls(hurried)
        assert isinstance(hurried.exception(), AppendError)

    OrderScenario(path, chains).play(run)


@each_path
@each_mode
@each_shape
@pytest.mark.parametrize("after_s", [0, 0.004, 0.3])
def test_cancellation_during_a_failover_fails_no_other_append(path, mode, chains, after_s):
    async def run(world):
        await world.connect(mode)
        await world.submit_bursts(2)
        for host in world.units_at(0):
            host.kill()
        cancelled = world.submit(as_task=True)
        await asyncio.sleep(0)
        world.loop.call_later(after_s, cancelled.cancel)
        await world.submit_bursts(2)
        await world.check_calls(cancelled)
        assert cancelled.cancelled()

    OrderScenario(path, chains).play(run)


@pytest.mark.rule("row-writes-in-order")
@each_path
@each_shape
def test_writes_of_a_row_keep_their_order_through_loss_and_a_failover(path, chains):
    async def run(world):
        await world.connect("default")
        table = world.writer.table("t")
        world.network.settings = replace(NETWORK, loss=0.02)
        puts = [asyncio.create_task(table.put("k", b"%d" % number)) for number in range(60)]
        hurried = asyncio.create_task(table.put("k", b"hurried", timeout=0.01))
        cancelled = asyncio.create_task(table.put("k", b"cancelled"))
        deletion = asyncio.create_task(table.delete("k"))
        await table.put("other", b"x")
        await puts[20]
        assert not puts[-1].done()
        cancelled.cancel()
        world.leader.kill()
        positions = await asyncio.gather(*puts, deletion)
        assert positions == sorted(positions)
        assert isinstance(hurried.exception(), NotAppendedError)
        values = [each.data async for each in world.writer.stream("t").scan(key="k")]
        assert values == [*(b"%d" % number for number in range(60)), None]
        assert not world.writer.internals.row_order._writes

    OrderScenario(path, chains, replicas=3).play(run)


@each_path
def test_later_appends_pass_those_of_a_chain_that_is_down_and_keep_the_order(path):
    async def run(world):
        await world.connect("default")
        await world.fill_pipeline()
        last = next(result.result() for *_, result in reversed(world.calls) if result.done())
        down = [
            world.units[each.id - 1] for each in newest_state(world).active.chain_of(last.offset)
        ]
        for host in down:
            host.kill()
        await world.submit_bursts(1)
        stalled = [result for *_, result in world.calls if not result.done()]
        await asyncio.sleep(10)
        await world.submit()
        await world.submit_bursts(1)
        for host in down:
            host.start()
        await world.check_calls(*stalled)
        errors = [each.exception() for each in stalled if each.exception()]
        assert {(type(each), str(each)) for each in errors} == {(NotAppendedError, OVERTAKEN)}

    OrderScenario(path, chains=2).play(run)


@pytest.mark.rule("one-chain-at-a-time")
@each_path
def test_producers_that_start_together_use_different_chains(path, monkeypatch):
    delays, inject = itertools.count(0.001, 1e-7), SimNetwork.inject

    def inject_in_order(network, *datagram):
        delay_s = next(delays)
        network.settings = NetworkSettings(delay_s_min=delay_s, delay_s_max=delay_s)
        inject(network, *datagram)

    async def run(world):
        logs = [await world.client()[0].open(timeout=20) for _ in range(3)]
        await asyncio.sleep(1)
        monkeypatch.setattr(SimNetwork, "inject", inject_in_order)
        bursts = [[log.submit(bytes(RECORD_BYTES)) for _ in range(60)] for log in logs]
        chains = [sorted({(await each).offset % 3 for each in burst}) for burst in bursts]
        assert sorted(chains) == [[0], [1], [2]]

    OrderScenario(path, chains=3).play(run)


@pytest.mark.rule("one-chain-at-a-time")
@each_path
def test_heads_know_each_new_window_before_its_unused_offsets_are_filled(path, monkeypatch):
    refusals, refuse = [], UnitContext.refuse

    def counted(self, message, reason, to):
        refusals.append(reason)
        return refuse(self, message, reason, to)

    async def test(scenario):
        await scenario.connect("default")
        window_end = newest_state(scenario).reserved_until
        monkeypatch.setattr(UnitContext, "refuse", counted)
        while await scenario.writer.tail() < 2 * window_end:
            await asyncio.gather(*(scenario.writer.submit(bytes(900)) for _ in range(30)))
        assert Reason.ABOVE_WINDOW not in refusals

    OrderScenario(path, chains=2).play(test)
