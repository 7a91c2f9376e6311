"""One owner per key in a native group, and the switch of its slot mapping; simulated cluster."""

import asyncio
import random
from collections import defaultdict
from contextlib import contextmanager, suppress

import pytest

from corfu.admin.errors import AdminError
from corfu.admin.group_client import GroupClient
from corfu.formats.labels import slot_of
from corfu.messages import KeyHash, SlotMapping
from corfu.sequencer.handlers.group_sessions import GroupSessions
from corfu.tools.cli.streams.group import _skipped
from corfu.types import Position
from tests.sim.members import join, produce, shape, simulated
from tests.unit.corfu.batching import entry_of


@contextmanager
def stored_slots():
    """Keep the groups from switching to slots by key, as in a cluster without gateways."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(GroupSessions, "is_switch_due", lambda self, has_gateways: False)
        yield


async def produce_batches(log, numbers, keys, rng):
    """Append each number as a Kafka batch, to a random partition."""
    for n in numbers:
        record = b"%d" % (n % keys), b"%d" % n, (), 0
        await log.append_entry(
            entry_of((log.directory.known["s"], 256 * rng.randrange(4), [record]))
        )


class Workers:
    """Starts members that record what they process."""

    def __init__(self, log, streams=("s",)):
        self.log, self.streams, self.rng = log, streams, random.Random(1)
        self.seen, self.owners, self.tasks = [], defaultdict(set), {}

    async def start(self):
        async def handle(record):
            assert record.slot in member.slots
            await asyncio.sleep(self.rng.expovariate(20))
            self.seen.append(int(record.data))
            self.owners[record.key].add(member)

        member = await self.log.group("g", streams=self.streams).__aenter__()
        self.tasks[member] = asyncio.create_task(member.run(handle, parallel=4))
        return member

    async def stop(self, *members):
        for member in members or list(self.tasks):
            member.stop()
            await self.tasks.pop(member)
            await member.__aexit__(None, None, None)

    async def reach(self, count):
        while len(self.seen) < count:  # noqa: ASYNC110
            await asyncio.sleep(0.02)

    def is_ordered(self, numbers, keys):
        return all(
            [n for n in self.seen if n % keys == key and n in numbers]
            == [n for n in numbers if n % keys == key]
            for key in range(keys)
        )


@pytest.mark.more
@simulated
async def test_key_has_one_owner_across_partition_counts_streams_and_writers(log, world):
    await shape(log, 2)
    await shape(log, 3, KeyHash.CRC32, "t")
    workers = Workers(log, ("s", "t"))
    members = [await workers.start() for _ in range(3)]
    await asyncio.sleep(0.5)
    await produce(log, range(20), keys=10)
    await shape(log, 4)
    await produce(log, range(20, 40), keys=10)
    await log.append_many(
        [log.stream("t").record(b"%d" % n, key=b"%d" % (n % 10)) for n in range(40, 60)]
    )
    await produce_batches(log, range(60, 80), 10, workers.rng)
    await workers.reach(80)
    assert workers.is_ordered(range(80), 10)
    for key, (owner,) in workers.owners.items():
        assert slot_of(key) in owner.slots
    assert set().union(*workers.owners.values()) == set(members)
    await workers.stop()
    assert all([r.slot == slot_of(r.key) async for r in log.scan(streams=["s", "t"])])


@simulated
async def test_keyless_records_of_small_topics_spread_but_keep_one_slot_per_partition(log, world):
    names = [f"t{n}" for n in range(8)]
    for name in names * 2:
        await log.stream(name).create()
        await log.append_entry(entry_of((log.directory.known[name], 0, [(None, b"", (), 0)])))
    slots = {(record.stream, record.slot) async for record in log.scan(streams=names)}
    assert len(slots) == len(names)
    assert {slot // 256 for _, slot in slots} == {0, 1, 2, 3}


@pytest.mark.rule("switch-at-equal-cursors")
@pytest.mark.more
@simulated
async def test_switch_with_a_backlog_skips_and_repeats_nothing(log, world):
    await shape(log, 4)
    workers, groups = Workers(log), GroupClient(log)
    await produce(log, range(200), keys=10)
    await produce_batches(log, range(200, 230), 10, workers.rng)
    with stored_slots():
        await workers.start()
        await workers.reach(20)
        await workers.start()
        await workers.reach(40)
        assert await groups.mapping("g") is SlotMapping.STORED
        # A scan beside a member shows the slots of that member's group.
        assert {r.slot async for r in log.stream("s").scan()} == {0, 256, 512, 768}
    await workers.reach(230)
    await asyncio.sleep(1)
    assert await groups.mapping("g") is SlotMapping.KEY

    await produce_batches(log, range(230, 330), 10, workers.rng)
    await workers.reach(330)
    await workers.stop()
    assert sorted(workers.seen) == list(range(330))
    assert workers.is_ordered(range(200), 10)


@pytest.mark.more
@pytest.mark.rule("one-owner-below-barrier")
@simulated
async def test_backlog_under_stored_slots_has_one_owner_and_keeps_key_order(log, world):
    await shape(log, 4)
    workers = Workers(log)
    await produce_batches(log, range(60), 3, workers.rng)
    with stored_slots(), suppress(TimeoutError):
        async with asyncio.timeout(0.5), join(log) as member:
            backlog = [int(each.data) async for each in log.stream("s").scan() if each.slot]
            # Only the first of the four stored slots makes progress.
            await member.run(lambda record: asyncio.sleep(record.slot), parallel=4)
    members = [await workers.start() for _ in range(3)]
    await workers.reach(len(backlog) - 10)
    assert set().union(*workers.owners.values()) == {members[0]}
    await produce_batches(log, range(60, 90), 3, workers.rng)
    await workers.reach(len(backlog) + 30)
    assert all(member.slots for member in members)
    await workers.stop()
    assert workers.is_ordered([*backlog, *range(60, 90)], 3)


@pytest.mark.more
@simulated
async def test_running_group_switches_when_the_first_gateway_starts(log, world):
    workers = Workers(log)
    await produce(log, range(100), keys=10)
    await workers.start()
    await workers.start()
    await workers.reach(20)
    await log.directory.open_gateways(log.internals.deadline(None))
    await asyncio.sleep(0.5)
    await produce_batches(log, range(100, 140), 10, workers.rng)
    await workers.reach(140)
    await workers.stop()
    assert workers.is_ordered(range(140), 10)


@pytest.mark.more
@simulated
async def test_group_maps_by_key_while_a_replica_is_down(log, world):
    await shape(log, 4)
    follower = next(host for host in world.replicas if host not in world.leaders())
    follower.kill()
    workers = Workers(log)
    await produce(log, range(10), keys=10)
    await workers.start()
    await workers.reach(10)
    assert await GroupClient(log).mapping("g") is SlotMapping.KEY
    await workers.stop()


@pytest.mark.more
@simulated
async def test_skip_uses_the_slot_of_the_key_and_an_older_tool_is_refused(log, world):
    await shape(log, 1)
    async with join(log) as member:
        assert len(member.slots) == 1024
    positions, groups = await produce(log, range(3), keys=3), GroupClient(log)
    info, after = await groups.one("g"), Position(positions[1].offset, 2)
    mapping = await groups.mapping("g")
    assert await _skipped(log, info, positions[1], mapping) == (slot_of(b"1"), 1)
    with pytest.raises(AdminError, match="upgrade the corfu command"):
        await groups.reset(info, after, 0)
    await groups.reset(info, after, slot_of(b"1"), mapping)
    workers = Workers(log)
    await workers.start()
    await asyncio.sleep(1)
    await workers.stop()
    assert sorted(workers.seen) == [0, 2]
