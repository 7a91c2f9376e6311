"""Cursor resets and seeks inside a Pulsar batch."""

import asyncio

import pytest

from corfu.gateway.core.chunks import CACHE_S
from corfu.gateway.pulsar.admin.subscriptions import _Cursor
from corfu.gateway.pulsar.protocol.wire import Command, SubType
from tests.sim.pulsar_clients import TOPIC, gateway_test, id_fields

pytestmark = pytest.mark.more

BATCH = [(None, b"a"), (None, b"b"), (None, b"c")]


async def reset(gateway, id_, batch_index, *, excluded):
    await gateway.admin("reset", "s", _Cursor(*id_, batch_index, excluded).message_id)


@pytest.mark.parametrize("type_", [SubType.EXCLUSIVE, SubType.SHARED, SubType.KEY_SHARED])
@gateway_test()
async def test_reset_continues_at_or_after_the_named_message(gateway, type_):
    batch, single = await gateway.send(BATCH, b"d")
    native = await (await gateway.scenario.log()).stream(TOPIC).append(b"e")
    await gateway.subscribe(type_)
    for id_, index, at, after in (
        (batch, -1, b"abcde", b"de"),
        (batch, 0, b"abcde", b"bcde"),
        (batch, 1, b"bcde", b"cde"),
        (batch, 2, b"cde", b"de"),
        (batch, 2**31 - 1, b"de", b"de"),
        ((batch[0], -1), 1, b"abcde", b"abcde"),
        (single, -1, b"de", b"e"),
        (single, 0, b"de", b"e"),
        (native, 0, b"e", b""),
    ):
        for excluded, expected in (False, at), (True, after):
            await reset(gateway, id_, index, excluded=excluded)
            assert await (await gateway.subscribe(type_)).data() == expected, (id_, index, excluded)


@gateway_test()
async def test_position_inside_a_batch_is_durable_when_it_is_confirmed(gateway):
    (id_,) = await gateway.send(BATCH)
    consumer = await gateway.subscribe()
    await asyncio.sleep(CACHE_S + 2)
    await consumer.request(Command.SEEK, message_id=id_fields(id_, [0b100]))
    await gateway.restart()
    assert await (await gateway.subscribe()).data() == b"c"
    await reset(gateway, id_, 0, excluded=True)
    await gateway.restart()
    assert await (await gateway.subscribe()).data() == b"bc"


@gateway_test()
async def test_reset_inside_an_unopened_batch_without_a_mask_repeats_it(gateway):
    encrypted = {"encryption_keys": [{"key": "k", "value": b"v"}]}
    (id_,) = await gateway.send(b"secret", num_messages_in_batch=5000, **encrypted)
    await gateway.subscribe()
    for index, frames in (4998, 1), (4999, 0):
        await reset(gateway, id_, index, excluded=True)
        assert len(await (await gateway.subscribe()).take_frames()) == frames
