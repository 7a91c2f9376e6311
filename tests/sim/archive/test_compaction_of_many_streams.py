"""Compaction of more streams than one commit can list."""

import pytest

from corfu.archiver.worker import compaction, maintenance, publisher, task_runner
from corfu.archiver.worker.compaction import Compaction
from corfu.archiver.worker.publisher import Publisher
from corfu.archiver.worker.rewriter import Rewriter
from corfu.client.archive import client
from corfu.formats import schema
from corfu.messages import CommitManifest, ManifestCommit, StoredFile
from corfu.sequencer.handlers import archive as handler
from tests.sim.archive.cluster import archive_test

pytestmark = [pytest.mark.more, pytest.mark.rule("commit-compares")]

BOTH, COMPACTED = [b"old", b"new"], [b"new"]


@pytest.fixture(autouse=True)
def two_streams_per_message(monkeypatch):
    for module in (compaction, maintenance, publisher, task_runner, handler, client):
        monkeypatch.setattr(module, "STATES_PER_MESSAGE_MAX", 2)


@pytest.fixture
def rewritten(monkeypatch):
    """The files for which a replacement was built."""
    files, rewrite = [], Rewriter.rewrite

    async def count(*arguments):
        if edit := await rewrite(*arguments):
            files.extend(edit.removed)
        return edit

    monkeypatch.setattr(Rewriter, "rewrite", count)
    return files


async def streams_in_one_file(scenario, count):
    """Return a log and streams that the next purge compacts."""
    log = await scenario.archive_on(hot_s=3600)
    streams = [log.stream(f"s{number}") for number in range(count)]
    await log.append_many([each.record(data, key="k") for data in BOTH for each in streams])
    for each in streams:
        await each.retain(compact=True)
    return log, streams


async def values(streams):
    return [[record.data async for record in each.scan()] for each in streams]


def before_first_call(monkeypatch, owner, name, action, where=lambda *_: True):
    """Run an action before a method's first matching call. Return a list that is empty after it."""
    method, pending = getattr(owner, name), [action]

    async def call(self, *arguments):
        if pending and where(*arguments):
            await pending.pop()()
        return await method(self, *arguments)

    monkeypatch.setattr(owner, name, call)
    return pending


def is_large_commit(message):
    return isinstance(message, CommitManifest) and message.commit.checked_revision


@pytest.mark.parametrize("count", [2, 3, 12])
@archive_test(archivers=2)
async def test_purge_rewrites_a_shared_file_once(scenario, rewritten, count):
    log, streams = await streams_in_one_file(scenario, count)
    await scenario.run_archive(log)
    assert await values(streams) == [COMPACTED] * count
    assert len(rewritten) == 1


@pytest.mark.parametrize(
    ("owner", "name", "where", "rewrites"),
    [
        (Compaction, "find_latest", lambda _: True, 1),
        (Publisher, "store_files", lambda edit, *_: edit.removed, 2),
        (Publisher, "_ask", is_large_commit, 2),
    ],
    ids=["before the rewrite", "before the worker's check", "before the leader's check"],
)
@archive_test()
async def test_stream_whose_compaction_is_turned_off_keeps_its_records(
    scenario, monkeypatch, rewritten, *, owner, name, where, rewrites
):
    log, streams = await streams_in_one_file(scenario, 5)
    before_first_call(monkeypatch, owner, name, lambda: streams[-1].retain(compact=False), where)
    await scenario.run_archive(log)
    assert await values(streams) == [COMPACTED] * 4 + [BOTH]
    assert len(rewritten) == rewrites


@archive_test()
async def test_new_compacted_stream_does_not_abort_a_commit(scenario, monkeypatch, rewritten):
    log, _ = await streams_in_one_file(scenario, 3)

    async def add_stream():
        await log.stream("other").append(b".", key="k")
        await log.stream("other").retain(compact=True)

    pending = before_first_call(monkeypatch, Publisher, "_ask", add_stream, is_large_commit)
    await scenario.run_archive(log)
    assert not pending
    assert len(rewritten) == 1


def test_commit_with_a_checked_revision_matches_its_golden_vector():
    commit = ManifestCommit(1, StoredFile("m", 2, 3), 4, checked_revision=(9,))
    data = bytes.fromhex("88 01 83 61 6d 02 03 04 f4 82 f6 80 00 80 81 09")
    assert schema.pack(commit) == data
    assert schema.unpack(ManifestCommit, data) == commit
