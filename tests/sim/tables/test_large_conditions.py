"""Progress of appends whose conditions have too many keys for the leader, beside busy writers."""

import asyncio
import contextlib
from itertools import count

import pytest

from corfu.errors import ChangedError
from corfu.formats import conditions
from corfu.sequencer.settings import SequencerSettings
from corfu.tools.lab.sim.clients.guarded_streams import guarded_stream
from corfu.tools.lab.sim.machine.disk_worker import DiskLatency
from corfu.transactional import processing, row_cache, transactions
from corfu.transactional.manual_transaction import ManualTransaction
from tests.sim.archive.cluster import archive_test
from tests.sim.tables.wide_tables import HASHES_MAX, KEYS, fill, total, two_logs, writing

pytestmark = pytest.mark.more

cluster_test = archive_test(archivers=0, latency=DiskLatency(stall_probability=0))


@pytest.fixture(autouse=True)
def _small_limits_and_slow_checks(monkeypatch):
    advance = conditions.Condition.advance

    async def advance_slowly(condition, until, deadline):
        await advance(condition, until, deadline)
        await asyncio.sleep(0.01 if condition.reads else 0)

    monkeypatch.setattr(conditions.Condition, "advance", advance_slowly)
    monkeypatch.setattr(conditions, "CONDITION_HASHES_MAX", HASHES_MAX)
    monkeypatch.setattr(row_cache, "MARK_KEYS_MAX", HASHES_MAX)


@pytest.mark.rule("refusals-take-lock")
@pytest.mark.parametrize("is_same_client", [False, True])
@pytest.mark.parametrize("is_manual", [False, True])
@cluster_test
async def test_function_runs_once_beside_writes_of_other_rows(scenario, is_same_client, is_manual):
    (log, other), sums = await two_logs(scenario, is_same_client), []

    async def add_up(tx):
        sums.append(await total(tx, log.table("t")) + await total(tx, log.table("u")))
        tx.put(log.table("t"), "sum", str(sums[-1]))

    async with writing(lambda: other.table("t").put("other", "1")), asyncio.timeout(0.5):
        if is_manual:
            with ManualTransaction(log.internals) as tx:
                await add_up(tx)
                await tx.commit(large=False)
        else:
            await log.transact(add_up)
    assert sums == [int(await other.table("t").get("sum"))] == [2 * len(KEYS)]
    assert not log.internals.locks.queue.locks


@pytest.mark.rule("locks-keep-marks")
@archive_test(
    archivers=0,
    latency=DiskLatency(stall_probability=0),
    sequencer=SequencerSettings(written_hashes_max=2),
)
async def test_transaction_commits_while_the_leader_keeps_forgetting_writes(scenario):
    log, other = await two_logs(scenario)

    async def copy(tx):
        tx.put(log.table("t"), "copy", await tx.get(log.table("t"), "0"))
        await asyncio.sleep(0.01)

    async with writing(lambda: other.table("u").put("other", "1"), tasks=8):
        await log.transact(copy, timeout=0.2)
    assert await other.table("t").get("copy") == b"1"


@cluster_test
async def test_small_transaction_commits_beside_writes_of_too_many_keys(scenario):
    log, other = await two_logs(scenario)

    async def copy(tx):
        tx.put(log.table("t"), "copy", await tx.get(log.table("t"), "0"))
        await asyncio.sleep(0.01)

    async with writing(lambda: other.transact(fill, other.table("t"), "other")):
        await log.transact(copy, timeout=0.1)


@pytest.mark.parametrize("keys", [KEYS, KEYS[:20]], ids=["whole table", "single rows"])
@cluster_test
async def test_retry_commits_although_it_writes_another_row(scenario, keys):
    (log, other), attempts = await two_logs(scenario), count(1)

    async def add_up(tx):
        tx.put(log.table("t"), keys[next(attempts)], str(await total(tx, log.table("t"), keys)))

    async with writing(lambda: other.table("t").put("0", "1")):
        await log.transact(add_up, timeout=0.5)
    assert next(attempts) == 3


@cluster_test
async def test_function_keeps_its_lock_while_it_reads_further_rows(scenario, monkeypatch):
    monkeypatch.setattr(transactions, "_READS_PER_PAUSE", 2)
    (log, other), attempts = await two_logs(scenario), []

    async def read_slowly(tx):
        for key in KEYS:
            await tx.get(log.table("t"), key)
            await asyncio.sleep(0.05 if attempts else 0.001)
        attempts.append(tx.put(log.table("t"), "sum", "1"))

    async with writing(lambda: other.table("t").put("0", "1"), 1, 0.02):
        await log.transact(read_slowly)
    assert len(attempts) == 2


@cluster_test
async def test_member_processes_records_that_each_read_too_many_rows(scenario):
    log, other = await two_logs(scenario)
    await log.stream("sums").create()
    await log.stream("orders").append_many(["order"] * 20)

    async def add_up(tx, _record):
        tx.append("sums", str(await total(tx, log.table("t"))))

    async with log.group("adder", streams=["orders"]) as member:
        async with writing(lambda: other.table("t").put("other", "1")), asyncio.timeout(0.5):
            working = asyncio.create_task(member.process(add_up))
            async with contextlib.aclosing(log.stream("sums").follow(0)) as sums:
                assert {int((await anext(sums)).data) for _ in range(20)} == {len(KEYS)}
        member.stop()
        await working


@pytest.mark.rule("members-take-turns")
@cluster_test
async def test_member_locks_first_once_its_refused_commit_has_needed_a_lock(scenario, monkeypatch):
    monkeypatch.setattr(processing, "PROCESS_BATCH_SIZE", 1)
    (log, other), is_locked = await two_logs(scenario), []
    await log.stream("orders").append_many(["order"] * 4)

    async def add_up(tx, _record):
        is_locked.append(bool(log.internals.locks.leases))
        tx.append("sums", str(await total(tx, log.table("t"))))

    async with (
        log.group("adder", streams=["orders"], idle_timeout=0.1) as member,
        writing(lambda: other.table("t").put("other", "1")),
    ):
        await member.process(add_up)
    assert is_locked == [False, True, True, True]


@pytest.mark.parametrize("is_same_client", [False, True])
@cluster_test
async def test_guarded_append_conflicts_only_with_its_own_keys(scenario, is_same_client):
    log, other = await two_logs(scenario, is_same_client)
    own = await guarded_stream(log, "g")
    records = [own.record("1", key=key) for key in KEYS]
    async with writing(lambda: other.transact(lambda tx: tx.append("g", "1", key="other"))):
        await own.append_many(records, unchanged_since=0, timeout=0.1)
        with pytest.raises(ChangedError):
            await own.append_many(records, unchanged_since=0, timeout=0.1)
