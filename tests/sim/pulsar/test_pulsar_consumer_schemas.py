"""When a consumer's schema becomes that of its topic."""

import pytest

from corfu.gateway.pulsar.topics.schemas import Schema, SchemaType
from tests.sim.pulsar_clients import TOPIC, gateway_test


@pytest.mark.more
@pytest.mark.parametrize("case", ["unused", "reader", "producer", "consumer", "message", "native"])
@gateway_test()
async def test_only_a_subscription_of_an_unused_pulsar_topic_registers_its_schema(gateway, case):
    if case == "producer":
        await gateway.send()
    elif case == "consumer":
        await gateway.subscribe(subscription="other")
    elif case == "message":
        await gateway.send(b"a")
        await gateway.restart()
    elif case == "native":
        await (await gateway.scenario.log()).stream(TOPIC).create()
    await gateway.subscribe(schema=Schema(SchemaType.STRING).to_wire("s"), durable=case != "reader")
    versions = await gateway.call(lambda service: service.schemas.versions(TOPIC))
    assert len(versions) == (case == "unused")
