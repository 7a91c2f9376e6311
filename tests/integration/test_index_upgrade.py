"""Reads by key with the servers, folders and archives of the last release without indexes."""

import asyncio
import contextlib
import random
from collections import defaultdict

import pytest

import corfu
from corfu.tools.lab.sim.indexes import is_index_file
from tests.integration.archived_cluster import evict_all
from tests.integration.releases import mixed_cluster, old_environment, unpacked
from tests.integration.running import (
    DEADLINE_S,
    dev,
    free_shape,
    remove_journals,
    require_no_traceback,
    run,
    until,
)

pytestmark = [pytest.mark.processes, pytest.mark.more, pytest.mark.timeout(400)]

RELEASE = "3368f5f5"


class Model:
    """Writes events and rows, and checks all reads by key against what it has written."""

    def __init__(self):
        self.events = defaultdict(list)
        self.rows = {}
        self.rounds = 0

    async def write(self, log, *, filler_bytes=0):
        """Write to a key of all rounds, and to keys that no later round changes."""
        self.rounds += 1
        stream, table = log.stream("events", guarded=True), log.table("rows")
        for number in range(12):
            key = "shared" if number % 3 == 0 else f"key-{self.rounds}-{number % 3}"
            data = self.rows[key] = b"%d.%d" % (self.rounds, number)
            self.events[key].append((await stream.append(data, key=key), data))
            await table.put(key, data)
            filler = random.Random(data).randbytes(filler_bytes // 12)
            await log.stream("filler").append(filler, key=key)
        await table.delete(key)
        self.rows[key] = None

    async def check(self, log):
        stream, table = log.stream("events", guarded=True), log.table("rows")
        assert (await stream.last(key="absent"), await table.get("absent")) == (None, None)
        for key, events in self.events.items():
            assert [(each.position, each.data) async for each in stream.scan(key=key)] == events
            async with contextlib.aclosing(stream.follow(corfu.EARLIEST, key=key)) as followed:
                assert [(await anext(followed)).data for _ in events] == [e[1] for e in events]
            assert (await stream.last(key=key)).position == events[-1][0]
            assert await table.get(key) == self.rows[key]
            assert await log.transact(lambda tx, key=key: tx.get(table, key)) == self.rows[key]
            with pytest.raises(corfu.ChangedError):
                await stream.append(b"refused", key=key, unchanged_since=events[-1][0].offset)

    async def append_if_unchanged(self, log, key):
        stream, since = log.stream("events", guarded=True), self.events[key][-1][0].offset + 1
        self.events[key].append((await stream.append(b"", key=key, unchanged_since=since), b""))


def index_files(folder):
    return {path.name for path in folder.iterdir() if is_index_file(path.name)}


@contextlib.asynccontextmanager
async def connected(folder, *options, env=None):
    with dev(folder, "--archive", *options, env=env) as cluster:
        await run(cluster.cluster, "archive", "on", "--hot", "1h")
        async with corfu.connect(cluster.cluster, timeout=DEADLINE_S) as log:
            yield log
        assert cluster.stop() == 0
    require_no_traceback(folder)


async def test_old_folders_answer_at_once_and_gain_indexes_also_after_a_rollback(tmp_path):
    old = old_environment(RELEASE, tmp_path / "old") | {"CORFU_LANE": "off"}
    folder, model = tmp_path / "log", Model()
    servers = folder / "storage-1", folder / "archiver-1"
    shape, known = free_shape(chains=1, replicas=1), set()
    # In the second pass, the old servers delete and replace files that have indexes.
    for _ in range(2):
        async with connected(folder, *shape, env=old) as log:
            await model.write(log, filler_bytes=1 << 20)
            archived_key = f"key-{model.rounds}-1"
            await evict_all(log)
            await model.write(log, filler_bytes=9 << 20)
            await model.check(log)
        assert all(index_files(each) <= known for each in servers)
        async with connected(folder) as log:
            await model.check(log)
            await until(lambda: all(index_files(each) - known for each in servers))
            await model.append_if_unchanged(log, archived_key)
            await model.check(log)
        known.update(*map(index_files, servers))
    remove_journals(folder)


async def test_connected_clients_read_by_key_while_servers_are_upgraded_and_rolled_back(tmp_path):
    model, tail_unit = Model(), ("storage-2",)
    replicas = "sequencer-1", "sequencer-2", "sequencer-3"
    async with (
        mixed_cluster(tmp_path, RELEASE, tail_unit) as cluster,
        corfu.connect(cluster.cluster, timeout=DEADLINE_S) as writer,
        corfu.connect(cluster.cluster, timeout=DEADLINE_S) as reader,
    ):
        for names, old in (((), False), (replicas, False), (tail_unit + replicas, True)):
            for name in names:
                assert await cluster.running[name].terminate() == 0
            await asyncio.gather(*(cluster.start(name, old=old) for name in names))
            await model.write(writer)
            await model.check(reader)
    remove_journals(tmp_path)


async def test_stored_embedded_log_answers_reads_by_key(tmp_path):
    compared = 0
    async with corfu.local(unpacked(RELEASE, tmp_path) / "embedded") as log:
        for name in await log.streams():
            stream, by_key = log.stream(name), defaultdict(list)
            async for record in stream.scan():
                by_key[record.key].append(record)
            by_key.pop(None, None)
            for key, records in by_key.items():
                assert [each async for each in stream.scan(key=key)] == records
                assert await stream.last(key=key) == records[-1]
                compared += 1
    assert compared
