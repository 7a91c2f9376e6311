"""Conditions and transactions on the streams of a simulated cluster."""

import asyncio

import pytest

from corfu.archiver.worker.publisher import Publisher
from corfu.errors import LostError, TrimmedError
from corfu.formats.batches import Codec
from corfu.tools.lab.sim.gateway.kafka_transactions import TOPIC
from corfu.transactional.transaction_reads import UNCONTENDED_COMMITS_MIN
from tests.sim.archive.cluster import archive_test, lose_the_chain
from tests.sim.archived_topics import produce
from tests.sim.gateways import scenario_test
from tests.sim.kafka_transactions import native, started
from tests.stream_transactions import (
    CHECKS,
    DELETION_CHECKS,
    append_count,
    count_conflicts,
    history,
)

SMALL = {"replicas": 1, "units_per_chain": 1}


@pytest.mark.more
@pytest.mark.rule("one-snapshot")
@pytest.mark.parametrize("check", CHECKS)
@archive_test(archivers=0, **SMALL)
async def test_cluster(scenario, check):
    await check(await scenario.log(), await scenario.log())


@pytest.mark.more
@pytest.mark.rule("history-whole-or-error")
@pytest.mark.parametrize("check", DELETION_CHECKS)
@archive_test(**SMALL)
async def test_cluster_with_archive(scenario, check):
    await check(await scenario.log(), await scenario.archive_on())


@pytest.mark.more
@pytest.mark.parametrize("clients", [1, 4, 32])
@archive_test(archivers=0)
async def test_commands_on_one_key_take_turns(scenario, clients):
    logs = [await scenario.log() for _ in range(clients)]
    assert await count_conflicts(logs, tasks=32, commands=100) <= 120


@pytest.mark.more
@pytest.mark.rule("commit-confirms-snapshot")
@pytest.mark.parametrize("ending", ["writes", "returns", "raises", "reads a row"])
@archive_test(archivers=0, **SMALL)
async def test_unconfirmed_snapshot_decides_nothing(scenario, ending):
    log, other, seen = await scenario.log(), await scenario.log(), []
    for number in range(UNCONTENDED_COMMITS_MIN):
        await log.transact(append_count, str(number))
    await other.stream("orders").append(b"new", key="a")

    async def command(tx):
        seen.append(len(await tx.scan("orders", key="a")))
        if ending == "writes":
            tx.append("orders", b"paid", key="a")
        elif ending == "reads a row":
            await tx.get(log.table("t"), "a")
        elif ending == "raises" and not seen[-1]:
            raise KeyError

    await log.transact(command)
    assert seen == [0, 1]


@pytest.mark.more
@archive_test(**SMALL)
async def test_retention_fails_only_the_histories_of_streams_that_it_has_shortened(scenario):
    log = await scenario.archive_on()
    for name in ("orders", "kept"):
        await log.stream(name).append(b"paid", key="a")
    await log.stream("kept").retain(forever=True)
    await log.directory.set_retention(5, 0, scenario.deadline())
    await asyncio.sleep(20)
    await scenario.run_archive(log)
    with pytest.raises(TrimmedError, match="may be incomplete"):
        await history(log)
    assert (await history(log, "kept"), await history(log, "later")) == ([b"paid"], [])


@pytest.mark.more
@pytest.mark.rule("erasure-is-atomic")
@archive_test(archiver={"file_bytes": 5000}, **SMALL)
async def test_erasure_of_several_files_shows_no_partial_history(scenario, monkeypatch):
    log, publish, seen = await scenario.archive_on(), Publisher.publish, set()
    orders = log.stream("orders")
    for number in range(3):
        await orders.append(b"%d" % number * 6000, key="a")
        await scenario.run_archive(log)

    async def publish_and_read(*arguments, **options):
        result = await publish(*arguments, **options)
        seen.add((len([each async for each in orders.scan(key="a")]), len(await history(log))))
        return result

    monkeypatch.setattr(Publisher, "publish", publish_and_read)
    await orders.erase_key("a", timeout=120)
    assert seen - {(3, 3)} == {(2, 0), (1, 0), (0, 0)}


@pytest.mark.more
@scenario_test()
async def test_kafka_transaction_is_a_change_only_after_its_commit(scenario):
    log, producer, seen = await scenario.log(), await started(scenario), []
    await producer.write(0, b"aborted")
    await producer.end(commits=False)
    await producer.write(0, b"open")

    async def command(tx):
        seen.append([each.data for each in await tx.scan(TOPIC)])
        if len(seen) == 1:
            await producer.end(commits=True)
            assert await native(scenario) == [b"open"]
        tx.append("jobs", b"x")

    await log.transact(command)
    assert seen == [[], [b"open"]]


@pytest.mark.more
@scenario_test()
async def test_key_inside_a_kafka_batch_is_read_and_conflicts(scenario):
    log, seen = await scenario.log(), []
    await log.stream(TOPIC).create()
    await started(scenario)

    async def command(tx):
        seen.append([each.data for each in await tx.scan(TOPIC, key="a")])
        rows = [(b"b", b"other", 0), (b"c" if seen[-1] else b"a", b"own", 0)]
        await produce(scenario, *rows, topic=TOPIC, codec=Codec.GZIP)
        tx.append(TOPIC, b"decided", key="a")

    await log.transact(command)
    assert seen == [[], [b"own"]]


@pytest.mark.more
@archive_test(archivers=0)
async def test_history_with_a_lost_offset_is_read_only_on_request(scenario):
    log = await scenario.log()
    await log.transact(append_count)
    await lose_the_chain(scenario, log)
    await log.stream("orders").append(b"later", key="a", timeout=120)
    with pytest.raises(LostError):
        await history(log)
    assert await history(log, on_lost="skip") == [b"later"]
