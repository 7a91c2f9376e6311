"""A direct Produce has the same results as a queued one."""

import asyncio

import pytest

from corfu.errors import AppendUnknownError
from corfu.fastpath import native
from corfu.formats.labels import first_slot
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.broker.recovery import BrokerSettings
from corfu.gateway.kafka.broker.writer import LogWriter
from corfu.gateway.kafka.handlers.direct_produce import DirectProduceHandler
from corfu.gateway.kafka.state.commands import ConfigureTopic, CreatePartitions, DeleteTopic
from corfu.keys import Role
from tests.sim.gateways import Scenario, scenario_test
from tests.sim.kafka_partitions import (
    batch,
    broker_of,
    fetch,
    natively,
    numbered,
    produce,
    producing,
    result,
)

pytestmark = pytest.mark.skipif(native() is None, reason="needs the fast path")


async def hold_append(scenario, line, records):
    """Start a direct Produce. Return its response, its unsent entry, and the append's future."""
    log, entry, appended = broker_of(scenario).log, asyncio.Future(), asyncio.Future()

    def hold(body, _deadline, _condition):
        del log.begin_entry
        entry.set_result(body)
        return appended

    log.begin_entry = hold
    return line.ask(producing(records)), await entry, appended


async def release(scenario, entry, appended):
    broker = broker_of(scenario)
    appended.set_result(await broker.log.begin_entry(entry, broker.now() + 5))


async def produce_across_topic_changes(scenario):
    await scenario.create("t", 2)
    broker, host = broker_of(scenario), scenario.gateways[0]
    line, generation, labels = host.connect(), broker.state.topic("t").generation, []
    track = broker.writer._track
    broker.writer._track = lambda *given: (labels.extend(given[2:]), track(*given))[1]
    batches = [*map(numbered, (0, 1, 0, 5)), numbered(0, epoch=1), numbered(2), batch("a", "b")]
    results = await produce(line, *batches, batch("a", is_transactional=True), partition=1)
    results += await produce(host.connect(role=Role.READER), batch("a"), partition=1)
    for command in (
        ConfigureTopic(generation, {"max.message.bytes": "20"}, True),
        ConfigureTopic(generation, {"cleanup.policy": "compact"}, True),
        ConfigureTopic(generation, {"message.timestamp.before.max.ms": "1"}, True),
        ConfigureTopic(generation, {"message.timestamp.type": "LogAppendTime"}, True),
        ConfigureTopic(generation, {}, True),
        CreatePartitions(generation, 3),
        DeleteTopic(generation),
    ):
        assert await broker.write(command)
        results += await produce(line, batch("a"), partition=1)
    (stamped,) = labels.pop(-3)
    assert stamped.newest_ms > 0
    assert labels[-1][0].slot == first_slot(1, 3)
    return results, labels


@pytest.mark.more
def test_results_and_labels_equal_those_of_the_python_fallback(monkeypatch):
    accepted, apply = [], LogWriter.apply_accepted
    monkeypatch.setattr(LogWriter, "apply_accepted", lambda *given: accepted.append(apply(*given)))
    direct = Scenario().play(produce_across_topic_changes)
    assert accepted
    monkeypatch.setattr(DirectProduceHandler, "start", lambda *_: False)
    assert Scenario().play(produce_across_topic_changes) == direct


@scenario_test()
async def test_later_requests_wait_behind_a_direct_produce(scenario):
    await scenario.create("t", 2)
    line = scenario.gateways[0].connect()
    first, *held = await hold_append(scenario, line, numbered(0))
    later = [line.ask(producing(batch("a"), 1)), line.ask(producing(numbered(1)))]
    later.append(scenario.gateways[0].connect().ask(producing(numbered(0))))
    fetched = asyncio.ensure_future(fetch(line, 0))
    await asyncio.sleep(0.1)
    assert not any(each.done() for each in later)
    await release(scenario, *held)
    assert [result(await each) for each in (first, *later)] == [0, 0, 1, 0]
    assert (await fetched).high_watermark == 2
    assert len(await natively(scenario)) == 3


@scenario_test()
async def test_result_reflects_entries_that_precede_the_batch(scenario):
    await scenario.create("t")
    line, log = scenario.gateways[0].connect(), await scenario.log()
    response, entry, appended = await hold_append(scenario, line, batch("a"))
    await log.stream("t").append(b"native")
    await broker_of(scenario).catch_up()
    await release(scenario, entry, appended)
    assert result(await response) == 1
    response, *held = await hold_append(scenario, line, batch("a"))
    await scenario.ask(m.DeleteTopicsRequest([m.DeleteTopicsRequest.Topic("t")]))
    await release(scenario, *held)
    assert result(await response) == "UNKNOWN_TOPIC_OR_PARTITION"


@scenario_test()
async def test_batch_with_unknown_outcome_is_stored_once(scenario):
    await scenario.create("t")
    line = scenario.gateways[0].connect()
    for offset, is_stored in enumerate((True, False)):
        response, entry, appended = await hold_append(scenario, line, batch("a"))
        if is_stored:
            await broker_of(scenario).log.append_entry(entry)
        appended.set_exception(AppendUnknownError("no answer"))
        assert result(await response) == offset
    assert len(await natively(scenario)) == 2


@scenario_test()
async def test_closing_connection_answers_its_direct_produce_first(scenario):
    await scenario.create("t")
    line = scenario.gateways[0].connect()
    response, *held = await hold_append(scenario, line, batch("a"))
    line.connection.close()
    await release(scenario, *held)
    assert result(await response) == 0
    await asyncio.sleep(0.1)
    assert line.is_closing()


@pytest.mark.more
@scenario_test(2)
async def test_cached_routes_end_with_the_leadership_of_their_partitions(scenario):
    await scenario.create("t", 2)
    first, second = scenario.gateways
    second.stop()
    await scenario.settled()
    line = first.connect()
    for number in range(2):
        assert await produce(line, batch("a"), partition=number) == [0]
    second.start()
    await scenario.settled()
    results = {result(await line.ask(producing(batch("b"), number))) for number in range(2)}
    assert results == {1, "NOT_LEADER_OR_FOLLOWER"}
    assert len(await natively(scenario)) == 3


@pytest.mark.more
@scenario_test(settings=BrokerSettings(floor_step=4))
async def test_no_offset_above_the_floor_is_acknowledged(scenario):
    await scenario.create("t")
    line, checkpoints = scenario.gateways[0].connect(), broker_of(scenario)._replayer.checkpoints
    for offset in range(0, 200, 10):
        assert await produce(line, batch(*range(10))) == [offset]
        assert checkpoints.pointer.floor >= offset + 10
