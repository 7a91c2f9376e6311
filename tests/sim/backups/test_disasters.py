"""`corfu recover` in simulated clusters: a lost majority, no replica at all, and a power loss."""

import asyncio
import contextlib
import itertools

import pytest
from msgspec.structs import replace

import corfu
from corfu.archiver.files.file_tree import FileTree
from corfu.archiver.files.manifest import MANIFEST, PartitionCutoff, stored_file
from corfu.cluster.generations import generation_of
from corfu.cluster.skips import SKIPPED_MIN, first_number
from corfu.journal.format import spare_name
from corfu.keys import Role
from corfu.messages import GuardedKind, Probe, RecoveryStep, Refused, TrimTo
from corfu.sequencer.state.archive import progress_of
from corfu.storage_units.storage.identity import UnitRemovedError, read_identity
from corfu.storage_units.storage.offline import OfflineStore
from corfu.tools.backup.catalog import read_catalog, verify
from corfu.tools.lab.sim.checks.recovery import wait_for_redundancy
from corfu.tools.lab.sim.clients.guarded_streams import guarded_stream
from corfu.tools.lab.sim.features import draw_with_features
from corfu.tools.lab.sim.machine.disk import Crashed
from corfu.tools.lab.sim.operators.disasters import RecoveryOperator
from corfu.tools.lab.sim.seed import simulate
from corfu.tools.recovery.archive import find_archive
from corfu.tools.recovery.directory import DirectoryHints
from corfu.tools.recovery.salvage import Salvage
from corfu.tools.recovery.servers import RecoveryError
from corfu.tools.recovery.survivor import read_survivor
from corfu.tools.recovery.unit_folders import UnitFolders
from corfu.types import SyncMode
from tests.sim.archive.cluster import archive_test, fill, read, whole
from tests.sim.archived_topics import consume, produce
from tests.sim.backup import Restored, Source, ignore
from tests.sim.cluster import keyed_test
from tests.sim.harness import passing_run
from tests.size import sized

pytestmark = pytest.mark.more

SHAPE = {"replicas": 3, "chains": 2, "units_per_chain": 2, "spares": 1, "archivers": 0}
WITH_ARCHIVE = SHAPE | {"archivers": 1}
UNSYNCED = SHAPE | {"sync": SyncMode.OS, "spares": 0}


def kill(*hosts):
    for host in hosts:
        host.kill()


def start(*hosts):
    for host in hosts:
        host.start()


def folders(*hosts):
    return [host.disk.copy() for host in hosts]


async def append(log, count, prefix=b""):
    records = [prefix + b"record-%05d" % n for n in range(count)]
    return {await log.append(data): data for data in records}


async def contents(world, **options):
    return {r.position: r.data async for r in (await world.log()).scan(corfu.EARLIEST, **options)}


async def recover(world, operator, *arguments, without=()):
    survivor = world.replicas[0]
    recovery = operator.replica_recovery(survivor, *arguments)
    plan = await recovery.carry_out(await recovery.plan(), survivor.disk, without)
    survivor.start()
    return plan


# A majority of the replicas is lost.


@pytest.mark.rule("units-know-the-log")
@pytest.mark.rule("generation-fences")
@archive_test(**SHAPE, keys="on")
async def test_survivor_that_missed_a_trim_and_a_replacement_keeps_every_entry(world):
    log, (survivor, *old), operator = await world.log(), world.replicas, RecoveryOperator(world)
    await append(log, 5)
    await asyncio.sleep(5)
    kill(survivor, world.units[0])
    await log.trim(await log.tail())
    written = await append(log, 60)
    await asyncio.sleep(3)
    kill(*old)
    before = folders(*world.hosts)
    with pytest.raises(RecoveryError, match="--trimmed"):
        await operator.replica_recovery(survivor).plan()
    hints = DirectoryHints(is_trimmed=True)
    plan = await operator.replica_recovery(survivor, (), hints).plan()
    assert folders(*world.hosts) == before
    assert sorted(plan.view.members) == [2, 3, 4, 5]
    assert "the survivor is behind" in plan.notes[0]
    assert plan.state.history == ()

    await recover(world, operator, (), hints)
    survivor.kill()
    start(*old)
    await asyncio.sleep(2)
    assert not any(host.running for host in old)
    survivor.start()
    written |= await append(log, 5, b"after")
    await operator.fill_vacancies(survivor)
    await wait_for_redundancy(world)
    survivor.kill()
    assert await contents(world) == written
    log = await world.log()
    await log.trim(await log.tail())
    assert await contents(world) == {}


