"""Conditional appends, tables, transactions and exactly-once processing in a simulated cluster."""

import asyncio
from collections import Counter

import pytest
from msgspec.structs import replace

import corfu
from corfu.errors import ChangedError, TooLargeError, TrimmedError, UsageError
from corfu.formats import conditions
from corfu.gateway.kafka import messages as m
from corfu.messages import GROUP_SLOTS, GroupRefused, RangeCursor, ResetGroup
from corfu.sequencer.state import policies
from corfu.tools.lab.sim.clients.guarded_streams import guarded_stream
from corfu.transactional.tables import Change
from corfu.types import Position
from tests.sim.archive.cluster import archive_test

cluster_test = archive_test(archivers=0)


async def data_of(log, stream):
    return [record.data async for record in log.scan(streams=[stream])]


async def restart_leader(scenario):
    (leader,) = scenario.leaders()
    leader.kill()
    await asyncio.sleep(2)
    leader.start()
    await asyncio.sleep(2)


async def increment(tx, table, key="n"):
    value = int(await tx.get(table, key, b"0")) + 1
    tx.put(table, key, str(value))
    return value


@pytest.mark.rule("write-marks-stream")
@cluster_test
async def test_append_is_refused_only_if_its_key_or_its_whole_stream_has_changed(scenario):
    log, other = await scenario.log(), await scenario.log()
    orders = await guarded_stream(log, "orders")
    seen = await log.tail()
    first = await other.stream("orders").append(b"new", key="a")
    await other.stream("plain").append(b"other stream", key="b")

    with pytest.raises(ChangedError, match=f"the key b'a' of stream orders has changed at {first}"):
        await orders.append(b"refused", key="a", unchanged_since=seen)
    with pytest.raises(ChangedError):
        await orders.append(b"refused", unchanged_since=seen)
    with pytest.raises(UsageError, match="above the tail"):
        await orders.append(b"refused", unchanged_since=seen + 100)
    await orders.append(b"other key", key="b", unchanged_since=seen)
    await orders.append(b"paid", key="a", unchanged_since=first.offset + 1)
    await orders.append(b"all", unchanged_since=await log.tail())
    assert await data_of(await scenario.log(), "orders") == [b"new", b"other key", b"paid", b"all"]


@pytest.mark.rule("floor-covers-forgotten", "log-decides")
@cluster_test
async def test_failover_and_collisions_cause_no_conflict_and_hide_none(scenario, monkeypatch):
    monkeypatch.setattr(conditions, "HASH_MASK", 1)
    log = await scenario.log()
    orders = await guarded_stream(log, "orders")
    seen = await log.tail()
    await orders.append(b"1", key="a")
    await orders.append(b"2", key="b", unchanged_since=seen)
    await restart_leader(scenario)
    with pytest.raises(ChangedError):
        await orders.append(b"refused", key="a", unchanged_since=seen)
    await orders.append(b"3", key="c", unchanged_since=seen)
    assert await data_of(log, "orders") == [b"1", b"2", b"3"]


@pytest.mark.rule("plain-writers-recorded")
@cluster_test
async def test_plain_writers_cannot_append_to_a_table(scenario):
    log, other = await scenario.log(), await scenario.log()
    await (await guarded_stream(log, "orders")).append(b"1")
    await log.stream("plain").append(b"1")
    await log.table("stock").put("mug", "1")
    for client in (log, other):
        assert await data_of(client, "orders") == [b"1"]
        assert await client.streams() == ["orders", "plain", "stock"]
        with pytest.raises(UsageError, match="'stock' is a table"):
            await client.stream("stock").submit(b"2")
    with pytest.raises(UsageError, match="not a table"):
        await other.table("plain").get("key")
    with pytest.raises(UsageError, match="is a table"):
        await other.stream("stock").append(b"2", unchanged_since=0)
    with pytest.raises(UsageError, match="is a table"):
        await other.transact(lambda tx: tx.append("stock", b"2"))


@pytest.mark.more
@pytest.mark.rule("checked-at-grant", "one-follower", "every-token-checked")
@cluster_test
async def test_concurrent_increments_all_count_across_a_failover(scenario):
    async def count(log):
        return [await log.transact(increment, log.table("t"), timeout=60) for _ in range(15)]

    logs = [await scenario.log() for _ in range(4)]
    counting = asyncio.gather(*map(count, logs))
    await anext(logs[0].table("t").watch())
    await restart_leader(scenario)
    results = await counting
    assert sorted(value for values in results for value in values) == list(range(1, 61))
    assert await (await scenario.log()).table("t").items() == [(b"n", b"60")]


