"""Kafka clients of a simulated cluster whose units evict to an archive."""

import asyncio

import pytest

from corfu.archiver.worker.compaction import Compaction
from corfu.errors import UsageError
from corfu.formats import batch_rewrites
from corfu.formats.batches import Codec
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.broker.recovery import BrokerSettings
from corfu.gateway.kafka.state.errors import Code
from corfu.messages import OpenGroup, PolicyOwner, StreamChange
from corfu.tools.lab.sim.gateway.kafka_transactions import TOPIC
from tests.sim.archive.cluster import ArchiveScenario, archive_test, read
from tests.sim.archived_topics import consume, produce
from tests.sim.kafka_admin import SET, alter, configs
from tests.sim.kafka_transactions import consumed, native, started

SMALL_PAGES = BrokerSettings(page_extents=4)
EARLIEST, MAX_TIMESTAMP = -2, -3
COMPACTED = {"cleanup.policy": "compact", "delete.retention.ms": "100000"}


async def list_offset(scenario, time_ms, topic="t"):
    kind = m.ListOffsetsRequest
    reply = await scenario.ask(kind(0, [kind.Topic(topic, [kind.Partition(0, -1, time_ms)])]))
    (found,) = reply.topics[0].partitions
    assert not found.error_code
    return found.offset


async def fill(scenario, topic="t", batches=30):
    for n in range(batches):
        rows = [(b"k%d" % ((3 * n + i) % 7), b"%d-%d" % (n, i) * 20, 1000 + n) for i in range(3)]
        await produce(scenario, *rows, topic=topic, codec=Codec(n % 5))


@pytest.mark.more
@pytest.mark.rule("offsets-from-checkpoint")
@archive_test(gateways=1, settings=SMALL_PAGES)
async def test_consumers_get_the_same_offsets_from_the_archive(scenario):
    log = await scenario.archive_on()
    await scenario.create("t", 2)
    await fill(scenario)
    await log.append_many(
        [log.stream("t").record(b"native", key=f"n{n}", time=5) for n in range(20)]
    )
    await produce(scenario, (None, b"newest", 900_000), (None, b"last", 7))
    before = [await consume(scenario, partition=number) for number in (0, 1)]
    times = 0, 1000, 1017, 2000, 900_001, EARLIEST, MAX_TIMESTAMP
    offsets = [await list_offset(scenario, time_ms) for time_ms in times]
    await scenario.run_archive(log)
    for _ in range(2):
        assert scenario.awake()[0].gateway.broker.has_evicted
        assert [await consume(scenario, partition=number) for number in (0, 1)] == before
        assert await consume(scenario, 40) == {k: v for k, v in before[0].items() if k >= 40}
        assert [await list_offset(scenario, time_ms) for time_ms in times] == offsets
        scenario.gateways[0].kill()
        scenario.gateways[0].start()
        await scenario.settled()
    await produce(scenario, (None, b"on the units", 0))
    assert await consume(scenario) == before[0] | {len(before[0]): (None, b"on the units")}


@pytest.mark.more
@archive_test(gateways=1, settings=SMALL_PAGES)
async def test_aborted_transactions_are_hidden_and_an_open_one_stays_on_the_units(scenario):
    log = await scenario.archive_on()
    slow, quick = (
        await started(scenario, "slow", timeout_ms=600_000),
        await started(scenario, "quick"),
    )
    for n in range(12):
        await quick.write(0, b"%s %d" % (b"committed" if n % 2 else b"aborted", n))
        await quick.end(commits=bool(n % 2))
    await slow.write(0, b"aborted late")
    before = await consumed(scenario)
    await asyncio.sleep(30)
    assert scenario.awake()[0].gateway.broker.has_evicted
    assert await consumed(scenario) == before
    await slow.end(commits=False)
    await scenario.run_archive(log)
    assert await consumed(scenario) == before
    assert await native(scenario) == list(before.values())
    assert list(await consume(scenario, topic=TOPIC)) == list(range(0, 25, 2))


