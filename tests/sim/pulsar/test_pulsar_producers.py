"""Pulsar topics and producers of real gateways, in a simulated cluster."""

import asyncio
import os
import re
import subprocess
import sys

import pytest

from corfu.api.backend import STRICT
from corfu.errors import ChangedError
from corfu.formats.origins import origins_of
from corfu.gateway.core.pulsar_rows import NamespaceRow
from corfu.gateway.pulsar.handlers import producers
from corfu.gateway.pulsar.protocol.errors import ServerError
from corfu.gateway.pulsar.protocol.messages import decode_metadata
from corfu.gateway.pulsar.protocol.names import parse_topic
from corfu.gateway.pulsar.protocol.wire import AccessMode, Command
from corfu.gateway.pulsar.service import PulsarTopicSettings
from corfu.tools.lab.sim.clients.guarded_streams import guarded_stream
from corfu.tools.lab.sim.features import draw_with_features
from corfu.tools.lab.sim.gateway.pulsar_clients import Sent, batch_body
from corfu.tools.lab.sim.seed import simulate
from tests.pulsar_bodies import body_of
from tests.sim.backup import Restored, Source
from tests.sim.pulsar_clients import TOPIC, Gateway, gateway_test, keyed_batch, refusal
from tests.sim.stored_levels import StoredScenario
from tests.size import sized

pytestmark = pytest.mark.sized

NAME = parse_topic(TOPIC)
DUPLICATE = (-1, -1)


class Producer:
    """A producer on a connection of its own."""

    def __init__(self, connection, created):
        self.connection, self.created = connection, created

    @classmethod
    async def create(cls, gateway, name="p", mode=AccessMode.SHARED, topic=TOPIC, **fields):
        connection = await gateway.host.connect()
        fields |= {"topic": topic, "producer_name": name, "producer_access_mode": mode}
        return cls(connection, await connection.request(Command.PRODUCER, producer_id=1, **fields))

    def begin(self, sequence_id, body=None):
        body = body or batch_body([Sent("p", sequence_id, -1)], b"key")
        self.connection.command(Command.SEND, body, producer_id=1, sequence_id=sequence_id)

    async def receipt(self):
        type_, fields, _ = await self.connection.receive()
        assert type_ is Command.SEND_RECEIPT, fields
        return fields.message_id.ledger_id, fields.message_id.entry_id

    async def send(self, sequence_id, body=None):
        self.begin(sequence_id, body)
        return await self.receipt()

    async def next_type(self):
        return (await self.connection.receive()).type


async def stored(gateway, stream=TOPIC):
    return [each.data async for each in (await gateway.scenario.log()).stream(stream).scan()]


async def deduplicate(gateway, is_enabled=True):
    row = NamespaceRow(deduplication=is_enabled)
    await gateway.call(lambda service: service.catalog.set_namespace(NAME.namespace, row))


async def ask(gateway, type_, **fields):
    return await (await gateway.host.connect()).request(type_, **fields)


async def listed(gateway, namespace="public/default"):
    found = await ask(gateway, Command.GET_TOPICS_OF_NAMESPACE, namespace=namespace)
    return [each.rpartition("/")[2] for each in found.topics]


async def second_gateway(gateway):
    other = Gateway(gateway.scenario, "other")
    await other.restart()
    return other


@gateway_test()
async def test_sends_share_an_entry_and_are_answered_in_order_even_if_refused(gateway):
    producer = await Producer.create(gateway)
    producer.begin(0, batch_body([Sent("p", n, -1) for n in range(3)], b"key"))
    producer.begin(3, body_of(b"short", num_messages_in_batch=2))
    producer.begin(4)
    closing = producer.connection.begin(Command.CLOSE_PRODUCER, producer_id=1)
    offset, index = await producer.receipt()
    assert (index, await producer.next_type()) == (0, Command.SEND_ERROR)
    assert await producer.receipt() == (offset, 3)
    assert (await producer.connection.receive()).fields.request_id == closing
    assert await stored(gateway) == [b"p 0 -1", b"p 1 -1", b"p 2 -1", b"p 4 -1"]


