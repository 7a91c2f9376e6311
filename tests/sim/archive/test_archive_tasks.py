"""Cuts, rewrites and compactions that the worker assigns to several archivers."""

import asyncio
import random
from collections import defaultdict

import pytest
from msgspec import msgpack

from corfu.admin.placement import start_placement, wait_until_placed
from corfu.archiver.copies.key_indexer import KeyIndexer
from corfu.archiver.files.manifest import key_index_name
from corfu.archiver.stores.store import FileError, StoreError
from corfu.archiver.worker.cut_pipeline import CutPipeline
from corfu.archiver.worker.cutter import Cutter
from corfu.archiver.worker.publisher import Publisher
from corfu.archiver.worker.range_planner import RangePlanner
from corfu.archiver.worker.task_runner import EXPIRY_S, TaskRunner
from corfu.archiver.worker.tasks import (
    BuildCut,
    ContinueCompaction,
    Declined,
    FilesStored,
    ReadRange,
    RewriteFiles,
    StartCompaction,
    StoreFiles,
    TaskRequest,
    decode_task_result,
)
from corfu.formats.archive_results import FileChunk
from corfu.messages import ArchiveConfig
from corfu.messages.overloads import RunTaskStep
from tests.sim.archive.cluster import ArchiveScenario, archive_test, read
from tests.sim.archive_store import bucket_test
from tests.sim.archived_topics import consume, produce

FILE_BYTES = 20_000
SMALL = {"file_bytes": FILE_BYTES}


