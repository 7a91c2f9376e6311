"""The work of a commit on all archivers, with what follows it, at two sizes of the archive."""

import asyncio
import gc
import os
import sys
import time
from collections import Counter
from contextlib import contextmanager
from unittest import mock

import pytest
from msgspec.structs import replace

from corfu import archiver
from corfu.archiver import archive
from corfu.archiver.files import file_tree
from corfu.archiver.files.data_file import BlockRows, FileWriter, decode_footer
from corfu.archiver.files.entries import describe
from corfu.archiver.files.file_tree import FileTree
from corfu.archiver.files.key_index_file import build_key_index
from corfu.archiver.files.manifest import key_index_name
from corfu.formats.archived_entry import NO_DETAILS, Row, decode_rows
from corfu.formats.compression import Compression, EntryCodec
from corfu.messages import CommitManifest, GetToken, ManifestCommit
from corfu.tools.lab.garbage_collection import without_gc
from corfu.tools.lab.sim.machine.disk import FolderCopy
from tests.sim.archive.cluster import ArchiveScenario

ROUNDS = 8
CODEC = EntryCodec(Compression())


async def append(log):
    await log.append_many([log.stream("a").record(bytes(300)), log.stream("b").record(b"b")])


def current(scenario):
    return scenario.archivers[0].process._follower.latest.manifest


async def fill_archive(scenario, log, count):
    """Give the archive `count` files with one entry each. Return the size of stream a in one."""
    await append(log)
    await scenario.run_archive(log)
    (file,), data = (manifest := current(scenario)).files, scenario.stored_bytes()
    (block,) = decode_footer(file, data[file.footer_at :])
    (row,) = decode_rows(BlockRows("", block, data[block.position : file.footer_at]).data)
    for host in scenario.archivers:
        host.kill()
    cluster = log.archive._cluster
    while (tail := await log.tail()) < count:
        request = log.endpoint.new_request()
        tokens = GetToken(request, cluster.layout.epoch, min(64, count - tail), 0, 0, 0, 0)
        log.endpoint.send(cluster.leader, tokens)
    assert await log.archive.wait_for(lambda s: s.closed_until >= tail, scenario.deadline(3000))
    files, contents, (sizes, time_us) = [], {}, describe(row, CODEC)
    for offset in range(count):
        (writer := FileWriter(1000)).add(Row(offset, NO_DETAILS, row.entry), sizes, time_us)
        (new,) = await writer.finish()
        files.append(file := new.named(scenario.cluster, 1, 400))
        contents[file.name] = new.data
        contents[key_index_name(file.name)] = await build_key_index(file, new.data, CODEC)
    manifest = replace(manifest, number=manifest.number + 1, end=tail, files=FileTree(files))
    root, data = manifest.stored(scenario.cluster)
    commit = CommitManifest(log.endpoint.new_request(), ManifestCommit(manifest.number, root, tail))
    await log.archive.expect_report(commit, scenario.deadline(), "commit")
    for host in scenario.archivers:
        host.disk.restore(FolderCopy({**host.disk.copy().files, **contents, root.name: data}))
        host.start()
    return max(size for _, size in sizes)


@contextmanager
def counting_lines(counts):
    """Count the executed lines of each module of the archiver."""
    folder, before = os.path.dirname(archiver.__file__), sys.gettrace()

    def on_line(frame, _event, _argument):
        counts[frame.f_code.co_filename] += 1
        return on_line

    sys.settrace(lambda frame, *_: on_line if frame.f_code.co_filename.startswith(folder) else None)
    try:
        with without_gc():
            yield
    finally:
        sys.settrace(before)


async def run_rounds(scenario, log, rounds):
    """Add a file in each round, so that retention drops the oldest. Return the commits."""
    before = current(scenario)
    for _ in range(rounds):
        await append(log)
        await asyncio.sleep(5)
        # The leader may not have closed the offset yet.
        tail = await log.tail()
        assert await log.archive.wait_for(
            lambda s, end=tail: s.archived >= end, scenario.deadline(10)
        )
        assert await anext(aiter(log.stream("a").scan(current(scenario).end - 1)))
    await scenario.archivers[0].process._follower.current()
    added, removed = current(scenario).files.changes_since(before.files)
    assert len(added) == rounds
    assert len(removed) >= rounds - 1
    return current(scenario).number - before.number


def cost_per_commit(count):
    async def measure(scenario):
        log, lines = await scenario.archive_on(), Counter()
        size = await fill_archive(scenario, log, count)
        await asyncio.sleep(10)
        await log.stream("a").retain(size=count * size)
        # Every file then has deleted records, but too few for a rewrite.
        await log.stream("b").retain(time=1)
        await scenario.run_archive(log, purges=False)
        await asyncio.sleep(count / 250)
        await run_rounds(scenario, log, 2)
        disks = [host.disk.counters for host in scenario.archivers]
        gc.collect()
        written, cpu_s = sum(each.bytes_written for each in disks), time.process_time()
        commits = await run_rounds(scenario, log, ROUNDS)
        cpu_ms = 1000 * (time.process_time() - cpu_s) / commits
        written = (sum(each.bytes_written for each in disks) - written) // commits // len(disks)
        with counting_lines(lines):
            commits = await run_rounds(scenario, log, ROUNDS)
        lines = Counter({os.path.basename(k): n // commits for k, n in lines.items()})
        sys.stdout.write(
            f"{count:,} files: {written:,} bytes, {lines.total():,} lines, {cpu_ms:.1f} ms\n"
        )
        return written, lines

    settings = {"file_bytes": 600, "cut_s": 0}
    # A listing visits every file, but depends on time and not on commits.
    with mock.patch.object(archive, "_LISTING_S_MIN", archive._LISTING_S_MAX):
        return ArchiveScenario(archivers=2, archiver=settings).play(measure)


@pytest.mark.parametrize(
    ("few", "many", "node_items"),
    [
        pytest.param(500, 4000, 16, marks=pytest.mark.more),
        pytest.param(
            1000,
            100_000,
            file_tree.NODE_ITEMS_MAX,
            marks=pytest.mark.long,
        ),
    ],
)
def test_commit_in_a_larger_archive_costs_about_the_same(few, many, node_items, monkeypatch):
    monkeypatch.setattr(file_tree, "NODE_ITEMS_MAX", node_items)
    (bytes_few, lines_few), (bytes_many, lines_many) = cost_per_commit(few), cost_per_commit(many)
    assert bytes_many < 2 * bytes_few
    # One loop over all files in each commit would add at least this to its module.
    assert max((lines_many - lines_few).values()) < many - few, lines_many - lines_few
    assert lines_many.total() < 2 * lines_few.total()


def test_purge_does_not_wait_for_the_pause_after_a_large_planning_pass(monkeypatch):
    async def purge_twice(scenario):
        log = await scenario.archive_on()
        for _ in range(2):
            began = scenario.loop.time()
            await append(log)
            await scenario.run_archive(log)
            assert scenario.loop.time() - began < 15

    monkeypatch.setattr(archive, "_PLANNING_S", 30)
    ArchiveScenario().play(purge_twice)