@gateway_test()
async def test_corrupt_send_disconnects_the_producer_before_a_later_one_is_stored(gateway):
    producer = await Producer.create(gateway)
    producer.begin(0, body_of(b"intact")[:-1] + b"!")
    producer.begin(1)
    assert (await producer.connection.receive()).fields.error == ServerError.CHECKSUM_ERROR
    assert await producer.next_type() is Command.CLOSE_PRODUCER
    assert await stored(gateway) == []


@gateway_test()
async def test_deduplication_survives_a_restart_and_drops_only_wholly_old_batches(gateway):
    await deduplicate(gateway)
    producer = await Producer.create(gateway)
    assert producer.created.last_sequence_id == -1
    assert await refusal(Producer.create(gateway)) is ServerError.PRODUCER_BUSY
    pair = batch_body([Sent("p", 0, -1), Sent("p", 1, -1)], b"key")
    producer.begin(0, pair)
    producer.begin(0, pair)
    assert await producer.receipt() != DUPLICATE
    assert await producer.receipt() == DUPLICATE
    await gateway.restart()
    producer = await Producer.create(gateway)
    assert (producer.created.last_sequence_id, await producer.send(1)) == (1, DUPLICATE)
    await producer.send(1, batch_body([Sent("p", 1, -1), Sent("p", 2, -1)], b"key"))
    await (await Producer.create(gateway, "q")).send(0)
    assert [int(each.split()[1]) for each in await stored(gateway)] == [0, 1, 1, 2, 0]


@pytest.mark.parametrize("batches", [([0, 5], [1], [2, 3], [4]), ([1], [2, 3], [4], [0, 5])])
@gateway_test()
async def test_key_based_batches_with_interleaved_ids_are_stored_once(gateway, batches):
    await deduplicate(gateway)
    producer = await Producer.create(gateway)
    bodies = [(ids[0], batch_body([Sent("p", n, -1) for n in ids], b"key")) for ids in batches]
    is_duplicate = [await producer.send(*each) == DUPLICATE for each in bodies[:2]]
    await gateway.call(lambda service: service.unload(NAME))
    producer = await Producer.create(gateway)
    is_duplicate += [await producer.send(*each) == DUPLICATE for each in bodies]
    assert is_duplicate == [False, False, True, True, False, False]


@gateway_test()
async def test_only_the_last_chunk_of_a_message_counts_for_deduplication(gateway):
    await deduplicate(gateway)
    producer = await Producer.create(gateway)
    chunks = [body_of(b"%d" % n, chunk_id=n, num_chunks_from_msg=2, uuid="u") for n in (0, 1)]
    is_duplicate = [await producer.send(0, each) == DUPLICATE for each in chunks * 2]
    assert (is_duplicate, await stored(gateway)) == ([False, False, True, True], [b"0", b"1"])


@gateway_test()
async def test_sequence_id_is_forgotten_without_deduplication_and_when_idle(gateway, monkeypatch):
    async def last_id_then_send(name):
        producer = await Producer.create(gateway, name)
        await producer.send(7)
        await producer.connection.request(Command.CLOSE_PRODUCER, producer_id=1)
        return producer.created.last_sequence_id

    for is_enabled, expected in ((True, -1), (True, 7), (False, -1), (True, -1)):
        await deduplicate(gateway, is_enabled)
        assert await last_id_then_send("p") == expected
    monkeypatch.setattr(producers, "SEQUENCE_EXPIRY_MS", 500)
    await asyncio.sleep(1)
    await gateway.call(lambda service: service.unload(NAME))
    await last_id_then_send("q")
    await asyncio.sleep(0.2)
    assert [await last_id_then_send(name) for name in "qp"] == [7, -1]


@pytest.mark.rule("timeouts-are-monotonic")
@gateway_test()
async def test_step_of_the_sequencer_time_expires_no_pulsar_sequence_id(gateway, monkeypatch):
    monkeypatch.setattr(producers, "_EXPIRY_CHECK_S", 0)
    await deduplicate(gateway, True)
    await Producer.create(gateway, "keeps the topic loaded")
    await (producer := await Producer.create(gateway, "p")).send(7)
    producer.connection.close()
    gateway.scenario.clock_errors.update({e.address: 86_400 for e in gateway.scenario.replicas})
    await asyncio.sleep(25)
    await Producer.create(gateway, "q")
    await asyncio.sleep(1)
    assert (await Producer.create(gateway, "p")).created.last_sequence_id == 7


