"""Gateways with many clients: turns stay short, and requests cost no more than they ask for."""

import asyncio

import pytest

from corfu.gateway.core import turn_budget
from corfu.gateway.core.turn_budget import TurnBudget
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.broker.scheduler import ALLOWANCE_US, TURN_US, SliceScheduler, WorkBudget
from corfu.gateway.kafka.connection import ClientConnection
from corfu.gateway.kafka.handlers import metadata, topic_metadata
from corfu.gateway.kafka.state.model import GatewayState
from corfu.gateway.kinesis.handlers import subscriptions
from corfu.gateway.pulsar.delivery.subscription import PulsarSubscription
from corfu.gateway.pulsar.dispatch import CommandDispatcher
from tests.sim.gateways import scenario_test
from tests.sim.kafka.turns import calls_per_turn
from tests.sim.kafka_partitions import batch, broker_of, producing
from tests.sim.kinesis.site import kinesis_test
from tests.sim.pulsar_clients import gateway_test


@pytest.fixture
def _four_per_turn(monkeypatch):
    monkeypatch.setattr(turn_budget, "_ADMITTED_US_MAX", 4 * turn_budget.ADMISSION_US)


@pytest.mark.usefixtures("_four_per_turn")
@scenario_test()
async def test_kafka_requests_start_a_few_per_turn_and_produce_passes_fetches(
    scenario, monkeypatch
):
    await scenario.create("t")
    kind, host = m.FetchRequest, scenario.gateways[0]
    request = kind(5000, 1, topics=[kind.Topic("t", [kind.Partition(0, partition_max_bytes=999)])])
    starts = calls_per_turn(scenario, monkeypatch, ClientConnection, "_start")
    fetches = [host.connect().ask(request, 11) for _ in range(80)]
    producer, started_before = host.connect(), []
    start = producer.connection._start
    producer.connection._start = lambda *given: (started_before.append(sum(starts)), start(*given))
    # With acks=0 it is no direct Produce, which would need no admission.
    await producer.ask(producing(batch("a"), acks=0))
    assert all(each.responses[0].partitions[0].records for each in await asyncio.gather(*fetches))
    assert max(starts) <= 8
    assert started_before[0] <= 8


@scenario_test()
async def test_requests_that_resume_together_share_one_budget(scenario, monkeypatch):
    scheduler = SliceScheduler()

    async def work():
        await (budget := WorkBudget(scheduler)).spend(ALLOWANCE_US)
        budget.refill()

    done = calls_per_turn(scenario, monkeypatch, WorkBudget, "refill")
    await asyncio.gather(*(work() for _ in range(500)))
    assert max(done) * ALLOWANCE_US <= 4 * TURN_US


@scenario_test()
async def test_slow_turns_admit_less_work(scenario, monkeypatch):
    class Client:
        def work(self):
            scenario.loop.now += 0.01

    turns, calls = TurnBudget(), calls_per_turn(scenario, monkeypatch, Client, "work")
    for _ in range(120):
        turns.defer("work", Client().work)
    await turns.wait("work")
    assert max(calls[-5:]) <= 12 < calls[0]


@pytest.mark.more
@pytest.mark.usefixtures("_four_per_turn")
@gateway_test()
async def test_pulsar_runs_a_few_commands_and_deliveries_per_turn(gateway, monkeypatch):
    readers = [await gateway.reader(name=f"r{n}") for n in range(40)]
    commands = calls_per_turn(gateway.scenario, monkeypatch, CommandDispatcher, "dispatch")
    runs = calls_per_turn(gateway.scenario, monkeypatch, PulsarSubscription, "_run")
    for each in readers:
        each.flow(1)
    await gateway.send(b"a")
    assert set(await asyncio.gather(*(each.data() for each in readers))) == {b"a"}
    assert max(commands + runs) <= 12


@pytest.mark.more
@pytest.mark.usefixtures("_four_per_turn")
@kinesis_test()
async def test_kinesis_builds_a_few_events_per_turn(scenario, monkeypatch):
    client = await scenario.kinesis()
    await client.create()
    consumer = await client.register()
    exchanges = [await client.subscribe(consumer) for _ in range(40)]
    await asyncio.gather(*(each.event() for each in exchanges))
    pages = calls_per_turn(scenario, monkeypatch, subscriptions, "read_page")
    await client.put(b"a")
    await asyncio.gather(*(each.event() for each in exchanges))
    assert max(pages) <= 12 < 40 <= sum(pages)


@pytest.mark.more
@scenario_test(2)
async def test_metadata_encodes_a_topic_again_only_after_a_change(scenario, monkeypatch):
    async def leaders():
        topics = (await scenario.ask(m.MetadataRequest())).topics
        return {each.name: sorted(p.leader_id for p in each.partitions) for each in topics}

    await scenario.create("t", 2)
    await scenario.create("u", 2)
    await leaders()
    encoded = calls_per_turn(scenario, monkeypatch, topic_metadata, "write_item")
    scans = calls_per_turn(scenario, monkeypatch, GatewayState, "live_nodes")
    assert await leaders() == {"t": [1, 2], "u": [1, 2]}
    await scenario.ask(m.CreatePartitionsRequest([m.CreatePartitionsRequest.Topic("t", 3)]))
    monkeypatch.setattr(metadata, "_DIRECTORY_VALID_S", 60)
    await (await scenario.log()).stream("native").append(b"x")
    assert [len(each) for each in (await leaders()).values()] == [3, 2, 4]
    assert (sum(encoded), sum(scans)) == (2, 0)
    scenario.gateways[1].stop()
    await scenario.settled()
    assert (await leaders())["u"] == [broker_of(scenario).node] * 2
