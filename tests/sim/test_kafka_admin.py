"""Metadata, topic and config requests against complete gateways."""

import asyncio
from collections import Counter

import pytest
from aiokafka.partitioner import murmur2

from corfu.batches import make_batch, open_batch
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.handlers.configs import ResourceType, TopicDefaults
from corfu.gateway.state.errors import Code
from corfu.keys import Role
from tests.sim.gateways import played

New = m.CreateTopicsRequest.Topic
SET, DELETE, APPEND, SUBTRACT = range(4)


def about(*names, make=False):
    return m.MetadataRequest([m.MetadataRequest.Topic(name=name) for name in names], make)


def codes(results):
    return [each.error_code for each in results]


async def names(line):
    return sorted(topic.name for topic in (await line.ask(m.MetadataRequest())).topics)


async def configs(line, name, kind=ResourceType.TOPIC):
    resource = m.DescribeConfigsRequest.Resource(kind, name)
    (result,) = (await line.ask(m.DescribeConfigsRequest([resource], True))).results
    return result.error_code or {each.name: each for each in result.configs}


async def alter(line, name, *changes, dry=False, kind=ResourceType.TOPIC):
    request = m.IncrementalAlterConfigsRequest
    resource = request.Resource(kind, name, [request.Config(*each) for each in changes])
    return (await line.ask(request([resource], dry))).responses[0].error_code


@played(gateways=3)
async def test_metadata_is_the_same_everywhere_and_follows_deaths_and_stops(scene):
    topic_id = await scene.create("t", 12)
    by_id = m.MetadataRequest([m.MetadataRequest.Topic(topic_id)])
    for end in (scene.gateways[0].kill, scene.gateways[1].stop, scene.gateways[0].start, None):
        told = await scene.ask(about("t"))
        assert {each.host for each in told.brokers} == {host.name for host in scene.awake()}
        assert await scene.coordinator("g") in scene.awake()
        nodes = {each.node_id for each in told.brokers}
        assert told.controller_id in nodes
        assert {each.leader_id for each in told.topics[0].partitions} == nodes
        assert all(set(each.isr_nodes) == nodes for each in told.topics[0].partitions)
        for host in scene.awake():
            assert (await host.connect().ask(by_id)).topics == told.topics
            cluster = await host.connect().ask(m.DescribeClusterRequest())
            assert (cluster.cluster_id, len(cluster.brokers)) == (told.cluster_id, len(nodes))
        if end:
            end()
            await scene.settled()


@played(gateways=2)
async def test_first_use_makes_a_topic_once_and_only_for_a_writer_that_allows_it(scene):
    reader = scene.gateways[0].connect(role=Role.READER)
    for told in (await scene.ask(about("t")), await reader.ask(about("t", make=True))):
        assert codes(told.topics) == [Code.UNKNOWN_TOPIC_OR_PARTITION]
    request = about("t", "t", "kafka:notes", "..", "", make=True)
    one, other = await asyncio.gather(*(host.connect().ask(request) for host in scene.gateways))
    assert one.topics == other.topics
    assert codes(one.topics) == [Code.NONE, *[Code.INVALID_TOPIC_EXCEPTION] * 3]
    assert len(one.topics[0].partitions) == 4
    assert [len((await scene.ask(about(), version)).topics) for version in (0, 1)] == [1, 0]


@played(defaults=TopicDefaults(partitions=7, auto_create=False))
async def test_defaults_are_used_and_told(scene):
    assert codes((await scene.ask(about("t", make=True))).topics) == [
        Code.UNKNOWN_TOPIC_OR_PARTITION
    ]
    await scene.create("t", -1)
    assert len((await scene.ask(about("t"))).topics[0].partitions) == 7
    own = await configs(scene, "1", ResourceType.BROKER)
    assert (own["num.partitions"].value, own["auto.create.topics.enable"].value) == ("7", "false")
    assert await configs(scene, "2", ResourceType.BROKER) is Code.INVALID_REQUEST


@played()
async def test_create_topics_judges_each_by_itself(scene):
    await (await scene.log()).stream("native").append(b"x")
    config, place = m.CreateTopicsRequest.Config, m.CreateTopicsRequest.Assignment
    cases = [
        (New("good", 1024, 3, configs=[config("corfu.key.hash", "crc32")]), Code.NONE),
        (New("placed", -1, -1, [place(1, [1]), place(0, [1])]), Code.NONE),
        (New("native", 1, 1), Code.TOPIC_ALREADY_EXISTS),
        (New("a b", 1, 1), Code.INVALID_TOPIC_EXCEPTION),
        (New("none", 0, 1), Code.INVALID_PARTITIONS),
        (New("many", 2**31 - 1, 1), Code.INVALID_PARTITIONS),
        (New("nowhere", 1, 0), Code.INVALID_REPLICATION_FACTOR),
        (New("gap", -1, -1, [place(1, [1])]), Code.INVALID_REPLICA_ASSIGNMENT),
        (New("both", 1, 1, [place(0, [1])]), Code.INVALID_REQUEST),
        (New("odd", 1, 1, configs=[config("colour", "red")]), Code.INVALID_CONFIG),
        (New("null", 1, 1, configs=[config("segment.ms")]), Code.INVALID_CONFIG),
        (New("twice", 1, 1), Code.INVALID_REQUEST),
    ]
    topics, expected = map(list, zip(*cases, strict=True))
    for dry, there in [(True, ["native"]), (False, ["good", "native", "placed"])]:
        told = await scene.ask(m.CreateTopicsRequest([*topics, topics[-1]], validate_only=dry))
        assert codes(told.topics) == expected
        assert [each.num_partitions for each in told.topics[:2]] == [1024, 2]
        assert await names(scene) == there
    assert (await configs(scene, "good"))["corfu.key.hash"].value == "crc32"
    flood = m.CreateTopicsRequest([New(f"t{n}", 1024, 1) for n in range(10)])
    assert codes((await scene.ask(flood)).topics) == [Code.POLICY_VIOLATION] * 10


