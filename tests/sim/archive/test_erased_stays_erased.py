"""Repairs repeat the listed erasures, and name the streams in which other records may return."""

import asyncio
from copy import deepcopy

import pytest
from click.testing import CliRunner

from corfu.admin.erasures import ErasureClient
from corfu.admin.move import report_move, set_move
from corfu.admin.waiting import Waiter
from corfu.archiver.rebuild import ManifestRebuild
from corfu.archiver.worker import maintenance
from corfu.errors import ConflictError, TrimmedError, UnavailableError
from corfu.messages import Scrub
from corfu.storage_units.storage.identity import read_identity
from corfu.storage_units.storage.offline import OfflineStore
from corfu.tools.backup.files import PREFIX
from corfu.tools.cli.cluster import recover as recover_cli
from corfu.tools.cli.lifecycle.archive_rebuild import backup_source
from corfu.tools.lab.sim.gateway.kafka_transactions import TOPIC
from corfu.tools.lab.sim.operators.disasters import RecoveryOperator
from corfu.tools.recovery.directory import DirectoryHints
from corfu.tools.recovery.salvage import Salvage
from corfu.tools.recovery.survivor import read_survivor
from corfu.tools.recovery.unit_folders import UnitFolders
from corfu.types import SyncMode
from tests.sim.archive_store import URL, bucket_test, data_of
from tests.sim.backup import Restored, ignore
from tests.sim.kafka_transactions import started

pytestmark = [pytest.mark.more, pytest.mark.rule("erased-stays-erased")]

SECRET = b"personal-data"
HOT_S = 3600


async def written(world, *, store="", evicts=True):
    """Archive a secret in each of the streams `erased` and `dropped`. Return an admin's log."""
    log = await world.archive_on(hot_s=HOT_S, store=store)
    secrets = [log.stream(name).record(SECRET, key="ann") for name in ("erased", "dropped")]
    *world.secrets, _ = await log.append_many([*secrets, log.stream("erased").record(b"kept")])
    await world.run_archive(log, purges=evicts)
    return log


async def remove_secrets(world, log):
    await log.stream("erased").erase_key("ann", timeout=60)
    await log.stream("dropped").delete(timeout=60)
    await world.run_archive(log)


async def returned(world):
    """Return the streams whose secret a new client gets, by position, by key or in a scan."""
    found = set()
    async with await world.log() as log:
        for name, position in zip(("erased", "dropped"), world.secrets, strict=True):
            try:
                await log.read(position, timeout=30)
                found.add(name)
            except TrimmedError:
                pass
            for key in ("ann", None):
                if SECRET in await data_of(log, name, key=key, on_lost="skip"):
                    found.add(name)
        assert b"kept" in await data_of(log, "erased", on_lost="skip")
    return found


async def check_purge(world):
    """Purge like `corfu archive run --purge`, and check that no file has a secret."""
    log = await world.log()
    await ErasureClient(log.archive, Waiter(world.loop.time, world.deadline())).purge_erased(None)
    for host in (*world.units, *world.archivers):
        assert not any(SECRET in data for data in host.disk.copy().files.values()), host.name
    assert not world.bucket.with_bytes(SECRET)


def kill(*hosts):
    for host in hosts:
        host.kill()


# A server starts with an old folder.


@pytest.mark.parametrize("was_down", [False, True])
@pytest.mark.parametrize("role", ["units", "archivers", "replicas"])
@bucket_test(replicas=3, units_per_chain=3, archivers=3)
async def test_server_with_an_old_folder_serves_no_secret(world, role, was_down):
    log, host = await written(world, evicts=False), getattr(world, role)[-1]
    old = host.disk.copy()
    if was_down:
        host.kill()
    await remove_secrets(world, log)
    host.kill()
    host.disk.restore(old)
    host.start()
    for pause_s in (0, 0.1, 3):
        await asyncio.sleep(pause_s)
        assert not await returned(world)
    await check_purge(world)


@bucket_test(units_per_chain=2, sync=SyncMode.OS)
async def test_recovery_of_a_chain_whose_power_loss_undid_the_eviction_serves_no_secret(world):
    log = await written(world, evicts=False)
    flushed = [host.disk.copy() for host in world.units]
    await remove_secrets(world, log)
    for host, folder in zip(world.units, flushed, strict=True):
        host.cut_power()
        host.disk.restore(folder)
        host.start()
    recovery = RecoveryOperator(world).chain_recovery()
    plan = await recovery.plan()
    reading = asyncio.create_task(returned(world))
    await recovery.carry_out(plan)
    assert not await reading
    await check_purge(world)


