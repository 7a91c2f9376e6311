"""The list of erasures, their dead letters, and the purge that follows each without a client."""

import asyncio

import pytest

from corfu.archiver.files import erasure_list
from corfu.archiver.worker import purger
from corfu.archiver.worker.eraser import Eraser
from corfu.client.archive.erasure_list import ErasureCursor, read_erasures
from corfu.errors import UnavailableError
from corfu.health import archive as archive_checks
from corfu.health.archive_report import ArchiveReport
from corfu.messages import PURGE_S_MAX, ErasedKey
from tests.health import texts
from tests.sim.archive.cluster import archive_test
from tests.sim.archive.erasure import SECRET, holders, purge, write_both
from tests.sim.backup import Restored, Source
from tests.sim.mirrors import data_of
from tests.sim.queues.workers import worker

pytestmark = pytest.mark.more


@pytest.fixture(autouse=True)
def short_purges(monkeypatch):
    monkeypatch.setattr(purger, "PURGE_DELAY_S", 5.0)
    monkeypatch.setattr(purger, "_ATTEMPT_S", 10.0)


async def listed(scenario, log, cursor=None):
    """Return the hashes of the keys after a cursor, and the next cursor."""
    keys, cursor = [], cursor or ErasureCursor()
    while True:
        found = await read_erasures(log.archive, cursor, scenario.deadline())
        keys += [each.key.secure_hash for each in (*found.finished, *found.pending)]
        cursor = found.cursor
        if found.is_complete:
            return keys, cursor


def hashes(*keys):
    return [ErasedKey.of(0, key.encode()).secure_hash for key in keys]


@pytest.mark.rule("erasures-are-listed")
@archive_test(archivers=2)
async def test_list_survives_a_trim_and_the_loss_of_an_archiver(scenario, monkeypatch):
    monkeypatch.setattr(erasure_list, "FILE_ROWS_MAX", 2)
    log = await scenario.archive_on()
    await write_both(log)
    await log.stream("a").erase_key("ann")
    first, cursor = await listed(scenario, log)
    for key in ("bob", "eve"):
        await log.stream("a").erase_key(key)
    await log.trim(await log.tail())
    await scenario.run_archive(log)
    for host in scenario.archivers:
        files = [name for name in host.disk.names() if name.endswith(".erasures")]
        assert len(files) == 2
        assert not any(b"ann" in host.disk.read(name, 0, host.disk.size(name)) for name in files)
    scenario.archivers[0].kill()
    later, cursor = await listed(scenario, log, cursor)
    assert (first, later) == (hashes("ann"), hashes("bob", "eve"))
    assert (await listed(scenario, log))[0] == first + later
    scenario.archivers[1].kill()
    with pytest.raises(UnavailableError, match="the erasure is stored"):
        await log.stream("a").erase_key("joe", timeout=2)
    assert await listed(scenario, log, cursor) == (hashes("joe"), cursor)


@pytest.mark.rule("erasures-are-listed")
def test_backup_takes_a_new_manifest_after_an_erasure_and_its_restore_has_the_list(monkeypatch):
    async def write(source):
        log = await source.archive_on()
        await write_both(log)
        await source.run_archive(log)
        await source.back_up()
        # The trim mark stays where the first point's manifest ends.
        await log.stream("a").erase_key("ann")
        await source.back_up()

    async def check(restored):
        log = await restored.log()
        return await data_of(log, "a"), (await listed(restored, log))[0]

    (source := Source()).play(write)
    assert Restored(source).play(check) == ([b"kept"], hashes("ann"))


@pytest.mark.rule("erasure-covers-letters")
@archive_test(members=1)
async def test_erasure_removes_only_the_letters_of_its_own_records(scenario):
    log = await scenario.archive_on(hot_s=3600)
    jobs, dead = log.stream("jobs"), log.stream("dead")
    await jobs.append(SECRET, key="ann")
    await log.stream("other").append(b"other stream", key="ann")
    await jobs.append(b"other key", key="bob")
    later = await jobs.append(b"later", key="ann")
    await dead.append(b"no letter", key="ann")
    for name, streams, letters in (("q", ["jobs", "other"], "dead"), ("r", ["dead"], "dead2")):
        async with log.queue(name, streams=streams, dead=letters, idle_timeout=1) as queue:
            async for job in queue:
                job.reject("bad")
    await jobs.erase_key("ann", before=later.offset)
    kept = [b"no letter", b"other stream", b"other key", b"later"]
    assert await data_of(log, "dead") == await data_of(log, "dead2") == kept
    await purge(log)
    assert not holders(scenario)