@cluster_test
async def test_transaction_sees_its_writes_and_is_atomic_across_tables_and_streams(scenario):
    log, other = await scenario.log(), await scenario.log()
    stock, prices = log.table("stock"), log.table("prices")
    assert await other.table("stock").get("mug", b"none") == b"none"
    await stock.put("cup", "1")

    async def sell(tx, fails):
        tx.put(stock, "mug", "5")
        tx.delete(stock, "cup")
        tx.put(prices, "mug", await tx.get(stock, "mug"))
        tx.append("sold", b"mug", key="k")
        if fails:
            raise KeyError
        return await tx.items(stock), tx

    with pytest.raises(KeyError):
        await log.transact(sell, True)
    assert await other.table("stock").items() == [(b"cup", b"1")]
    items, ended = await log.transact(sell, False)
    assert items == await stock.items(stale=True) == [(b"mug", b"5")]
    found = [r async for r in other.scan(streams=["stock", "prices", "sold"])][1:]
    assert (len(found), len({r.position.offset for r in found})) == (4, 1)
    with pytest.raises(UsageError, match="has ended"):
        ended.put(stock, "late", "1")
    with pytest.raises(TooLargeError, match="bytes of data"):
        await log.transact(lambda tx: [tx.put(stock, str(n), bytes(9 << 20)) for n in range(2)])


@pytest.mark.more
@pytest.mark.parametrize("rows", [1, 4500])
@cluster_test
async def test_row_added_or_changed_meanwhile_restarts_a_transaction(scenario, rows):
    log, other = await scenario.log(), await scenario.log()
    table, calls = log.table("t"), Counter()

    async def interfere(name, prefix):
        calls[name] += 1
        if calls[name] == 1:
            own = other.table("t")
            await other.transact(
                lambda tx: [tx.put(own, prefix + b"%x" % n, "") for n in range(rows)]
            )

    async def count_rows(tx):
        count = len(await tx.items(table))
        await interfere("items", b"a")
        tx.append("counts", b"%d" % count)

    async def read_keys(tx):
        found = [await tx.get(table, b"b%x" % n) for n in range(3 if rows > 1 else 5000)]
        await interfere("keys", b"b")
        tx.append("counts", b"%d" % found.count(b""))

    await log.transact(count_rows)
    await log.transact(read_keys)
    assert calls == {"items": 2, "keys": 2}
    assert await data_of(log, "counts") == [b"%d" % rows, b"%d" % min(rows, 3)]


@pytest.mark.rule("whole-or-error")
@cluster_test
async def test_trimmed_table_raises_unless_the_loss_is_accepted(scenario):
    log = await scenario.log()
    await log.table("t").put("old", "1")
    with pytest.raises(UsageError, match=r"would delete rows of tables \(t\)"):
        await log.directory.set_retention(60, 0, scenario.loop.time() + 10)
    await log.trim(corfu.LATEST, force=True)
    await log.table("t").put("new", "2")
    with pytest.raises(TrimmedError, match="The table t may have had rows there"):
        await log.table("t").get("old")
    assert await log.table("t", on_lost="skip").items() == [(b"new", b"2")]
    await log.table("later").put("a", "1")
    assert await log.table("later").get("a") == b"1"


@pytest.mark.more
@pytest.mark.rule("dropped-tombstone-is-loud", "history-is-no-snapshot")
@archive_test()
async def test_sleeping_reader_does_not_revive_a_row_whose_tombstone_was_dropped(
    scenario, monkeypatch
):
    monkeypatch.setattr(policies, "_COMPACTED", replace(policies._COMPACTED, tombstones_s=10))
    log, sleeper = await scenario.archive_on(), await scenario.log()
    table = log.table("t")
    for n in range(20):
        await table.put(f"k{n % 2}", str(n))
    with pytest.raises(UsageError, match="is a table"):
        await log.stream("t").retain(time=60)
    changes = sleeper.table("t").watch()
    assert [await anext(changes) for _ in range(2)] == [(b"k0", b"18"), (b"k1", b"19")]
    await table.delete("k0")
    await table.put("k2", "new")
    await scenario.run_archive(log)
    await asyncio.sleep(15)
    await scenario.run_archive(log)
    assert await data_of(log, "t") == [b"19", b"new"]

    assert await sleeper.table("t").items() == [(b"k1", b"19"), (b"k2", b"new")]
    assert [await anext(changes) for _ in range(2)] == [Change(b"k0", None), (b"k2", b"new")]
    await table.put("k1", "last")
    assert await anext(changes) == (b"k1", b"last")
    await changes.aclose()


async def fill_carts(log, count):
    carts = log.stream("carts")
    await carts.append_many([carts.record(b"%d" % n, key=f"k{n % 7}") for n in range(count)])


async def process_until_idle(log, handle, **options):
    async with log.group("seller", streams=["carts"], idle_timeout=15) as member:
        await member.process(handle, **options)


