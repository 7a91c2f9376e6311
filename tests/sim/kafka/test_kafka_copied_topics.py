"""Topics that MirrorMaker copies from Kafka keep their partitions, configs and compression."""

import asyncio

import pytest

from corfu.formats.batches import Codec
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.broker.auto_create_blocks import BLOCKED_MAX
from corfu.gateway.kafka.handlers.config_defs import TOPIC_DEFS, ConfigSource
from corfu.gateway.kafka.state.errors import Code
from tests.sim.gateways import scenario_test
from tests.sim.kafka_admin import DELETE, SET, New, about, alter, codes, configs, names
from tests.sim.kafka_partitions import batch, batches_in, fetch, produce

Config = m.CreateTopicsRequest.Config
UNKNOWN = Code.UNKNOWN_TOPIC_OR_PARTITION


async def create(asker, *topics, **options):
    return codes((await asker.ask(m.CreateTopicsRequest(topics, **options))).topics)


async def auto_create(asker, *topics):
    return codes((await asker.ask(about(*topics, make=True))).topics)


@pytest.mark.more
@scenario_test(gateways=2)
async def test_refused_topic_is_auto_created_by_no_gateway_even_after_restarts(scenario):
    await (await scenario.log()).directory.set_retention(60, 0, scenario.loop.time() + 10)
    refused = [
        New("large", 2, 1, configs=[Config("max.message.bytes", "20971520")]),
        New("compacted", 2, 1, configs=[Config("cleanup.policy", "compact")]),
        New("wide", 2000, 1),
    ]
    first, second = (host.connect() for host in scenario.gateways)
    for topic in refused:
        assert await create(first, topic) != [Code.NONE]
        assert await auto_create(second, topic.name) == [UNKNOWN]
    for host in scenario.gateways:
        host.kill()
        host.start()
    await scenario.settled()
    await auto_create(scenario, "other", *(topic.name for topic in refused))
    assert await names(scenario) == ["other"]
    stored = scenario.gateways[0].gateway.broker.state.broker_configs
    assert stored == {"no-auto-create": {"large": "", "compacted": "", "wide": ""}}


@pytest.mark.more
@scenario_test()
async def test_topic_is_auto_created_after_a_validation_or_once_it_has_existed(scenario):
    await create(scenario, New("validated", 0, 1), validate_only=True)
    await create(scenario, New("created", 0, 1), New("native", 0, 1))
    assert await create(scenario, New("created", 2, 1)) == [Code.NONE]
    await (await scenario.log()).stream("native").create()
    await scenario.ask(m.DeleteTopicsRequest(topic_names=["created", "native"]), 5)
    assert await names(scenario) == []
    assert await auto_create(scenario, "validated", "created", "native") == [Code.NONE] * 3


@pytest.mark.more
@scenario_test(gateways=2)
async def test_auto_creation_does_not_overtake_a_request_for_many_topics(scenario):
    first, second = (host.connect() for host in scenario.gateways)
    creating = asyncio.create_task(create(first, *(New(f"t{n}", 2, 1) for n in range(64))))
    while not await names(second):
        assert not creating.done()
    assert await auto_create(second, "t63") == [UNKNOWN]
    assert await creating == [Code.NONE] * 64
    assert not scenario.gateways[0].gateway.broker.state.broker_configs


@pytest.mark.more
@scenario_test(unit_journal_bytes=4 << 20, datagram_bytes_max=60_000)
async def test_requests_refused_as_a_whole_block_only_the_latest_names(scenario):
    old, new = ([f"{n:{fill}>249}" for n in range(BLOCKED_MAX)] for fill in "ab")
    for requested in (old, new):
        refusals = await create(scenario, *(New(name, 2, 1) for name in requested))
        assert set(refusals) == {Code.POLICY_VIOLATION}
    assert await auto_create(scenario, old[-1], new[0], new[-1]) == [Code.NONE, UNKNOWN, UNKNOWN]


@scenario_test()
async def test_configs_of_other_kafka_versions_are_described_only_where_set(scenario):
    given = {
        "errors.deadletterqueue.group.enable": "true",
        "max.decompressed.message.bytes": "100000000",
        "message.downconversion.enable": "false",
        "message.format.version": "2.8-IV1",
        "message.timestamp.difference.max.ms": "5",
        "remote.copy.lag.bytes": "-1",
        "remote.copy.lag.ms": "0",
    }
    await scenario.create("t", configs=given)
    described = await configs(scenario, "t")
    assert {name: described[name].value for name in given} == given
    assert not await alter(scenario, "t", *((name, DELETE) for name in given))
    assert given.keys().isdisjoint(await configs(scenario, "t"))


@scenario_test()
async def test_unlimited_retention_is_stored_when_all_other_configs_are_deleted(scenario):
    await scenario.create("t")
    others = ((name, DELETE) for name in TOPIC_DEFS if name != "retention.ms")
    assert not await alter(scenario, "t", ("retention.ms", SET, "-1"), *others)
    assert (await configs(scenario, "t"))["retention.ms"].config_source == ConfigSource.TOPIC


@scenario_test()
async def test_timestamp_difference_applies_unless_a_newer_config_is_set(scenario):
    await scenario.create("t", configs={"message.timestamp.difference.max.ms": "1000"})
    await asyncio.sleep(3)
    batches = [batch(0, times=[int(scenario.loop.now * 1000) + ms]) for ms in (-2000, 0, 2000)]
    assert await produce(scenario, *batches) == ["INVALID_TIMESTAMP", 0, "INVALID_TIMESTAMP"]
    assert not await alter(scenario, "t", ("message.timestamp.after.max.ms", SET, "5000"))
    assert await produce(scenario, *batches) == ["INVALID_TIMESTAMP", 1, 2]
    assert (await configs(scenario, "t"))["message.timestamp.before.max.ms"].value == "1000"


@scenario_test()
async def test_decompressed_limit_applies_to_each_record_of_compressed_batches(scenario):
    await scenario.create("t", configs={"max.decompressed.message.bytes": "100"})
    small, large = "x" * 80, "x" * 100
    batches = [batch(small, each, codec=Codec.LZ4) for each in (small, large)]
    assert await produce(scenario, *batches, batch(large)) == [0, "INVALID_RECORD", 2]


@scenario_test()
async def test_compression_type_adds_no_codec_that_native_readers_would_need(scenario):
    await scenario.create("t", configs={"compression.type": "zstd"})
    assert await produce(scenario, batch("click " * 500)) == [0]
    assert [each.compression_type for each in batches_in(await fetch(scenario, 0))] == [Codec.NONE]
