"""A rebuild costs what the log holds, in steps that are bounded by bytes."""

import asyncio

import pytest

from corfu.core.effects import Send
from corfu.errors import TrimmedError
from corfu.journal.format import journal_name
from corfu.messages import GetStatus, Reason, Refused
from corfu.sequencer.leader import chain_listing, rebuild, repair
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state import machine
from corfu.sequencer.units.planner import rebuilds
from corfu.storage_units.handlers.loads import RecordLoader
from corfu.storage_units.repair.rebuild import RebuildHandler
from corfu.storage_units.repair.resolve import ResolveHandler
from corfu.storage_units.storage.index import cell_location
from corfu.tools.lab.sim.first_offset import start_log_at
from corfu.tools.lab.sim.options import RELIABLE_NETWORK
from corfu.types import State
from tests.sim.cluster import ClusterScenario
from tests.unit.sequencer.leader.repair_harness import mark_damaged, store
from tests.unit.sequencer.leader.term_harness import until

pytestmark = pytest.mark.more

FIRST = 1 << 41
COUNT = 24
SIZE = 8000


class AgedCluster(ClusterScenario):
    """A cluster that has trimmed all offsets below `FIRST`, and whose units cache no entries."""

    def __init__(self, **options):
        defaults = {
            "replicas": 1,
            "units_per_chain": 2,
            "spares": 1,
            "network": RELIABLE_NETWORK,
            "unit_cache_bytes": 0,
            "unit_journal_bytes": 1 << 20,
            "sequencer": SequencerSettings(rebuild_bytes_s=0),
            "change_gap_s": 0.2,
        }
        super().__init__(**defaults | options)
        start_log_at(self, FIRST)

    @property
    def state(self):
        return self.leader.process.core.state

    async def fill(self):
        log = await self.log()
        for _ in range(COUNT):
            await log.append(self.rng.randbytes(SIZE))
        await until(lambda: store(self.units[0]).unit_state.closed_until >= FIRST + COUNT)
        return log

    async def replace_tail(self):
        self.units[-2].kill()
        await until(lambda: len(self.units) in self.state.active.segment_of(FIRST).chains[0], 30)
        assert has_all_entries(self.units[-1])


def has_all_entries(host):
    return all(store(host).state(FIRST + number) is State.DATA for number in range(COUNT))


def record_calls(monkeypatch, owner, name):
    """Return a list that receives the arguments of each call of a function."""
    calls = []
    real = getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *args: calls.append(args) or real(*args))
    return calls


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    monkeypatch.setattr(chain_listing, "_BATCH_BYTES_MAX", 2.5 * SIZE)


@pytest.mark.rule("trimmed-costs-nothing")
def test_rebuild_skips_trimmed_offsets_and_reads_each_entry_once(monkeypatch):
    monkeypatch.setattr(rebuild, "_RECORD_BYTES", 10 * SIZE)
    records = record_calls(monkeypatch, machine, "_record_rebuilt")
    fetches = record_calls(monkeypatch, RecordLoader, "fetched")

    async def steps(world):
        await world.fill()
        await world.replace_tail()

    AgedCluster().play(steps)
    assert [command.start for _, command in records] == [0, FIRST, FIRST + 10, FIRST + 20]
    assert 1 <= sum(len(data) for _, _, data, _ in fetches) / (COUNT * SIZE) < 1.2


@pytest.mark.rule("rebuilt-in-order")
def test_progress_stops_at_a_failed_batch_although_later_ones_finish(monkeypatch):
    real = RebuildHandler.rebuild
    refused = {FIRST + 10}

    def refusing(handler, message, sender, now):
        if refused.isdisjoint(item.offset for item in message.items):
            return real(handler, message, sender, now)
        return [Send(sender, Refused(message.request, message.epoch, 0, Reason.NO_SPACE))]

    async def steps(world):
        await world.fill()
        replacing = asyncio.ensure_future(world.replace_tail())
        await until(lambda: store(world.units[-1]).state(FIRST + 12) is State.DATA, 30)
        await asyncio.sleep(1)
        driver = world.open_driver(None, None)
        driver.link.cluster = world.cluster
        status = await driver.ask(world.leader.address, GetStatus(driver.new_request()), 1)
        assert [(each.start, each.reached) for each in status.rebuilds] == [(FIRST, FIRST + 10)]
        refused.clear()
        await replacing

    monkeypatch.setattr(RebuildHandler, "rebuild", refusing)
    AgedCluster().play(steps)


def test_rebuild_completes_although_each_source_has_unnoticed_damage():
    async def steps(world):
        await world.fill()
        for number in range(6):
            host = world.units[number % 2]
            at = cell_location(store(host).index.get(FIRST + 3 * number))
            host.disk.flip(journal_name(at.serial), at.position + 1000, 1)
        await world.replace_tail()

    AgedCluster(units_per_chain=3).play(steps)


@pytest.mark.rule("repair-bounded-by-bytes")
def test_doubt_is_resolved_in_batches_that_are_bounded_by_bytes(monkeypatch):
    monkeypatch.setattr(repair, "_ITEM_BYTES_MAX", 3 * SIZE)
    resolves = record_calls(monkeypatch, ResolveHandler, "resolve")

    async def steps(world):
        await world.fill()
        for offset in range(FIRST, FIRST + COUNT):
            mark_damaged(world.units[0], offset)
        await until(lambda: has_all_entries(world.units[0]), 30)

    AgedCluster().play(steps)
    assert max(len(message.items) for _, message, _, _ in resolves) == 3


@pytest.mark.rule("trimmed-segments-merge")
def test_trimmed_segments_merge_across_changes_in_the_number_of_chains():
    def shapes(world):
        return [[*map(len, segment.chains)] for segment in world.state.active.segments]

    async def steps(world):
        log = await world.fill()
        for host in world.units[1], world.units[2]:
            host.kill()
            await until(lambda: shapes(world)[-1] == [2], 60)
            await log.append(b"on one chain")
            host.start()
            await until(lambda: shapes(world)[-1] == [2, 2] and not rebuilds(world.state), 60)
            kept = await log.append(b"on two chains")
        assert len(shapes(world)) >= 5
        await log.trim(kept.offset)
        await asyncio.sleep(10)
        assert shapes(world) == [[2, 2]]
        assert len(world.state.active.units) == 4
        reader = await world.log()
        assert (await reader.read(kept)).data == b"on two chains"
        with pytest.raises(TrimmedError):
            await reader.read(kept._replace(offset=FIRST))

    AgedCluster(chains=2, spares=0).play(steps)