@played()
async def test_delete_topics_by_an_old_id_spares_the_topic_made_again(scene):
    old = await scene.create("t")
    told = await scene.ask(m.DeleteTopicsRequest(topic_names=["t", "u"]), 5)
    assert codes(told.responses) == [Code.NONE, Code.UNKNOWN_TOPIC_OR_PARTITION]
    new = await scene.create("t")
    for topic_id, code, left in [(old, Code.UNKNOWN_TOPIC_ID, ["t"]), (new, Code.NONE, [])]:
        told = await scene.ask(m.DeleteTopicsRequest([m.DeleteTopicsRequest.Topic(None, topic_id)]))
        assert (codes(told.responses), await names(scene)) == ([code], left)


@played(gateways=2)
async def test_configs_altered_at_one_gateway_are_told_by_another(scene):
    await scene.create("t", configs={"segment.ms": "5", "flush.ms": "6"})
    other = scene.gateways[1].connect()

    async def own():
        told = await configs(other, "t")
        return {name: each.value for name, each in told.items() if each.config_source == 1}

    assert not await alter(scene, "t", ("cleanup.policy", APPEND, "compact"), ("flush.ms", DELETE))
    assert not await alter(scene, "t", ("segment.ms", SET, "9"), dry=True)
    for bad in [
        ("flush.ms", SET, "soon"),
        ("flush.ms", APPEND, "1"),
        ("min.cleanable.dirty.ratio", SET, "nan"),
        ("message.timestamp.type", SET, "NoTime"),
        ("corfu.key.hash", SET, "crc32"),
    ]:
        assert await alter(scene, "t", ("segment.ms", SET, "9"), bad) is Code.INVALID_CONFIG
    assert await own() == {"cleanup.policy": "delete,compact", "segment.ms": "5"}
    assert not await alter(scene, "t", ("cleanup.policy", SUBTRACT, "delete"))
    assert await own() == {"cleanup.policy": "compact", "segment.ms": "5"}
    whole = m.AlterConfigsRequest
    await scene.ask(whole([whole.Resource(2, "t", [whole.Config("preallocate", "TRUE")])]))
    assert await own() == {"preallocate": "true"}
    assert await alter(scene, "u") is await configs(scene, "u") is Code.UNKNOWN_TOPIC_OR_PARTITION


@played()
async def test_retention_told_is_the_logs_and_rules_out_compaction(scene):
    await scene.create("t", configs={"retention.ms": "5"})
    assert (await configs(scene, "t"))["retention.ms"].value == "-1"
    await (await scene.log()).directory.set_retention(7200, 0, scene.loop.time() + 10)
    told = (await configs(scene, "t"))["retention.ms"]
    assert (told.value, told.synonyms[0].value) == ("7200000", "5")
    assert await alter(scene, "t", ("cleanup.policy", SET, "compact")) is Code.POLICY_VIOLATION


@played()
async def test_cluster_away_never_makes_a_topic_unknown(scene):
    await scene.create("t")
    scene.replicas[0].kill()
    assert codes((await scene.ask(about("t", "u"))).topics) == [0, Code.LEADER_NOT_AVAILABLE]
    assert await names(scene) == ["t"]
    assert await configs(scene, "u") is Code.REQUEST_TIMED_OUT


@played()
async def test_broker_configs_are_kept_but_what_is_in_force_is_told(scene):
    broker = ResourceType.BROKER
    wishes = ("log.retention.ms", SET, "5"), ("background.threads", SET, "9")
    assert not await alter(scene, "1", *wishes, kind=broker)
    told = await configs(scene, "1", broker)
    assert [told[name].value for name, *_ in wishes] == ["-1", "9"]
    assert not await alter(scene, "1", ("background.threads", DELETE), kind=broker)
    assert "background.threads" not in await configs(scene, "1", broker)
    assert (
        await alter(scene, "", ("ssl.key.password", SET, "x"), kind=broker) is Code.INVALID_CONFIG
    )
    assert await configs(scene, "", broker) == {}