# Files are repaired or moved.


@bucket_test(units_per_chain=2, spares=1)
async def test_scrub_and_rebuild_of_a_unit_copy_no_secret(world):
    log, (head, tail, spare) = await written(world), world.units
    await remove_secrets(world, log)
    ((name, data),) = [each for each in tail.disk.copy().files.items() if SECRET in each[1]]
    tail.disk.write(name, 0, data.replace(SECRET, bytes(len(SECRET))))
    unit = log.archive.cluster.layout.unit(2)
    scrub = Scrub(log.endpoint.new_request(), unit.id, unit.incarnation, True)
    await log.endpoint.ask(unit.address, scrub, 5)
    await asyncio.sleep(5)
    tail.kill()
    await asyncio.sleep(10)
    assert not await returned(world)
    for host in (head, tail, spare):
        assert any(SECRET in data for data in host.disk.copy().files.values()) == (host is head)


@bucket_test()
async def test_repeated_cut_takes_no_secret_from_the_units(world):
    log = await written(world, store=URL, evicts=False)
    await remove_secrets(world, log)
    await log.stream("erased").append(b"on the units")
    await world.run_archive(log, purges=False)
    world.bucket.remove(".data")
    await world.restart_archivers()
    await log.archive.abandon(next(iter((await world.manifest(log)).files)).name, world.deadline())
    await world.run_archive(log)
    assert await data_of(await world.log(), "erased", on_lost="skip") == [b"on the units"]
    assert not world.bucket.with_bytes(SECRET)


@bucket_test()
async def test_move_to_a_bucket_with_old_files_and_key_indexes_deletes_them(world):
    log = await written(world)
    files = world.archivers[0].disk.copy().files
    old = {name: bytes(data) for name, data in files.items() if name.startswith(log.cluster)}
    assert any(name.endswith(".keys") for name in old)
    await remove_secrets(world, log)
    world.bucket.objects |= old
    await set_move(log, URL, world.deadline())
    await asyncio.sleep(15)
    assert (await report_move(log, world.deadline())).status.config.store == URL
    assert not await returned(world)
    await check_purge(world)
    assert not old.keys() & world.bucket.objects.keys()


# `corfu archive rebuild`


async def rebuild(world, *, from_backup=False):
    """Rebuild the archive. Return the plan, and the names or else the ids that it warns of."""
    await world.restart_archivers()
    log = await world.log()
    backup = await backup_source(world.store, log.cluster) if from_backup else None
    job = ManifestRebuild(log, backup, ignore)
    await job.apply(plan := await job.plan())
    names = await log.internals.backend.list_streams(world.deadline())
    return plan, {names.get(each, each) for each in plan.revived}


@bucket_test()
async def test_rebuild_from_an_older_backup_repeats_the_erasure(world):
    log = await written(world, store=URL)
    await world.back_up()
    await remove_secrets(world, log)
    world.bucket.remove(".data")
    plan, named = await rebuild(world, from_backup=True)
    assert (len(plan.missing), plan.copied, named) == (1, [], set())
    world.bucket.remove(".manifest")
    plan, named = await rebuild(world, from_backup=True)
    assert any(SECRET in world.store.objects[PREFIX + each.name] for each in plan.copied)
    assert await returned(world) == named == set()
    await ErasureClient(
        log.archive, Waiter(world.loop.time, world.deadline())
    ).wait_until_repeated()
    await check_purge(world)


@bucket_test()
async def test_erasure_waits_for_a_missing_file_and_rewrites_its_copy_from_a_backup(world):
    log = await written(world, store=URL)
    await world.back_up()
    world.bucket.remove(".data")
    await world.restart_archivers()
    with pytest.raises(UnavailableError, match="the erasure is stored"):
        await log.stream("erased").erase_key("ann", timeout=5)
    await rebuild(world, from_backup=True)
    await world.run_archive(log)
    assert await returned(world) == {"dropped"}


@bucket_test()
async def test_rebuild_beside_old_files_and_an_old_manifest_uses_none_of_them(world):
    log = await written(world, store=URL)
    old = dict(world.bucket.objects)
    await remove_secrets(world, log)
    world.bucket.remove(".manifest")
    world.bucket.objects |= old
    _, named = await rebuild(world)
    assert await returned(world) == named == set()
    await check_purge(world)