@pytest.mark.rule("plain-writers-recorded")
@archive_test(**SHAPE)
async def test_survivor_that_missed_a_plain_writer_checks_conditions_against_it(world):
    log = await world.log()
    stream = await guarded_stream(log, "s")
    await asyncio.sleep(5)
    world.replicas[0].kill()
    await log.stream("s").submit(b"before")
    kill(*world.replicas)
    await recover(world, RecoveryOperator(world))
    at = await log.stream("s").submit(b"after")
    with pytest.raises(corfu.ChangedError):
        await stream.append(b"late", unchanged_since=at.offset)


@pytest.mark.rule("outdated-deletes-nothing")
@archive_test(**WITH_ARCHIVE)
async def test_survivor_that_missed_streams_and_manifests_keeps_the_archive(world):
    log, operator = await world.archive_on(), RecoveryOperator(world)
    await log.table("early").put("k", b"v")
    await log.stream("a").append(b"first")
    await world.run_archive(log)
    world.replicas[0].kill()
    await fill(log, 5)
    await world.run_archive(log)
    await log.table("late").put("key", b"value")
    written, of_b = await whole(log), await read(log, "b")
    kill(*world.replicas, *world.archivers)
    with pytest.raises(RecoveryError, match="add --archive"):
        await recover(world, operator)
    archives = [operator.folder_of(world.archivers[0])]
    b, late = (await operator.replica_recovery(world.replicas[0], archives).plan()).streams
    assert (b.name, late.sample) == (f"recovered-{b.id}", "key b'key', b'value'")

    hints = DirectoryHints({b.id: ("b", None), late.id: ("late", GuardedKind.TABLE)})
    await recover(world, operator, archives, hints)
    start(*world.archivers)
    log = await world.log()
    assert await read(log, "b") == of_b
    assert await log.table("late").get("key") == b"value"
    config = (await log.archive.status(world.deadline())).config
    assert config.is_paused
    config = replace(config, revision=config.revision + 1, is_paused=False)
    await log.archive.configure(config, world.deadline())
    await world.run_archive(log)
    assert await whole(await world.log()) == written
    await log.stream("new").append(b"own")
    assert [record.data for record in await read(log, "new")] == [b"own"]


@archive_test(**SHAPE)
async def test_last_change_that_the_survivor_only_voted_for_is_kept(world):
    await (await world.log()).stream("orders").append(b"one")
    kill(*world.replicas)
    assert not (await recover(world, RecoveryOperator(world))).streams
    assert [record.data for record in await read(await world.log(), "orders")] == [b"one"]


@archive_test(**SHAPE)
async def test_recovery_that_loses_power_at_each_disk_operation_can_be_run_again(world):
    written, operator = await append(await world.log(), 4), RecoveryOperator(world)
    survivor, left = world.replicas[0], 0
    kill(*world.replicas)

    def crash(operation, _name):
        nonlocal left
        left -= operation in ("write", "sync", "rename", "sync_folder")
        if left < 0:
            raise Crashed

    for allowed in itertools.count():
        recovery = operator.replica_recovery(survivor)
        plan = await recovery.plan()
        survivor.disk.before_operation, left = crash, allowed
        with contextlib.suppress(Crashed):
            await recovery.carry_out(plan, survivor.disk, ())
        survivor.disk.before_operation = None
        survivor.cut_power()
        if left >= 0:
            break
    survivor.start()
    assert allowed > 8
    assert [each.id for each in survivor.process.core.state.vacancies] == [2, 3]
    assert await contents(world) == written


async def archive_and_stop(world):
    """Archive a record, and kill the replicas and archivers. Return an operator and the folders."""
    log, operator = await world.archive_on(), RecoveryOperator(world)
    await log.append(b"archived")
    await world.run_archive(log)
    kill(*world.replicas, *world.archivers)
    return operator, list(map(operator.folder_of, world.archivers))


