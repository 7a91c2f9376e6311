"""Metadata, topic and config requests against complete gateways."""

import asyncio
from collections import Counter

import pytest
from aiokafka.partitioner import murmur2

from corfu.formats.batches import make_batch, open_batch
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.handlers.config_defs import ConfigResourceType, TopicDefaults
from corfu.gateway.kafka.state.errors import Code
from corfu.keys import Role
from tests.sim.gateways import scenario_test
from tests.sim.kafka.forced_trim import release_and_trim
from tests.sim.kafka_admin import (
    APPEND,
    DELETE,
    SET,
    SUBTRACT,
    New,
    about,
    alter,
    codes,
    configs,
    names,
    produce,
)


@pytest.mark.more
@scenario_test(gateways=3, units_per_chain=3)
async def test_metadata_is_the_same_everywhere_and_follows_deaths_and_stops(scenario):
    topic_id = await scenario.create("t", 12)
    by_id = m.MetadataRequest([m.MetadataRequest.Topic(topic_id)])
    for end in (
        scenario.gateways[0].kill,
        scenario.gateways[1].stop,
        scenario.gateways[0].start,
        None,
    ):
        reply = await scenario.ask(about("t"))
        assert {each.host for each in reply.brokers} == {host.name for host in scenario.awake()}
        assert await scenario.coordinator("g") in scenario.awake()
        nodes = {each.node_id for each in reply.brokers}
        assert reply.controller_id in nodes
        assert {each.leader_id for each in reply.topics[0].partitions} == nodes
        assert all(set(each.isr_nodes) == nodes for each in reply.topics[0].partitions)
        for host in scenario.awake():
            assert (await host.connect().ask(by_id)).topics == reply.topics
            cluster = await host.connect().ask(m.DescribeClusterRequest())
            assert (cluster.cluster_id, len(cluster.brokers)) == (reply.cluster_id, len(nodes))
        if end:
            end()
            await scenario.settled()


@pytest.mark.more
@scenario_test(gateways=2)
async def test_topic_is_auto_created_once_and_only_for_a_writer_that_allows_it(scenario):
    reader = scenario.gateways[0].connect(role=Role.READER)
    for reply in (await scenario.ask(about("t")), await reader.ask(about("t", make=True))):
        assert codes(reply.topics) == [Code.UNKNOWN_TOPIC_OR_PARTITION]
    request = about("t", "t", "kafka:notes", "..", "", make=True)
    one, other = await asyncio.gather(*(host.connect().ask(request) for host in scenario.gateways))
    assert one.topics == other.topics
    assert codes(one.topics) == [Code.NONE, *[Code.INVALID_TOPIC_EXCEPTION] * 3]
    assert len(one.topics[0].partitions) == 4
    assert [len((await scenario.ask(about(), version)).topics) for version in (0, 1)] == [1, 0]


@pytest.mark.more
@scenario_test(defaults=TopicDefaults(partitions=7, auto_create=False))
async def test_defaults_are_used_and_reported(scenario):
    assert codes((await scenario.ask(about("t", make=True))).topics) == [
        Code.UNKNOWN_TOPIC_OR_PARTITION
    ]
    await scenario.create("t", -1)
    assert len((await scenario.ask(about("t"))).topics[0].partitions) == 7
    own = await configs(scenario, "1", ConfigResourceType.BROKER)
    assert (own["num.partitions"].value, own["auto.create.topics.enable"].value) == ("7", "false")
    assert await configs(scenario, "2", ConfigResourceType.BROKER) is Code.INVALID_REQUEST


