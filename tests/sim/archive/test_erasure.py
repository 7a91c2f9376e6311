"""Erasure of a key's records, and the purge of their values from all folders."""

import asyncio

import pytest
from msgspec.structs import replace

from corfu.admin.placement import start_placement
from corfu.archiver.worker.erased_records import ErasedRecords
from corfu.archiver.worker.eraser import Eraser
from corfu.archiver.worker.rewriter import Rewriter
from corfu.errors import AccessError, ConflictError, TrimmedError, UnavailableError, UsageError
from corfu.formats.batches import Codec
from corfu.keys import Role
from corfu.link.access import role_needed
from corfu.messages import ERASURES_MAX, ErasedKey, Erasure, LeaseArchiveFiles, PurgeStage, Scrub
from corfu.refusals import MirrorCopyError
from corfu.sequencer.state.directory import Kind
from corfu.storage_units.storage.purge import JournalPurge
from corfu.tools.lab.sim.archive.archivers import archiver_host
from corfu.tools.lab.sim.gateway.kafka_transactions import TOPIC
from corfu.tools.lab.sim.options import Options
from corfu.tools.mirror.state import MirrorSpec
from tests.planted.archive import archive_options
from tests.sim.archive.cluster import SETTINGS, archive_test, dictionary_client, fill, read
from tests.sim.archive.erasure import SECRET, holders, purge, write_both
from tests.sim.archive_store import bucket_test
from tests.sim.archived_topics import consume, produce
from tests.sim.harness import passing_run
from tests.sim.kafka_transactions import started
from tests.sim.mirrors import catch_up, data_of, mirror_test

more = pytest.mark.more


@pytest.mark.more
@pytest.mark.rule("erased-from-every-file")
@archive_test(archivers=2)
async def test_erasure_removes_only_the_earlier_records_of_its_key(scenario):
    log = await scenario.archive_on(hot_s=3600)
    a, b = log.stream("a"), log.stream("b")
    await a.append(SECRET * 100_000, key="k1")
    await scenario.run_archive(log)
    first, _ = await log.append_many([a.record(SECRET, key="k1"), b.record(b"kept", key="k1")])
    alone = await a.append(None, key="k1", headers={"name": SECRET})
    kept = [r for r in await fill(log, rounds=10) if (r.stream, r.key) != ("a", b"k1")]
    erasing = asyncio.create_task(a.erase_key("k1"))
    await asyncio.sleep(0.1)
    later = await a.append(b"later", key="k1")
    assert alone.offset < await erasing <= later.offset

    for reader in (log, await scenario.log()):
        *found, last = await read(reader, "a", "b", start=0)
        assert (found, last.position) == (kept, later)
        assert [r.data async for r in reader.stream("a").scan(key="k1")] == [b"later"]
        for position in (first, alone):
            with pytest.raises(TrimmedError):
                await reader.read(position)
    assert holders(scenario)
    await purge(log)
    assert not holders(scenario)
    assert not scenario.replicas[0].process.core.directory.entries(Kind.ERASURE)


@pytest.mark.more
@archive_test(idle_archive=True)
async def test_table_loses_the_row_and_its_history(scenario):
    log, other = await scenario.log(), await scenario.log()
    for key, value in (("ann", SECRET), ("bob", b"kept"), ("ann", SECRET + b"2")):
        await log.table("users").put(key, value)
    assert await other.table("users").get("ann")
    for wrong in (log.stream("users"), log.stream("unknown"), log.table("unknown")):
        with pytest.raises(UsageError, match=r"is a table|unknown"):
            await wrong.erase_key("ann")
    await log.table("users").erase_key("ann", purge=True)
    assert not holders(scenario)
    for reader in (log, other, await scenario.log()):
        assert [await reader.table("users").get(key) for key in ("ann", "bob")] == [None, b"kept"]


@more
@archive_test()
async def test_group_and_queue_skip_erased_records(scenario):
    log = await scenario.archive_on(hot_s=3600)
    await write_both(log)
    async with log.group("g", streams=["a"]):
        pass
    async with log.queue("q", streams=["a"]):
        pass
    assert (await log.queue_stats("q")).waiting == 2
    await log.stream("a").erase_key("ann")
    async with log.group("g", streams=["a"]) as member:
        assert (await anext(aiter(member))).data == b"kept"
    assert (await log.queue_stats("q")).waiting == 1


