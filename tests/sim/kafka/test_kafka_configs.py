"""Described configs are accepted back, and accepted configs read back as they were set."""

import asyncio
from unittest.mock import AsyncMock

import pytest
from msgspec import structs

from corfu.errors import UsageError
from corfu.formats.batches import make_batch
from corfu.formats.large import LARGE_BYTES_MAX
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.broker.recovery import BrokerSettings
from corfu.gateway.kafka.broker.topics import RESERVED_TOPICS
from corfu.gateway.kafka.handlers.config_defs import TOPIC_DEFS, ConfigResourceType, ConfigSource
from corfu.gateway.kafka.state.commands import ConfigureTopic
from corfu.gateway.kafka.state.errors import Code
from corfu.health.gateways import topic_problems
from corfu.health.status import ClusterStatus
from corfu.tools.lab.sim.checks.status import cluster_health
from corfu.types import SyncMode
from tests.health import texts
from tests.sim.archive.cluster import archive_test
from tests.sim.gateways import scenario_test
from tests.sim.kafka_admin import SET, New, about, alter, codes, configs, names


async def values(scenario, name, kind=ConfigResourceType.TOPIC):
    return {key: each.value for key, each in (await configs(scenario, name, kind)).items()}


async def own_values(scenario, name):
    described = (await configs(scenario, name)).values()
    return {e.name: e.value for e in described if e.config_source == ConfigSource.TOPIC}


async def replace_all(scenario, name, given, kind=ConfigResourceType.TOPIC):
    request = m.AlterConfigsRequest
    resource = request.Resource(kind, name, [request.Config(*each) for each in given.items()])
    assert codes((await scenario.ask(request([resource]))).responses) == [Code.NONE]
    return name


async def set_each(scenario, name, given):
    assert not await alter(scenario, name, *((key, SET, value) for key, value in given.items()))
    return name


async def copy(scenario, name, given):
    await scenario.create(f"{name}-copy", configs=given)
    return f"{name}-copy"


@pytest.mark.more
@pytest.mark.parametrize("write", [replace_all, set_each, copy])
@scenario_test()
async def test_request_with_all_configs_keeps_its_retention_when_the_logs_changes(scenario, write):
    log = await scenario.log()
    await log.stream("native").create()
    await scenario.create("topic")
    for name in ("topic", "native"):
        given = await values(scenario, name) | {"segment.ms": "5", "retention.ms": "-1"}
        written = await write(scenario, name, given)
        assert await values(scenario, written) == given
        assert (await own_values(scenario, written))["retention.ms"] == "-1"
    with pytest.raises(UsageError, match="topic"):
        await log.directory.set_retention(60, 0, scenario.loop.time() + 10)


@pytest.mark.more
@archive_test(1)
async def test_description_can_be_written_back_under_a_retention_of_the_log(scenario):
    log = await scenario.archive_on()
    await log.directory.set_retention(7200, 1 << 30, scenario.deadline())
    await log.stream("native").create()
    await scenario.create("topic")
    for name in ("topic", "native"):
        given = await values(scenario, name)
        assert await values(scenario, await replace_all(scenario, name, given)) == given
    await log.directory.set_retention(60, 0, scenario.deadline())
    assert (await values(scenario, "topic"))["retention.ms"] == "7200000"


@pytest.mark.more
@scenario_test()
async def test_every_numeric_config_reads_back_as_set_or_is_refused(scenario):
    await scenario.create("t")
    refused = set()
    for name in (name for name, key in TOPIC_DEFS.items() if isinstance(key.default, int)):
        if await alter(scenario, "t", (name, SET, "20000000")):
            refused.add(name)
        else:
            assert (await values(scenario, "t"))[name] == "20000000", name
    levels = {f"compression.{codec}.level" for codec in ("gzip", "lz4", "zstd")}
    assert refused == {"max.message.bytes", "min.insync.replicas", *levels}


@scenario_test()
async def test_oversized_limit_of_an_earlier_version_is_described_as_it_applies(scenario):
    await scenario.create("t")
    broker = scenario.gateways[0].gateway.broker
    changes = {"max.message.bytes": str(100 << 20)}
    await broker.write(ConfigureTopic(broker.state.names["t"], changes, False))
    await replace_all(scenario, "t", await values(scenario, "t"))
    assert (await own_values(scenario, "t"))["max.message.bytes"] == str(LARGE_BYTES_MAX)


@scenario_test()
async def test_described_broker_and_group_configs_are_accepted_back(scenario):
    for kind, name in ((ConfigResourceType.BROKER, "1"), (ConfigResourceType.GROUP, "g")):
        before = await values(scenario, name, kind)
        await replace_all(scenario, name, before, kind)
        assert await values(scenario, name, kind) == before


@scenario_test()
async def test_internal_topic_names_of_kafka_never_become_topics(scenario):
    log = await scenario.log()
    await log.stream("__consumer_offsets").append(b"native")
    for name in sorted(RESERVED_TOPICS):
        reply = await scenario.ask(about(name, make=True))
        assert codes(reply.topics) == [Code.UNKNOWN_TOPIC_OR_PARTITION]
        reply = await scenario.ask(m.CreateTopicsRequest([New(name, 1, 1)]))
        assert codes(reply.topics) == [Code.INVALID_REQUEST]
    await scenario.create("__mine")
    assert await names(scenario) == ["__mine"]


