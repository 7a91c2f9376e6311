"""The worker's cost with few and with many streams. The sequencer and the store are fakes."""

import gc
import itertools
import os
import random
import sys
import time
from contextlib import contextmanager
from types import SimpleNamespace

import pytest
from msgspec import Raw, msgpack
from msgspec.structs import replace

from corfu import archiver
from corfu import messages as m
from corfu.archiver.files.catalog import Caches, Catalog
from corfu.archiver.files.data_file import FileWriter
from corfu.archiver.files.entries import describe
from corfu.archiver.files.manifest import Manifest
from corfu.archiver.files.manifest_loader import ManifestLoader
from corfu.archiver.files.stream_index import Indexer
from corfu.archiver.files.stream_states import StreamStates
from corfu.archiver.files.view import ArchiveView
from corfu.archiver.reads.partition_sizes import measure_for
from corfu.archiver.stores.settings import ArchiverSettings
from corfu.archiver.worker import consumers, maintenance
from corfu.archiver.worker.maintenance import Maintenance
from corfu.archiver.worker.maintenance_tasks import MaintenanceTasks
from corfu.archiver.worker.publisher import ManifestEdit, Publisher
from corfu.archiver.worker.scheduler import TaskScheduler
from corfu.archiver.worker.task_runner import TaskRunner
from corfu.formats.archived_entry import NATIVE_SPAN, EntryDetails, KafkaSpan, Row
from corfu.formats.entry import encode_entry
from corfu.formats.labels import Label, encode_headers
from corfu.formats.stream_totals import NO_DICTIONARIES as CODEC
from corfu.tools.lab.garbage_collection import without_gc

KEPT = m.StreamPolicy(inherits=False)
COMPACTED = replace(KEPT, compacts=True)
IDLE_POLICIES = {
    "compacted": COMPACTED,
    "retention.ms": replace(KEPT, time_s=3600),
    "the log's retention": m.StreamPolicy(),
}


async def nothing(*_, **__):
    return ()


async def without_holds(_log, ends, _deadline):
    return ends


@pytest.fixture(autouse=True)
def no_consumers(monkeypatch):
    monkeypatch.setattr(consumers, "list_groups", nothing)
    monkeypatch.setattr(maintenance, "find_subscriptions", nothing)
    monkeypatch.setattr(maintenance, "limit_retention", without_holds)


class Store:
    """Stands in for `Copies`."""

    cluster, is_shared = bytes(8), True
    replicate = delete_garbage = put_pages = nothing

    def __init__(self):
        self.files, self.loader, self.manifest = {}, ManifestLoader(), Manifest()

    @property
    def last_root(self):
        return self.loader.root

    def on_shared_write(self, _):
        pass

    async def put(self, file, data, *_, **__):
        self.files[file.name] = data

    store_new = put

    async def get(self, name, position, length):
        return self.files[name][position : position + length]

    async def load_manifest(self, file, **_):
        self.manifest = await self.loader.load(file, lambda f: self.get(f.name, 0, f.size))


class Leader:
    """Stands in for the sequencer and its follower. It evicts what is archived at once."""

    archivers = ()

    def __init__(self, store, states):
        zeros = dict.fromkeys(m.ArchiveStatus.__struct_fields__, 0)
        own = {"config": m.ArchiveConfig(1, "s3://b", 0, 0, 1), "run": m.ArchiveRun()}
        status = m.ArchiveStatus(**zeros | own | {"has_gateways": True})
        self.store, self.latest = store, ArchiveView(status, Manifest(), states, 0)
        self.expired_until = 0

    def change(self, states=(), **status):
        old = self.latest
        states = old.states.updated(states) if states else old.states
        self.latest = ArchiveView(replace(old.status, **status), self.store.manifest, states, 0)

    async def current(self):
        return self.latest

    async def ages(self, _):
        return m.AgesAre(None, 10**9, ((0, self.expired_until),), m.Retention(0, 0, 0), 0)

    async def erasures(self, _):
        return SimpleNamespace(pending=())

    async def expect_report(self, message, *_):
        if isinstance(message, m.UpdateStreams):
            starts = message.updates.starts
            self.change([replace(self.latest.state_of(s), start=at) for s, at in starts])
        else:
            end, run = message.commit.archived, message.commit.finished_run
            run = max(run, self.latest.status.finished_run)
            self.change(archived=end, trim_mark=end, finished_run=run)


