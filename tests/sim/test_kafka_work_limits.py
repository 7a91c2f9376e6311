"""Expensive requests are spread over many turns of the event loop, and keep their order."""

import asyncio

import pytest

from corfu import batches
from corfu.batches import Codec, make_batch
from corfu.gateway.kafka import messages as m
from tests.sim.gateways import scenario_test
from tests.sim.test_kafka_partitions import batch, producing, result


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


@scenario_test()
async def test_request_decoded_in_several_turns_is_not_overtaken(scenario):
    await scenario.create("t")
    parts = [m.ProduceRequest.Partition(0, memoryview(batch(n))) for n in range(1500)]
    line = scenario.gateways[0].connect()
    wide = line.ask(m.ProduceRequest(acks=-1, topic_data=[m.ProduceRequest.Topic("t", parts)]))
    assert result(await line.ask(producing(batch("last")))) == 1500
    offsets = [each.base_offset for each in (await wide).responses[0].partition_responses]
    assert offsets == list(range(1500))