@more
@pytest.mark.rule("erasure-covers-copies")
@archive_test(gateways=1)
async def test_kafka_batches_and_the_copies_of_an_open_transaction_are_erased(scenario):
    log, producer = await scenario.archive_on(hot_s=3600), await started(scenario)
    for codec in Codec:
        await produce(scenario, (b"ann", SECRET, 0), (b"bob", b"kept", 0), topic=TOPIC, codec=codec)
    for commits in (True, False, None):
        await producer.write_rows(0, [(b"ann", SECRET, (), 0), (b"bob", b"kept", (), 0)])
        if commits is not None:
            await producer.end(commits=commits)
    erasing = asyncio.create_task(log.stream(TOPIC).erase_key("ann", purge=True, timeout=60))
    await asyncio.sleep(5)
    later = await producer.write_rows(0, [(b"ann", b"later", (), 0)])
    await producer.end(commits=True)
    await erasing

    assert not holders(scenario)
    assert await data_of(log, TOPIC) == [b"kept"] * 7 + [b"later"]
    found = {at: r for at, r in (await consume(scenario, topic=TOPIC)).items() if r[0].isalpha()}
    kept = dict.fromkeys((1, 3, 5, 7, 9, 11, 14, 17), (b"bob", b"kept"))
    assert found == kept | {later: (b"ann", b"later")}


@more
@pytest.mark.parametrize("remedy", ["dictionary", "trim"])
@archive_test()
async def test_undecodable_entry_blocks_only_the_keys_that_it_may_have(scenario, remedy):
    log, writer = await scenario.archive_on(), await scenario.dictionary_log()
    await write_both(log)
    blocking = await writer.stream("a").append(SECRET * 50, key="ann")
    await log.stream("a").append(b"erasable", key="eve")
    await log.stream("a").erase_key("eve", purge=True)
    large = await writer.stream("a").append(SECRET * 100_000, key="ann")
    for call in (log.stream("a").erase_key("ann"), purge(log)):
        with pytest.raises(ConflictError, match=f"offset {blocking.offset} may have its key"):
            await call
    if remedy == "trim":
        await log.stream("a").trim(large.offset + 1)
    else:
        scenario.archivers[0].kill()
        host = archiver_host(scenario, 1, replace(SETTINGS, client=dictionary_client()), {})
        host.disk, scenario.archivers[0] = scenario.archivers[0].disk, host
        host.start()
    await asyncio.sleep(10)
    await purge(log)
    assert await data_of(writer, "a") == ([] if remedy == "trim" else [b"kept"])


@more
@pytest.mark.rule("purge-asks-every-folder")
@pytest.mark.parametrize("absent", ["unit", "archiver", "removed archiver"])
@archive_test(
    archivers=4, units_per_chain=3, sequencer=replace(Options().sequencer, archiver_grace_s=6)
)
async def test_purge_fails_while_a_server_with_the_value_is_down(scenario, absent):
    log = await scenario.archive_on()
    if absent == "removed archiver":
        await start_placement(log, 30)
        await asyncio.sleep(3)
    await write_both(log)
    await scenario.run_archive(log)
    hosts = scenario.units if absent == "unit" else scenario.archivers
    host = next(each for each in hosts if each.name in holders(scenario))
    host.kill()
    with pytest.raises(UnavailableError, match=f"may still hold them: .*{absent[-4:]}.*--wiped"):
        await log.stream("a").erase_key("ann", purge=True, timeout=25)
    assert (await data_of(log, "a"), holders(scenario)) == ([b"kept"], {host.name})
    await purge(log, "1" if absent == "unit" else str(host.address))
    if absent != "archiver":
        await purge(log)
    # If the folder does exist, its server is asked again once it has returned.
    host.start()
    await asyncio.sleep(2)
    await purge(log)
    assert not holders(scenario)


@more
@archive_test()
async def test_purge_waits_for_the_lease_of_a_backup(scenario):
    log = await scenario.archive_on()
    await write_both(log)
    await scenario.run_archive(log)
    await log.archive.query(lambda *head: LeaseArchiveFiles(*head, None), scenario.deadline(), "")
    with pytest.raises(UnavailableError, match="a backup is copying it"):
        await log.stream("a").erase_key("ann", purge=True, timeout=8)
    await purge(log)
    assert not holders(scenario)


