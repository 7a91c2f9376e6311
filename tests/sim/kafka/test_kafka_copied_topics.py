"""Topics that MirrorMaker copies from Kafka keep their partitions, configs and compression."""

import asyncio

import pytest

from corfu.formats.batches import Codec
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.broker.auto_create_blocks import BLOCKED_MAX
from corfu.gateway.kafka.handlers import produce as produce_handler
from corfu.gateway.kafka.handlers.config_defs import TOPIC_DEFS, ConfigResourceType, ConfigSource
from corfu.gateway.kafka.state.errors import Code
from tests.sim.gateways import scenario_test
from tests.sim.kafka_admin import DELETE, SET, New, about, alter, codes, configs, names
from tests.sim.kafka_partitions import batch, batches_in, consume, fetch, natively, produce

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


@pytest.mark.parametrize("codec", list(Codec))
@scenario_test()
async def test_compression_type_is_the_codec_of_every_stored_batch(scenario, codec):
    name = codec.name.lower() if codec else "uncompressed"
    await scenario.create("t", configs={"compression.type": name})
    values = [f"click {n} " * 500 for n in range(40)]
    plain = batch(*values, producer=7, epoch=0, sequence=0)
    assert await produce(scenario, plain, plain) == [0, 0]
    for offset, each in enumerate(Codec, 40):
        assert await produce(scenario, batch(values[0], codec=each)) == [offset]
    assert [each.compression_type for each in batches_in(await fetch(scenario, 0))] == [codec] * 6
    expected = [b"%a" % each for each in values + values[:1] * 5]
    assert [each.value for each in await consume(scenario)] == expected
    assert [each.data for each in await natively(scenario)] == expected


@pytest.mark.more
@pytest.mark.parametrize(("name", "levels"), [("gzip", "1 9"), ("lz4", "9 17"), ("zstd", "-50 22")])
@scenario_test()
async def test_higher_compression_level_stores_fewer_bytes(scenario, name, levels):
    await scenario.create("t", configs={"compression.type": name})
    sizes, value = [], " ".join(f"click {n * n % 977}" for n in range(5000))
    for offset, level in enumerate(levels.split()):
        assert not await alter(scenario, "t", (f"compression.{name}.level", SET, level))
        assert await produce(scenario, batch(value)) == [offset]
        sizes.append(sum(map(len, (await fetch(scenario, offset)).records)))
    assert sizes[1] < sizes[0]


@scenario_test()
async def test_batches_that_compression_type_enlarges_are_limited(scenario, monkeypatch):
    monkeypatch.setattr(produce_handler, "_GROWN_BYTES_MAX", 15_000)
    given = {"compression.type": "uncompressed", "max.message.bytes": "20000"}
    await scenario.create("t", configs=given)
    assert await produce(scenario, batch("x" * 30_000, codec=Codec.ZSTD)) == ["MESSAGE_TOO_LARGE"]
    fitting = batch("x" * 10_000, codec=Codec.ZSTD)
    kind = m.ProduceRequest
    topic = kind.Topic("t", [kind.Partition(0, memoryview(fitting)) for _ in range(2)])
    (answered,) = (await scenario.ask(kind(None, -1, 30_000, [topic]))).responses
    assert codes(answered.partition_responses) == [Code.NONE, Code.REQUEST_TIMED_OUT]
    assert await produce(scenario, fitting) == [1]


@scenario_test()
async def test_values_that_would_not_apply_are_refused_and_file_tuning_is_not(scenario):
    await scenario.create("t", configs={"segment.bytes": "52428800", "segment.ms": "600000"})
    unclean = "unclean.leader.election.enable"
    assert await alter(scenario, "t", (unclean, SET, "true")) == Code.INVALID_CONFIG
    assert not await alter(scenario, "t", (unclean, SET, "false"))
    for codec, code in (("gzip", Code.INVALID_CONFIG), ("producer", Code.NONE)):
        change = "compression.type", SET, codec
        assert await alter(scenario, "", change, kind=ConfigResourceType.BROKER) == code
