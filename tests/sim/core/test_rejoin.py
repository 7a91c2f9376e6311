"""Units that return after a failure: what they keep, copy and serve, also when others are lost."""

import asyncio
from types import SimpleNamespace

import pytest

from corfu.admin.goal_client import set_goal
from corfu.cluster.goals import Goal, GoalKind
from corfu.journal.format import journal_name
from corfu.messages import GetRetained
from corfu.sequencer.leader import return_grace
from corfu.sequencer.leader.rebuild import Rebuilder
from corfu.sequencer.leader.trim import OffsetCloser
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state import model
from corfu.storage_units.repair.rebuild import RebuildHandler
from corfu.storage_units.storage.identity import read_identity
from corfu.storage_units.storage.incarnations import INCARNATIONS_NAME
from corfu.storage_units.storage.index import SERIAL_AT, entry_digest
from corfu.storage_units.storage.offline import OfflineStore
from corfu.storage_units.storage.recovery import Replayer
from corfu.tools.lab.sim.checks.recovery import newest_state
from corfu.tools.lab.sim.machine.network import PathFault
from corfu.tools.lab.sim.operators.disasters import RecoveryOperator
from corfu.tools.lab.sim.operators.operator import Operator
from corfu.tools.recovery.servers import RecoveryError
from corfu.tools.recovery.unit_folders import UnitFolders
from corfu.types import SyncMode
from tests.sim.unit_outages import OLD_BYTES, OLD_RECORDS, scenario

pytestmark = pytest.mark.more

ALL_OLD = set(range(OLD_RECORDS))


@pytest.fixture
def verified(monkeypatch):
    """The offsets of old records that any rebuild has listed."""
    offsets, rebuild = set(), RebuildHandler.rebuild

    def record(handler, message, *rest, **options):
        offsets.update(ALL_OLD.intersection(item.offset for item in message.items))
        return rebuild(handler, message, *rest, **options)

    monkeypatch.setattr(RebuildHandler, "rebuild", record)
    return offsets


@pytest.fixture
def copying(monkeypatch):
    """An event without which no rebuild copies anything."""
    allowed, run = asyncio.Event(), Rebuilder.run

    async def run_later(rebuilder):
        await allowed.wait()
        await run(rebuilder)

    monkeypatch.setattr(Rebuilder, "run", run_later)
    return allowed


async def drop(world, id_):
    """Kill a unit once all records are closed, and wait until the open chain lacks it."""
    await world.until(lambda: newest_state(world).closed_until > max(world.records).offset)
    world.units[id_ - 1].kill()
    await world.until(lambda: id_ not in world.chains[-1])
    return world.units[id_ - 1]


async def bring_back(world, id_):
    world.units[id_ - 1].start()
    await world.until(lambda: id_ in world.chains[-1])


async def abandon(world, *ids, **options):
    goal = Goal(bytes(16), GoalKind.ABANDON_CHAIN, ids)
    return await set_goal(world.operator, goal, 10, **options)


async def lose_first_two(world):
    await asyncio.sleep(0.5)
    world.units[0].kill()
    world.units[1].kill()
    await asyncio.sleep(3)


@pytest.mark.rule("retained-below-closed")
@pytest.mark.parametrize("fault", ["power cut", "freeze", "partition"])
@scenario(spares=0, change_gap_s=10.0)
async def test_leaders_machine_that_returns_copies_only_what_it_missed(world, verified, fault):
    await asyncio.sleep(1)
    number = world.replicas.index(world.leader) + 1
    if fault == "partition":
        world.network.path_faults.append(PathFault(world.machine_addresses(number)))
    for host in world.machine(number) if fault != "partition" else ():
        host.pause() if fault == "freeze" else host.cut_power()
    await asyncio.sleep(10)
    await world.append()
    world.network.heal()
    for host in world.machine(number) if fault != "partition" else ():
        host.resume() if fault == "freeze" else host.start()
    await world.recovered(6)
    assert not verified


@scenario(spares=0)
async def test_returning_unit_whose_first_probe_is_lost_is_probed_again_soon(world):
    host = await drop(world, 3)
    prober = world.leader.process.core._registration_prober
    outbox = prober._out
    prober._out = SimpleNamespace(send=lambda *_, **__: None)
    host.start()
    await world.until(lambda: prober._pending)
    prober._out = outbox
    await world.until(lambda: newest_state(world).registered, 1)