@pytest.mark.more
@archive_test(keys="on")
async def test_only_admins_erase_and_unfinished_erasures_are_limited(scenario):
    log = await scenario.archive_on()
    await write_both(log)
    writer = await scenario.client(role=Role.WRITER)[0].open(timeout=20)
    with pytest.raises(AccessError):
        await writer.stream("a").erase_key("ann")
    assert role_needed(Scrub(None, 1, bytes(16), False, (1,))) is Role.ADMIN
    scenario.archivers[0].kill()
    (id_,) = await log.directory.stream_ids(["a"], scenario.deadline(), create=False)
    keys = [ErasedKey.of(id_, b"%d" % n) for n in range(ERASURES_MAX)]
    with pytest.raises(UsageError, match="above the tail"):
        await log.archive.add_erasures((Erasure(keys[0], 2**60, 2**60),), scenario.deadline())
    await log.archive.add_erasures(tuple(Erasure(key, 1, 1) for key in keys), scenario.deadline())
    with pytest.raises(UsageError, match="500 erasures are unfinished"):
        await log.stream("a").erase_key("ann")
    scenario.archivers[0].start()
    await purge(log)
    assert await data_of(log, "a") == [SECRET, b"kept"]


@more
@mirror_test(archivers=1)
async def test_erasure_in_a_copied_table_needs_a_tombstone_after_the_values(east, west):
    users, copy = (await east.log()).table("users"), await west.archive_on()
    await users.put("bob", SECRET)
    await users.put("ann", SECRET)
    await users.delete("ann")
    await catch_up(east, west, MirrorSpec(("users",), (), ""))
    for key in ("ann", "bob"):
        with pytest.raises(MirrorCopyError, match="delete the row in the original"):
            await copy.table("users").erase_key(key)
        await users.delete(key)
    await catch_up(east, west)
    for key in ("ann", "bob", "absent"):
        await copy.table("users").erase_key(key, purge=True)
    assert await data_of(copy, "users") == [None, None]
    assert not holders(west)


@pytest.mark.more
@pytest.mark.parametrize(
    ("owner", "name", "bug", "rule"),
    [
        (ErasedRecords, "_removes", lambda *_: False, "erased"),
        (ErasedRecords, "_kept", lambda *_: [], "deletion"),
        (JournalPurge, "request", lambda *_: PurgeStage.DONE, "purged"),
    ],
)
def test_simulator_finds_a_faulty_erasure(monkeypatch, owner, name, bug, rule):
    options = archive_options(steps=("erase_key",), archive_append_gap_s=0.05, seconds=4.0)
    assert "records erased" in passing_run(0, options).faults
    monkeypatch.setattr(owner, name, bug)
    with pytest.raises(AssertionError, match=f"{rule}: "):
        passing_run(0, options)


@more
@pytest.mark.rule("gone-stays-gone")
@archive_test(units_per_chain=2, spares=1)
async def test_unit_that_was_declared_wiped_is_not_awaited_by_later_purges(scenario):
    log = await scenario.archive_on()
    await write_both(log)
    scenario.units[0].kill()
    await asyncio.sleep(30)
    with pytest.raises(UnavailableError, match="--wiped"):
        await log.stream("a").erase_key("ann", purge=True, timeout=25)
    await purge(log, "1")
    await log.stream("a").erase_key("bob", purge=True, timeout=25)


@more
@bucket_test()
async def test_streams_share_a_rewrite_and_wait_only_for_their_own_files(world, monkeypatch):
    log, rewrite, rewritten = await world.bucket_on(), Rewriter.rewrite, []

    async def record_rewrite(self, view, files, transform=None):
        rewritten.extend(files if transform else ())
        return await rewrite(self, view, files, transform)

    await log.stream("missing").append(SECRET, key="eve")
    await world.run_archive(log)
    world.bucket.remove(".data")
    await world.restart_archivers()
    streams = [log.stream(name) for name in "abc"]
    await log.append_many([b"kept", *(each.record(SECRET, key="ann") for each in streams)])
    with monkeypatch.context() as paused:
        paused.setattr(Eraser, "run_once", lambda *_: asyncio.sleep(0))
        for stream, key in ((log.stream("missing"), "eve"), *((each, "ann") for each in streams)):
            with pytest.raises(UnavailableError, match="the erasure is stored"):
                await stream.erase_key(key, timeout=2)
    monkeypatch.setattr(Rewriter, "rewrite", record_rewrite)
    await world.restart_archivers()
    await asyncio.sleep(10)
    assert len((await log.archive.erasures(world.deadline())).pending) == len(rewritten) == 1
    assert not world.bucket.with_bytes(SECRET)
