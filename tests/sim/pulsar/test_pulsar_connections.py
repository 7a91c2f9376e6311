"""Connections to a Pulsar gateway: bad input, memory limits, keep-alive, tokens, rights, quotas."""

import asyncio
import random
from contextlib import suppress
from functools import partial

import pytest

from corfu.cluster.rights import Operation, QuotaChange, QuotaKind, ResourceType, Rule
from corfu.errors import UsageError
from corfu.gateway.core import connections
from corfu.gateway.core.memory import STALLED_S
from corfu.gateway.pulsar import connection
from corfu.gateway.pulsar.connection import CLIENT_TIMEOUT_S
from corfu.gateway.pulsar.dispatch import UNSUPPORTED
from corfu.gateway.pulsar.handlers import consumer_commands
from corfu.gateway.pulsar.protocol.compression import CompressionType
from corfu.gateway.pulsar.protocol.errors import PulsarError, ServerError
from corfu.gateway.pulsar.protocol.wire import (
    BaseCommand,
    Command,
    encode_command,
)
from corfu.gateway.pulsar.router import ROUTES, Resource
from corfu.gateway.pulsar.service import PulsarService
from corfu.gateway.pulsar.topics.ownership import GatewayUrls
from corfu.keys import Role, parse_key
from tests.health import gateway_metrics
from tests.pulsar_bodies import batch_body, body_of, mutated
from tests.sim.kafka.turns import calls_per_turn
from tests.sim.kinesis.site import kinesis_test
from tests.sim.pulsar_site import Site
from tests.size import sized

LARGE = 200_000
OWN = Rule(ResourceType.TOPIC, "shop.", True, Operation.ALL)
SHOP = "shop/eu/orders"

pytestmark = [pytest.mark.sized, pytest.mark.more]

simulated = partial(kinesis_test, unit_journal_bytes=4 << 20)


def send_frame(body):
    return encode_command(Command.SEND, len(body), producer_id=1, sequence_id=0) + body


def sized_frame(command):
    return (len(command) + 4).to_bytes(4) + len(command).to_bytes(4) + command


@simulated()
async def test_bad_frame_closes_only_its_own_connection(scenario):
    site = await Site.open(scenario)
    other = await (await site.connect()).produce()
    for frame in (
        b"\xff\xff\xff\xff",
        (16 << 20).to_bytes(4),
        bytes(4),
        b"\0\0\0\x05\0\0\0\x09\0",
        sized_frame(b"\xff"),
        sized_frame(b"\x08\x63"),
        sized_frame(BaseCommand(type=Command.SEEK).SerializeToString()),
        sized_frame(BaseCommand(type=Command.SEEK, seek={}).SerializePartialToString()),
        encode_command(Command.SUCCESS, request_id=1),
        encode_command(Command.CONNECT, client_version="again"),
        send_frame(b"\0\0\1\0"),
    ):
        client = await (await site.connect()).produce()
        client.send(frame)
        await asyncio.sleep(0.1)
        assert client.is_closing(), frame
    for frame in (encode_command(Command.FLOW, consumer_id=1, message_permits=1), b"\0\2\0\0"):
        (client := site.dial()).send(frame)
        await asyncio.sleep(0.1)
        assert client.is_closing(), frame
    other.publish(body_of(b"still served"))
    await other.expect(Command.SEND_RECEIPT)
    await site.assert_all_released()


@pytest.mark.rule("compacted-or-retention")
@simulated()
async def test_gateway_and_log_retention_exclude_each_other_without_the_archive(scenario):
    log = await scenario.log()
    await log.directory.set_retention(60, 0, scenario.deadline())
    with pytest.raises(UsageError, match=r"state of Pulsar gateways.*corfu retention off"):
        await PulsarService.open(log, GatewayUrls("pulsar://gateway:6650"), 1)
    await log.directory.set_retention(0, 0, scenario.deadline())
    await Site.open(scenario)
    with pytest.raises(UsageError, match=r"state of Pulsar gateways.*corfu archive on"):
        await log.directory.set_retention(60, 0, scenario.deadline())


@simulated()
async def test_unsupported_command_gets_an_error_that_names_it(scenario):
    client = await (await Site.open(scenario)).connect()
    for command in UNSUPPORTED:
        with pytest.raises(PulsarError, match=f"^{command} is not supported"):
            await client.request(command)
    await client.produce()
    client.publish(body_of(b"x", txnid_most_bits=1, txnid_least_bits=1))
    assert "transactions" in (await client.expect(Command.SEND_ERROR)).message