@scenario(spares=0, unit_journal_bytes=64 << 10)
async def test_new_incarnations_keep_the_index_files(world, monkeypatch):
    replayed, record = set(), Replayer._replay_data
    monkeypatch.setattr(
        Replayer, "_replay_data", lambda own, at, *rest: (replayed.add(at), record(own, at, *rest))
    )
    for _ in range(2):
        (await drop(world, 1)).start()
        await world.recovered()
    assert min(replayed) > OLD_RECORDS // 2


@pytest.mark.rule("retained-below-closed")
@scenario(spares=0, unit_journal_bytes=64 << 10)
async def test_indexed_entry_that_the_chain_never_got_is_discarded(world):
    head = world.units[0]
    world.network.path_faults.append(PathFault([head.address]))
    store = head.process.core.store
    for offset in range(OLD_RECORDS, OLD_RECORDS + 30):
        entry = bytes(5000)
        store.put_data(offset, world.layout.epoch, b"e" * 16, entry_digest(entry), entry)
        await asyncio.sleep(0.2)
    assert store.index.get(OLD_RECORDS) >> SERIAL_AT in store.files.indexed
    world.network.heal()
    await world.until(lambda: head.running and head.process.core.store is not store)
    assert head.process.core.store.local_tail <= OLD_RECORDS
    await world.recovered()


@pytest.mark.rule("rebuild-awaits-return")
@pytest.mark.parametrize("returns", [True, False])
@scenario(sequencer=SequencerSettings(return_grace_s=6))
async def test_spare_waits_for_the_failed_unit_and_gives_way_to_it(world, monkeypatch, returns):
    monkeypatch.setattr(return_grace, "_UNDELAYED_BYTES", 0)
    host = await drop(world, 2)
    await world.append()
    await asyncio.sleep(3)
    assert (world.chains, world.copied) == ([(1, 3), (1, 3, 4)], 0)
    if returns:
        host.start()
    await world.until(lambda: world.chains == [(1, 3, 2 if returns else 4)], 6)
    assert (world.copied < 0.05 * OLD_BYTES) == returns
    await world.check_records()


@scenario(spares=0, chains=2)
async def test_units_of_two_chains_return_to_their_own(world, verified):
    await asyncio.sleep(1)
    for id_ in (1, 4):
        world.units[id_ - 1].kill()
    await world.until(lambda: len(world.layout.units) == 4)
    await world.writer.trim(5, timeout=5)
    world.records = {at: data for at, data in world.records.items() if at.offset >= 5}
    for id_ in (4, 1):
        world.units[id_ - 1].start()
        await asyncio.sleep(3)
    await world.recovered()
    assert (world.layout.open_segment.chains, verified) == (((2, 3, 1), (5, 6, 4)), set())


@scenario(spares=0)
async def test_copy_survives_outages_and_elections_during_the_catch_up(world, verified, copying):
    for _ in range(2):
        await drop(world, 3)
        await world.append()
        await bring_back(world, 3)
        (leader := world.leader).kill()
        await world.append()
        leader.start()
    copying.set()
    await world.recovered()
    assert not verified


@pytest.mark.rule("last-copy-serves")
@scenario(spares=0)
async def test_outages_in_turn_leave_the_records_readable(world, verified, copying):
    await drop(world, 3)
    await bring_back(world, 3)
    await world.append()
    await drop(world, 2)
    world.wipe(world.units[1])
    await bring_back(world, 2)
    await drop(world, 1)
    reader = await world.log()
    assert len([each async for each in reader.scan(0, OLD_RECORDS)]) == OLD_RECORDS
    assert not verified
    copying.set()
    world.units[0].start()
    await world.recovered()


@pytest.mark.rule("retained-by-this-folder")
@pytest.mark.parametrize("change", ["old copy", "wiped", "damaged list", "older release"])
@scenario(spares=0)
async def test_folder_without_proof_is_verified(world, verified, change):
    host = world.units[2]
    copy = host.disk.copy()
    (leader := world.leader).kill()
    await world.append()
    leader.start()
    await drop(world, 3)
    if change == "old copy":
        host.disk.restore(copy)
    elif change == "wiped":
        world.wipe(host)
    else:
        host.start()
        await world.until(lambda: host.running and host.process.identity.earlier)
        await world.until(lambda: read_identity(host.disk).earlier)
        host.kill()
    if change == "damaged list":
        host.disk.flip(INCARNATIONS_NAME, 30, 0)
    host.start()
    if change == "older release":
        del host.process.core._handlers[GetRetained]
    await world.recovered()
    assert verified == ALL_OLD