@pytest.mark.more
@pytest.mark.rule("compaction-keeps-views")
@archive_test(gateways=1)
async def test_compacted_topic_keeps_its_offsets_beside_a_topic_that_expires(scenario):
    log = await scenario.archive_on()
    await log.directory.set_retention(100, 0, scenario.deadline())
    await scenario.create("t", configs=COMPACTED)
    await scenario.create("events")
    await fill(scenario, "events")
    await fill(scenario)
    stream = log.stream("t")
    await log.append_many([stream.record(b"%d" % n, key=f"k{n % 2}") for n in range(5)])
    await produce(scenario, (b"k2", None, 0), (b"k3", b"old", 0), (b"k3", b"new", 0))
    before, records = await consume(scenario), [record async for record in stream.scan()]
    await scenario.run_archive(log)

    last = {key: at for at, (key, _) in before.items()}
    compacted = {at: before[at] for at in sorted(last.values())}
    assert await consume(scenario) == compacted
    assert [r async for r in stream.scan()] == [records[at] for at in compacted]
    assert await list_offset(scenario, EARLIEST) == 0
    await asyncio.sleep(300)
    assert await consume(scenario) == {at: r for at, r in compacted.items() if r[0] != b"k2"}
    assert await consume(scenario, topic="events") == Code.OFFSET_OUT_OF_RANGE
    assert await list_offset(scenario, EARLIEST, "events") == 90


@pytest.mark.more
@pytest.mark.rule("expanded-bytes-count")
@archive_test(gateways=1)
async def test_large_batch_is_compacted_and_fetched_with_its_gaps(scenario, monkeypatch):
    monkeypatch.setattr(batch_rewrites, "_SMALL_BYTES_MAX", 0)
    log = await scenario.archive_on()
    await scenario.create("t", configs=COMPACTED)
    keys = [b"a", b"b", b"a", b"c", b"d", b"c"]
    await produce(scenario, *[(key, b"%d" % n, n) for n, key in enumerate(keys)], codec=Codec.LZ4)
    await scenario.run_archive(log)
    assert await consume(scenario) == {n: (keys[n], b"%d" % n) for n in (1, 2, 4, 5)}
    assert await list_offset(scenario, 3) == 4


@pytest.mark.more
@pytest.mark.rule("tombstone-goes-last")
@archive_test(gateways=1)
async def test_tombstone_that_ends_a_partition_stays_until_a_later_record(scenario, monkeypatch):
    log = await scenario.archive_on()
    await scenario.create("t", configs=COMPACTED)
    await produce(scenario, (b"a", b"1", 0), (b"b", b"2", 0), (b"c", b"3", 0))
    await produce(scenario, (b"a", None, 0), (b"b", None, 0))
    await scenario.run_archive(log)
    await asyncio.sleep(300)
    assert await consume(scenario) == {2: (b"c", b"3"), 4: (b"b", None)}
    with monkeypatch.context() as patch:
        passes = []
        patch.setattr(Compaction, "find_latest", lambda *_: asyncio.sleep(0, passes.append(1)))
        await asyncio.sleep(300)
    assert not passes
    await produce(scenario, (b"c", b"4", 0))
    await scenario.run_archive(log)
    assert await consume(scenario) == {5: (b"c", b"4")}


@pytest.mark.more
@archive_test(gateways=1)
async def test_topic_configs_deletions_and_trims_take_effect(scenario):
    log = await scenario.archive_on()
    for name in ("t", "short", "gone"):
        await scenario.create(name)
        await fill(scenario, name, 10)
    line = scenario.gateways[0].connect()
    assert not await alter(line, "short", ("retention.ms", SET, "1000"))
    kind = m.DeleteRecordsRequest
    await line.ask(kind([kind.Topic("t", [kind.Partition(0, 10)])]))
    await line.ask(m.DeleteTopicsRequest([m.DeleteTopicsRequest.Topic("gone")]))
    await asyncio.sleep(130)
    await scenario.run_archive(log)
    kept = [record async for record in log.scan(streams=["t", "short", "gone"])]
    assert [record.stream for record in kept] == ["t"] * 20
    assert (
        await list_offset(scenario, EARLIEST),
        await list_offset(scenario, EARLIEST, "short"),
    ) == (10, 30)

    await log.trim(kept[9].position.offset)
    await asyncio.sleep(2)
    assert await list_offset(scenario, EARLIEST) == 18
    await fill(scenario, batches=2)
    await log.trim(await log.tail())
    await fill(scenario, batches=1)
    await scenario.run_archive(log)
    assert await list_offset(scenario, EARLIEST) == 36
    assert list(await consume(scenario, 36)) == [36, 37, 38]