@bucket_test()
async def test_rebuild_from_old_files_names_a_dropped_table_that_is_forgotten(world, monkeypatch):
    monkeypatch.setattr(maintenance, "STATES_PER_MESSAGE_MAX", 1)
    log = await world.bucket_on()
    # The manifest's fingerprint would identify a single old file.
    for key in ("ann", "bob"):
        position = await log.table("users").put(key, SECRET)
        await world.archived(log, "other", b"kept")
    old, (table,) = dict(world.bucket.objects), await log.guarded.list_all(world.deadline())
    # The table must not be forgotten while only the units have this row.
    await log.table("users").put("eve", SECRET)
    await log.table("users").drop()
    await asyncio.sleep(2)
    for _ in range(2):
        await world.run_archive(log)
    assert not world.bucket.with_bytes(SECRET)
    assert not world.archivers[0].process.archive._follower.latest.states
    world.bucket.objects = old
    _, named = await rebuild(world)
    assert ((await (await world.log()).read(position)).data, named) == (SECRET, {table.id})


@bucket_test()
async def test_rebuild_from_old_files_names_the_stream_of_a_blocked_erasure(world):
    log = await written(world, store=URL)
    await (await world.dictionary_log()).stream("erased").append(b"opaque" * 50, key="ann")
    old = dict(world.bucket.objects)
    with pytest.raises(ConflictError):
        await log.stream("erased").erase_key("ann")
    world.bucket.objects = old
    assert (await rebuild(world))[1] == {"erased"}


@bucket_test(gateways=1)
async def test_rebuild_from_an_old_file_with_only_the_copy_of_a_transaction_names_it(world):
    log, producer, old = await world.bucket_on(), await started(world), {}
    put = world.bucket.put

    async def put_and_keep(name, data, **options):
        old[name] = data
        await put(name, data, **options)

    world.bucket.put = put_and_keep
    await producer.write_rows(0, [(b"ann", SECRET, (), 0)])
    erasing = asyncio.create_task(log.stream(TOPIC).erase_key("ann", timeout=60))
    await asyncio.sleep(1)
    for _ in range(30):
        await log.append(bytes(10_000))
    await producer.end(commits=True)
    await erasing
    *earlier, last = sorted(name for name, data in old.items() if SECRET in data)
    assert earlier
    world.bucket.objects = {last: old[last]}
    _, named = await rebuild(world)
    assert await data_of(await world.log(), TOPIC, on_lost="skip") == [SECRET]
    assert TOPIC in named


# `corfu recover replicas`, from a replica that has missed the erasure and the deletion.


async def recover(world, *archivers):
    """Recover with the folders of these archivers, or with the bucket. Return the named streams."""
    kill(*world.replicas, *world.archivers)
    operator, survivor = RecoveryOperator(world), world.replicas[0]
    stores = list(map(operator.folder_of, archivers)) or [world.bucket]
    recovery = operator.replica_recovery(survivor, stores)
    plan = await recovery.plan()
    await recovery.carry_out(plan, survivor.disk, plan.view.missing)
    for host in (survivor, *(archivers or world.archivers)):
        host.start()
    return named_in(plan)


def named_in(plan):
    notes = [note for note in plan.notes if "may return in " in note]
    return {name for note in notes for name in note.partition("may return in ")[2].split(", ")}


@bucket_test(replicas=3)
async def test_recovery_names_a_deleted_stream_that_was_not_purged(world):
    log = await world.log()
    await log.stream("earlier").append(b"deleted")
    await log.append(bytes(5000))
    log = await written(world, store=URL)
    await log.stream("earlier").delete()
    await log.stream("unused").create()
    world.replicas[0].kill()
    await log.stream("erased").erase_key("ann")
    await log.stream("dropped").delete()
    assert await recover(world) == {"erased", "dropped"}
    assert await returned(world) == {"dropped"}


@bucket_test(replicas=3)
async def test_purge_and_rebuild_after_a_recovery_allow_for_the_missed_erasure(world):
    log = await written(world, store=URL)
    old = dict(world.bucket.objects)
    world.replicas[0].kill()
    await remove_secrets(world, log)
    await recover(world)
    assert not await returned(world)
    await check_purge(world)
    world.bucket.objects = old
    _, named = await rebuild(world)
    assert await returned(world) == named == {"erased", "dropped"}


@pytest.mark.parametrize("has_new_folder", [False, True])
@bucket_test(replicas=3, units_per_chain=3, archivers=3)
async def test_recovery_uses_old_folders_of_archivers_only_without_a_new_one(world, has_new_folder):
    log = await written(world)
    world.replicas[0].kill()
    await world.run_archive(log)
    old = [(host, host.disk.copy()) for host in world.archivers[:2]]
    await remove_secrets(world, log)
    for host, folder in old:
        host.kill()
        host.disk.restore(folder)
    named = await recover(world, *world.archivers[: 2 + has_new_folder])
    assert await returned(world) == (set() if has_new_folder else {"erased", "dropped"}) <= named


