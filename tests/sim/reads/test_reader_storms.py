"""Many readers at once, on units whose reads take CPU time."""

import asyncio
from dataclasses import replace

import pytest

from corfu.core.scheduler import Scheduler
from corfu.messages import GetStatus, Read, StatusIs
from corfu.storage_units.handlers.selection import Selector
from corfu.tools.lab.sim.draw import READ_BYTE_S, with_storms
from corfu.tools.lab.sim.seed import simulate
from corfu.tools.lab.sim.world import World
from tests.planted.bug import sim_options
from tests.sim.harness import play
from tests.size import sized
from tests.unit.sequencer.leader.term_harness import client, core, epoch, leader

pytestmark = [pytest.mark.sized, pytest.mark.rule("bulk-work-yields")]


@pytest.mark.more
@pytest.mark.parametrize("native_share", [0.0, 1.0])
@pytest.mark.parametrize("seed", range(sized(1, 3, 30)))
def test_units_keep_reading_their_sockets_during_reader_storms(native_share, seed):
    options = replace(with_storms(sim_options(native_share=native_share)), kinds=("reader_storm",))
    report = simulate(seed, options)
    assert report.problem is None
    if "reader_storm" not in report.faults:
        assert seed, "the first seed must draw a storm"
        pytest.skip("this seed ends before its first fault")


def in_world(steps, seed=1, **options):
    world = World(seed, sim_options(**options))
    play(world, steps(world))


@pytest.mark.more
@pytest.mark.parametrize("seed", range(sized(1, 4, 30)))
def test_readers_that_queue_for_longer_than_their_timeout_are_served_once(monkeypatch, seed):
    selections, select = [], Selector.select
    sent_ids, too_late, enqueue = {}, [], Scheduler._enqueue

    def noting(self, queue, request, now):
        """Note each Read that is sent again with a new id after the first has left the queue."""
        message, id_ = request.message, request.message.request
        if isinstance(message, Read):
            ids = sent_ids.setdefault((id_.client, message.offset), set())
            if ids and id_ not in ids and ids.isdisjoint(queue.clients.get(id_.client, ())):
                too_late.append(id_)
            ids.add(id_)
        return enqueue(self, queue, request, now)

    def counted(self, offsets, *arguments, **options):
        selections.append(offsets)
        return select(self, offsets, *arguments, **options)

    monkeypatch.setattr(Selector, "select", counted)
    monkeypatch.setattr(Scheduler, "_enqueue", noting)

    async def steps(world):
        log, call = await client(world)
        for number in range(100):
            await call(log.append(b"%100d" % number))
        readers = [(await client(world))[0] for _ in range(60)]
        before = epoch(world)

        async def scan(reader):
            return sum([len(batch) async for batch in reader.scan_batches()])

        await scan(log)
        alone, began = len(selections), world.loop.now
        assert await asyncio.gather(*map(scan, readers)) == [100] * 60
        assert world.loop.now - began > 1.0
        # A dozen or two Reads time out before a notice arrives. Each is sent again with a new id,
        # which replaces it in the queue unless the unit has served it in the meantime.
        assert 0 < 60 * alone == len(selections) - alone - len(too_late)
        assert 2 * len(too_late) < sum(len(ids) - 1 for ids in sent_ids.values())
        assert epoch(world) == before

    in_world(steps, seed, read_byte_s=12 * READ_BYTE_S)


def test_replica_serves_a_flood_of_status_requests_over_several_turns():
    async def steps(world):
        replica = core(await leader(world))
        driver = world.open_driver(None)
        requests = [GetStatus(driver.new_request()) for _ in range(50)]
        turns = [[each for one in requests for each in replica.handle(one, driver.address, 0.0)]]
        while replica.has_work:
            turns.append(replica.work(0.0))
        assert max(map(len, turns)) <= 4
        assert [type(each.message) for turn in turns for each in turn] == [StatusIs] * 50

    in_world(steps)