async def append(log, count, *names, keys=1000):
    """Append entries of about 2 KB. Return the records of the first stream."""
    rng, streams = random.Random(count), [log.stream(name) for name in names]
    for n in range(count):
        data = rng.randbytes(2000 // len(names))
        await log.append_many(
            [s.record(s.name.encode() + data, key=f"k{n % keys}") for s in streams]
        )
    return await read(log, names[0])


def before_steps(monkeypatch, hook):
    """Await `hook(runner, step)` before each step of any archiver."""
    run_step = TaskRunner._run_step

    async def hooked(self, task, step):
        await hook(self, step)
        return await run_step(self, task, step)

    monkeypatch.setattr(TaskRunner, "_run_step", hooked)


def host_of(scenario, runner):
    running = (each for each in scenario.archivers if each.running and each.process.archive)
    return next(each for each in running if each.process.archive.tasks is runner)


def archives(scenario):
    return [each.process.archive for each in scenario.archivers if each.running]


@pytest.mark.more
def test_six_archivers_cut_a_backlog_several_times_as_fast_as_one(monkeypatch):
    cores, elapsed_s = defaultdict(asyncio.Lock), {}

    async def use_the_core(runner, _step):
        async with cores[runner]:
            await asyncio.sleep(1)

    async def archive_backlog(scenario):
        records = await append(await scenario.log(), 500, "a")
        log, began = await scenario.archive_on(), scenario.loop.time()
        end = records[-1].position.offset
        assert await log.archive.wait_for(lambda s: s.archived > end, scenario.deadline(600))
        elapsed_s[len(scenario.archivers)] = scenario.loop.time() - began
        assert await read(await scenario.log(), "a") == records

    before_steps(monkeypatch, use_the_core)
    for count in (1, 6):
        ArchiveScenario(archivers=count, archiver=SMALL).play(archive_backlog)
    assert elapsed_s[1] > 3.5 * elapsed_s[6]


@pytest.mark.more
@bucket_test(archivers=3, archiver=SMALL)
async def test_all_archivers_run_each_kind_of_task_and_leave_no_garbage(scenario, monkeypatch):
    runners = defaultdict(set)

    async def note(runner, step):
        runners[type(step)].add(runner)
        await asyncio.sleep(1 if isinstance(step, StartCompaction) else 0)

    before_steps(monkeypatch, note)
    log = await scenario.bucket_on()
    await append(log, 60, "kept", "secret", keys=5)
    await scenario.run_archive(log)
    await log.stream("secret").trim(await log.tail())
    await scenario.run_archive(log)
    assert not scenario.bucket.with_bytes(b"secret")
    await log.stream("kept").retain(compact=True)
    for _ in range(3):
        # A purge compacts only streams with new records.
        records = await append(log, 5, "kept", keys=5)
        await scenario.run_archive(log)
    assert await read(await scenario.log(), "kept") == records[-5:]
    assert [len(runners[kind]) for kind in (ReadRange, RewriteFiles, StartCompaction)] == [3, 3, 3]
    assert not any(each.tasks.used_slots for each in archives(scenario))


@pytest.mark.more
@pytest.mark.parametrize(
    ("kind", "fault"),
    [
        (ReadRange, "hangs"),
        (BuildCut, "dies"),
        (StoreFiles, "restarts"),
        (StoreFiles, "hangs"),
        (RewriteFiles, "fails"),
        (ContinueCompaction, "restarts"),
    ],
)
@bucket_test(archivers=3, archiver=SMALL)
async def test_step_that_fails_at_every_peer_is_run_by_the_worker(
    scenario, monkeypatch, kind, fault
):
    failed = []

    async def fail(runner, step):
        host = host_of(scenario, runner)
        if host.process.archive.is_worker:
            await asyncio.sleep(0.2)
        elif isinstance(step, kind):
            failed.append(host)
            if fault == "fails":
                raise StoreError("the store denies access")
            if fault != "hangs":
                scenario.loop.call_soon(host.kill)
            if fault == "restarts":
                scenario.loop.call_soon(host.start)
            await asyncio.Event().wait()

    before_steps(monkeypatch, fail)
    log = await scenario.bucket_on()
    records = await append(log, 60, "kept", "secret", keys=5)
    await scenario.run_archive(log)
    await log.stream("secret").trim(await log.tail())
    await scenario.run_archive(log)
    await log.stream("kept").retain(compact=True)
    await scenario.run_archive(log)
    assert failed
    assert await read(await scenario.log(), "kept") == records[-5:]
    assert not scenario.bucket.with_bytes(b"secret")


@pytest.mark.more
@archive_test(archivers=3, archiver=SMALL)
async def test_slow_archiver_gets_few_tasks(scenario, monkeypatch):
    async def work(runner, _step):
        await asyncio.sleep(2 if host_of(scenario, runner) is scenario.archivers[1] else 0.1)

    before_steps(monkeypatch, work)
    await append(await scenario.log(), 400, "a")
    await scenario.run_archive(await scenario.archive_on())
    first, slow, last = (each.tasks.started for each in archives(scenario))
    assert 0 < 5 * slow < min(first, last)


@pytest.mark.more
@archive_test(archivers=2, archiver=SMALL)
async def test_archiver_that_refuses_tasks_leaves_them_to_the_worker(scenario, monkeypatch):
    async def refuse(_runner, _query):
        raise StoreError("refused")

    monkeypatch.setattr(TaskRunner, "answer", refuse)
    log = await scenario.archive_on()
    records = await append(log, 30, "a")
    await scenario.run_archive(log)
    assert await read(await scenario.log(), "a") == records
    assert all(bool(each.tasks.started) == each.is_worker for each in archives(scenario))
    assert not [line for host in scenario.archivers for line in host.log if "WARNING" in line]


@pytest.mark.more
@pytest.mark.rule("cuts-commit-in-order")
@archive_test(archivers=3, archiver=SMALL)
async def test_ranges_that_are_too_large_are_split_and_keep_their_kafka_offsets(
    scenario, monkeypatch
):
    size_of, build, buffers, rng = RangePlanner._size_of, Cutter.build, [], random.Random(1)

    async def understate(self, offsets):
        return await size_of(self, offsets) // 4

    async def note_buffer(self, view, step):
        buffers.append(sum(len(row.entry) for row in self._rows))
        return await build(self, view, step)

    monkeypatch.setattr(RangePlanner, "_size_of", understate)
    monkeypatch.setattr(Cutter, "build", note_buffer)
    before_steps(monkeypatch, lambda *_: asyncio.sleep(rng.random() / 5))
    log = await scenario.archive_on()
    await asyncio.sleep(10)
    records = await append(log, 120, "a", keys=1)
    await scenario.run_archive(log)
    assert await read(await scenario.log(), "a") == records
    assert FILE_BYTES < max(buffers) < 1.4 * FILE_BYTES
    archive = archives(scenario)[0]
    runs = archive.catalog.runs(archive._follower.latest.manifest.files, lambda _: True)
    offsets = [s.offset async for run in runs for row in run.rows() for s in row.details.spans]
    assert offsets == list(range(120))


@pytest.mark.more
@archive_test(gateways=1, archivers=3, archiver=SMALL)
async def test_concurrent_cuts_keep_the_offsets_of_a_kafka_topic(scenario):
    log, rng = await scenario.archive_on(), random.Random(1)
    await scenario.create("t", 1)
    records = {n: (b"k", rng.randbytes(2000)) for n in range(80)}
    for key, data in records.values():
        await produce(scenario, (key, data, 1000))
    await scenario.run_archive(log)
    assert all(each.tasks.started for each in archives(scenario))
    assert await consume(scenario) == records


@pytest.mark.more
@pytest.mark.rule("step-runs-once")
@archive_test(archiver={"cut_s": 3600})
async def test_repeated_late_and_malformed_requests_run_no_step(scenario):
    log, host = await scenario.archive_on(), scenario.archivers[0]
    await append(log, 3, "a")
    await asyncio.sleep(10)

    async def ask(request):
        def query(id_, burst):
            return RunTaskStep(id_, burst, msgpack.encode(request))

        result = await log.archive.connection.query(host.address, query, 5)
        return decode_task_result(result.data) if isinstance(result, FileChunk) else result

    steps = ReadRange(0, 3, counts=False), BuildCut(False, True, {}), StoreFiles(1, 1)
    requests = [TaskRequest(1, (1,), 1, number, step) for number, step in enumerate(steps)]
    for request in requests:
        assert (result := await ask(request)) == await ask(request)
    assert isinstance(result, FilesStored)
    assert isinstance(await ask(requests[1]), Declined)
    await ask(TaskRequest(2, (2,), 2, 0, steps[0]))
    assert isinstance(await ask(requests[0]), Declined)
    assert "malformed" in (await ask("nonsense")).text
    assert host.process.archive.tasks.used_slots == 1
    await asyncio.sleep(2 * EXPIRY_S)
    assert host.process.archive.tasks.used_slots == 0
    # The worker still lists the tasks that have expired.
    await ask(TaskRequest(3, (1, 2, 3), 3, 0, steps[0]))
    assert isinstance(await ask(TaskRequest(3, (1, 2, 3), 2, 1, steps[1])), Declined)
    assert host.process.archive.tasks.used_slots == 1


@pytest.mark.more
@archive_test(archivers=3, archiver=SMALL)
async def test_archiver_that_declines_every_cut_is_rarely_asked(scenario, monkeypatch):
    peer = None

    async def decline(runner, _step):
        nonlocal peer
        peer = peer or next(each.tasks for each in archives(scenario) if not each.is_worker)
        if runner is peer:
            raise FileError("manifest", "the manifest cannot be read")
        await asyncio.sleep(0.1)

    log = await scenario.archive_on()
    await asyncio.sleep(5)
    before_steps(monkeypatch, decline)
    await append(log, 300, "a")
    await scenario.run_archive(log)
    assert 0 < peer.started < 8


@pytest.mark.more
@archive_test(archivers=3, archiver=SMALL)
async def test_stalled_disk_delays_only_the_first_commits(scenario):
    log = await scenario.log()
    await log.archive.configure(ArchiveConfig(1, "", 0, 0, copies=2), scenario.deadline())
    await start_placement(log, 10)
    await wait_until_placed(log, 10)
    stalled = next(each for each in archives(scenario) if not each.is_worker)
    stalled.copies.store.put = lambda *_, **__: asyncio.Event().wait()

    async def is_archived_within(seconds):
        end = (await append(log, 60, "a"))[-1].position.offset
        return await log.archive.wait_for(lambda s: s.archived > end, scenario.deadline(seconds))

    assert await is_archived_within(150)
    assert await is_archived_within(45)


@pytest.mark.more
@bucket_test(archivers=3, archiver=SMALL)
async def test_archivers_divide_the_deferred_indexes_of_an_object_store(scenario, monkeypatch):
    build, builders = KeyIndexer._build, []

    async def note_builder(self, file):
        builders.append(self)
        await build(self, file)

    monkeypatch.setattr(KeyIndexer, "_build", note_builder)
    monkeypatch.setattr(CutPipeline, "_has_backlog", lambda *_: True)
    await append(await scenario.bucket_on(), 200, "a")
    await asyncio.sleep(45)
    kinds = [name.rpartition(".")[2] for name in scenario.bucket.objects]
    assert kinds.count("keys") == kinds.count("data") > len(builders) - 3
    assert len(set(builders)) == 3


def recorded_edits(monkeypatch):
    edits, publish = [], Publisher.publish

    async def recording(self, edit, *arguments, **options):
        edits.append(edit)
        return await publish(self, edit, *arguments, **options)

    monkeypatch.setattr(Publisher, "publish", recording)
    return edits


@pytest.mark.more
@bucket_test(archivers=2, archiver=SMALL)
async def test_small_cuts_share_commits_to_an_object_store_within_the_slots(scenario, monkeypatch):
    slots, is_trimmed, edits = [], asyncio.Event(), recorded_edits(monkeypatch)

    async def wait_for_the_trim(runner, step):
        await is_trimmed.wait()
        if isinstance(step, ReadRange):
            slots.append(runner.used_slots)

    before_steps(monkeypatch, wait_for_the_trim)
    log = await scenario.bucket_on()
    for _ in range(20):
        await log.stream("kept").append(b"kept")
        for _ in range(8):
            await log.stream("gone").append(bytes(2000))
    kept = await read(log, "kept")
    trim = asyncio.ensure_future(log.stream("gone").trim(await log.tail()))
    await asyncio.sleep(1)
    is_trimmed.set()
    await trim
    await scenario.run_archive(log)
    assert len(slots) >= 16
    assert max(slots) <= 2
    assert sum(edit.cut is not None for edit in edits) <= 4
    assert await read(await scenario.log(), "kept") == kept


@pytest.mark.more
@bucket_test()
async def test_compaction_ends_with_its_last_file_and_deletes_garbage_in_two_rounds(
    scenario, monkeypatch
):
    log, began, delete = await scenario.bucket_on(), {}, scenario.bucket.delete
    await append(log, 4, "a", keys=1)
    await scenario.run_archive(log)
    replaced, edits = set(scenario.bucket.objects), recorded_edits(monkeypatch)

    async def slow_delete(name):
        began.setdefault(name, scenario.loop.time())
        await asyncio.sleep(0.1)
        await delete(name)

    monkeypatch.setattr(scenario.bucket, "delete", slow_delete)
    await log.stream("a").retain(compact=True)
    await asyncio.sleep(5)
    assert all(edit.removed for edit in edits)
    assert [each.until for each in edits[-1].compactions.values()] == [await log.tail()]
    (file,), (manifest,) = edits[0].removed, [e for e in replaced if e.endswith(".manifest")]
    assert began[key_index_name(file.name)] == began[manifest] < began[file.name]
    assert len(await read(log, "a")) == 1