async def creation_error(scenario, name, given):
    topic = New(name, 1, 1, configs=[m.CreateTopicsRequest.Config(*e) for e in given.items()])
    return (await scenario.ask(m.CreateTopicsRequest([topic]))).topics[0].error_code


@scenario_test(3, units_per_chain=2)
async def test_replication_factor_above_the_number_of_copies_is_refused(scenario):
    topics = [New(f"t{factor}", 1, factor) for factor in (1, 2, 3)]
    for is_dry in (True, False):
        reply = await scenario.ask(m.CreateTopicsRequest(topics, validate_only=is_dry))
        assert codes(reply.topics) == [Code.NONE, Code.NONE, Code.INVALID_REPLICATION_FACTOR]
    assert await names(scenario) == ["t1", "t2"]
    node = str(scenario.gateways[0].gateway.broker.node)
    described = await values(scenario, node, ConfigResourceType.BROKER)
    assert described["default.replication.factor"] == "2"
    # Some programs give their topics the factor of an existing one.
    reply = await scenario.ask(m.MetadataRequest([m.MetadataRequest.Topic(name="t1")]))
    assert len(reply.topics[0].partitions[0].replica_nodes) == 2


@scenario_test(sync=SyncMode.OS)
async def test_durability_that_the_cluster_does_not_provide_is_refused(scenario):
    kept = (await scenario.log()).internals.backend.cluster.layout.min_replicas
    await scenario.create("t", configs={"min.insync.replicas": str(kept)})
    assert not await alter(scenario, "t", ("flush.messages", SET, str(2**63 - 1)))
    flushes = ("flush.messages", "1"), ("flush.messages", "2"), ("flush.ms", "1000")
    for name, value in (("min.insync.replicas", str(kept + 1)), *flushes):
        assert await creation_error(scenario, "u", {name: value}) is Code.INVALID_CONFIG
        assert await alter(scenario, "t", (name, SET, value)) is Code.INVALID_CONFIG
    assert await names(scenario) == ["t"]


async def produce_error(scenario, acks):
    part = m.ProduceRequest.Partition(0, make_batch([(None, b"x", (), 0)]))
    request = m.ProduceRequest(acks=acks, topic_data=[m.ProduceRequest.Topic("t", [part])])
    return (await scenario.ask(request)).responses[0].partition_responses[0].error_code


@pytest.mark.parametrize("is_upgraded", [True, False])
@scenario_test(settings=BrokerSettings(maintenance_s=1))
async def test_topic_that_requires_more_copies_refuses_writes_and_degrades_the_status(
    scenario, monkeypatch, is_upgraded
):
    log, broker = await scenario.log(), scenario.gateways[0].gateway.broker
    kept = log.connection.layout.min_replicas
    if not is_upgraded:
        monkeypatch.setattr(broker.log.directory, "is_upgraded", AsyncMock(return_value=False))
        broker.is_upgraded = False

    async def problems(min_copies):
        await asyncio.sleep(3)
        cells = await log.directory.cells(scenario.loop.time() + 10)
        best = cluster_health(scenario).best
        best = structs.replace(best, layout=structs.replace(best.layout, min_replicas=min_copies))
        return texts(topic_problems(ClusterStatus(best, None, (), cells=(*cells.values(),))))

    await scenario.create("t", configs={"min.insync.replicas": str(kept)})
    assert await produce_error(scenario, -1) is Code.NONE
    # Release 0.6 has stored any value, and an operator may lower min_copies.
    stored = {"min.insync.replicas": str(kept + 1)}
    await broker.write(ConfigureTopic(broker.state.names["t"], stored, False))
    assert await own_values(scenario, "t") == stored
    expected = Code.NOT_ENOUGH_REPLICAS if is_upgraded else Code.NONE
    assert [await produce_error(scenario, acks) for acks in (-1, 1)] == [expected, Code.NONE]
    assert broker.state.topic("t").partitions[0].end == 3 - is_upgraded
    monkeypatch.undo()
    (problem,) = await problems(kept)
    assert await produce_error(scenario, -1) is Code.NOT_ENOUGH_REPLICAS
    assert f"topic 't' has min.insync.replicas={kept + 1}" in problem
    assert not await problems(kept + 1)
    await set_each(scenario, "t", {"min.insync.replicas": str(kept)})
    assert await produce_error(scenario, -1) is Code.NONE
    assert not await problems(kept)


@pytest.mark.more
@archive_test(1)
async def test_topic_created_again_under_an_admins_policy_cannot_ask_for_another(scenario):
    log = await scenario.archive_on()
    await scenario.create("t")
    await log.stream("t").retain(time=5)
    await scenario.ask(m.DeleteTopicsRequest([m.DeleteTopicsRequest.Topic("t")]))
    assert await names(scenario) == []
    assert await creation_error(scenario, "t", {"retention.ms": "-1"}) is Code.POLICY_VIOLATION
    assert await creation_error(scenario, "t", {"retention.ms": "5000"}) is Code.NONE
