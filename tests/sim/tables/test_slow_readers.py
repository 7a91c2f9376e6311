"""A transaction commits although its client reads the log more slowly than others extend it."""

import asyncio

import pytest
from msgspec import structs

from corfu.client.reads.chain_reader import ChainReader
from corfu.formats import conditions
from corfu.tools.lab.sim.machine.disk_worker import DiskLatency
from corfu.tools.lab.sim.options import Options
from corfu.transactional import contention, row_cache
from corfu.transactional.manual_transaction import ManualTransaction
from tests.sim.archive.cluster import archive_test
from tests.sim.tables.wide_tables import HASHES_MAX, KEYS, total, two_logs, writing

pytestmark = pytest.mark.more

cluster_test = archive_test(
    archivers=0,
    replicas=1,
    chains=1,
    units_per_chain=1,
    spares=0,
    latency=DiskLatency(stall_probability=0),
    client=structs.replace(Options().client, read_bytes=1, stream_reads_max=1),
)

READ_S, WRITE_PAUSE_S = 0.2, 0.01
"""The time to read one entry, and the pause between two writes."""


@pytest.fixture(autouse=True)
def _small_limits(monkeypatch):
    monkeypatch.setattr(conditions, "CONDITION_HASHES_MAX", HASHES_MAX)
    monkeypatch.setattr(row_cache, "MARK_KEYS_MAX", HASHES_MAX)


def delay_reads(monkeypatch, delay_s=READ_S):
    read = ChainReader.read_filtered

    async def read_slowly(*args):
        await asyncio.sleep(delay_s)
        return await read(*args)

    monkeypatch.setattr(ChainReader, "read_filtered", read_slowly)


async def transact(log, function):
    await log.transact(function)


async def commit_manually(log, function):
    with ManualTransaction(log.internals) as tx:
        await function(tx)
        await tx.commit(large=False)


async def process_one_record(log, function):
    async def handle(tx, _record):
        await function(tx)
        member.stop()

    await log.stream("orders").append("order")
    async with log.group("adder", streams=["orders"]) as member:
        await member.process(handle)


@pytest.mark.rule("refusals-take-lock")
@pytest.mark.parametrize("run", [transact, commit_manually, process_one_record])
@cluster_test
async def test_wide_transaction_commits_beside_writes_of_other_rows(scenario, monkeypatch, run):
    (log, other), sums = await two_logs(scenario), []

    async def add_up(tx):
        sums.append(await total(tx, log.table("t")))
        tx.put(log.table("u"), "sum", str(sums[-1]))
        await asyncio.sleep(0.15)
        delay_reads(monkeypatch)

    async with writing(lambda: other.table("t").put("other", "1"), 1, WRITE_PAUSE_S):
        async with asyncio.timeout(15):
            await run(log, add_up)
    assert sums == [int(await other.table("u").get("sum"))] == [len(KEYS)]


@pytest.mark.rule("reads-keep-lock")
@pytest.mark.parametrize("source", ["table", "stream"])
@cluster_test
async def test_retry_keeps_its_lock_while_it_catches_up(scenario, monkeypatch, source):
    (log, other), attempts = await two_logs(scenario), []

    async def write():
        if source == "table":
            await other.table("t").put("0", "1")
        else:
            await other.transact(lambda tx: tx.append("g", "1"))

    async def count(tx):
        attempts.append(tx)
        found = await (tx.items(log.table("t")) if source == "table" else tx.scan("g"))
        tx.put(log.table("u"), "count", str(len(found)))
        if len(attempts) == 1:
            await asyncio.sleep(0.05)
            delay_reads(monkeypatch)

    async with writing(write, 1, WRITE_PAUSE_S):
        await log.transact(count)
    assert len(attempts) == 2


@cluster_test
async def test_retry_loses_its_lock_if_a_read_hangs(scenario, monkeypatch):
    monkeypatch.setattr(contention, "_HOLD_S_MAX", 2.0)
    (log, other), attempts, is_locked = await two_logs(scenario), [], asyncio.Event()

    async def read(tx):
        attempts.append(await tx.get(log.table("t"), "0"))
        tx.put(log.table("t"), "0", "own")
        if len(attempts) == 1:
            await other.table("t").put("0", "2")
        else:
            delay_reads(monkeypatch, 100)
            is_locked.set()
            await tx.items(log.table("u"))

    transaction = asyncio.create_task(log.transact(read))
    await is_locked.wait()
    began = log.internals.now()
    await other.table("t").put("0", "3")
    assert log.internals.now() - began == pytest.approx(2.0, abs=0.1)
    transaction.cancel()
    await asyncio.wait([transaction])
