"""What queues and the clients of the gateways read after a failover and a failback."""

import asyncio
import json

import pytest

from corfu.cluster.skips import first_number
from corfu.errors import UsageError
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.broker.recovery import BrokerSettings
from corfu.gateway.pulsar.protocol.names import parse_topic
from corfu.gateway.pulsar.protocol.wire import SubType
from corfu.gateway.pulsar.topics.schemas import Schema, SchemaType
from corfu.queues.claims import Span
from corfu.queues.ranges import UNSET
from corfu.queues.state import Unfinished
from corfu.queues.table import QueueTable
from corfu.tools.cli.streams.deletion_warnings import deletion_warnings
from corfu.tools.lab.sim.gateway.kafka_transactions import TOPIC
from corfu.tools.mirror.history import Predecessor
from corfu.tools.mirror.promotion import Promotion
from corfu.tools.mirror.state import MirrorSpec, MirrorStoppedError, internal_table
from tests.sim.archived_topics import commit, consume, produce
from tests.sim.kafka_transactions import started
from tests.sim.kinesis.site import arn
from tests.sim.mirrors import catch_up, mirror_test, promote, running
from tests.sim.pulsar_clients import Gateway
from tests.sim.queues.workers import ack_all, with_jobs, worker

pytestmark = [pytest.mark.more, pytest.mark.rule("translate-exactly")]

SPEC = MirrorSpec(("t",), (), "")


async def fail_back(east, west):
    await catch_up(west, east, name="west", predecessor=Predecessor("east", True))
    await promote(east, "west")


@pytest.mark.parametrize("is_mirrored", [False, True])
@mirror_test()
async def test_dead_letters_are_copied_or_named(east, west, is_mirrored):
    def fail(_record):
        raise ValueError("a bad record")

    log, dead = await with_jobs(east, 1), ("g.dead", "q.dead")
    async with worker(log) as queue:
        async for job in queue:
            job.reject("a bad job")
    async with log.group("g", streams=["jobs"], idle_timeout=1) as member:
        await member.run(fail, tries=1)
    spec = MirrorSpec(("jobs", *dead * is_mirrored), ("g", "q.queue"), "")
    differences = await catch_up(east, west, spec)
    await promote(west)
    assert await (await west.log()).replay_dead_letters("q") == is_mirrored
    text = "the dead letters of group {} are not copied: {} is not among the mirror's --streams"
    assert differences == ([] if is_mirrored else [*map(text.format, spec.groups, dead)])


@mirror_test()
async def test_delayed_and_retried_jobs_keep_their_times_and_tries(east, west):
    log = await with_jobs(east, 900, delay=40)
    due = log.internals.wall_time() + 39
    await log.stream("jobs").append_many([b"900", b"901"])
    async with worker(log) as queue:
        async for job in queue:
            job.ack() if job.data == b"900" else job.retry(after=40)
    await log.stream("jobs").append(b"902")
    assert await catch_up(east, west, MirrorSpec(("jobs",), ("q.queue",), "")) == []
    await asyncio.gather(promote(west), promote(west))
    async with worker(await west.log()) as queue:
        assert await ack_all(queue) == [902]
    await promote(west)
    await fail_back(east, west)
    deliveries = {}
    async with worker(log, idle_timeout=35) as queue:
        async for job in queue:
            assert log.internals.wall_time() > due
            deliveries[int(job.data)] = job.deliveries
            job.ack()
    assert deliveries == dict.fromkeys(range(900), 1) | {901: 2}


@mirror_test()
async def test_jobs_that_were_finished_ahead_of_the_cursor_stay_finished(east, west):
    log = await with_jobs(east, 0)
    at = await log.stream("jobs").append_many([b"%d" % number for number in range(9)])
    async with worker(log) as queue:
        (await anext(queue)).ack()

    def finish_some(change):
        change.replace_span(change.spans[0], Span(at[1], at[3], worker=7), Span(at[6], UNSET))
        change.park(at[4], Unfinished())
        change.finish(at[7])

    await QueueTable(log.internals, "q").change(finish_some)
    assert await catch_up(east, west, MirrorSpec(("jobs",), ("q.queue",), "")) == []
    await promote(west)
    async with worker(await west.log()) as queue:
        assert await ack_all(queue) == [1, 2, 4, 6, 8]


async def committed(scenario):
    request = m.OffsetFetchRequest([m.OffsetFetchRequest.Group("g", topics=None)])
    (topic,) = (await scenario.ask(request, 8)).groups[0].topics
    return {each.partition_index: each.committed_offset for each in topic.partitions}