@pytest.mark.rule("retained-by-this-folder")
@scenario(spares=0, unit_journal_bytes=64 << 10)
async def test_missing_journal_file_is_all_that_is_copied(world, verified):
    index = world.units[2].process.core.store.index
    serial = index.get(20) >> SERIAL_AT
    missing = {offset for offset in ALL_OLD if index.get(offset) >> SERIAL_AT == serial}
    host = await drop(world, 3)
    host.disk.remove(journal_name(serial))
    host.start()
    await world.recovered()
    assert verified == missing != ALL_OLD


@pytest.mark.rule("power-loss-retains-nothing")
@scenario(spares=0, sync=SyncMode.OS)
async def test_unsynced_folder_counts_after_a_kill_but_not_after_a_power_cut(world, verified):
    (await drop(world, 3)).start()
    await world.recovered()
    assert not verified
    host = await drop(world, 3)
    for name in host.disk.names():
        host.disk.sync(name)
    host.disk.sync_folder()
    host.cut_power()
    host.start()
    await world.recovered()
    assert verified == ALL_OLD


@pytest.mark.rule("last-copy-serves")
@pytest.mark.parametrize("third", ["stopped", "still stopped", "killed"])
@scenario(spares=0)
async def test_abandonment_keeps_what_the_third_unit_has(world, third):
    host, kept = world.units[2], dict(world.records)
    await (drop(world, 3) if third == "killed" else host.stop())
    await world.append()
    await lose_first_two(world)
    if third == "killed":
        assert "unit 3 does not answer" in str((await abandon(world, 1, 2, dry_run=True)).steps)
    if third != "still stopped":
        host.start()
        await asyncio.sleep(3)
    assert "unit 3 serves its copy" in (await abandon(world, 1, 2)).steps[0]
    (leader := world.leader).kill()
    await world.until(lambda: world.layout.segments[0].chains == ((3,),))
    leader.start()
    if third == "still stopped":
        host.start()
    reader = await world.log()
    end = max(world.records).offset + 1
    assert {each.position: each.data async for each in reader.scan(0, end, on_lost="skip")} == kept


async def drop_before_closing(world, id_):
    """Kill a unit right after some appends, and wait until it is dropped."""
    for _ in range(10):
        await world.append()
    world.units[id_ - 1].kill()
    assert newest_state(world).closed_until <= OLD_RECORDS
    await world.until(lambda: id_ not in world.chains[-1])


async def return_after_the_others_fail(world, id_):
    await asyncio.sleep(1)
    for other in (others := sorted({1, 2, 3} - {id_})):
        world.units[other - 1].kill()
    await asyncio.sleep(3)
    world.units[id_ - 1].start()
    await asyncio.sleep(5)
    return others


@pytest.mark.rule("bound-covers-held", "abandoned-by-name")
@pytest.mark.parametrize("id_", [1, 2, 3])
@scenario(spares=0, chains=2, replicas=1)
async def test_abandonment_keeps_the_last_entries_of_a_dropped_unit(world, id_):
    await drop_before_closing(world, id_)
    reply = await abandon(world, *await return_after_the_others_fail(world, id_))
    end = max(world.records).offset + 1
    # Only a head needs no confirmation, and the others had not journalled their last one.
    lost = end if id_ == 1 else end - 2
    note = f"unit {id_} may have stored some of these entries, from offset {lost} on"
    assert note in str(reply.steps)
    await world.until(lambda: () in world.chains)
    found = (await world.log()).scan(0, end, on_lost="skip")
    kept = {at: data for at, data in world.records.items() if at.offset != lost}
    assert {each.position: each.data async for each in found} == kept


