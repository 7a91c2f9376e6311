"""Checkpoints of a queue's table, in a simulated cluster."""

import asyncio

import pytest
from msgspec.structs import replace

import corfu
from corfu.formats import table_checkpoint
from corfu.formats.conditions import DROP_MARKER_KEY
from corfu.formats.table_checkpoint import CHECKPOINT_PREFIX, POINTER_KEY, decode_pointer, part_key
from corfu.queues import checkpointer
from corfu.queues.table import QueueTable
from corfu.sequencer.state import policies
from corfu.tools.mirror.state import MirrorSpec, internal_table
from corfu.transactional import table_loader
from tests.sim.archive.cluster import archive_test, lose_the_chain
from tests.sim.backlog import counts, finish_all
from tests.sim.backup import Restored, Source
from tests.sim.mirrors import catch_up, mirror_test, promote
from tests.sim.queues.workers import ack_all, with_jobs, worker

pytestmark = pytest.mark.more

cluster_test = archive_test(archivers=0)

TABLE, INTERVAL = "queue:q", 2000
ROWS = {b"x%d" % n: b"." * 30 for n in range(40)}


@pytest.fixture(autouse=True)
def small_checkpoints(monkeypatch):
    monkeypatch.setattr(table_loader, "_CHECKPOINT_BYTES", INTERVAL)
    monkeypatch.setattr(table_checkpoint, "_PART_BYTES", 200)


def state_of(log):
    return log.internals.tables.checkpoints[TABLE]


async def rows_of(log, on_lost="raise"):
    rows = await QueueTable(log.internals, "q", on_lost).rows()
    return {key: value for key, value in rows.items() if not key.startswith(CHECKPOINT_PREFIX)}


async def put_rows(log):
    """Write `ROWS`, and load them. A checkpoint is then due."""
    table = internal_table(log, TABLE)
    await log.transact(lambda tx: [tx.put(table, *row) for row in ROWS.items()], timeout=60)
    await rows_of(log, "skip")
    return table


async def checkpoint(log):
    await checkpointer.checkpoint_if_due(log.internals, TABLE)


async def finish_singly(log):
    async with worker(log, prefetch=False, idle_timeout=1) as queue:
        return await ack_all(queue)


@cluster_test
async def test_count_and_new_worker_skip_finished_jobs(scenario):
    log = await with_jobs(scenario, 20, delay=30)
    assert await finish_singly(log) == []
    assert await counts(earlier := await scenario.log()) == (0, 0, 20, 0)
    await log.stream("jobs").append_many([b"99"] * 200)
    assert len(await finish_singly(log)) == 200
    assert await counts(fresh := await scenario.log()) == (0, 0, 20, 0)
    assert state_of(fresh).read_bytes < 2 * INTERVAL
    assert await rows_of(earlier) == await rows_of(fresh)
    await asyncio.sleep(30)
    assert await finish_all(fresh) == list(range(20))


@cluster_test
async def test_reader_that_is_far_behind_loads_the_last_checkpoint(scenario):
    log, behind = await scenario.log(), await scenario.log()
    table = await put_rows(log)
    await rows_of(behind)
    for number in range(60):
        await table.put("big", bytes([number]) * 100_000)
        await rows_of(log)
        await checkpoint(log)
    assert await rows_of(behind) == await rows_of(log)
    assert state_of(behind).read_bytes == 0


@cluster_test
async def test_idle_worker_writes_the_checkpoint_that_older_workers_omit(scenario, monkeypatch):
    log = await with_jobs(scenario, 50)
    with monkeypatch.context() as older:
        older.setattr(table_loader, "_CHECKPOINT_BYTES", 1 << 60)
        await finish_singly(log)
    await counts(before := await scenario.log())
    assert await finish_singly(await scenario.log()) == []
    await counts(after := await scenario.log())
    assert state_of(after).read_bytes < INTERVAL < state_of(before).read_bytes


@cluster_test
async def test_cancellations_without_a_worker_write_checkpoints(scenario):
    log = await with_jobs(scenario, 100, delay=1000)
    await finish_singly(log)
    for record in [each async for each in log.stream("jobs").scan()]:
        assert await log.cancel_job("q", record.position)
    assert await counts(fresh := await scenario.log()) == (0, 0, 0, 0)
    assert state_of(fresh).read_bytes + state_of(fresh).size_bytes < 2 * INTERVAL


@cluster_test
async def test_changes_between_the_snapshot_and_its_parts_are_kept(scenario):
    await put_rows(log := await scenario.log())
    table = internal_table(await scenario.log(), TABLE)
    await table.put("x0", "new")
    await table.delete("x39")
    await checkpoint(log)
    rows = await rows_of(fresh := await scenario.log())
    assert (rows[b"x0"], len(rows)) == (b"new", 39)
    assert 0 < state_of(fresh).read_bytes < 100


@pytest.mark.rule("checkpoint-has-one-writer")
@cluster_test
async def test_concurrent_writers_leave_one_checkpoint(scenario):
    logs = [await scenario.log() for _ in range(3)]
    for log in logs:
        await put_rows(log)
    tail = await log.tail()
    await asyncio.gather(*map(checkpoint, logs))
    assert await rows_of(log) == ROWS
    assert await log.tail() - tail == state_of(log).pointer.parts > 1