@gateway_test()
async def test_access_modes_refuse_wait_and_fence_with_rising_epochs(gateway):
    shared = await Producer.create(gateway, "shared")
    exclusive = Producer.create(gateway, "a", AccessMode.EXCLUSIVE)
    assert await refusal(exclusive) is ServerError.PRODUCER_FENCED
    first = await Producer.create(gateway, "first", AccessMode.WAIT_FOR_EXCLUSIVE)
    assert not first.created.producer_ready
    assert await refusal(Producer.create(gateway, "b")) is ServerError.PRODUCER_BUSY
    shared.connection.close()
    ready = (await first.connection.receive()).fields
    assert (ready.producer_ready, ready.HasField("topic_epoch"), ready.topic_epoch) == (
        True,
        True,
        0,
    )
    waiting = await Producer.create(gateway, "waiting", AccessMode.WAIT_FOR_EXCLUSIVE)
    fencing = await Producer.create(gateway, "fencing", AccessMode.EXCLUSIVE_WITH_FENCING)
    assert (fencing.created.topic_epoch, await first.next_type()) == (1, Command.CLOSE_PRODUCER)
    assert (await waiting.connection.receive()).fields.error == ServerError.PRODUCER_FENCED
    first.begin(0)
    await fencing.send(1)
    await gateway.restart()
    for mode in list(AccessMode)[1:]:
        stale = Producer.create(gateway, "first", mode, topic_epoch=0)
        assert await refusal(stale) is ServerError.PRODUCER_FENCED
    again = await Producer.create(gateway, "fencing", AccessMode.EXCLUSIVE, topic_epoch=1)
    assert (again.created.topic_epoch, await stored(gateway)) == (1, [b"p 1 -1"])


@gateway_test()
async def test_producer_with_a_generated_name_replaces_its_own_stale_connection(gateway):
    old = await Producer.create(gateway, None)
    name = old.created.producer_name
    assert (await Producer.create(gateway, None)).created.producer_name != name
    await Producer.create(gateway, name, user_provided_producer_name=False)
    assert await old.next_type() is Command.CLOSE_PRODUCER


@pytest.mark.more
@gateway_test()
async def test_large_batch_is_one_append_and_an_oversized_one_is_stored_unopened(gateway):
    await deduplicate(gateway)
    producer, log = await Producer.create(gateway), await gateway.scenario.log()
    for sequence_id, count, is_opaque in ((0, 4000, False), (10_000, 4095, True)):
        body = keyed_batch([(b"%020d" % n, b"x") for n in range(count)], sequence_id=sequence_id)
        offset, _ = await producer.send(sequence_id, body)
        assert await producer.send(sequence_id, body) == DUPLICATE
        async for value, *_ in log.internals.scanner.joined_scan(
            offset, offset + 1, 10, None, STRICT
        ):
            (origin,) = origins_of(log.internals.backend.codec.columns(value.headers))
        metadata = decode_metadata(origin.metadata)
        assert (metadata.count, metadata.is_opaque) == (count, is_opaque)
    assert len(await stored(gateway)) == 4001


@pytest.mark.more
def test_large_message_is_refused_at_gateway_level_1():
    async def body(scenario):
        await (gateway := Gateway(scenario)).restart()
        producer = await Producer.create(gateway)
        producer.begin(0, body_of(bytes(1 << 20)))
        assert "corfu gateway upgrade" in (await producer.connection.receive()).fields.message
        assert await producer.send(1) != DUPLICATE

    StoredScenario("empty_topic_1").play(body)


