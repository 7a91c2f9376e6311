"""Progress and fairness of transactions that conflict, in a simulated cluster."""

import asyncio
import contextlib
from collections import Counter

import pytest

from corfu.client.appends.stalls import StallMonitor
from corfu.errors import ChangedError
from corfu.sequencer.handlers.relay import RelayHandler
from corfu.tools.lab.sim.machine.disk_worker import DiskLatency
from tests.sim.archive.cluster import archive_test
from tests.sim.tables.counters import increment, with_lock

pytestmark = pytest.mark.more

# A disk stall of the default length would exceed the bounds on waiting for a lock.
cluster_test = archive_test(archivers=0, latency=DiskLatency(stall_s_max=0.006))


async def count_commits(scenario, logs, seconds, name):
    """Increment one row in a task for each log. Return the commits per second, and per task."""
    await logs[0].table(name).create()
    began, values = scenario.loop.time(), []

    async def work(log):
        count = 0
        while scenario.loop.time() < began + seconds:
            values.append(await log.transact(increment, log.table(name)))
            count += 1
        return count

    counts = await asyncio.gather(*map(work, logs))
    assert sorted(values) == list(range(1, len(values) + 1))
    return len(values) / (scenario.loop.time() - began), counts


@cluster_test
async def test_transaction_that_is_cancelled_during_its_commit_keeps_its_condition(scenario):
    logs = [await scenario.log() for _ in range(3)]

    async def record_increment(tx, table):
        tx.append("values", str(await increment(tx, table)))

    for log in logs:
        await log.transact(record_increment, log.table("t"))
    for step in range(1, 60):
        calls = (log.transact(record_increment, log.table("t")) for log in logs)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(asyncio.gather(*calls), step / 10_000)
        await asyncio.sleep(0.5)
    values = [int(each.data) async for each in logs[0].stream("values").scan()]
    assert len(values) > 20
    assert values == list(range(1, len(values) + 1))


@contextlib.asynccontextmanager
async def repeating(call, pause_s=0):
    """Repeat a call in the background, and yield the list of its durations."""
    now, durations = asyncio.get_running_loop().time, []

    async def repeat():
        while True:
            began = now()
            await call()
            durations.append(now() - began)
            await asyncio.sleep(pause_s)

    task = asyncio.create_task(repeat())
    yield durations
    task.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await task


@pytest.mark.rule("locks-in-order", "retry-keeps-tail")
@pytest.mark.parametrize(("clients", "tasks"), [(1, 200), (16, 1), (4, 10)])
@cluster_test
async def test_one_row_keeps_half_its_throughput_and_serves_everyone(scenario, clients, tasks):
    logs = [await scenario.log() for _ in range(clients)]
    alone_per_s, _ = await count_commits(scenario, logs[:1], 0.3, "alone")
    per_s, counts = await count_commits(scenario, logs * tasks, 2, "shared")
    assert per_s >= alone_per_s / 2
    assert min(counts) >= sum(counts) / len(counts) / 2
    await asyncio.sleep(0.1)
    assert not any(log.internals.locks.leases or log.internals.locks.queue.locks for log in logs)


@pytest.mark.rule("lock-delays-writes")
@pytest.mark.parametrize("is_same_client", [False, True])
@pytest.mark.parametrize("writes", ["put", "transact"])
@pytest.mark.parametrize("seconds", [0.05, 3])
@cluster_test
async def test_slow_transaction_commits_beside_a_fast_writer(
    scenario, is_same_client, writes, seconds
):
    log = await scenario.log()
    other = log if is_same_client else await scenario.log()
    table = other.table("t")
    await table.create()
    calls = {
        "put": lambda: table.put("n", "0"),
        "transact": lambda: other.transact(increment, table),
    }
    async with repeating(calls[writes], seconds / 30) as durations:
        await log.transact(increment, log.table("t"), seconds, timeout=3 * seconds + 0.2)
        await asyncio.sleep(0.1)
    assert max(durations) < seconds + 0.2