@simulated()
async def test_silent_connections_are_closed_and_an_idle_one_that_answers_pings_is_not(scenario):
    site = await Site.open(scenario)
    anonymous, silent, idle = site.dial(), await site.connect(), await site.connect()
    listening = asyncio.ensure_future(idle.receive())
    await asyncio.sleep(CLIENT_TIMEOUT_S + 1)
    assert (anonymous.is_closing(), silent.is_closing()) == (True, False)
    await asyncio.sleep(2 * CLIENT_TIMEOUT_S)
    assert (silent.is_closing(), idle.is_closing()) == (True, False)
    idle.command(Command.PING)
    assert (await listening).type is Command.PONG


@simulated()
async def test_unfinished_large_frames_take_bounded_memory_and_time(scenario, monkeypatch):
    monkeypatch.setattr(connections, "RESERVED_BYTES_MAX", 2.2 * LARGE)
    site, frame = await Site.open(scenario), send_frame(body_of(bytes(LARGE)))
    clients = [await (await site.connect()).produce() for _ in range(5)]
    announcing, *stalling, large, small = clients
    announcing.send(frame[:100])
    for client in stalling:
        client.send(frame[:-1])
    await asyncio.sleep(0.1)
    large.send(frame)
    small.publish(body_of(b"small"))
    began = scenario.loop.now
    await small.expect(Command.SEND_RECEIPT)
    assert scenario.loop.now - began < 1
    assert 2 * LARGE < site.all.reserved_bytes <= connections.RESERVED_BYTES_MAX
    await large.expect(Command.SEND_RECEIPT)
    assert scenario.loop.now - began < 2 * STALLED_S + 1
    await asyncio.sleep(connections.TRANSFER_S)
    assert all(each.is_closing() for each in stalling)
    await site.assert_all_released()


@simulated()
async def test_command_with_too_many_message_ids_closes_its_connection(scenario, monkeypatch):
    monkeypatch.setattr(consumer_commands, "MESSAGE_IDS_MAX", 3)
    site = await Site.open(scenario)
    fields = {Command.ACK: "message_id", Command.REDELIVER_UNACKNOWLEDGED_MESSAGES: "message_ids"}
    for command, field in fields.items():
        client = await (await site.connect()).consume()
        more = {"ack_type": 0} if command is Command.ACK else {}
        for count in 3, 4:
            more[field] = [{"ledger_id": 0, "entry_id": 0}] * count
            client.command(command, consumer_id=1, **more)
            await asyncio.sleep(0.1)
            assert client.is_closing() == (count > 3)


@simulated()
async def test_long_acks_are_handled_in_separate_turns(scenario, monkeypatch):
    site = await Site.open(scenario)
    client = await (await site.connect()).consume()
    numbers = calls_per_turn(scenario, monkeypatch, consumer_commands, "_acknowledge")
    ids = [{"ledger_id": 0, "entry_id": 0}] * 1000
    for _ in range(6):
        client.command(Command.ACK, consumer_id=1, ack_type=0, message_id=ids)
    await asyncio.sleep(0.1)
    assert sum(numbers) == 6
    assert max(numbers) <= 2


@simulated()
async def test_sends_that_expand_wait_for_memory_on_all_connections(scenario, monkeypatch):
    monkeypatch.setattr(connection, "HELD_BYTES_MAX", 3 * LARGE)
    site, body = await Site.open(scenario), body_of(bytes(LARGE), CompressionType.ZSTD)
    clients = [await (await site.connect()).produce() for _ in range(4)]
    peak, hold = [0], site.all.hold
    site.all.hold = lambda size: (hold(size), peak.append(site.all.held_bytes))
    for client in clients * 3:
        client.publish(body)
    for client in clients:
        await client.expect(Command.SEND_RECEIPT, 3)
    assert 3 * LARGE <= max(peak) < 4.1 * LARGE
    await site.assert_all_released()