@pytest.mark.parametrize("is_evicted", [False, True])
@mirror_test(
    gateways=(1, 1), archivers=1, east_archivers=1, settings=BrokerSettings(page_extents=2)
)
async def test_kafka_group_continues_at_its_record_in_the_same_partition(east, west, is_evicted):
    log, copy = await east.archive_on(hot_s=3600), await west.archive_on(hot_s=3600)
    await east.create("t", 3)
    await log.stream("t").append_many([log.stream("t").record(b"native", key=k) for k in "abcdef"])
    await produce(east, (b"early", b"early", 1), partition=2)
    await east.ask(m.CreatePartitionsRequest([m.CreatePartitionsRequest.Topic("t", 5, None)]))
    async with running(east, west, MirrorSpec(("t",), ("unused",), "")):
        for n in range(30):
            await produce(east, (b"k", b"%d" % n, 1), (None, b"%d" % n, 1), partition=n % 5)
            await asyncio.sleep(0.05)
    await commit(east, offsets := {0: 1, 1: 6, 3: 5, 4: 12})
    if is_evicted:
        await east.run_archive(log)
    assert await catch_up(east, west) == []
    if is_evicted:
        await west.run_archive(copy)
    state, groups = await Promotion(copy, "east").run()
    assert groups[1] == ("g (Kafka)", True, "")
    # The group has no lag in this partition, and so is moved past the skipped offsets.
    offsets[4] = first_number(state.first_offset)
    assert await committed(west) == offsets
    for n in range(5):
        assert await consume(west, partition=n) == await consume(east, partition=n)
    await commit(west, {3: 7})
    await Promotion(copy, "east").run()
    assert await committed(west) == offsets | {3: 7}


@mirror_test(gateways=(1, 1))
async def test_kafka_group_skips_no_transaction_although_markers_shift_its_offsets(east, west):
    producer = await started(east)
    for data in (b"a", b"aborted", b"b", b"c", b"d"):
        await producer.write(0, data)
        await producer.end(commits=data != b"aborted")
        await asyncio.sleep(0.5)
    await commit(east, {0: 5}, TOPIC)
    await catch_up(east, west, MirrorSpec((TOPIC,), (), ""))
    await promote(west)
    assert await committed(west) == {0: 2}
    assert await consume(west, 2, topic=TOPIC) == {2: (None, b"c"), 3: (None, b"d")}
    await commit(west, {0: 3}, TOPIC)
    await fail_back(east, west)
    assert await committed(east) == {0: 8}


@mirror_test(gateways=(1, 0))
async def test_consumers_that_are_not_copied_are_refused_or_named(east, west):
    await east.create("t")
    await commit(east, {0: 0})
    async with (await east.log()).group("native", streams=["t"]):
        pass
    with pytest.raises(UsageError, match="the Kafka group g cannot be copied"):
        await catch_up(east, west, SPEC)
    assert await (await west.log()).streams() == []
    found = await catch_up(east, west, SPEC, kafka_groups=False)
    assert [each.partition(":")[0] for each in found] == [
        "stream t",
        "group native is not copied",
        "Kafka group g is not copied",
    ]


async def pulsar_gateways(*scenarios):
    gateways = [*map(Gateway, scenarios)]
    await asyncio.gather(*(each.restart() for each in gateways))
    return gateways


@mirror_test()
async def test_pulsar_messages_schemas_and_acknowledgements_are_copied(east, west):
    source, target = await pulsar_gateways(east, west)
    own, schema = {"topic": "t-partition-2"}, Schema(SchemaType.STRING)
    await source.call(lambda service: service.catalog.create(parse_topic("t"), 3))
    await source.call(lambda service: service.schemas.register("t", schema))
    ids = await source.send(b"a", [(b"x", b"b"), (b"y", b"c"), (None, b"d")], b"e", **own)
    await source.send(b"later", deliver_at_time=2**42, **own)
    consumer = await source.subscribe(SubType.SHARED, **own)
    assert await consumer.data() == b"abcde"
    await consumer.ack(ids[2])
    await consumer.ack(ids[1], ack_set=[0b101])
    for n in range(2):
        await source.send(
            b"%d" % n, uuid="u", chunk_id=n, num_chunks_from_msg=2, total_chunk_msg_size=2, **own
        )
    await asyncio.sleep(1)
    assert await catch_up(east, west, SPEC) == []
    bodies = [
        [e.body for e in await (await g.reader(**own)).deliveries()] for g in (source, target)
    ]
    assert bodies[0] == bodies[1] != []
    assert (await target.call(lambda service: service.schemas.find("t"))).schema == schema
    assert await promote(west) == ["s (Pulsar, t)"]
    # The gateway closes the topic that it had loaded.
    await asyncio.sleep(3)
    consumer = await target.subscribe(SubType.SHARED, **own)
    assert await consumer.data() == b"abd01"
    consumer.redeliver()
    await consumer.ack((await consumer.deliveries())[0].id)
    await target.send(b"f", **own)
    await asyncio.sleep(1)
    await fail_back(east, west)
    await asyncio.sleep(3)
    assert await (await source.subscribe(SubType.SHARED, **own)).data() == b"bd01f"


