"""Expensive requests are spread over many turns of the event loop, and keep their order."""

import asyncio

import pytest

from corfu.formats import batches
from corfu.formats.batches import Codec, make_batch
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.broker.read_cache import ReadCache
from corfu.gateway.kafka.handlers.configs import CONFIGS_MAX
from corfu.gateway.kafka.rebalance import assignors
from corfu.gateway.kafka.state.errors import Code
from corfu.gateway.kafka.state.model import GatewayState
from tests.sim.gateways import scenario_test
from tests.sim.kafka.turns import calls_per_turn
from tests.sim.kafka_partitions import batch, producing, result


@pytest.mark.more
@pytest.mark.parametrize("codec", [Codec.GZIP, Codec.LZ4, Codec.ZSTD])
@scenario_test()
async def test_produce_expands_little_per_turn_and_is_not_overtaken(scenario, monkeypatch, codec):
    decompress, turn_bytes = batches._DECOMPRESSORS[codec], [0]

    def counting(data):
        for chunk in decompress(data):
            if not turn_bytes[-1]:
                scenario.loop.call_soon(turn_bytes.append, 0)
            turn_bytes[-1] += len(chunk)
            yield chunk

    monkeypatch.setitem(batches._DECOMPRESSORS, codec, counting)
    await scenario.create("t")
    line, large = (
        scenario.gateways[0].connect(),
        make_batch([(None, bytes(8 << 20), (), 0)], codec=codec),
    )
    asked = [line.ask(producing(each)) for each in (large, batch("a"), large, batch("b"))]
    assert [result(each) for each in await asyncio.gather(*asked)] == [0, 1, 2, 3]
    assert sum(turn_bytes) > 16 << 20
    assert max(turn_bytes) < 3 << 20


@pytest.mark.more
@scenario_test()
async def test_request_decoded_in_several_turns_is_not_overtaken(scenario):
    await scenario.create("t")
    parts = [m.ProduceRequest.Partition(0, memoryview(batch(n))) for n in range(1500)]
    line = scenario.gateways[0].connect()
    wide = line.ask(m.ProduceRequest(acks=-1, topic_data=[m.ProduceRequest.Topic("t", parts)]))
    assert result(await line.ask(producing(batch("last")))) == 1500
    offsets = [each.base_offset for each in (await wide).responses[0].partition_responses]
    assert offsets == list(range(1500))


@pytest.mark.more
@scenario_test()
async def test_fetch_encodes_few_native_records_per_turn(scenario, monkeypatch):
    await scenario.create("t")
    stream = (await scenario.log()).stream("t")
    for _ in range(12):
        await stream.append_many([b"x"] * 1000)
    kind = m.FetchRequest
    topic = kind.Topic("t", [kind.Partition(0, partition_max_bytes=1 << 20)])
    request = kind(max_wait_ms=1000, min_bytes=1 << 20, max_bytes=1 << 20, topics=[topic])
    await scenario.ask(request)
    entries = calls_per_turn(scenario, monkeypatch, ReadCache, "batch")
    await scenario.ask(request)
    assert sum(entries) == 12
    assert max(entries) <= 3


@pytest.mark.more
@scenario_test()
async def test_wide_offset_and_transaction_requests_look_up_few_topics_per_turn(
    scenario, monkeypatch
):
    await scenario.create("t")
    commit, delete, add = m.OffsetCommitRequest, m.OffsetDeleteRequest, m.AddPartitionsToTxnRequest
    await scenario.ask(commit("g", topics=[commit.Topic("t", [commit.Partition(0, 1)])]))
    names = ["t", *(f"t{n}" for n in range(5000))]
    lookups = calls_per_turn(scenario, monkeypatch, GatewayState, "topic")
    reply = await scenario.ask(delete("g", [delete.Topic(n, [delete.Partition(0)]) for n in names]))
    assert [each.partitions[0].error_code for each in reply.topics[:2]] == [0, 3]
    await scenario.ask(add("x", 1, 0, [add.Topic(name, [0]) for name in names]))
    assert sum(lookups) >= 3 * len(names)
    assert max(lookups) <= 2500