@pytest.mark.parametrize("handler_s", [0.002, 0.3])
@cluster_test
async def test_members_process_a_backlog_beside_a_writer_of_their_row(scenario, handler_s):
    writer, count, calls = await scenario.log(), round(3 / handler_s), Counter()
    orders = writer.stream("orders")
    await orders.append_many([orders.record(b"%d" % n, key=str(n)) for n in range(count)])

    async def process(log):
        async def price(tx, record):
            calls[record.data] += 1
            await tx.get(log.table("rates"), "eur")
            await asyncio.sleep(handler_s)
            tx.append("priced", record.data)

        async with log.group("pricer", streams=["orders"], idle_timeout=2) as member:
            await member.process(price)

    logs = [await scenario.log() for _ in range(2)]
    put = writer.table("rates").put
    async with repeating(lambda: put("eur", "1"), 0.1) as durations, asyncio.timeout(15):
        await asyncio.gather(*map(process, logs))
    assert sorted([int(r.data) async for r in writer.stream("priced").scan()]) == [*range(count)]
    assert calls.total() <= 2.5 * count
    assert max(durations[1:]) < 2 * handler_s + 0.15


@pytest.mark.rule("locks-only-order")
@cluster_test
async def test_silent_holder_delays_others_only_for_its_lease_and_loses_no_update(scenario):
    log, other = await scenario.log(), await scenario.log()
    is_locked, resumed = asyncio.Event(), asyncio.Event()

    async def freeze():
        client = log.internals.backend._row_locks
        ask = client._ask

        async def ask_later(message):
            await resumed.wait()
            return await ask(message)

        client._ask = ask_later
        is_locked.set()
        await resumed.wait()

    frozen = asyncio.create_task(with_lock(log, other, freeze))
    await is_locked.wait()
    await other.transact(increment, other.table("t"), 0, "unlocked", timeout=0.1)
    began = scenario.loop.time()
    await other.transact(increment, other.table("t"))
    assert 0.1 < scenario.loop.time() - began < 1
    resumed.set()
    await frozen
    assert await other.table("t").get("n") == b"3"


@cluster_test
async def test_write_of_another_client_in_a_locked_function_causes_a_retry(scenario):
    log, other = await scenario.log(), await scenario.log()
    await with_lock(log, other, lambda: other.table("t").put("n", "10"))
    assert await other.table("t").get("n") == b"11"


@cluster_test
async def test_transactions_that_wait_for_each_other_all_commit(scenario):
    log, count = await scenario.log(), 40
    table, calls = log.table("t"), Counter()
    first, second = asyncio.Barrier(count + 1), asyncio.Barrier(count)

    async def function(tx, number):
        calls[number] += 1
        await increment(tx, table)
        if calls[number] <= 2:
            await (first if calls[number] == 1 else second).wait()

    await table.create()
    running = asyncio.gather(*(log.transact(function, n, timeout=5) for n in range(count)))
    await asyncio.sleep(0.05)
    await table.put("n", "100")
    await first.wait()
    await asyncio.wait_for(running, 5)
    assert await table.get("n") == b"140"


@cluster_test
async def test_cancelled_and_timed_out_transactions_leave_no_lock(scenario):
    log, other = await scenario.log(), await scenario.log()
    table, is_locked = log.table("t"), asyncio.Event()

    async def hang():
        is_locked.set()
        await asyncio.Event().wait()

    holder = asyncio.create_task(with_lock(log, other, hang))
    await is_locked.wait()
    waiter = asyncio.create_task(log.transact(increment, table))
    with pytest.raises(ChangedError, match="not committed in time"):
        await log.transact(increment, table, timeout=0.05)
    waiter.cancel()
    holder.cancel()
    await asyncio.sleep(0.01)
    assert not log.internals.locks.queue.locks
    assert await other.transact(increment, other.table("t"), timeout=0.1) == 2


@cluster_test
async def test_delayed_write_of_a_client_that_relays_is_appended_once(scenario, monkeypatch):
    log, other = await scenario.log(), await scenario.log()
    handlers, handle = set(), RelayHandler.handle

    def record(handler, *args, **options):
        handlers.add(handler)
        return handle(handler, *args, **options)

    monkeypatch.setattr(RelayHandler, "handle", record)
    monkeypatch.setattr(StallMonitor, "relays", property(lambda _: True, lambda *_: None), False)
    table = other.table("t")
    await table.create()
    running = asyncio.create_task(log.transact(increment, log.table("t"), 0.5, timeout=2))
    puts = 0
    while not running.done():
        await table.put("n", "0")
        await asyncio.sleep(0.05)
        puts += 1
    await running
    assert Counter([r.data async for r in log.stream("t").scan()]) == {b"0": puts, b"1": 1}
    assert handlers
    assert not any(each._unanswered for each in handlers)