@mirror_test()
async def test_escaped_pulsar_name_and_the_owner_of_a_subscription_are_copied(east, west):
    (source, target), name = await pulsar_gateways(east, west), parse_topic("a b")

    async def subscription(service):
        return service.subscriptions(await service.topic(name)).get(0, "s")

    async def set_owner(service):
        (await subscription(service)).set_owner("ads")

    await source.subscribe(topic="a b")
    await source.call(set_owner)
    await asyncio.sleep(1)
    await catch_up(east, west, MirrorSpec((name.stream,), (), ""))
    await promote(west)
    assert name in await target.call(lambda service: service.catalog.topics())
    assert (await target.call(subscription)).owner == "ads"
    log = await east.log()
    await log.streams()
    warnings = await deletion_warnings(log, name.stream, 2**40, hides=False)
    assert any("the Pulsar subscription s holds" in each for each in warnings)


@mirror_test()
async def test_unknown_fields_are_copied_and_unknown_rows_are_named(east, west):
    source, target = await east.log(), await west.log()
    for name in "stu":
        await source.stream(name).append(b"x")
    shard = [0, 0, 2**128, [], 0, 0, None, None, "new"]
    consumers = {"c": {"created_ms": 1, "tags": {}, "new": 1}}
    copied = {
        ("kinesis:streams", "s"): {
            "start": 0,
            "created_ms": 1,
            "shards": [shard],
            "consumers": consumers,
            "new": 2,
        },
        ("pulsar:topics", "topic/t"): {"namespace": "a/b", "new": [3]},
        ("pulsar:topics", "namespace/a/b"): {"new": 4},
    }
    others = {
        ("pulsar:topics", "state/t"): {"start": 0, "end": None},
        (f"pulsar:state.{source.directory.known['t']}", "Z1"): 5,
        ("pulsar:topics", "new/s"): 6,
        ("pulsar:topics", "topic/u"): {"format": 2},
        ("pulsar:topics", "tenant/u"): {},
    }
    for (table, key), row in (copied | others).items():
        await internal_table(source, table).put(key, json.dumps(row))
    found = await catch_up(east, west, MirrorSpec(("s", "t", "u"), (), ""))
    expected = "b'new/s'", "sequence numbers", "b'Z1'", "Pulsar partitions are not copied"
    for text, part in zip(found, expected, strict=True):
        assert part in text
    for (table, key), row in copied.items():
        assert json.loads(await internal_table(target, table).get(key)).items() >= row.items()
    for name, part in (("s", "with its consumers"), ("t", "topic t"), ("u", "topic u")):
        (warning,) = await deletion_warnings(source, name, 0, hides=True)
        assert part in warning


@mirror_test(east_archivers=1)
async def test_compacted_pulsar_batch_arrives_with_its_remaining_messages(east, west):
    source, target = await pulsar_gateways(east, west)
    log = await east.archive_on(hot_s=3600)
    ids = await source.send([(b"x", b"a"), (b"y", b"b"), (b"z", b"c")], [(b"x", b"d")])
    consumer = await source.subscribe(SubType.SHARED)
    await consumer.data()
    await consumer.ack(ids[0], ack_set=[0b100])
    await consumer.ack(ids[1])
    await log.stream("t").retain(compact=True)
    await east.run_archive(log)
    await catch_up(east, west, MirrorSpec(("t",), (), "east."))
    await promote(west)
    reader = await target.reader(topic="east.t")
    assert [each.data for each in await reader.deliveries()] == [[b"b", b"c"], [b"d"]]
    assert await (await target.subscribe(SubType.SHARED, topic="east.t")).data() == b"bc"


@mirror_test()
async def test_pulsar_batch_whose_copy_has_too_many_labels_is_a_gap(east, west, monkeypatch):
    source, _ = await pulsar_gateways(east, west)
    await source.send([(b"x" * 1000, b"a"), (b"y" * 1000, b"b")])
    monkeypatch.setattr("corfu.tools.mirror.records.LARGE_LABEL_BYTES_MAX", 2000)
    with pytest.raises(MirrorStoppedError, match="Pulsar metadata exceed a large append"):
        await catch_up(east, west, MirrorSpec(("t",), (), "east."))


@mirror_test()
async def test_kinesis_records_keep_their_shards_across_splits(east, west):
    source, target = await east.kinesis(), await west.kinesis()

    async def put(client):
        await client.put_many([(key, f"{key} {east.loop.now}".encode()) for key in "abcdef"])

    async def assert_equal(shards):
        assert len(await source.shards()) == len(await target.shards()) == shards
        for number in range(shards):
            assert await target.data(number) == await source.data(number)

    await source.create()
    consumer = await source.register()
    await put(source)
    await source.split(0)
    await put(source)
    (found,) = await catch_up(east, west, MirrorSpec(("s",), (), ""))
    assert "must discard their checkpoints" in found
    await put(source)
    await source.split(1, str(2**126))
    await put(source)
    await catch_up(east, west)
    await promote(west)
    await assert_equal(5)
    listed = await target("ListStreamConsumers", StreamARN=arn("s"))
    assert [each["ConsumerARN"] for each in listed["Consumers"]] == [consumer]
    await target.split(2, str(3 * 2**126))
    await put(target)
    await fail_back(east, west)
    await assert_equal(7)