@pytest.mark.rule("retained-below-closed", "abandoned-by-name")
@scenario(spares=0, chains=2, replicas=1)
async def test_chain_that_fails_before_it_closes_up_to_a_bound_is_not_abandoned(world, monkeypatch):
    await world.until(lambda: newest_state(world).closed_until == OLD_RECORDS)
    monkeypatch.setattr(OffsetCloser, "_close", lambda *_: asyncio.sleep(1))
    await drop_before_closing(world, 1)
    reply = await abandon(world, *await return_after_the_others_fail(world, 1))
    assert f"unit 1 stores entries from offset {OLD_RECORDS} on" in reply.reason
    assert len([each async for each in (await world.log()).scan(0, OLD_RECORDS)]) == OLD_RECORDS
    folders, settings = [], world._unit_settings()
    for host in world.units[0], *world.units[3:]:
        host.kill()
        identity = read_identity(host.disk)
        folders.append(OfflineStore(host.disk, identity, settings, None, has_lost_power=False))
    salvage = UnitFolders(folders)
    assert all(salvage.entry_at(position.offset) for position in world.records)


@pytest.mark.rule("bound-covers-held")
@pytest.mark.parametrize("holders", [1, 2])
@scenario(spares=0, replicas=1)
async def test_bound_ends_at_the_first_entry_that_a_survivor_lacks(world, holders):
    await world.append()
    hole = OLD_RECORDS + 1
    for offset, hosts in ((hole, world.units[:holders]), (hole + 1, world.units)):
        for host in hosts:
            store = host.process.core.store
            store.put_data(offset, world.layout.epoch, b"e" * 16, entry_digest(b"e"), b"e")
    world.units[0].kill()
    await world.until(lambda: newest_state(world).left)
    assert newest_state(world).left[0].bound == hole


@pytest.mark.rule("last-copy-serves", "retained-by-this-folder")
@pytest.mark.parametrize("is_old_copy", [False, True])
@scenario(spares=0, replicas=1)
async def test_last_copy_outlasts_the_history_of_layouts(world, monkeypatch, is_old_copy):
    async def change_epoch():
        world.replicas[0].kill()
        world.replicas[0].start()
        await world.append()

    monkeypatch.setattr(model, "HISTORY_MAX", 2)
    copy = world.units[2].disk.copy()
    await change_epoch()
    host, kept = await drop(world, 3), dict(world.records)
    for _ in range(4):
        await change_epoch()
    assert all(len(each.units) == 2 for each in newest_state(world).history)
    await lose_first_two(world)
    assert "unit 3 does not answer" in str((await abandon(world, 1, 2, dry_run=True)).steps)
    if is_old_copy:
        host.disk.restore(copy)
    host.start()
    await asyncio.sleep(5)
    reply = await abandon(world, 1, 2)
    if is_old_copy:
        assert "unit 3 stores entries" in reply.reason
        return
    await world.until(lambda: world.layout.segments[0].chains == ((3,),))
    found = (await world.log()).scan(0, max(kept).offset + 1)
    assert {each.position: each.data async for each in found} == kept


@pytest.mark.rule("abandoned-by-name")
@scenario(spares=0, sync=SyncMode.OS)
async def test_commands_refuse_to_lose_entries_that_are_left_after_a_power_cut(world):
    await world.units[2].stop()
    world.units[2].start()
    await world.recovered()
    await drop(world, 3)
    for host, kept_share in zip(world.units, (0.0, 0.0, 1.0), strict=True):
        host.disk.unsynced_kept_share = kept_share
        host.cut_power()
        host.start()
    await asyncio.sleep(8)
    assert "corfu recover chains" in (await abandon(world, 1, 2)).reason
    recovery = RecoveryOperator(world).chain_recovery()
    with pytest.raises(RecoveryError, match=r"corfu recover salvage.*--without 3"):
        await recovery.carry_out(await recovery.plan())
    await lose_first_two(world)
    await asyncio.sleep(8)
    assert "corfu recover salvage" in (await abandon(world, 1, 2)).reason
    world.units[2].kill()
    await asyncio.sleep(2)
    assert (await abandon(world, 1, 2)).accepted


@scenario(spares=0, sync=SyncMode.OS, sequencer=SequencerSettings(seal_s=0.3))
async def test_operator_keeps_a_unit_stopped_until_the_leader_accepts_the_abandonment(world):
    await drop(world, 3)
    (host := world.units[2]).disk.unsynced_kept_share = 1.0
    host.cut_power()
    await lose_first_two(world)
    host.start()
    await asyncio.sleep(8)
    assert "stop that unit" in (await abandon(world, 1, 2)).reason
    operator = Operator(world)
    await operator._cluster.open(10)
    goal = operator._goal(GoalKind.ABANDON_CHAIN, 1, 2)
    assert (await operator._submit_abandonment(goal)).accepted