@pytest.mark.more
@scenario_test()
async def test_create_topics_validates_each_topic_separately(scenario):
    await (await scenario.log()).stream("native").append(b"x")
    config, place = m.CreateTopicsRequest.Config, m.CreateTopicsRequest.Assignment
    cases = [
        (New("good", 1024, 1, configs=[config("corfu.key.hash", "crc32")]), Code.NONE),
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
        reply = await scenario.ask(m.CreateTopicsRequest([*topics, topics[-1]], validate_only=dry))
        assert codes(reply.topics) == expected
        assert [each.num_partitions for each in reply.topics[:2]] == [1024, 2]
        assert await names(scenario) == there
    assert (await configs(scenario, "good"))["corfu.key.hash"].value == "crc32"
    flood = m.CreateTopicsRequest([New(f"t{n}", 1024, 1) for n in range(10)])
    assert codes((await scenario.ask(flood)).topics) == [Code.POLICY_VIOLATION] * 10


@pytest.mark.more
@scenario_test()
async def test_delete_topics_by_an_old_id_spares_the_recreated_topic(scenario):
    old = await scenario.create("t")
    reply = await scenario.ask(m.DeleteTopicsRequest(topic_names=["t", "u"]), 5)
    assert codes(reply.responses) == [Code.NONE, Code.UNKNOWN_TOPIC_OR_PARTITION]
    new = await scenario.create("t")
    for topic_id, code, left in [(old, Code.UNKNOWN_TOPIC_ID, ["t"]), (new, Code.NONE, [])]:
        reply = await scenario.ask(
            m.DeleteTopicsRequest([m.DeleteTopicsRequest.Topic(None, topic_id)])
        )
        assert (codes(reply.responses), await names(scenario)) == ([code], left)


@pytest.mark.more
@scenario_test(gateways=2)
async def test_configs_altered_at_one_gateway_are_reported_by_another(scenario):
    await scenario.create("t", configs={"segment.ms": "5", "flush.ms": "6"})
    other = scenario.gateways[1].connect()

    async def own():
        reply = await configs(other, "t")
        return {name: each.value for name, each in reply.items() if each.config_source == 1}

    assert not await alter(
        scenario, "t", ("cleanup.policy", APPEND, "compact"), ("flush.ms", DELETE)
    )
    assert not await alter(scenario, "t", ("segment.ms", SET, "9"), dry=True)
    for bad in [
        ("flush.ms", SET, "soon"),
        ("flush.ms", APPEND, "1"),
        ("min.cleanable.dirty.ratio", SET, "nan"),
        ("message.timestamp.type", SET, "NoTime"),
        ("corfu.key.hash", SET, "crc32"),
    ]:
        assert await alter(scenario, "t", ("segment.ms", SET, "9"), bad) is Code.INVALID_CONFIG
    assert await own() == {"cleanup.policy": "delete,compact", "segment.ms": "5"}
    assert not await alter(scenario, "t", ("cleanup.policy", SUBTRACT, "delete"))
    assert await own() == {"cleanup.policy": "compact", "segment.ms": "5"}
    whole = m.AlterConfigsRequest
    await scenario.ask(whole([whole.Resource(2, "t", [whole.Config("preallocate", "TRUE")])]))
    assert await own() == {"preallocate": "true"}
    assert (
        await alter(scenario, "u")
        is await configs(scenario, "u")
        is Code.UNKNOWN_TOPIC_OR_PARTITION
    )


@pytest.mark.more
@scenario_test()
async def test_retention_reads_back_as_set_or_as_the_logs_and_excludes_compaction(scenario):
    await scenario.create("t", configs={"retention.ms": "5"})
    assert (await configs(scenario, "t"))["retention.ms"].value == "5"
    await (await scenario.log()).directory.set_retention(7200, 0, scenario.loop.time() + 10)
    reply = (await configs(scenario, "t"))["retention.ms"]
    assert (reply.value, reply.synonyms[-1].value) == ("5", "7200000")
    assert await alter(scenario, "t", ("cleanup.policy", SET, "compact")) is Code.POLICY_VIOLATION


@pytest.mark.more
@scenario_test()
async def test_unreachable_cluster_never_makes_a_topic_unknown(scenario):
    await scenario.create("t")
    scenario.replicas[0].kill()
    assert codes((await scenario.ask(about("t", "u"))).topics) == [0, Code.LEADER_NOT_AVAILABLE]
    assert await names(scenario) == ["t"]
    with pytest.raises(ConnectionResetError):
        await configs(scenario, "u")


@pytest.mark.more
@scenario_test()
async def test_broker_configs_read_back_as_set_or_are_refused(scenario):
    broker = ConfigResourceType.BROKER
    for name in ("log.retention.ms", "log.retention.hours", "num.partitions", "message.max.bytes"):
        for node in ("1", ""):
            assert await alter(scenario, node, (name, SET, "5"), kind=broker) is Code.INVALID_CONFIG
    for name in ("min.insync.replicas", "log.flush.interval.messages", "ssl.client.auth"):
        assert await alter(scenario, "1", (name, SET, "9"), kind=broker) is Code.INVALID_CONFIG
    changes = ("min.insync.replicas", SET, "1"), ("background.threads", SET, "9")
    assert not await alter(scenario, "1", *changes, kind=broker)
    reply = await configs(scenario, "1", broker)
    assert [reply[name].value for name, *_ in changes] == ["1", "9"]
    assert not await alter(scenario, "1", ("background.threads", DELETE), kind=broker)
    assert "background.threads" not in await configs(scenario, "1", broker)
    assert (
        await alter(scenario, "", ("ssl.key.password", SET, "x"), kind=broker)
        is Code.INVALID_CONFIG
    )
    assert await configs(scenario, "", broker) == {}


async def widen(scenario, count, *, dry=False):
    request = m.CreatePartitionsRequest([m.CreatePartitionsRequest.Topic("t", count)], 0, dry)
    return (await scenario.ask(request)).results[0].error_code


async def held(scenario, partition):
    line = (await scenario.leader("t", partition)).connect()
    earliest = m.ListOffsetsRequest.Partition(partition, timestamp=-2)
    reply = await line.ask(
        m.ListOffsetsRequest(topics=[m.ListOffsetsRequest.Topic("t", [earliest])])
    )
    start = reply.topics[0].partitions[0].offset
    part = m.FetchRequest.Partition(partition, fetch_offset=start, partition_max_bytes=1 << 20)
    reply = await line.ask(m.FetchRequest(topics=[m.FetchRequest.Topic("t", [part])]))
    rest, found = b"".join(reply.responses[0].partitions[0].records), []
    while rest:
        end = 12 + int.from_bytes(rest[8:12])
        found += [record.data for record in open_batch(rest[:end])]
        rest = rest[end:]
    return found


@pytest.mark.more
@scenario_test(gateways=3)
async def test_more_partitions_move_no_record_and_no_leader_and_native_keys_follow(scenario):
    await scenario.create("t", 3)
    log, keys = await scenario.log(), [b"%d" % n for n in range(50)]

    def share(partition, count):
        return [key for key in keys if (murmur2(key) & 0x7FFFFFFF) % count == partition]

    await log.append_many([log.stream("t").record(key, key=key) for key in keys])
    before = (await scenario.ask(about("t"))).topics[0].partitions
    assert [await widen(scenario, count) for count in (2, 3, 1025)] == [Code.INVALID_PARTITIONS] * 3
    assert not await widen(scenario, 9, dry=True)
    both = await asyncio.gather(widen(scenario, 7), widen(scenario, 7))
    assert sorted(both) == [Code.NONE, Code.INVALID_PARTITIONS]
    assert (await scenario.ask(about("t"))).topics[0].partitions[:3] == before
    await asyncio.sleep(11)
    await log.append_many([log.stream("t").record(key, key=key) for key in keys])
    scenario.gateways[0].kill()
    scenario.gateways[0].start()
    await scenario.settled()
    for number in range(7):
        await produce(scenario, number, b"last")
        assert await held(scenario, number) == [*share(number, 3), *share(number, 7), b"last"]


@pytest.mark.more
@pytest.mark.parametrize("remembered", [True, False])
@scenario_test(gateways=2)
async def test_more_partitions_keep_their_records_when_the_command_is_trimmed(scenario, remembered):
    await scenario.create("t", 2)
    log, (first, second) = await scenario.log(), scenario.gateways
    await asyncio.sleep(0.1)
    second.pause() if remembered else second.kill()
    await scenario.settled()
    assert not await widen(scenario, 8)
    mark = await log.tail()
    if not remembered:
        second.start()
        await scenario.settled()
    for number in range(8):
        await produce(scenario, number, b"kept")
    for host in scenario.awake():
        host.kill()
    await release_and_trim(log, mark)
    second.resume() if remembered else first.start()
    await asyncio.sleep(5)
    await scenario.settled()
    assert [await held(scenario, number) for number in range(8)] == [[b"kept"]] * 8


@pytest.mark.more
@scenario_test()
async def test_many_topics_at_once_do_not_flood_the_sequencer(scenario, monkeypatch):
    directory = scenario.gateways[0].gateway.broker.log.directory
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
    await scenario.ask(m.CreateTopicsRequest([New(name, 1, 1) for name in many[:50]]))
    await scenario.ask(about(*many[50:], make=True))
    assert (
        codes((await scenario.ask(m.DeleteTopicsRequest(topic_names=many), 5)).responses)
        == [0] * 100
    )
    assert counts["at once"] < 20
    assert counts["names"] < 1000


@pytest.mark.more
@scenario_test(gateways=2)
async def test_log_dirs_count_each_partition_once_without_what_is_trimmed(scenario):
    await scenario.create("t", 2)
    await produce(scenario, 0, b"gone")
    log = await scenario.log()
    await log.trim(await log.tail())
    await produce(scenario, 1, b"kept")
    sizes = [
        (each.partition_index, each.partition_size)
        for host in scenario.gateways
        for topic in (await host.connect().ask(m.DescribeLogDirsRequest())).results[0].topics
        for each in topic.partitions
    ]
    assert sorted(sizes) == [(0, 0), (1, len(make_batch([(None, b"kept", (), 0)])))]