class Worker:
    """A worker with topics of one partition. It also stands in for the gateways' checkpoint."""

    at = -1

    def __init__(self, count, policy):
        self.streams, self.store, settings = range(1, count + 1), Store(), ArchiverSettings()
        self.with_deleted_records = set()
        self.partitions = {s: SimpleNamespace(start=0, end=0) for s in self.streams}
        states = {s: m.StreamState(s, 0, 0, m.PolicyOwner.TOPIC, policy) for s in self.streams}
        leader = self.leader = Leader(self.store, states)
        endpoint = SimpleNamespace(now=lambda: 0, new_request=lambda: SimpleNamespace(client=1))
        log = SimpleNamespace(archive=leader, endpoint=endpoint, directory=None)
        self.catalog = Catalog(self.store, Caches(settings), pytest.fail)
        publisher = self.publisher = Publisher(log, leader, self.store, 400, nothing)
        runner = TaskRunner(log, CODEC, leader, self.catalog, publisher, settings, pytest.fail)
        scheduler = TaskScheduler(log, runner, publisher, list, pytest.fail, itertools.count(1))
        indexer = Indexer(self.catalog, settings.summary_bytes)
        self.maintenance = Maintenance(
            log, CODEC, leader, indexer, publisher, self, settings,
            key_indexes=None, tasks=MaintenanceTasks(scheduler, lambda _: (), pytest.fail),
            warn=pytest.fail, is_disk_full=lambda: False,
        )  # fmt: skip

    async def refresh(self):
        return self

    def topic_of(self, stream):
        partitions = [self.partitions[stream]]
        return SimpleNamespace(stream=stream, generation=stream, partitions=partitions)

    async def cut(self, streams):
        """Commit a file with one record for each item of `streams`. All have the same key."""
        status = self.leader.latest.status
        writer = FileWriter(256 << 10, measure_for(status, CODEC))
        for offset, stream in enumerate(streams, status.archived):
            partition = self.partitions[stream]
            span = KafkaSpan(stream, 0, partition.end, partition.end + 1, 0, NATIVE_SPAN, 1)
            partition.end += 1
            labels = encode_headers([Label(stream, 0, b"k", (), None, False)])
            row = Row(offset, EntryDetails(spans=(span,)), encode_entry([bytes(50)], 1, labels))
            writer.add(row, *describe(row, CODEC))
        cut = status.archived, status.archived + len(streams)
        await self.publisher.publish(ManifestEdit(added=await writer.finish(), cut=cut))

    async def purge(self):
        number = self.leader.latest.status.run.number + 1
        self.leader.change(run=m.ArchiveRun(number, purges=True))
        await self.maintenance.run_once()
        assert self.leader.latest.status.finished_run == number

    async def count_rows(self):
        runs = self.catalog.runs(self.store.manifest.files, lambda _: True)
        return sum([len(run.offsets) async for run in runs])


@contextmanager
def lines(costs, name):
    """Count the executed lines of the archiver."""
    folder, before, costs[name] = os.path.dirname(archiver.__file__), sys.gettrace(), 0

    def on_line(*_):
        costs[name] += 1
        return on_line

    sys.settrace(lambda frame, *_: on_line if frame.f_code.co_filename.startswith(folder) else None)
    try:
        with without_gc():
            yield
    finally:
        sys.settrace(before)


@contextmanager
def cpu_ms(costs, name):
    gc.collect()
    began = time.process_time()
    yield
    costs[name] = round(1000 * (time.process_time() - began), 1)


async def costs_of_one_stream(count, measure, others=COMPACTED):
    """Return the costs of work on one compacted stream, beside others without new records."""
    worker, costs = Worker(count, others), {}
    worker.leader.change([replace(worker.leader.latest.state_of(1), policy=COMPACTED)])
    await worker.cut(worker.streams[1:])
    await worker.purge()
    with measure(costs, "commit"):
        await worker.cut([1] * 10)
    with measure(costs, "compaction"):
        await worker.maintenance.run_once()
    assert await worker.count_rows() == count
    view = worker.leader.latest
    worker.leader.change([replace(view.state_of(1), start=view.status.archived)])
    with measure(costs, "purge"):
        await worker.purge()
    assert await worker.count_rows() == count - 1
    return costs