@archive_test(**SHAPE | {"archivers": 2})
async def test_uncommitted_manifest_with_one_copy_is_not_adopted(world):
    operator, archives = await archive_and_stop(world)
    committed = await find_archive(archives, world.cluster)
    later = replace(committed.manifest, number=committed.manifest.number + 1)
    file = stored_file(world.cluster, later.number, MANIFEST, later.encode())
    await archives[0].put(file.name, later.encode())
    recovery = operator.replica_recovery(world.replicas[0], archives)
    assert progress_of((await recovery.plan()).directory).manifest == committed.file
    await archives[1].put(file.name, later.encode())
    assert progress_of((await recovery.plan()).directory).manifest == file


@archive_test(**SHAPE | {"archivers": 2})
async def test_manifest_that_only_deletes_is_adopted_once_its_commit_is_certain(world):
    operator, archives = await archive_and_stop(world)
    old = await find_archive(archives, world.cluster)
    recovery = operator.replica_recovery(world.replicas[0], archives)
    number = old.manifest.number + 1
    for change in ({"files": FileTree()}, {"partition_cutoffs": {(1, 0): PartitionCutoff(1)}}):
        file, data = replace(old.manifest, number=number, **change).stored(world.cluster)
        for archive in archives:
            await archive.put(file.name, data)
        assert progress_of((await recovery.plan()).directory).manifest == old.file
        assert (await find_archive(archives, world.cluster)).file == old.file
    assert (await find_archive(archives, world.cluster, committed=number)).manifest.number == number
    await archives[0].delete(old.file.name)
    assert progress_of((await recovery.plan()).directory).number == number


@keyed_test()
async def test_key_revoked_after_the_survivor_stopped_stays_revoked(world):
    key = await world.create("leaked", Role.WRITER)
    world.replicas[0].kill()
    await world.order("revoke", "leaked")
    await asyncio.sleep(2)
    kill(*world.replicas, *world.units)
    start(*world.units)
    await recover(world, RecoveryOperator(world))
    await (await world.log()).append(b"works")
    await asyncio.sleep(1)
    for host in (world.replicas[0], *world.units):
        assert key.name in host.process.key_manager.rules.revoked


@pytest.mark.rule("unfenced-stay-out")
@archive_test(**SHAPE)
async def test_missing_units_need_consent_and_keep_their_entries_when_they_return(world):
    log, operator, missing = await world.log(), RecoveryOperator(world), world.units[1:3]
    written = await append(log, 10)
    kill(*world.replicas, *missing)
    with pytest.raises(RecoveryError, match="add --without 2 --without 3"):
        await recover(world, operator, without=[2])
    assert "keep them off" in (await recover(world, operator, without=[2, 3])).notes[1]
    assert await contents(world) == written
    # The missing units may have gone on with the old replicas.
    assert await log.tail() > SKIPPED_MIN
    await log.trim(await log.tail())
    start(*world.replicas, *missing)
    await asyncio.sleep(10)
    assert isinstance(world.failure, UnitRemovedError)
    world.failure = None
    assert len(world.replicas) == 1
    assert not any(host.running for host in missing)
    assert len(list(unit_folders(world, *missing).rows(0))) == len(written)


@archive_test(**SHAPE)
async def test_recovery_is_refused_with_a_majority_or_without_a_chain(world):
    await append(await world.log(), 3)
    operator = RecoveryOperator(world)
    kill(*world.replicas[:2])
    with pytest.raises(RecoveryError, match="has a majority among the replicas 1, 3"):
        await recover(world, operator)
    kill(*world.replicas, *world.units[:2])
    with pytest.raises(RecoveryError, match="no unit of the chain 1, 2"):
        await recover(world, operator, without=[1, 2])


@pytest.mark.rule("marks-in-generation")
@archive_test(**SHAPE)
async def test_fenced_unit_obeys_no_old_replica_and_no_rival_recovery(world):
    written, operator = await append(await world.log(), 6), RecoveryOperator(world)
    kill(*world.replicas)
    recovery, servers = operator.replica_recovery(world.replicas[0]), operator.servers
    plan = await recovery.plan()
    unit = await servers.take_step(plan.view.members[2], RecoveryStep.FENCE, plan.state.last_epoch)
    order = unit.report.unit, unit.report.incarnation, 5, 5
    probed = await servers.ask(unit.address, Probe(servers.endpoint.new_request(), *order, 5))
    assert probed.trim_mark == 0
    trim = TrimTo(servers.endpoint.new_request(), *order)
    assert isinstance(await servers.ask(unit.address, trim), Refused)
    with pytest.raises(RecoveryError, match="STALE_EPOCH"):
        await recovery.carry_out(plan, world.replicas[0].disk, ())
    assert generation_of((await recover(world, operator)).state.last_epoch) == 2
    assert await contents(world) == written