@pytest.mark.more
@pytest.mark.rule("done-decides", "release-after-commit")
@cluster_test
async def test_each_record_has_one_output_although_a_member_outlives_its_lease(scenario):
    slow, fast = await scenario.log(), await scenario.log()
    await fill_carts(fast, 60)
    calls, taken_over = Counter(), asyncio.Event()

    async def sell(tx, record, log):
        calls[record.data] += 1
        if log is slow and record.data == b"0":
            member._heartbeat_task.cancel()
            await taken_over.wait()
        await increment(tx, log.table("totals"), record.key)
        tx.append("sold", record.data)

    member = await slow.group("seller", streams=["carts"]).__aenter__()
    zombie = asyncio.create_task(member.process(lambda tx, record: sell(tx, record, slow)))
    await asyncio.sleep(1)
    await process_until_idle(fast, lambda tx, record: sell(tx, record, fast))
    member.stop()
    taken_over.set()
    await zombie
    assert calls[b"0"] == 2
    assert sorted(map(int, await data_of(fast, "sold"))) == list(range(60))
    assert sum(int(value) for _, value in await fast.table("totals").items()) == 60


@pytest.mark.more
@pytest.mark.rule("one-entry", "no-silent-rewind")
@cluster_test
async def test_failed_and_oversized_results_become_dead_letters_without_their_writes(scenario):
    log = await scenario.log()
    await fill_carts(log, 12)

    def sell(tx, record):
        for _ in range(420 if record.data == b"7" else 1):
            tx.append("sold", record.data, headers={"h": bytes(40_000 * (int(record.data) > 5))})
        if record.data == b"3":
            raise KeyError("sold out")

    with pytest.raises(KeyError):
        await process_until_idle(log, sell, tries=2, dead=False)
    assert await data_of(log, "sold") == [b"0", b"1", b"2"]
    await process_until_idle(log, sell, tries=2, dead="dead")
    assert sorted(map(int, await data_of(log, "sold"))) == [0, 1, 2, 4, 5, 6, 8, 9, 10, 11]
    letters = [(r.data, dict(r.headers)["corfu.error"]) async for r in log.stream("dead").scan()]
    assert [(data, error.split(b":")[0]) for data, error in letters] == [
        (b"3", b"KeyError"),
        (b"7", b"TooLargeError"),
    ]

    (done,) = await log.guarded.list_all(scenario.loop.time() + 10)
    to = RangeCursor(0, GROUP_SLOTS, 2**40, Position(0, 0))
    reset = ResetGroup(log.endpoint.new_request(), "seller", int(done.name[5:]), to, False, 1)
    reply = await log.directory.ask(reset, scenario.loop.time() + 10, "reset")
    assert isinstance(reply, GroupRefused)
    assert "remove the group" in reply.detail


@pytest.mark.more
@pytest.mark.rule("done-fixes-mapping")
@cluster_test
async def test_first_gateway_does_not_change_the_slots_of_a_group_that_processes(scenario):
    log = await scenario.log()
    await fill_carts(log, 5)
    await process_until_idle(log, lambda tx, record: tx.append("sold", record.data))
    await log.directory.open_gateways(scenario.loop.time() + 10)
    mappings = {}
    for name in ("seller", "plain"):
        async with log.group(name, streams=["carts"]) as member:
            await asyncio.sleep(10)
            mappings[name] = member._assignment.mapping.current.name
    assert mappings == {"seller": "STORED", "plain": "KEY"}


@pytest.mark.more
@archive_test(archiver={"cut_s": 1})
async def test_bank_keeps_its_total_while_its_table_is_evicted_and_compacted(scenario):
    admin, accounts = await scenario.archive_on(), [f"account-{n}" for n in range(6)]
    await admin.transact(lambda tx: [tx.put(admin.table("bank"), each, "10") for each in accounts])

    async def transfer(tx, bank, source, target):
        balances = [int(await tx.get(bank, each, b"0")) for each in (source, target)]
        tx.put(bank, target, str(sum(balances)))
        tx.delete(bank, source)

    async def work(pause_s, rounds):
        log = await scenario.log()
        for _ in range(rounds):
            await log.transact(transfer, log.table("bank"), *scenario.rng.sample(accounts, 2))
            reader = log if scenario.rng.random() < 0.7 else await scenario.log()
            assert sum(int(value) for _, value in await reader.table("bank").items()) == 60
            await asyncio.sleep(pause_s)

    await asyncio.gather(work(0.3, 60), work(0.5, 40), work(5, 4))
    assert len(await data_of(admin, "bank")) < 100


@pytest.mark.more
@archive_test(gateways=1, archivers=0)
async def test_kafka_client_cannot_create_a_topic_for_a_table(scenario):
    await (await scenario.log()).table("stock").put("mug", "1")
    request = m.CreateTopicsRequest((m.CreateTopicsRequest.Topic("stock", 1, -1),), 1000)
    (topic,) = (await scenario.ask(request)).topics
    assert topic.error_code.name == "TOPIC_ALREADY_EXISTS"