POLICIES = {
    "compaction": COMPACTED,
    "compaction with a lag": replace(COMPACTED, lag_s_min=1),
    "retention.ms": replace(KEPT, time_s=1),
    "retention.bytes": replace(KEPT, size_bytes=1),
    "DeleteRecords": KEPT,
}


async def cost_of_all_streams(count, measure, cause):
    """Return the cost of a purge that removes records of every stream."""
    worker, costs = Worker(count, POLICIES[cause]), {}
    await worker.cut([*worker.streams] * 3)
    await worker.cut(worker.streams)
    worker.leader.expired_until = 2 * count
    for partition in worker.partitions.values():
        partition.start = int(cause == "DeleteRecords")
    worker.with_deleted_records = {s for s, each in worker.partitions.items() if each.start}
    with measure(costs, cause):
        await worker.purge()
    assert count <= await worker.count_rows() <= 3 * count
    return costs[cause]


@pytest.mark.parametrize("others", IDLE_POLICIES.values(), ids=IDLE_POLICIES)
async def test_idle_streams_add_no_lines_to_a_commit_a_compaction_or_a_purge(others):
    few, many = [await costs_of_one_stream(count, lines, others) for count in (10, 510)]
    for name in few:
        assert many[name] <= few[name] + 50, name


async def test_commit_neither_encodes_nor_decodes_the_unchanged_progress_of_streams():
    worker = Worker(3, COMPACTED)
    await worker.cut(worker.streams)
    await worker.purge()
    before = worker.store.last_root
    await worker.cut([1])
    assert worker.store.manifest.compactions is before.fields.compactions
    marked = before._replace(encoded={"compactions": Raw(msgpack.encode("not encoded again"))})
    assert b"not encoded again" in worker.store.manifest.encode(marked)
    await worker.purge()
    manifest = worker.store.manifest
    assert manifest.compactions[1].until == 4
    assert manifest.encode(before) == manifest.encode()


async def test_stream_is_compacted_once_it_has_the_policy_and_again_after_new_records():
    worker = Worker(2, KEPT)
    await worker.cut([1, 1, 2, 2])
    await worker.purge()
    worker.leader.change([replace(worker.leader.latest.state_of(1), policy=COMPACTED)])
    for new in ([], [], [1, 1]):
        if new:
            await worker.cut(new)
        await worker.purge()
        assert await worker.count_rows() == 3


def test_indexes_of_states_follow_their_changes():
    rng, states = random.Random(1), StreamStates()
    for _ in range(100):
        changed = [
            m.StreamState(
                stream,
                policy=rng.choice(list(POLICIES.values())),
                start=states.get(stream, m.StreamState(stream)).start + (rng.random() < 0.1),
                is_hidden=rng.random() < 0.5,
            )
            for stream in rng.sample(range(20), 3)
        ]
        before, copy, states = states, dict(states), states.updated(changed)
        assert before == copy
        for policy in POLICIES.values():
            expected = {stream for stream, each in states.items() if each.policy == policy}
            assert states.select(lambda each, policy=policy: each.policy == policy) == expected
        assert all(states.by_policy.values())
        assert states.with_start == {stream for stream, each in states.items() if each.start}
        assert states.hidden == {stream for stream, each in states.items() if each.is_hidden}
        assert states.start_max == max(each.start for each in states.values())


@pytest.mark.parametrize("cause", POLICIES)
async def test_cost_for_each_changed_stream_does_not_grow_with_their_number(cause):
    few, more, many = [await cost_of_all_streams(n, lines, cause) for n in (10, 50, 90)]
    assert many - more < 1.02 * (more - few)


@pytest.mark.long
async def test_cpu_time_beside_ten_thousand_idle_streams():
    few, many = [await costs_of_one_stream(count, cpu_ms) for count in (10, 10_000)]
    sys.stdout.write(f"ms with 10 streams: {few}, and with 10,000: {many}\n")
    assert many["purge"] < 20 * few["purge"]


@pytest.mark.long
@pytest.mark.parametrize("cause", POLICIES)
async def test_cpu_time_for_each_of_ten_thousand_changed_streams(cause):
    few, many = [await cost_of_all_streams(n, cpu_ms, cause) / n for n in (10, 10_000)]
    sys.stdout.write(f"{cause}, in ms for each stream: {few:.2f} and {many:.2f}\n")
    assert many < 3 * few