# All replicas are lost.


def unit_folders(world, *hosts):
    settings, unsynced = world._unit_settings(), world.options.sync is SyncMode.OS
    return UnitFolders(
        [
            OfflineStore(
                host.disk, read_identity(host.disk), settings, None, has_lost_power=unsynced
            )
            for host in hosts
        ]
    )


async def salvage(world, *units, known=None, archives=(), skips_lost=False, **hints):
    kill(*world.hosts, *world.archivers)
    before = folders(*units)
    job = Salvage(unit_folders(world, *units), world.store, ignore, skips_lost=skips_lost)
    result = await job.run(known, archives, DirectoryHints(**hints), 1000)
    assert folders(*units) == before
    assert not await verify(world.store, await read_catalog(world.store), ignore)
    return result


def damage(host, data):
    for name, content in host.disk.copy().files.items():
        if data in content:
            host.disk.flip(name, content.index(data), 0)


@pytest.mark.rule("lost-state-touches-nothing")
@pytest.mark.parametrize("chains", [1, 2])
def test_replicas_formatted_again_blame_themselves_and_leave_the_units_alone(chains):
    world = Source(**SHAPE | {"chains": chains})
    blank = folders(*world.replicas)

    async def body(_):
        await append(await world.log(), 6)
        await asyncio.sleep(5)
        kill(*world.replicas)
        before = folders(*world.units)
        for host, folder in zip(world.replicas, blank, strict=True):
            host.disk.restore(folder)
        world._directories.clear()
        start(*world.replicas)
        await asyncio.sleep(20)
        alarms = [line for host in world.hosts for line in host.log if "ALARM" in line]
        assert alarms
        assert all("the sequencer has lost its own state" in line for line in alarms)
        assert folders(*world.units) == before

    world.play(body)


@pytest.mark.parametrize("has_directory", [False, True])
def test_salvage_of_one_unit_per_chain_and_the_archive_restores_every_record(has_directory):
    source, seen = Source(**WITH_ARCHIVE, keys="on"), {}

    async def lose(world):
        log = await world.archive_on(hot_s=3600)
        await fill(log, 4)
        await world.run_archive(log)
        known = read_survivor(world.replicas[0].disk, world._sequencer_settings()).directory
        await fill(log, 4)
        await world.run_archive(log)
        await fill(log, 4)
        seen.update(whole=await whole(log), a=await read(log, "a"))
        with pytest.raises(RecoveryError, match="add --archive"):
            await salvage(world, *world.units[1:3])
        given = {"known": known} if has_directory else {"names": {1: ("a", None)}}
        archives = [RecoveryOperator(world).folder_of(world.archivers[0])]
        result = await salvage(world, *world.units[1:3], archives=archives, **given)
        assert [each.name for each in result.streams] == ["a", "recovered-2"] * (not has_directory)
        assert not result.lost
        assert (await world.planner()).to_end().point.requires_keys
        with pytest.raises(RecoveryError, match="has a backup already"):
            await salvage(world, *world.units, archives=archives)

    async def check(world):
        log = await world.log()
        assert (await whole(log), await read(log, "a")) == (seen["whole"], seen["a"])
        await log.stream("new").append(b"own")
        assert len(await read(log, "new")) == 1

    source.play(lose)
    Restored(source, keys="on").play(check)


def test_salvage_takes_any_intact_copy_and_marks_the_rest_as_lost():
    source, written = Source(**SHAPE | {"chains": 1}), {}

    async def lose(world):
        written.update(await append(await world.log(), 6))
        await asyncio.sleep(5)
        for unit, number in ((0, 1), (1, 2), (0, 3), (1, 3)):
            damage(world.units[unit], b"record-%05d" % number)
        gone = list(written)[3]
        del written[gone]
        assert (await salvage(world, *world.units)).lost == ((gone.offset, gone.offset + 1),)

    async def check(world):
        with pytest.raises(corfu.LostError):
            await contents(world)
        assert await contents(world, on_lost="skip") == written

    source.play(lose)
    Restored(source, archivers=0).play(check)