@simulated()
async def test_client_that_does_not_read_gets_no_more_messages_or_replies(scenario, monkeypatch):
    site = await Site.open(scenario)
    producer, slow = await (await site.connect()).produce(), await (await site.connect()).consume()
    slow.unread = b""
    for _ in range(12):
        producer.publish(body_of(bytes(LARGE // 2)))
    await producer.expect(Command.SEND_RECEIPT, 12)
    await asyncio.sleep(1)
    assert 0 < len(slow.unread) < 2 * LARGE
    slow.read_again()
    await slow.expect(Command.MESSAGE, 12)

    monkeypatch.setattr(connection, "_FLUSH_BYTES", 5000)
    slow.unread = b""
    slow.send(encode_command(Command.NEW_TXN, request_id=1) * 3000)
    await asyncio.sleep(1)
    assert len(slow.unread) < 100_000
    slow.read_again()
    await slow.expect(Command.NEW_TXN_RESPONSE, 3000)
    await site.assert_all_released()


@simulated()
async def test_clients_that_do_not_read_are_closed_once_they_hold_up_others(scenario, monkeypatch):
    monkeypatch.setattr(connection, "UNSENT_BYTES_MAX", 3 * LARGE)
    site = await Site.open(scenario)
    producer = await (await site.connect()).produce()
    slow = [await (await site.connect()).consume(name=f"s{n}") for n in range(3)]
    for client in slow:
        client.unread = b""
    producer.publish(body_of(bytes(2 * LARGE)))
    await asyncio.sleep(1)
    assert [bool(each.unread) for each in slow].count(True) == 2
    reader = await (await site.connect()).consume()
    await reader.expect(Command.MESSAGE)
    assert [each.is_closing() for each in slow].count(True) == 2
    await site.assert_all_released()


def random_fields(rng, descriptor, depth=0):
    """Return valid fields of a message, with values that are likely to be mishandled."""
    fields = {}
    for field in descriptor.fields:
        if field.is_required or (depth < 2 and rng.random() < 0.3):
            values = [random_value(rng, field, depth) for _ in range(rng.randrange(1, 3))]
            fields[field.name] = values if field.is_repeated else values[0]
    return fields


def random_value(rng, field, depth):
    if field.message_type:
        return random_fields(rng, field.message_type, depth + 1)
    if field.name in ("producer_id", "consumer_id"):
        return rng.choice([1, 1, 2])
    if field.name == "topic" and rng.random() < 0.8:
        return "t"
    texts = ["", "s", "public/default", "t-partition-0", "a/b/c", "(", "é\0", "x" * 70_000, "{}"]
    return rng.choice(
        {
            field.TYPE_STRING: texts,
            field.TYPE_BYTES: [b"\xff", bytes(8), *(each.encode() for each in texts)],
            field.TYPE_BOOL: [False, True],
            field.TYPE_INT32: [0, 1, 2, 3, 4, -1, 2**31 - 1, -(2**31)],
            field.TYPE_UINT32: [0, 1, 2**32 - 1],
            field.TYPE_INT64: [0, 1, 20, -1, -2, 2**63 - 1, -(2**63)],
            field.TYPE_UINT64: [0, 1, 2**63 - 1, 2**64 - 1],
        }[field.type]
    )


@pytest.mark.parametrize("seed", range(sized(1, 3, 100)))
def test_random_commands_hit_no_bug_and_every_request_is_answered(seed):
    @simulated()
    async def test_body(scenario):
        site, rng, bugs = await Site.open(scenario), random.Random(seed), []
        scenario.loop.set_exception_handler(lambda _, context: bugs.append(context))
        for _ in range(25):
            client = await (await site.connect()).produce()
            client.publish(batch_body([(b"a", {}), (b"b", {})]))
            with suppress(PulsarError):
                await client.consume(name=f"s{rng.randrange(3)}", permits=3)
            waiting = set()
            for request_id in range(100, 130):
                type_ = rng.choice(list(ROUTES))
                fields = random_fields(rng, getattr(BaseCommand(), type_.name.lower()).DESCRIPTOR)
                if "request_id" in fields:
                    waiting.add(fields.update(request_id=request_id) or request_id)
                body = mutated(rng, body_of(b"data", event_time=1)[6:]) * (type_ is Command.SEND)
                client.command(type_, body, **fields)
                await asyncio.sleep(rng.choice([0, 0.02]))
            with suppress(ConnectionResetError):
                async with asyncio.timeout(25):
                    while waiting:
                        waiting.discard(getattr((await client.receive()).fields, "request_id", 0))
            client.close()
            assert not bugs
        await site.assert_all_released()

    test_body()


@simulated(keys="on")
async def test_only_the_text_of_a_valid_key_is_a_token(scenario):
    site = await Site.open(scenario, has_keys=True)
    token, revoked = await site.token("app", Role.WRITER), await site.token("old", Role.WRITER)
    client = await (await site.connect(revoked)).produce()
    await site.keys.revoke("old", scenario.deadline())
    await asyncio.sleep(1.5)
    assert client.is_closing()
    key = parse_key(token)
    forged = type(key)(key.cluster, bytes(len(key.secret)), key.name).text()
    for text, fields in (
        *((each, {}) for each in ("", "eyJhbGciOi.jwt", "é", token[:-1], forged, revoked)),
        (token, {"auth_method_name": "basic"}),
        (token, {"original_principal": "somebody"}),
    ):
        client = site.dial()
        refusal = await client.login(text, **fields)
        assert refusal.error == ServerError.AUTHENTICATION_ERROR
        assert token[-20:-1] not in refusal.message
        await asyncio.sleep(0.1)
        assert client.is_closing()
    await (await site.connect(f"{token}\n")).produce()


NEEDED = {
    Command.LOOKUP_TOPIC: Operation.DESCRIBE,
    Command.PARTITIONED_TOPIC_METADATA: Operation.DESCRIBE,
    Command.GET_SCHEMA: Operation.DESCRIBE,
    Command.GET_OR_CREATE_SCHEMA: Operation.WRITE,
    Command.PRODUCER: Operation.WRITE,
    Command.SUBSCRIBE: Operation.READ,
}


def test_every_route_declares_the_right_on_what_its_command_names():
    for command, route in ROUTES.items():
        names = getattr(BaseCommand(), command.name.lower()).DESCRIPTOR.fields_by_name
        if "topic" in names:
            expected = NEEDED[command], Resource.TOPIC
        elif "producer_id" in names:
            expected = Operation.WRITE, Resource.PRODUCER
        elif "consumer_id" in names:
            expected = Operation.READ, Resource.CONSUMER
        else:
            assert command is Command.GET_TOPICS_OF_NAMESPACE
            expected = Operation.DESCRIBE, Resource.LISTING
        assert (route.operation, route.resource) == expected, command


async def is_denied(client, command, topic):
    fields = {
        Command.PRODUCER: {"producer_id": 7},
        Command.SUBSCRIBE: {"consumer_id": 7, "subscription": "s", "sub_type": 1},
        Command.GET_OR_CREATE_SCHEMA: {"schema": {"name": "", "schema_data": b"", "type": 1}},
    }.get(command, {})
    try:
        reply = await client.request(command, topic=topic, **fields)
    except PulsarError as error:
        return error.code is ServerError.AUTHORIZATION_ERROR
    return getattr(reply, "error_code", 0) == ServerError.AUTHORIZATION_ERROR


@simulated(keys="on")
async def test_tenants_and_readers_are_denied_what_their_rights_exclude(scenario):
    site = await Site.open(scenario, has_keys=True)
    await (await site.connect(await site.token("boss", Role.ADMIN))).produce("bank")
    reader = await site.connect(await site.token("reader", Role.READER))
    shop = await site.connect(await site.token("shop"))
    await site.change("shop", (OWN,))
    for command, operation in NEEDED.items():
        assert await is_denied(shop, command, "bank"), command
        assert await is_denied(shop, command, "missing"), command
        assert not await is_denied(shop, command, SHOP), command
        assert await is_denied(reader, command, "bank") == (operation is Operation.WRITE), command
    assert await is_denied(reader, Command.SUBSCRIBE, "missing")
    for namespace, count in (("public/default", 0), ("shop/eu", 1)):
        listed = await shop.request(Command.GET_TOPICS_OF_NAMESPACE, namespace=namespace)
        assert len(listed.topics) == count


@simulated(keys="on")
async def test_losing_a_right_closes_only_the_connections_that_use_it(scenario):
    site = await Site.open(scenario, has_keys=True)
    token, read = await site.token("shop"), Rule(ResourceType.TOPIC, "shop.", True, Operation.READ)
    await site.change("shop", (OWN, read))
    producer = await (await site.connect(token)).produce(SHOP)
    consumer = await (await site.connect(token)).consume(SHOP)
    await site.change("shop", (), (OWN,))
    assert (producer.is_closing(), consumer.is_closing()) == (True, False)
    await site.change("shop", (), (read,))
    assert consumer.is_closing()


@simulated(keys="on")
async def test_quotas_delay_sends_and_deliveries_and_appear_in_the_metrics(scenario):
    site = await Site.open(scenario, has_keys=True)
    token = await site.token("shop")
    quotas = QuotaChange(QuotaKind.PRODUCE, 100_000), QuotaChange(QuotaKind.FETCH, 50_000)
    await site.change("shop", (OWN,), (), quotas)
    producers = [await (await site.connect(token)).produce(SHOP) for _ in range(2)]
    began = scenario.loop.now
    for _ in range(5):
        producers[0].publish(body_of(bytes(20_000)))
        producers[1].publish(body_of(bytes(100_000)))
    for client in producers:
        await client.expect(Command.SEND_RECEIPT, 5)
    assert 3.5 < scenario.loop.now - began < 5.5
    consumer, began = await (await site.connect(token)).consume(SHOP), scenario.loop.now
    await consumer.expect(Command.MESSAGE, 10)
    assert 8.5 < scenario.loop.now - began < 11.5

    await site.change("shop", (), (), (QuotaChange(QuotaKind.PRODUCE, 5000),))
    began = scenario.loop.now
    for _ in range(2):
        producers[0].publish(body_of(bytes(240_000), CompressionType.ZSTD))
    await producers[0].expect(Command.SEND_RECEIPT)
    assert site.service.counts["messages_in"] == 11
    await producers[0].expect(Command.SEND_RECEIPT)
    assert scenario.loop.now - began > 1.9

    status = site.all.report().pulsar
    assert (status.topics, status.producers, status.consumers) == (1, 2, 1)
    metrics = gateway_metrics(pulsar=[status])
    assert ("corfu_pulsar_messages_in_total", {"gateway": status.url}, 12) in metrics
    assert min(value for name, _, value in metrics if "key_throttled" in name) > 3