@gateway_test()
async def test_catalog_lists_partitions_and_native_streams_and_refuses_aliases(gateway):
    log = await gateway.scenario.log()
    await log.stream("native").append(b"1")
    await log.table("table").put("k", "v")
    await gateway.call(lambda service: service.catalog.create(NAME, 2))
    await Producer.create(gateway, topic="a.b.c")
    await gateway.call(lambda service: service.catalog.set_namespace("a/b", NamespaceRow()))
    await Producer.create(gateway, topic="a/b/d")
    assert await listed(gateway) == ["a.b.c", "native", "t-partition-0", "t-partition-1", "table"]
    assert await listed(gateway, "a/b") == ["d"]
    for topic, count in ((TOPIC, 2), ("t-partition-1", 0), ("native", 0), ("missing", 0)):
        assert (
            await ask(gateway, Command.PARTITIONED_TOPIC_METADATA, topic=topic)
        ).partitions == count
    for topic in ("a/b/c", "a.b.d", TOPIC, "table", "non-persistent://a/b/c"):
        assert await refusal(Producer.create(gateway, topic=topic)) is ServerError.NOT_ALLOWED_ERROR
    for topic in ("t-partition-2", "native-partition-0", "missing-partition-0"):
        assert await refusal(Producer.create(gateway, topic=topic)) is ServerError.TOPIC_NOT_FOUND


@gateway_test()
async def test_deleted_topic_comes_back_without_its_messages_and_state(gateway):
    await deduplicate(gateway)
    producer = await Producer.create(gateway)
    await producer.send(5)
    busy = gateway.call(lambda service: service.delete_topic(NAME))
    assert await refusal(busy) is ServerError.CONSUMER_BUSY
    await gateway.call(lambda service: service.delete_topic(NAME, force=True))
    assert (await producer.next_type(), await listed(gateway)) == (Command.CLOSE_PRODUCER, [])
    await (await Producer.create(gateway)).send(0)
    assert await gateway.read() == b"p 0 -1"


@pytest.mark.more
@gateway_test(archivers=1)
async def test_deletion_with_the_archive_removes_the_records_of_managed_topics_only(gateway):
    log = await gateway.scenario.archive_on()
    await log.stream("native").append(b"kept")
    await (await Producer.create(gateway)).send(0, body_of(b"secret" * 3))
    for name in (NAME, parse_topic("native")):
        await gateway.call(lambda service, name=name: service.delete_topic(name, force=True))
    await gateway.scenario.run_archive(log)
    assert (await listed(gateway), await log.streams()) == ([], ["native"])
    await (await Producer.create(gateway)).send(0)
    assert (await stored(gateway), await stored(gateway, "native")) == ([b"p 0 -1"], [b"kept"])
    assert await log.streams() == ["native", TOPIC]


@pytest.mark.more
@gateway_test()
async def test_state_range_stays_short_in_a_busy_log_and_ends_when_idle(gateway):
    await deduplicate(gateway)
    gateway.host.defaults = PulsarTopicSettings(maintenance_s=0.5, state_offsets_max=10)
    await gateway.restart()
    idle, busy = await Producer.create(gateway, "idle"), await Producer.create(gateway)
    first, _ = await idle.send(3)
    for sequence_id in range(60):
        last, _ = await busy.send(sequence_id)
        await asyncio.sleep(0.1)
    await asyncio.sleep(4)
    range_ = gateway.host.service.catalog.state_range(TOPIC)
    assert first + 40 < range_.start < range_.end > last
    await gateway.restart()
    ids = [(await Producer.create(gateway, n)).created.last_sequence_id for n in ("idle", "p")]
    assert ids == [3, 59]