async def widen(scene, count, *, dry=False):
    request = m.CreatePartitionsRequest([m.CreatePartitionsRequest.Topic("t", count)], 0, dry)
    return (await scene.ask(request)).results[0].error_code


async def produce(scene, partition, data):
    part = m.ProduceRequest.Partition(partition, make_batch([(None, data, (), 0)]))
    request = m.ProduceRequest(acks=-1, topic_data=[m.ProduceRequest.Topic("t", [part])])
    told = await (await scene.leader("t", partition)).connect().ask(request)
    assert codes(told.responses[0].partition_responses) == [Code.NONE]


async def held(scene, partition):
    line = (await scene.leader("t", partition)).connect()
    earliest = m.ListOffsetsRequest.Partition(partition, timestamp=-2)
    told = await line.ask(
        m.ListOffsetsRequest(topics=[m.ListOffsetsRequest.Topic("t", [earliest])])
    )
    start = told.topics[0].partitions[0].offset
    part = m.FetchRequest.Partition(partition, fetch_offset=start, partition_max_bytes=1 << 20)
    told = await line.ask(m.FetchRequest(topics=[m.FetchRequest.Topic("t", [part])]))
    rest, found = b"".join(told.responses[0].partitions[0].records), []
    while rest:
        end = 12 + int.from_bytes(rest[8:12])
        found += [record.data for record in open_batch(rest[:end])]
        rest = rest[end:]
    return found


@played(gateways=3)
async def test_more_partitions_move_no_record_and_no_leader_and_native_keys_follow(scene):
    await scene.create("t", 3)
    log, keys = await scene.log(), [b"%d" % n for n in range(50)]

    def share(partition, count):
        return [key for key in keys if (murmur2(key) & 0x7FFFFFFF) % count == partition]

    await log.append_many([log.stream("t").record(key, key=key) for key in keys])
    before = (await scene.ask(about("t"))).topics[0].partitions
    assert [await widen(scene, count) for count in (2, 3, 1025)] == [Code.INVALID_PARTITIONS] * 3
    assert not await widen(scene, 9, dry=True)
    both = await asyncio.gather(widen(scene, 7), widen(scene, 7))
    assert sorted(both) == [Code.NONE, Code.INVALID_PARTITIONS]
    assert (await scene.ask(about("t"))).topics[0].partitions[:3] == before
    await asyncio.sleep(11)
    await log.append_many([log.stream("t").record(key, key=key) for key in keys])
    scene.gateways[0].kill()
    scene.gateways[0].start()
    await scene.settled()
    for number in range(7):
        await produce(scene, number, b"last")
        assert await held(scene, number) == [*share(number, 3), *share(number, 7), b"last"]


@pytest.mark.parametrize("remembered", [True, False])
@played(gateways=2)
async def test_more_partitions_keep_their_records_when_the_note_is_trimmed(scene, remembered):
    await scene.create("t", 2)
    log, (first, second) = await scene.log(), scene.gateways
    await asyncio.sleep(0.1)
    second.pause() if remembered else second.kill()
    await scene.settled()
    assert not await widen(scene, 8)
    mark = await log.tail()
    if not remembered:
        second.start()
        await scene.settled()
    for number in range(8):
        await produce(scene, number, b"kept")
    for host in scene.awake():
        host.kill()
    await log.trim(mark)
    second.resume() if remembered else first.start()
    await asyncio.sleep(5)
    await scene.settled()
    assert [await held(scene, number) for number in range(8)] == [[b"kept"]] * 8


@played()
async def test_many_topics_at_once_do_not_flood_the_sequencer(scene, monkeypatch):
    directory = scene.gateways[0].gateway.broker.log.directory
    ask, waiting, counts = directory.ask, [], Counter()

    async def counted(message, *more):
        waiting.append(message)
        counts["at once"] = max(counts["at once"], len(waiting))
        counts["names"] += len(getattr(message, "names", ()))
        try:
            return await ask(message, *more)
        finally:
            waiting.pop()

    monkeypatch.setattr(directory, "ask", counted)
    many = [f"t{n}" for n in range(100)]
    await scene.ask(m.CreateTopicsRequest([New(name, 1, 1) for name in many[:50]]))
    await scene.ask(about(*many[50:], make=True))
    assert (
        codes((await scene.ask(m.DeleteTopicsRequest(topic_names=many), 5)).responses) == [0] * 100
    )
    assert counts["at once"] < 20
    assert counts["names"] < 1000


@played(gateways=2)
async def test_log_dirs_count_each_partition_once_without_what_is_trimmed(scene):
    await scene.create("t", 2)
    await produce(scene, 0, b"gone")
    log = await scene.log()
    await log.trim(await log.tail())
    await produce(scene, 1, b"kept")
    sizes = [
        (each.partition_index, each.partition_size)
        for host in scene.gateways
        for topic in (await host.connect().ask(m.DescribeLogDirsRequest())).results[0].topics
        for each in topic.partitions
    ]
    assert sorted(sizes) == [(0, 0), (1, len(make_batch([(None, b"kept", (), 0)])))]