@pytest.mark.more
@archive_test(gateways=1)
async def test_earlier_configs_only_protect_until_they_are_adopted(scenario):
    await scenario.create("t", configs={"retention.ms": "1"})
    await scenario.create("state", configs=COMPACTED)
    await scenario.create("schemas", configs={"retention.ms": "-1"})
    for name in ("t", "state", "schemas"):
        await fill(scenario, name, 5)
    log = await scenario.archive_on()
    await asyncio.sleep(200)
    await scenario.run_archive(log)

    async def counts():
        return [
            len([r async for r in log.stream(name).scan()]) for name in ("t", "state", "schemas")
        ]

    assert await counts() == [15, 15, 15]
    for state in (await log.archive.states(scenario.deadline()))[0][:3]:
        assert state.owner is PolicyOwner.UNADOPTED
        if state.stream != log.directory.known["schemas"]:
            change = StreamChange(state.stream, state.version, PolicyOwner.TOPIC, state.policy)
            await log.archive.change_stream(change, scenario.deadline())
    await log.directory.set_retention(1, 0, scenario.deadline())
    await scenario.run_archive(log)
    assert await counts() == [0, 7, 15]


@pytest.mark.more
@archive_test(gateways=1)
async def test_admin_policy_is_described_and_cannot_be_changed_by_configs(scenario):
    log = await scenario.archive_on()
    await scenario.create("t")
    await log.stream("t").retain(time=3600)
    line = scenario.gateways[0].connect()
    assert (await configs(line, "t"))["retention.ms"].value == "3600000"
    assert await alter(line, "t", ("retention.ms", SET, "5")) == Code.POLICY_VIOLATION
    for name in ("max.compaction.lag.ms", "min.compaction.lag.ms", "delete.retention.ms"):
        assert await alter(line, "t", (name, SET, "1000")) == Code.POLICY_VIOLATION
        assert not await alter(line, "t", (name, SET, (await configs(line, "t"))[name].value))
    assert not await alter(line, "t", ("retention.ms", SET, "3600000"))
    assert not await alter(line, "t", ("max.message.bytes", SET, "5000"))
    with pytest.raises(UsageError, match="corfu retention off --stream"):
        await log.stream("t").retain()
    await log.stream("t").delete(timeout=120)
    assert (await configs(line, "t"))["retention.ms"].value == "3600000"


@pytest.mark.more
@archive_test(gateways=1)
async def test_lookup_by_time_finds_the_records_that_compaction_has_kept(scenario):
    log = await scenario.archive_on()
    await scenario.create("t", configs=COMPACTED)
    await produce(scenario, (b"a", b"old", 2000), (b"b", b"v", 1000), (b"a", b"new", 3000))
    seconds = ("c", 9), ("d", 4), ("c", 6), ("e", 8), ("f", 8)
    await log.append_many([log.stream("t").record(b"v", key=k, time=t) for k, t in seconds])
    await scenario.run_archive(log)
    assert list(await consume(scenario)) == [1, 2, 4, 5, 6, 7]
    times = 0, 2000, 4000, 5000, 7000, 9000, MAX_TIMESTAMP
    assert [await list_offset(scenario, time_ms) for time_ms in times] == [1, 2, 4, 5, 6, -1, 6]


@pytest.mark.more
@pytest.mark.parametrize("is_idle", [False, True])
def test_deleted_topic_has_the_result_of_a_dropped_stream(is_idle):
    async def run(scenario):
        log = await (scenario.log() if is_idle else scenario.archive_on(hot_s=3600))
        await scenario.create("t")
        assert not await alter(scenario.gateways[0].connect(), "t", ("retention.ms", SET, "-1"))
        await fill(scenario, batches=1)
        request = OpenGroup(log.endpoint.new_request(), "g", ("t",), None)
        await log.directory.ask(request, scenario.deadline(), "open a group")
        delete = m.DeleteTopicsRequest([m.DeleteTopicsRequest.Topic("t")])
        (refused,) = (await scenario.ask(delete)).responses
        assert refused.error_code is Code.POLICY_VIOLATION
        assert "the group g reads the stream" in refused.error_message
        assert len(await read(log, "t")) == len(await consume(scenario)) == 3
        await log.drop_group("g")
        assert not (await scenario.ask(delete)).responses[0].error_code
        await asyncio.sleep(30 if is_idle else 5)
        assert await read(await scenario.log(), "t") == []

    ArchiveScenario(1, idle_archive=is_idle).play(run)


@pytest.mark.more
@archive_test(gateways=1, idle_archive=True)
async def test_deleted_records_activate_an_idle_archive(scenario):
    log = await scenario.log()
    await scenario.create("t")
    await fill(scenario, batches=2)
    await asyncio.sleep(20)
    assert not await log.archive.is_on()
    kind = m.DeleteRecordsRequest
    reply = await scenario.ask(kind([kind.Topic("t", [kind.Partition(0, 3)])]))
    assert not reply.topics[0].partitions[0].error_code
    assert await log.archive.is_on()
    await scenario.run_archive(log)
    assert len(await read(await scenario.log(), "t")) == 3