@pytest.mark.more
@pytest.mark.parametrize(("end", "pause_s_max"), [("stop", 1.0), ("kill", 4.5)])
@gateway_test()
async def test_topic_moves_to_the_other_gateway_with_its_state(gateway, end, pause_s_max):
    await deduplicate(gateway)
    pair = [gateway, await second_gateway(gateway)]
    url = (await ask(gateway, Command.LOOKUP_TOPIC, topic=TOPIC)).broker_service_url
    other, owner = sorted(pair, key=lambda each: each.host.url == url)
    assert await refusal(Producer.create(other)) is ServerError.SERVICE_NOT_READY
    producer = await Producer.create(owner)
    await producer.send(0)
    consumer = await owner.subscribe()
    (delivery,) = await consumer.deliveries()
    ids = [{"ledger_id": delivery.id[0], "entry_id": delivery.id[1]}]
    consumer.connection.command(Command.ACK, consumer_id=1, ack_type=0, message_id=ids)
    await asyncio.sleep(0.01)
    began = gateway.scenario.loop.now
    getattr(owner.host, end)()
    while (await ask(other, Command.LOOKUP_TOPIC, topic=TOPIC)).broker_service_url == url:  # noqa: ASYNC110
        await asyncio.sleep(0.1)
    assert (await Producer.create(other)).created.last_sequence_id == 0
    assert gateway.scenario.loop.now - began < pause_s_max
    # Only an orderly handover stores an ack that has no receipt yet.
    assert await (await other.subscribe()).data() == (b"" if end == "stop" else b"p 0 -1")


@pytest.mark.more
@gateway_test()
async def test_owner_that_cannot_reach_the_units_hands_its_topic_over_and_rejoins(gateway):
    pair, network = [gateway, await second_gateway(gateway)], gateway.scenario.network
    other, owner = sorted(pair, key=lambda each: each.host.service.ownership.holds(TOPIC))
    producer = await Producer.create(owner)
    ends = [owner.host.address], [each.address for each in gateway.scenario.units]
    network.block(*ends)
    await asyncio.sleep(15)
    assert await producer.next_type() is Command.CLOSE_PRODUCER
    found = await ask(owner, Command.LOOKUP_TOPIC, topic=TOPIC)
    assert found.broker_service_url == other.host.url
    await (await Producer.create(other)).send(0)
    network.unblock(*ends)
    await asyncio.sleep(15)
    assert all(each.host.service.ownership.membership.fences for each in pair)


@pytest.mark.more
@pytest.mark.parametrize("is_archived", [False, True])
def test_restore_keeps_batches_and_sequence_ids_consistent(is_archived):
    async def write(source):
        log = await (source.archive_on() if is_archived else source.log())
        await (gateway := Gateway(source)).restart()
        await deduplicate(gateway)
        producer = await Producer.create(gateway)
        bodies = [batch_body([Sent("p", n, -1), Sent("p", n + 1, -1)], b"key") for n in (0, 2)]
        ids = [await producer.send(*each) for each in zip((0, 2), bodies, strict=True)]
        if is_archived:
            await source.run_archive(log)
        await producer.send(4)
        await source.back_up()
        return ids, (await log.tail()) - 1

    source = Source(archivers=int(is_archived))
    ids, end = source.play(write)

    async def check(restored):
        await (gateway := Gateway(restored)).restart()
        assert (await Producer.create(gateway)).created.last_sequence_id == 3
        deliveries = await (await gateway.reader()).deliveries()
        assert [(each.id, len(each.data)) for each in deliveries] == [(id_, 2) for id_ in ids]

    Restored(source, offset=end).play(check)


@pytest.mark.long
def test_simulated_pulsar_run_does_not_depend_on_the_hash_seed():
    argv = sys.executable, "-m", "corfu.tools", "simulate", "--pulsar", "--seeds", "3", "--trace"
    traces = [
        re.findall(r"trace \w+", subprocess.check_output(argv, env=env, text=True))
        for env in (os.environ | {"PYTHONHASHSEED": each} for each in "12")
    ]
    assert sorted(traces[0]) == sorted(traces[1]) != []


@pytest.mark.more
@pytest.mark.parametrize("seed", range(sized(5, 5, 300)))
def test_simulated_pulsar_run_breaks_no_rule(seed):
    assert simulate(seed, draw_with_features(seed, {"pulsar"})).problem is None


@pytest.mark.more
@gateway_test()
async def test_producer_writes_a_guarded_stream_and_conditions_see_it(gateway):
    stream = await guarded_stream(await gateway.scenario.log(), TOPIC)
    ((offset, _),) = await gateway.send([(b"k", b"sent")])
    with pytest.raises(ChangedError):
        await stream.append(b"late", key="k", unchanged_since=offset)
    await stream.append(b"next", key="k", unchanged_since=offset + 1)
    assert [each.data async for each in stream.scan()] == [b"sent", b"next"]