def test_salvage_leaves_out_a_missing_archive_file_only_on_request():
    async def lose(world):
        log = await world.archive_on(hot_s=3600)
        await log.append(b"archived")
        await world.run_archive(log)
        await log.append(b"recent")
        world.archivers[0].disk.remove(name := world.data_files()[0])
        archives = [RecoveryOperator(world).folder_of(world.archivers[0])]
        with pytest.raises(RecoveryError, match=f"{name} is missing.*--skip-lost"):
            await salvage(world, *world.units, archives=archives)
        assert (await salvage(world, *world.units, archives=archives, skips_lost=True)).lost

    source = Source(**WITH_ARCHIVE)
    source.play(lose)
    assert list(Restored(source).play(contents).values()) == [b"recent"]


def test_salvage_does_not_take_the_lost_offsets_of_the_archive_for_a_stream():
    async def lose(world):
        log = await world.archive_on()
        for data in (b"lost", b"kept"):
            await log.stream("a").append(data)
            await world.run_archive(log)
        world.archivers[0].disk.remove(name := min(world.data_files()))
        await log.archive.abandon(name, world.deadline())
        assert await log.archive.wait_for(lambda status: not status.abandoned, world.deadline())
        archives = [RecoveryOperator(world).folder_of(world.archivers[0])]
        result = await salvage(world, *world.units, archives=archives)
        assert [each.name for each in result.streams] == ["recovered-1"]

    Source(**WITH_ARCHIVE).play(lose)


# A chain lost power with `--sync os`.


def lose_power(host, folder):
    """Restart a unit after a power loss that has left exactly this on its disk."""
    host.cut_power()
    host.disk.restore(folder)
    host.start()


@pytest.mark.rule("doubt-becomes-lost")
@pytest.mark.rule("equal-before-resuming")
@pytest.mark.parametrize("unflushed", [0, 4, 60])
@archive_test(**UNSYNCED, keys="on")
async def test_power_loss_costs_only_the_entries_that_no_unit_has(world, unflushed):
    log, (head, tail, *_) = await world.log(), world.units
    written = await append(log, 10, b"old")
    of_head = head.disk.copy()
    # The head forgets an epoch too.
    world.units[2].kill()
    world.units[2].start()
    written |= await append(log, 10, b"at the tail unit")
    await asyncio.sleep(3)
    for data in list(written.values())[:2]:
        damage(tail, data)
    of_tail = tail.disk.copy()
    written |= (last := await append(log, unflushed, b"unflushed"))
    gone = [position for position in last if position.offset % 2 == 0]
    lose_power(head, of_head)
    lose_power(tail, of_tail)
    await asyncio.sleep(5)
    written |= await append(log, 10, b"on the other chain")
    recovery = RecoveryOperator(world).chain_recovery()
    plan = await recovery.plan()
    assert folders(head, tail) == [of_head, of_tail]
    assert [at for run in plan.lost for at in run.offsets] == [each.offset for each in gone]

    await recovery.carry_out(plan)
    tail.kill()
    await asyncio.sleep(20)
    tail.start()
    written |= await append(log, 4, b"after")
    kept = {position: data for position, data in written.items() if position not in gone}
    assert await contents(world, on_lost="skip" if gone else "raise") == kept
    log = await world.log()
    for position in gone:
        with pytest.raises(corfu.LostError):
            await log.read(position)
    assert not (await recovery.plan()).resuming


@archive_test(**UNSYNCED, unit_journal_bytes=1 << 17)
async def test_entries_in_files_whose_renaming_was_not_flushed_are_kept(world):
    written = await append(await world.log(), 80, bytes(4000))
    head, tail = world.units[:2]
    tail.cut_power()
    head.kill()
    newest = max(name for name in head.disk.names() if name.startswith("journal-"))
    head.disk.rename(newest, spare_name(2**63 + 999))
    lose_power(head, head.disk.copy())
    recovery = RecoveryOperator(world).chain_recovery()
    plan = await recovery.plan()
    with pytest.raises(RecoveryError, match="add --without 2"):
        await recovery.carry_out(plan)
    await recovery.carry_out(plan, [2])
    tail.start()
    await wait_for_redundancy(world)
    assert await contents(world) == written


@archive_test(**UNSYNCED | {"archivers": 1})
async def test_power_loss_that_undid_an_eviction_loses_nothing_of_the_archive(world):
    log = await world.archive_on()
    await append(log, 2)
    flushed = folders(*world.units)
    written = await fill(log, 5)
    await world.run_archive(log)
    for host, folder in zip(world.units, flushed, strict=True):
        lose_power(host, folder)
    recovery = RecoveryOperator(world).chain_recovery()
    await recovery.carry_out(await recovery.plan())
    assert await read(await world.log(), "a", "b") == written
    written = await fill(log, 2)
    await world.run_archive(log)
    assert await read(await world.log(), "a", "b") == written