@pytest.mark.more
@scenario_test()
async def test_assignment_takes_several_turns_and_other_changes_wait_for_it(scenario, monkeypatch):
    names = [f"t{n}" for n in range(6)]
    for name in names:
        await scenario.create(name, 1024)
    kind = m.ConsumerGroupHeartbeatRequest

    def join(member):
        return scenario.ask(kind("g", member, 0, None, None, 60_000, names, None, None, []))

    await join("a")
    moves = calls_per_turn(scenario, monkeypatch, assignors, "_move_one")
    monkeypatch.setattr("corfu.tools.lab.sim.gateway.machines.DELAY_S", 0)
    joining = asyncio.ensure_future(join("b"))
    # The request to leave arrives while the assignor runs.
    line = scenario.gateways[0].connect()
    while not sum(moves):  # noqa: ASYNC110
        await asyncio.sleep(0)
    assert not (await line.ask(kind("g", "a", -1))).error_code
    epoch = (await joining).member_epoch
    assert sum(moves) > 3000
    assert max(moves) <= 1100
    given = (await scenario.ask(kind("g", "b", epoch))).assignment.topic_partitions
    assert sum(len(each.partitions) for each in given) == 6 * 1024
    assert list(scenario.gateways[0].gateway.broker.state.groups.roster("g").members) == ["b"]


@pytest.mark.more
@scenario_test()
async def test_broker_configs_are_limited_per_request_and_in_total(scenario):
    kind = m.IncrementalAlterConfigsRequest

    async def set_configs(numbers):
        resource = kind.Resource(4, "", [kind.Config(f"threads{n}", 0, "v") for n in numbers])
        return (await scenario.ask(kind([resource]))).responses[0].error_code

    assert await set_configs(range(CONFIGS_MAX + 1)) is Code.INVALID_REQUEST
    assert await set_configs(range(CONFIGS_MAX)) is Code.NONE
    assert await set_configs([CONFIGS_MAX]) is Code.INVALID_REQUEST
    assert await set_configs([0]) is Code.NONE


@pytest.mark.more
@scenario_test()
async def test_groups_that_a_request_only_names_are_not_kept(scenario):
    await scenario.ask(m.DescribeGroupsRequest(["a", "b"]))
    handler, _role = scenario.gateways[0].gateway._routes[m.JoinGroupRequest]
    assert not handler.__self__._open


@pytest.mark.more
@scenario_test()
async def test_repeated_partition_does_not_multiply_the_metadata_of_its_commit(scenario):
    await scenario.create("t")
    commit, kind = m.OffsetCommitRequest, m.OffsetFetchRequest
    await scenario.ask(commit("g", topics=[commit.Topic("t", [commit.Partition(0, 1)])]))
    group = kind.Group("g", topics=[kind.Topic("t", [0] * 300)] * 2)
    (found,) = (await scenario.ask(kind(groups=[group]))).groups
    assert [len(each.partitions) for each in found.topics] == [1, 0]


@pytest.mark.more
@scenario_test()
async def test_metadata_of_all_members_of_a_group_is_limited(scenario, monkeypatch):
    monkeypatch.setattr("corfu.gateway.kafka.rebalance.base.METADATA_BYTES_MAX", 1000)

    def join(member, size):
        kind = m.JoinGroupRequest
        protocols = [kind.Protocol("range", bytes(size))]
        request = kind("g", 10_000, member_id=member, protocol_type="x", protocols=protocols)
        return scenario.ask(request, 0)

    first = await join("", 600)
    assert (await join("", 600)).error_code is Code.GROUP_MAX_SIZE_REACHED
    assert (await join(first.member_id, 900)).error_code is Code.NONE


@scenario_test()
async def test_join_that_waits_for_another_member_reserves_no_memory(scenario):
    kind, host = m.JoinGroupRequest, scenario.gateways[0]
    protocols = [kind.Protocol("range", bytes(100_000))]
    request = kind("g", 10_000, protocol_type="x", protocols=protocols)
    await scenario.ask(request, 0)
    waiting = host.connect().ask(request, 0)
    await asyncio.sleep(1)
    assert not waiting.done()
    assert host.gateway.connections.reserved_bytes == 0