@bucket_test(replicas=3, units_per_chain=3)
async def test_recovery_with_only_a_unit_that_missed_the_eviction_repeats_the_erasure(world):
    log, (old, *others) = await written(world, store=URL, evicts=False), world.units
    kill(world.replicas[0], old)
    await remove_secrets(world, log)
    kill(*world.replicas, *others)
    old.start()
    assert await recover(world) == {"erased", "dropped"}
    # This client was connected before the recovery.
    with pytest.raises(TrimmedError):
        await log.read(world.secrets[0], timeout=90)
    # The erasure must first evict the 2^30 offsets that the recovery skips, which takes about 25 s.
    await (await world.client()[0].open(timeout=90)).close()
    assert not await returned(world)


# `corfu recover salvage`


def stopped_unit(world, old=None):
    """Stop all servers. Return the first unit's folder, with an `old` content if one is given."""
    disk = world.units[0].disk
    kill(*world.hosts, *world.archivers)
    if old is not None:
        disk.restore(old)
    settings = world._unit_settings()
    return UnitFolders(
        [OfflineStore(disk, read_identity(disk), settings, None, has_lost_power=False)]
    )


@bucket_test()
async def test_salvage_from_an_old_folder_of_a_unit_names_the_streams(world):
    log, disk = await written(world, store=URL, evicts=False), world.units[0].disk
    old = disk.copy()
    await remove_secrets(world, log)
    units = stopped_unit(world, old)
    job, hints = Salvage(units, None, ignore), DirectoryHints({1: ("erased", None)})
    assert named_in(await job.run(None, [world.bucket], hints, 1000)) == {"erased", "recovered-2"}
    # Without the archive, only the directory shows the erasure.
    known = read_survivor(world.replicas[0].disk, world._sequencer_settings()).directory
    result = await Salvage(units, None, ignore).run(known, [], DirectoryHints(), 1000)
    assert "erased" in named_in(result)


def test_salvage_from_an_old_folder_of_a_unit_repeats_the_erasure():
    @bucket_test()
    async def salvage(world):
        log = await written(world, store=URL, evicts=False)
        old = world.units[0].disk.copy()
        await remove_secrets(world, log)
        job = Salvage(stopped_unit(world, old), world.store, ignore)
        await job.run(None, [world.bucket], DirectoryHints({1: ("erased", None)}), 1000)
        sources.append(world)

    async def check(restored):
        assert await data_of(await restored.log(), "erased") == [b"kept"]

    sources = []
    salvage()
    Restored(sources[0]).play(check)


@bucket_test()
async def test_salvage_from_an_old_archive_and_directory_names_the_streams(world):
    log = await written(world, store=URL)
    old, known = dict(world.bucket.objects), deepcopy(world.replicas[0].process.core.directory)
    await remove_secrets(world, log)
    job, world.bucket.objects = Salvage(stopped_unit(world), None, ignore), old
    result = await job.run(known, [world.bucket], DirectoryHints(), 1000)
    assert named_in(result) == {"erased", "dropped"}


@pytest.mark.parametrize("erases", [False, True])
def test_salvage_writes_nothing_before_it_is_confirmed(monkeypatch, tmp_path, erases):
    @bucket_test()
    async def lose_replicas(world):
        log = await written(world, store=URL, evicts=False)
        old = world.units[0].disk.copy() if erases else None
        for value in ("compacted", "kept"):
            await log.table("t").put("k", value)
        await (remove_secrets(world, log) if erases else world.run_archive(log))
        units = stopped_unit(world, old)
        monkeypatch.setattr(recover_cli, "open_units", lambda *_: units)
        monkeypatch.setattr(recover_cli, "open_store", lambda _: world.bucket)

    def is_written(name, *options, answer=None):
        monkeypatch.setattr(recover_cli, "on_terminal", lambda: answer is not None)
        arguments = [str(tmp_path / name), "unit", "--archive", URL, "--stream", "1=erased"]
        result = CliRunner().invoke(recover_cli.salvage, [*arguments, *options], input=answer)
        assert "records may return in erased" in result.output, result.exception
        has_files = any((tmp_path / name).glob(f"{PREFIX}*"))
        assert has_files == (result.exit_code == 0)
        return has_files

    lose_replicas()
    assert not is_written("script")
    assert is_written("forced", "--yes")
    assert not is_written("declined", answer="n")
    assert is_written("confirmed", answer="y")