@pytest.mark.rule("erasure-covers-letters")
@pytest.mark.parametrize("consumer", ["queue", "group"])
@pytest.mark.parametrize("is_finished", [False, True])
@archive_test()
async def test_record_in_progress_gets_no_letter(scenario, monkeypatch, consumer, is_finished):
    log, own = await scenario.archive_on(hot_s=3600), await scenario.log()
    await log.stream("dead").create()
    await log.stream("jobs").append(SECRET, key="ann")
    await log.stream("jobs").append(b"kept", key="bob")
    if not is_finished:
        monkeypatch.setattr(Eraser, "_finish", lambda *_: asyncio.sleep(0))

    async def fail(record):
        if record.key == b"ann":
            await asyncio.gather(log.stream("jobs").erase_key("ann"), return_exceptions=True)
        raise ValueError("bad")

    if consumer == "queue":
        async with worker(own, dead="dead", tries=1) as queue:
            await queue.run(fail)
    else:
        async with own.group("g", streams=["jobs"], idle_timeout=1) as member:
            await member.run(fail, tries=1, dead="dead")
    assert await data_of(log, "dead") == [b"kept"]


@pytest.mark.rule("erasures-purge")
@archive_test(archivers=2)
async def test_erasure_whose_client_has_gone_is_purged(scenario):
    log = await scenario.archive_on(hot_s=3600)
    await write_both(log)
    for host in scenario.archivers:
        host.kill()
    with pytest.raises(UnavailableError, match="the erasure is stored"):
        await log.stream("a").erase_key("ann", timeout=2)
    await asyncio.sleep(15)
    assert (await log.archive.purge_status(scenario.deadline())).age_ms > 10_000
    for host in scenario.archivers:
        host.start()
    await asyncio.sleep(25)
    assert not holders(scenario)
    status = await log.archive.purge_status(scenario.deadline())
    assert (status.finished, status.purged, status.age_ms) == (1, 1, 0)


@pytest.mark.rule("erasures-purge")
@pytest.mark.parametrize("role", ["units", "archivers", "replicas"])
@pytest.mark.parametrize("delay_s", [30, 60])
@archive_test(archivers=2)
async def test_default_purge_outlasts_a_restart_of_servers(scenario, monkeypatch, role, delay_s):
    monkeypatch.undo()
    log = await scenario.archive_on(hot_s=3600)
    await write_both(log)
    await log.stream("a").erase_key("ann")
    assert holders(scenario)
    await asyncio.sleep(delay_s - scenario.loop.time() % 30)
    for host in getattr(scenario, role):
        host.kill()
    await asyncio.sleep(5)
    for host in getattr(scenario, role):
        host.start()
    await asyncio.sleep(purger.PURGE_DELAY_S + 20)
    assert not holders(scenario)
    assert (await log.archive.purge_status(scenario.deadline())).purged == 1
    assert await data_of(log, "a") == [b"kept"]


@pytest.mark.rule("erasures-purge")
@archive_test(units_per_chain=3)
async def test_overdue_purge_is_a_problem_that_names_its_obstacle(scenario, monkeypatch):
    async def problems():
        status = await log.archive.purge_status(scenario.deadline())
        return texts(archive_checks.erasure_problems(ArchiveReport(None, None, purge=status)))

    log = await scenario.archive_on()
    await write_both(log)
    scenario.units[0].kill()
    await log.stream("a").erase_key("ann", timeout=30)
    await asyncio.sleep(20)
    assert PURGE_S_MAX <= 3600
    assert not await problems()
    monkeypatch.setattr(archive_checks, "PURGE_S_MAX", 10)
    (problem,) = await problems()
    assert "unit 1" in problem
    scenario.units[0].start()
    await asyncio.sleep(25)
    assert not holders(scenario)
    assert not await problems()


@archive_test()
async def test_erasures_continue_once_a_lost_file_of_the_list_is_abandoned(scenario):
    log, (host,) = await scenario.archive_on(), scenario.archivers
    await write_both(log)
    await log.stream("a").erase_key("ann")
    (name,) = [name for name in host.disk.names() if name.endswith(".erasures")]
    host.disk.write(name, 20, b"damage")
    with pytest.raises(UnavailableError, match=name):
        await log.stream("a").erase_key("bob")
    await log.archive.abandon(name, scenario.deadline())
    await purge(log)
    assert (await listed(scenario, log))[0] == hashes("bob")