def test_table_behind_a_lost_offset_is_loaded_after_a_salvage_that_skips_it():
    async def lose(world):
        table = (await world.log()).table("t")
        await table.put("k", b"flushed")
        flushed = folders(*world.units)
        await table.put("k", b"unflushed")
        for host, folder in zip(world.units, flushed, strict=True):
            lose_power(host, folder)
        recovery = RecoveryOperator(world).chain_recovery()
        await recovery.carry_out(await recovery.plan())
        with pytest.raises(corfu.LostError):
            await load(world)
        known = read_survivor(world.replicas[0].disk, world._sequencer_settings()).directory
        await salvage(world, *world.units, known=known, skips_lost=True)

    async def load(world):
        return await (await world.log()).table("t").get("k")

    source = Source(**UNSYNCED)
    source.play(lose)
    assert Restored(source, archivers=0).play(load) == b"flushed"


# Kafka gateways.


async def produce_with_eviction(world, log):
    """Fill a topic, whose first records and checkpoints the units drop."""
    await world.create("t")
    for n in range(12):
        await produce(world, (b"k", b"%d" % n, 1))
        if n == 5:
            await world.run_archive(log)
    await world.create("after-the-checkpoint")
    return await consume(world)


async def check_topic_continues(world, records, offset=12):
    assert await consume(world) == records
    await produce(world, (b"k", b"new", 1))
    assert await consume(world) == {**records, offset: (b"k", b"new")}
    assert len(await read(await world.log(), "t", "after-the-checkpoint")) == 13


@pytest.mark.parametrize("restarts", [False, True])
@archive_test(1, **WITH_ARCHIVE)
async def test_survivor_that_missed_topics_gets_their_names_and_offsets(world, restarts):
    log, operator = await world.archive_on(hot_s=3600), RecoveryOperator(world)
    world.replicas[0].kill()
    records = await produce_with_eviction(world, log)
    kill(*world.replicas, *world.archivers, *world.gateways * restarts)
    plan = await recover(world, operator, [operator.folder_of(world.archivers[0])])
    assert [each.name for each in plan.streams] == ["t", "after-the-checkpoint"]
    start(*world.archivers, *world.gateways * restarts)
    await asyncio.sleep(10)
    await check_topic_continues(world, records)


def test_salvage_without_any_directory_keeps_topics_and_their_offsets():
    async def lose(world):
        records = await produce_with_eviction(world, await world.archive_on(hot_s=3600))
        archives = [RecoveryOperator(world).folder_of(world.archivers[0])]
        await salvage(world, *world.units, archives=archives)
        return records

    source = Source(1, **WITH_ARCHIVE)
    records = source.play(lose)
    restored = Restored(source, 1)
    floor = first_number(restored.first_offset)
    restored.play(lambda world: check_topic_continues(world, records, floor))


@archive_test(1, **UNSYNCED | {"chains": 1})
async def test_power_loss_reuses_no_kafka_offset(world):
    await world.create("t")
    await produce(world, (b"k", b"kept", 1))
    flushed = folders(*world.units)
    await produce(world, (b"k", b"gone", 1))
    kill(*world.gateways)
    for host, folder in zip(world.units, flushed, strict=True):
        lose_power(host, folder)
    recovery = RecoveryOperator(world).chain_recovery()
    await recovery.carry_out(await recovery.plan())
    start(*world.gateways)
    await asyncio.sleep(40)
    await produce(world, (b"k", b"new", 1))
    records = await consume(world)
    assert [data for _, data in records.values()] == [b"kept", b"new"]
    assert 1 not in records


@pytest.mark.sized
@pytest.mark.parametrize("seed", range(sized(1, 6, 300)))
def test_random_run_with_a_disaster_violates_no_rule(seed):
    faults = passing_run(seed, draw_with_features(seed, {"disasters"})).faults
    assert faults.keys() & {"lost majority", "chain without power"}


def test_idle_client_finds_the_survivor_among_replicas_that_are_gone():
    seed = 592006
    assert simulate(seed, draw_with_features(seed, {"disasters"})).problem is None
