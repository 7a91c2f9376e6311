"""A partition's next entry is written while the gateway answers and receives other requests."""

import asyncio
import random

import pytest

from corfu.formats.batches import make_batch
from corfu.gateway.kafka.broker.recovery import BrokerSettings
from corfu.gateway.kafka.handlers import produce
from corfu.tools.lab.sim.machine.network import NetworkSettings
from tests.sim.gateways import Scenario, scenario_test
from tests.sim.kafka_partitions import broker_of, consume, natively, producing, result

pytestmark = pytest.mark.more

BATCHES = 15
IN_FLIGHT = 5
FAULTS = "none", "sequencer", "head", "tail", "gateway"
LONG_BYTES = 6000
ONE_BATCH_PER_ENTRY = BrokerSettings(large_batch_bytes=2 * LONG_BYTES)


@pytest.fixture(autouse=True)
def short_threshold(monkeypatch):
    """Scale the threshold down, because simulated units accept only small entries."""
    monkeypatch.setattr(produce, "_LONG_BATCH_BYTES", LONG_BYTES)


def request(number, size=LONG_BYTES, *, is_idempotent=False):
    producer = {"producer": 7, "epoch": 0, "sequence": number} if is_idempotent else {}
    return producing(make_batch([(b"%d" % number, bytes(size), (), 0)], **producer))


@pytest.mark.parametrize(
    ("size", "delayed"), [(LONG_BYTES, [True, True, False]), (10, [False] * 3)]
)
@scenario_test(settings=ONE_BATCH_PER_ENTRY)
async def test_response_is_delayed_only_while_a_long_batch_is_queued(scenario, size, delayed):
    await scenario.create("t")
    line, now, applied, answered = scenario.gateways[0].connect(), scenario.loop.time, [], []
    broker_of(scenario).on_applied.append(lambda entry: applied.extend(now() for _ in entry.grown))
    for number, response in enumerate([line.ask(request(n, size)) for n in range(3)]):
        assert result(await response) == number
        answered.append(now())
    assert [round(b - a, 3) for a, b in zip(applied, answered, strict=True)] == [
        0.001 * each for each in delayed
    ]


async def produce_all(scenario, on_progress, *, is_idempotent):
    """Pipeline all batches, and send them again from the first one that fails, as clients do."""
    done = 0
    for _ in range(BATCHES):
        await scenario.settled()
        line = (await scenario.leader("t")).connect()
        numbers = range(done, min(done + IN_FLIGHT, BATCHES))
        responses = [line.ask(request(n, is_idempotent=is_idempotent)) for n in numbers]
        responses[0].add_done_callback(lambda _: on_progress())
        for response in await asyncio.gather(*responses, return_exceptions=True):
            if isinstance(response, ConnectionResetError) or isinstance(result(response), str):
                assert is_idempotent, response
                break
            assert result(response) == done
            done += 1
        line.close()
        if done == BATCHES:
            return
    raise AssertionError(f"only {done} batches were acknowledged")


@pytest.mark.parametrize(
    ("fault", "is_idempotent"),
    [*((each, True) for each in FAULTS), ("none", False), ("head", False)],
)
def test_long_batches_are_stored_once_and_in_order_despite_loss_and_failover(fault, is_idempotent):
    seed = FAULTS.index(fault) + 10 * is_idempotent

    async def steps(scenario):
        await scenario.create("t")
        victims = {
            "none": [],
            "sequencer": scenario.leaders(),
            "head": [scenario.units[0]],
            "tail": [scenario.units[1]],
            "gateway": [await scenario.leader("t")],
        }[fault]

        def kill_once():
            if victims:
                scenario.loop.call_later(random.Random(seed).uniform(0, 0.002), victims.pop().kill)

        scenario.network.settings = NetworkSettings(loss=0.02, duplicate=0.02)
        await produce_all(scenario, kill_once, is_idempotent=is_idempotent)
        consumed = await consume((await scenario.leader("t")).connect(), max_wait_ms=2000)
        assert [int(record.key) for record in consumed] == list(range(BATCHES))
        assert [int(record.key) for record in await natively(scenario)] == list(range(BATCHES))

    cluster = {"replicas": 3, "chains": 2, "units_per_chain": 2}
    Scenario(2, seed=seed, settings=ONE_BATCH_PER_ENTRY, **cluster).play(steps)