@cluster_test
async def test_worker_deletes_abandoned_and_previous_parts(scenario):
    table = await put_rows(log := await with_jobs(scenario, 1))
    await checkpoint(log)
    await table.put(part_key(1, 0), "abandoned")
    await put_rows(log)
    old = set(state_of(log).part_keys)
    assert await finish_all(log) == [0]
    assert not [key for key in old if await last(log, key)]


async def last(log, key):
    own, stream = log.internals, log.internals.backend.guarded[TABLE]
    tail, deadline = await log.tail(), own.deadline(None)
    return (await own.scanner.last_record(stream.id, TABLE, key, 0, tail, deadline)).data


@pytest.mark.rule("checkpoint-is-optional")
@pytest.mark.parametrize("fault", ["missing part", "invalid part", "newer version"])
@cluster_test
async def test_unusable_checkpoint_is_ignored(scenario, fault):
    table = await put_rows(log := await scenario.log())
    pointer = table_checkpoint.TableCheckpointPointer(await log.tail(), 1, 0, None, False)
    if fault != "missing part":
        await table.put(part_key(pointer.offset, 0), "no rows")
    await table.put(POINTER_KEY, b"\2" if fault == "newer version" else pointer.encode())
    assert await rows_of(fresh := await scenario.log()) == ROWS
    assert state_of(fresh).is_due(len(ROWS))


@pytest.mark.rule("checkpoint-is-optional")
@archive_test()
async def test_dropped_tombstone_does_not_revive_a_row_of_the_checkpoint(scenario, monkeypatch):
    monkeypatch.setattr(policies, "_COMPACTED", replace(policies._COMPACTED, tombstones_s=20))
    table = await put_rows(log := await scenario.archive_on())
    await checkpoint(log)
    await table.delete("x0")
    for uses_checkpoint in (True, False):
        await scenario.run_archive(log)
        assert (await rows_of(fresh := await scenario.log())).keys() == ROWS.keys() - {b"x0"}
        assert (state_of(fresh).read_bytes < INTERVAL) == uses_checkpoint
        await asyncio.sleep(25)


@pytest.mark.rule("checkpoint-is-optional")
@pytest.mark.parametrize("passes_snapshot", [False, True])
@cluster_test
async def test_trim_does_not_revive_a_row_of_the_checkpoint(scenario, passes_snapshot):
    await put_rows(log := await scenario.log())
    deleted = await internal_table(await scenario.log(), TABLE).delete("x0")
    await checkpoint(log)
    await log.trim(deleted.offset + passes_snapshot, force=True)
    await asyncio.sleep(2)
    assert len(await rows_of(await scenario.log())) == (0 if passes_snapshot else 39)


@pytest.mark.rule("checkpoint-keeps-loss")
@archive_test(archivers=0, spares=1)
async def test_checkpoints_do_not_hide_a_skipped_loss(scenario):
    await put_rows(log := await scenario.log())
    await lose_the_chain(scenario, log)
    for _ in range(2):
        await put_rows(log := await scenario.log())
        await checkpoint(log)
        with pytest.raises(corfu.LostError, match="unfinished jobs of queue q"):
            await rows_of(fresh := await scenario.log())
        assert (await rows_of(fresh, "skip"), state_of(fresh).read_bytes) == (ROWS, 0)


@pytest.mark.rule("checkpoint-keeps-loss")
@cluster_test
async def test_checkpoint_is_ignored_once_its_lost_offset_is_readable(scenario):
    await put_rows(log := await scenario.log())
    state_of(log).lost = await log.tail() - 1
    log.internals.tables.rows[TABLE].clear()
    await checkpoint(log)
    assert decode_pointer(await last(log, POINTER_KEY)).rows == 0
    assert await rows_of(await scenario.log()) == ROWS


@pytest.mark.rule("marker-before-drop")
@cluster_test
async def test_checkpoints_keep_a_drop_marker(scenario):
    await internal_table(await scenario.log(), TABLE).delete(DROP_MARKER_KEY)
    for _ in range(2):
        await put_rows(log := await scenario.log())
        await checkpoint(log)
    await rows_of(fresh := await scenario.log())
    assert (fresh.internals.tables.may_be_dropped(TABLE), state_of(fresh).read_bytes) == (True, 0)


def test_restore_to_any_offset_of_a_checkpoint_has_all_rows():
    source, ends = Source(archivers=0), []

    async def original(source):
        await put_rows(log := await source.log())
        await checkpoint(log)
        await put_rows(log)
        start = await log.tail()
        await checkpoint(log)
        ends.extend(range(start + 1, await log.tail() + 1))
        await source.back_up()

    async def restored(cluster):
        assert await rows_of(await cluster.log()) == ROWS
        assert await finish_all(await with_jobs(cluster, 1)) == [0]
        await rows_of(fresh := await cluster.log())
        assert state_of(fresh).read_bytes < INTERVAL
        assert not state_of(fresh).pending_parts()

    source.play(original)
    assert len(ends) > 1
    for end in ends:
        Restored(source, offset=end, archivers=0).play(restored)


@mirror_test()
async def test_mirror_copies_the_jobs_of_a_checkpoint(east, west):
    log = await with_jobs(east, 20, delay=15)
    await log.stream("jobs").append_many([b"99"] * 30)
    await finish_singly(log)
    assert await internal_table(log, TABLE).get(POINTER_KEY)
    await catch_up(east, west, MirrorSpec(("jobs",), ("q.queue",), ""))
    await promote(west)
    await asyncio.sleep(15)
    assert await finish_all(await west.log()) == list(range(20))
