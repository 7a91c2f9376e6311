"""The rules that keep the archive's worker from losing or reviving records."""

import asyncio

import pytest
from msgspec.structs import replace

from corfu.archiver.files.data_file import FileWriter
from corfu.archiver.files.manifest import DATA, stored_file
from corfu.archiver.worker.publisher import Publisher
from corfu.errors import LostError, UsageError
from corfu.messages import (
    ARCHIVERS_MAX,
    ArchiverHeartbeat,
    ArchiverInfo,
    CommitManifest,
    ManifestCommit,
    PolicyVersions,
    StoredFile,
    StreamUpdates,
    UpdateStreams,
)
from corfu.types import Address, State
from tests.sim.archive.cluster import archive_test, fill, lose_the_chain, read


async def send(scenario, log, kind, value):
    message = kind(log.endpoint.new_request(), value)
    return await log.archive.expect_report(message, scenario.deadline(), "commit")


@pytest.mark.more
@pytest.mark.rule("commit-compares")
@archive_test()
async def test_commit_on_an_old_manifest_or_policy_is_refused(scenario):
    log = await scenario.archive_on()
    records = await fill(log, rounds=3)
    await log.stream("a").retain(time=86400)
    await scenario.run_archive(log)
    stream = (await log.directory.streams(scenario.deadline()))["a"]
    old = await log.archive.state_of(stream, scenario.deadline())
    await log.stream("a").retain(time=2 * 86400)
    based_on = PolicyVersions(None, ((stream, old.version),))
    status = await log.archive.status(scenario.deadline())

    commit = ManifestCommit(status.number, StoredFile("other", 1, 1), status.archived)
    with pytest.raises(UsageError, match="the current manifest is number"):
        await send(scenario, log, CommitManifest, commit)
    commit = replace(commit, number=status.number + 1, based_on=based_on)
    with pytest.raises(UsageError, match=r"the policy of stream \d+ has changed"):
        await send(scenario, log, CommitManifest, commit)
    updates = StreamUpdates(based_on, ((stream, status.archived),))
    with pytest.raises(UsageError, match=r"the policy of stream \d+ has changed"):
        await send(scenario, log, UpdateStreams, updates)
    assert await read(log, "a", "b") == records


@pytest.mark.more
@pytest.mark.rule("lost-stays-lost")
@pytest.mark.parametrize("is_committing", [False, True])
@archive_test(archiver={"cut_s": 3600})
async def test_offset_reported_as_lost_is_not_archived_from_the_workers_buffer(
    scenario, monkeypatch, is_committing
):
    publish, is_lost, offered = Publisher.publish, asyncio.Event(), []

    async def publish_after_the_loss(self, edit, source=None):
        offered.append(edit)
        if edit.cut:
            await is_lost.wait()
        return await publish(self, edit, source)

    monkeypatch.setattr(Publisher, "publish", publish_after_the_loss)
    log = await scenario.archive_on()
    position = await log.stream("a").append(b"buffered")
    await asyncio.sleep(10)
    if is_committing:
        await log.archive.request_run(scenario.deadline())
    await asyncio.sleep(10)
    assert any(edit.cut for edit in offered) == is_committing
    await lose_the_chain(scenario, log)
    await asyncio.sleep(10)
    with pytest.raises(LostError):
        await (await scenario.log()).read(position)
    is_lost.set()
    await scenario.run_archive(log)
    with pytest.raises(LostError):
        await (await scenario.log()).read(position)


@pytest.mark.more
@archive_test()
async def test_archiver_that_often_restarts_with_an_empty_folder_is_admitted(scenario):
    log = await scenario.archive_on()
    info = ArchiverInfo(bytes(16), Address("10.9.9.9", 1), "", 0, 0, 0, 0, "")

    async def heartbeat(number, port):
        restarted = replace(info, id=bytes([number]) * 16, address=Address("10.9.9.9", port))
        message = ArchiverHeartbeat(log.endpoint.new_request(), restarted, False)
        return await log.archive.expect_report(message, scenario.deadline(), "heartbeat")

    for number in range(2 * ARCHIVERS_MAX):
        await heartbeat(number, 1)
    await asyncio.sleep(10)
    for number in range(101, 100 + ARCHIVERS_MAX):
        await heartbeat(number, number)
    with pytest.raises(UsageError, match="at most 16 archivers"):
        await heartbeat(100, 100)


@pytest.mark.more
@pytest.mark.rule("read-confirms")
@archive_test(archivers=2, archiver={"cut_s": 1000})
async def test_read_keeps_its_view_while_the_log_grows_and_not_after_a_trim(scenario):
    log = await scenario.archive_on()
    record = (await fill(log, rounds=3))[0]
    await scenario.run_archive(log)
    archive = next(a for e in scenario.archivers if not (a := e.process.archive).is_worker)
    before = await archive._follower.current_for_read()
    await log.append(b"new")
    await asyncio.sleep(5)
    assert (await log.archive.status(scenario.deadline())).closed_until > before.status.closed_until
    assert await archive._follower.current_for_read() is before
    await log.stream("a").trim(record.position.offset + 1)
    assert (await archive._follower.current_for_read()).deleted_until > record.position.offset


@pytest.mark.more
@pytest.mark.rule("checked-before-named")
@archive_test()
async def test_file_that_lacks_a_block_is_not_committed(scenario, monkeypatch):
    finish = FileWriter.finish

    def finish_without_a_block(self):
        if len(self._blocks) > 1:
            self._blocks.popitem()
        return finish(self)

    log = await scenario.archive_on()
    with monkeypatch.context() as patch:
        patch.setattr(FileWriter, "finish", finish_without_a_block)
        records = await fill(log, rounds=3)
        await asyncio.sleep(60)
        report = await log.archive.report(scenario.deadline())
        assert report.status.archived <= records[0].position.offset
        assert "was written with" in report.archivers[0].problem
    await scenario.run_archive(log)
    assert await read(log, "a", "b") == records


@pytest.mark.more
@pytest.mark.rule("garbage-by-number")
@archive_test()
async def test_unlisted_file_is_deleted_only_once_its_number_is_committed(scenario):
    log = await scenario.archive_on()
    await fill(log, rounds=1)
    await scenario.run_archive(log)
    number = (await log.archive.status(scenario.deadline())).number
    copies = scenario.archivers[0].process.archive.copies
    next_one, later = (stored_file(copies.cluster, number + n, DATA, b"x") for n in (1, 100))
    for file in (next_one, later):
        await copies.put(file, b"x", frees_space=False)
    await asyncio.sleep(60)
    assert {next_one.name, later.name} <= set(scenario.data_files())
    await fill(log, rounds=1)
    await scenario.run_archive(log)
    assert {next_one.name, later.name} & set(scenario.data_files()) == {later.name}


@pytest.mark.more
@pytest.mark.rule("read-confirms")
@archive_test(archiver={"heartbeat_s": 3.0})
async def test_read_right_after_a_deletion_gets_no_deleted_record(scenario):
    log = await scenario.archive_on()
    records = [record for record in await fill(log, rounds=10) if record.stream == "a"]
    await scenario.run_archive(log)
    for kept in records[3::6]:
        await log.stream("a").trim(kept.position.offset)
        assert await read(log, "a") == [
            each for each in records if each.position.offset >= kept.position.offset
        ]


@pytest.mark.more
@pytest.mark.rule("counters-read-units")
@archive_test()
async def test_stored_entries_never_come_from_the_archive(scenario):
    log = await scenario.archive_on()
    records = await fill(log, rounds=2)
    await scenario.run_archive(log)
    start, end = records[0].position.offset, records[-1].position.offset + 1
    states = {value.state async for values in log.stored_entries(start, end) for value in values}
    assert states == {State.TRIMMED}
    assert await read(log, "a", "b") == records
