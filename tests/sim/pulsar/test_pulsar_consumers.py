"""Pulsar consumers and readers of a real gateway, in a simulated cluster."""

import asyncio
import zlib

import pytest

from corfu.admin.services import read_services
from corfu.errors import ConflictError
from corfu.formats.due_times import due_header
from corfu.formats.large import BASIC_RECORDS_MAX
from corfu.gateway.core.chunks import CACHE_S
from corfu.gateway.pulsar.delivery import backlog, stored_queue, subscription
from corfu.gateway.pulsar.protocol.compression import CompressionType
from corfu.gateway.pulsar.protocol.errors import ServerError
from corfu.gateway.pulsar.protocol.message_ids import EARLIEST, LATEST
from corfu.gateway.pulsar.protocol.names import parse_topic
from corfu.gateway.pulsar.protocol.wire import Command, SingleMessageMetadata, SubType, decode_body
from corfu.gateway.pulsar.topics import batch_cache, batches
from corfu.gateway.pulsar.topics.entries import rows_bytes
from corfu.gateway.pulsar.topics.key_shared import HASHES, key_hash
from corfu.health.problems import ProblemCode
from corfu.health.services import service_problems
from corfu.queues import state as queue_state
from corfu.queues.rows import load_queues
from tests.sim.harness import calls_of
from tests.sim.pulsar_clients import TOPIC, gateway_test, id_fields, refusal


def batch(letters):
    return [(None, bytes([each])) for each in letters]


@gateway_test()
async def test_batches_of_one_entry_keep_their_bounds_and_the_ids_of_their_receipts(gateway):
    ids = await gateway.send(batch(b"abc"), b"d", batch(b"ef"))
    offset = ids[0][0]
    assert ids == [(offset, 0), (offset, 3), (offset, 4)]
    found = await (await gateway.subscribe(consumer_epoch=7)).deliveries()
    assert [each.id for each in found] == ids
    assert [b"".join(each.data) for each in found] == [b"abc", b"d", b"ef"]
    assert {(each.fields.consumer_epoch, each.fields.message_id.partition) for each in found} == {
        (7, -1)
    }
    starts = (offset, -1), (offset, 1), (offset, 3), (offset, 5), LATEST
    assert [await gateway.read(each) for each in starts] == [b"abcdef", b"def", b"def", b"", b""]


@pytest.mark.more
@gateway_test()
async def test_native_records_are_single_messages_in_the_partition_of_their_slot(gateway):
    await gateway.call(lambda service: service.catalog.create(parse_topic(TOPIC), 2))
    stream = (await gateway.scenario.log()).stream(TOPIC)
    records = [stream.record(b"%d" % n, key=b"\xff%d" % n, time=5) for n in range(8)]
    await stream.append_many(records)
    (own,) = await gateway.send([(b"\xff0", b"own")], topic=f"{TOPIC}-partition-1")
    await gateway.call(lambda service: service.add_partitions(parse_topic(TOPIC), 3))
    await stream.append_many(records)
    expected = {}
    async for each in stream.scan():
        count = 2 if each.position < own else 3
        partition = 1 if each.data == b"own" else each.slot % count
        expected.setdefault(partition, []).append((each.position, [each.data]))
    for partition in range(3):
        found = await (await gateway.subscribe(topic=f"{TOPIC}-partition-{partition}")).deliveries()
        assert [(each.id, each.data) for each in found] == expected[partition]
        assert {each.fields.message_id.partition for each in found} == {partition}
        outer = decode_body(found[0].body)[0]
        assert (outer.event_time, outer.partition_key_b64_encoded) == (5000, True)


@gateway_test()
async def test_last_message_id_names_a_message_however_far_the_log_has_moved_on(gateway):
    reader, other = await gateway.reader(), (await gateway.scenario.log()).stream("other")
    assert await reader.last_id() == ((-1, -1, -1), (-1, -1))
    _, id_ = await gateway.send(b"a", batch(b"bcd"))
    for _ in range(40):
        await other.append(b"x")
    assert await reader.last_id() == ((*id_, 2), (id_[0], -1))
    await reader.ack(id_, is_cumulative=True)
    assert await reader.last_id() == ((*id_, 2), id_)
    position = await (await gateway.scenario.log()).stream(TOPIC).append(b"native")
    assert (await reader.last_id())[0] == (*position, -1)
    assert await (await gateway.reader(LATEST, "late")).last_id() == ((*position, -1), position)


@pytest.mark.more
@gateway_test()
async def test_acks_with_receipts_survive_a_kill_down_to_single_messages(gateway):
    first, second, _, fourth = await gateway.send(batch(b"ab"), batch(b"cde"), b"f", b"g")
    consumer = await gateway.subscribe()
    await consumer.ack((first[0], -1), is_cumulative=True)
    await consumer.ack((second[0], second[1] - 1), is_cumulative=True)
    await consumer.ack(second, ack_set=[0b101])
    await consumer.ack(fourth)
    await gateway.restart()
    consumer = await gateway.subscribe(permits=3)
    assert await consumer.data() == b"cef"
    await consumer.ack(second, ack_set=[0b100], is_cumulative=True)
    beyond = consumer.ack(LATEST, is_cumulative=True)
    assert await refusal(beyond) is ServerError.NOT_ALLOWED_ERROR
    await gateway.restart()
    assert await (await gateway.subscribe()).data() == b"ef"


@pytest.mark.more
@gateway_test()
async def test_ack_of_a_batch_that_this_owner_has_not_read_is_stored_before_its_receipt(gateway):
    _, second, _ = await gateway.send(b"a", b"b", b"c")
    await (await gateway.subscribe(SubType.SHARED, permits=0)).ack(second, (second[0], 9))
    await gateway.restart()
    assert await (await gateway.subscribe()).data() == b"ac"


@pytest.mark.more
@gateway_test()
async def test_closing_stores_the_acks_and_a_new_subscription_starts_at_the_tail(gateway):
    await gateway.send(b"old")
    consumer = await gateway.subscribe(initial_position=0)
    first, _ = await gateway.send(b"a", b"b")
    assert await consumer.data() == b"ab"
    consumer.connection.command(
        Command.ACK, consumer_id=1, ack_type=0, message_id=[id_fields(first)]
    )
    await consumer.request(Command.CLOSE_CONSUMER)
    await gateway.restart()
    assert await (await gateway.subscribe()).data() == b"b"


@pytest.mark.more
@gateway_test()
async def test_receipt_waits_for_rows_that_need_several_appends(gateway):
    stream = (await gateway.scenario.log()).stream(TOPIC)
    positions = await stream.append_many([b"x", b"y"] * 1000)
    consumer = await gateway.subscribe(SubType.SHARED, permits=2000)
    await consumer.ack(*positions[1::2])
    await gateway.restart()
    consumer = await gateway.subscribe(permits=2000)
    assert await consumer.data() == b"x" * 1000
    await consumer.request(Command.UNSUBSCRIBE)
    await gateway.restart()
    assert await gateway.admin("stats") == {}
    assert not any(key[:1] in b"CP" for key in gateway.host.service.loaded_topics()[0].rows)


@pytest.mark.more
@gateway_test()
async def test_delays_and_delivery_counts_survive_a_kill(gateway):
    due = gateway.scenario.loop.now + 30
    await gateway.send(b"a", deliver_at_time=int(due * 1000))
    stream = (await gateway.scenario.log()).stream(TOPIC)
    await stream.append(b"b", headers=[due_header(due + 1)])
    retried, done = await gateway.send(b"c", b"d")
    consumer = await gateway.subscribe(SubType.SHARED)
    assert await consumer.data() == b"cd"
    consumer.redeliver(retried)
    await consumer.ack(done)
    await gateway.restart()
    consumer = await gateway.subscribe(SubType.SHARED)
    assert [(e.data, e.fields.redelivery_count) for e in await consumer.deliveries()] == [
        ([b"c"], 1)
    ]
    assert (await gateway.admin("stats"))["s"]["msgDelayed"] == 2
    await asyncio.sleep(due - gateway.scenario.loop.now - 1)
    assert await consumer.data() == b""
    await asyncio.sleep(2)
    assert await consumer.data() == b"ab"
    assert await gateway.read() == b"abcd"


@pytest.mark.more
@gateway_test()
async def test_redelivery_reads_evicted_batches_again_and_carries_the_new_epoch(gateway):
    consumer = await gateway.subscribe(consumer_epoch=0)
    for data in (b"a", b"b"):
        await gateway.send(data)
    assert await consumer.data() == b"ab"
    await asyncio.sleep(CACHE_S + 2)
    assert not any(chunk.batches for *_, chunk in gateway.host.service.batches._by_age)
    consumer.redeliver(consumer_epoch=1)
    found = await consumer.deliveries()
    assert [(each.data, each.fields.consumer_epoch) for each in found] == [([b"a"], 1), ([b"b"], 1)]


@pytest.mark.more
@pytest.mark.parametrize("is_durable", [True, False])
@gateway_test()
async def test_seek_closes_the_consumer_and_its_position_survives_the_reconnection(
    gateway, is_durable
):
    times = []
    for payload in (b"a", batch(b"bcd"), b"e"):
        await asyncio.sleep(0.1)
        times.append(int(gateway.scenario.loop.now * 1000))
        await gateway.send(payload, publish_time=times[-1])
    consumer = await gateway.subscribe(durable=is_durable)
    _, middle, last = (each.id for each in await consumer.deliveries())
    await consumer.ack(last, is_cumulative=True)
    for fields, expected in (
        ({"message_id": id_fields(middle)}, b"bcde"),
        ({"message_id": id_fields(middle, [0b110])}, b"cde"),
        ({"message_id": id_fields((middle[0], 1))}, b"e"),
        ({"message_id": id_fields(LATEST)}, b""),
        ({"message_publish_time": 0}, b"abcde"),
        ({"message_publish_time": 2**63}, b""),
        ({"message_publish_time": times[1] + 1}, b"e"),
        ({"message_publish_time": times[1]}, b"bcde"),
    ):
        await consumer.seek(**fields)
        assert await consumer.data() == expected, fields
    await gateway.restart()
    assert await (await gateway.subscribe()).data() == (b"bcde" if is_durable else b"abcde")


@pytest.mark.more
@gateway_test()
async def test_reader_ends_with_its_connection_or_some_time_after_its_seek(gateway, monkeypatch):
    monkeypatch.setattr(subscription, "SEEK_RECONNECT_S", 2.0)
    first, second = await gateway.reader(name="a"), await gateway.reader(name="b")
    assert await refusal(gateway.subscribe(subscription="a")) is ServerError.NOT_ALLOWED_ERROR
    first.connection.close()
    await second.request(Command.SEEK, message_id=id_fields(EARLIEST))
    assert list(await gateway.admin("stats")) == ["b"]
    await asyncio.sleep(3)
    assert await gateway.admin("stats") == {}
    assert not gateway.host.service.batches._loads


@gateway_test()
async def test_subscription_has_one_type_and_is_removed_only_by_its_last_consumer(gateway):
    (id_,) = await gateway.send(b"a")
    first, second = [await gateway.subscribe(SubType.SHARED) for _ in range(2)]
    assert await refusal(gateway.subscribe(SubType.FAILOVER)) is ServerError.CONSUMER_BUSY
    for work in (
        first.ack(id_, is_cumulative=True),
        gateway.subscribe(SubType.SHARED, read_compacted=True),
        gateway.subscribe(subscription=""),
        gateway.subscribe(9),
    ):
        assert await refusal(work) is ServerError.NOT_ALLOWED_ERROR
    await first.ack(id_)
    assert await refusal(first.request(Command.UNSUBSCRIBE)) is ServerError.METADATA_ERROR
    await first.request(Command.UNSUBSCRIBE, force=True)
    assert [each.type for each in await second.take_frames()] == [Command.CLOSE_CONSUMER]
    assert await refusal(second.ack(id_)) is ServerError.CONSUMER_NOT_FOUND
    assert await (await gateway.subscribe(SubType.FAILOVER)).data() == b"a"


@gateway_test()
async def test_close_behind_a_subscribe_leaves_no_consumer(gateway):
    connection = await gateway.host.connect()
    connection.begin(Command.SUBSCRIBE, topic=TOPIC, subscription="s", sub_type=0, consumer_id=1)
    await connection.request(Command.CLOSE_CONSUMER, consumer_id=1)
    await asyncio.sleep(1)
    await gateway.subscribe()


@gateway_test()
async def test_key_shared_routes_by_the_ordering_key_before_the_key(gateway):
    hash_ = key_hash(b"mine")
    others = [{"start": 0, "end": hash_ - 1}, {"start": hash_ + 1, "end": HASHES - 1}]
    mine, other = [
        await gateway.subscribe(
            SubType.KEY_SHARED, key_shared_meta={"key_shared_mode": 1, "hash_ranges": ranges}
        )
        for ranges in ([{"start": hash_, "end": hash_}], others)
    ]
    await gateway.send(b"a", [(b"inner", b"b")], partition_key=b"mine")
    await gateway.send(b"c", partition_key=b"x", ordering_key=b"mine")
    await gateway.send(b"d", partition_key=b"mine", ordering_key=b"x")
    await gateway.send(b"e", batch(b"f"), partition_key=b"bWluZQ==", partition_key_b64_encoded=True)
    await (await gateway.scenario.log()).stream(TOPIC).append(b"g", key=b"mine")
    assert (await mine.data(), await other.data()) == (b"abcefg", b"d")
    assert await refusal(gateway.subscribe(SubType.KEY_SHARED)) is ServerError.CONSUMER_BUSY


@pytest.mark.more
@gateway_test()
async def test_backlog_follows_sends_acks_skips_and_resets(gateway):
    async def count():
        return (await consumer.request(Command.CONSUMER_STATS)).msg_backlog

    ids = [(await gateway.send(batch(b"xy")))[0] for _ in range(5)]
    consumer = await gateway.subscribe(SubType.SHARED, permits=0)
    assert await count() == 5
    await gateway.admin("skip", "s", 1)
    ids += await gateway.send(b"z")
    assert await count() == 5
    consumer.flow(5)
    assert [each.id for each in await consumer.deliveries()] == ids[1:4]
    await consumer.ack(ids[2])
    stats = (await gateway.admin("stats"))["s"]
    assert (stats["msgBacklog"], stats["unackedMessages"], stats["type"]) == (4, 4, "Shared")
    await gateway.admin("skip", "s", 3)
    assert await count() == 1
    await gateway.admin("skip", "s", None)
    assert await count() == 0
    await gateway.admin("reset", "s", EARLIEST)
    assert await gateway.backlog() == 6


@pytest.mark.more
@gateway_test()
async def test_compacted_view_has_the_last_message_of_each_key_below_its_horizon(gateway):
    (id_,) = await gateway.send([(b"1", b"a"), (None, b"b"), (b"1", b"c"), (b"2", b"d")])
    await gateway.send(b"", partition_key=b"2")
    await gateway.admin("compact")
    await gateway.restart()
    reader = await gateway.reader(name="view", read_compacted=True)
    assert (await reader.last_id())[0] == (*id_, 2)
    await gateway.send(b"e", partition_key=b"1")
    assert (await reader.data(), await gateway.read()) == (b"bce", b"abcde")


@pytest.mark.more
@gateway_test()
async def test_compacted_view_hides_single_messages_of_a_batch_wider_than_a_large_append(gateway):
    messages = [(None, b"")] * (BASIC_RECORDS_MAX - 1) + [(None, b"a"), (b"k", b"b"), (b"k", b"c")]
    await gateway.send(messages)
    await gateway.admin("compact")
    assert await gateway.read(read_compacted=True) == b"ac"


@gateway_test()
async def test_message_that_expands_beyond_the_advertised_size_is_delivered_compressed(gateway):
    gateway.host._connections.dispatcher.message_bytes_max = 2000
    for size in (2000, 2001):
        await gateway.send(bytes(size), codec=CompressionType.ZLIB)
    frames = await (await gateway.subscribe()).take_frames()
    payloads = [bytes(decode_body(each.body)[1]) for each in frames]
    assert payloads == [bytes(2000), zlib.compress(bytes(2001))]


@gateway_test()
async def test_unopened_batch_takes_a_permit_for_each_of_its_messages(gateway):
    encrypted = {"encryption_keys": [{"key": "k", "value": b"v"}]}
    (small,) = await gateway.send(b"secret", num_messages_in_batch=3, **encrypted)
    (wide,) = await gateway.send(b"secret", num_messages_in_batch=5000, **encrypted)
    consumer = await gateway.subscribe(permits=3)
    (frame,) = await consumer.take_frames()
    assert (bytes(decode_body(frame.body)[1]), frame.fields.ack_set) == (b"secret", [])
    assert (await consumer.last_id())[0] == (*wide, 4999)
    await consumer.ack(small, wide, ack_set=[0b100])
    consumer.redeliver()
    consumer.flow(2)
    assert [each.fields.ack_set for each in await consumer.take_frames()] == [[0b100], []]


@gateway_test()
async def test_records_with_a_malformed_origin_are_delivered_singly(gateway, monkeypatch):
    real = batches.decode_metadata
    monkeypatch.setattr(batches, "decode_metadata", lambda data: real(data[:-1]))
    await gateway.send(batch(b"ab"))
    assert [each.data for each in await (await gateway.reader()).deliveries()] == [[b"a"], [b"b"]]


@pytest.mark.more
@gateway_test()
async def test_subscriptions_share_reads_and_a_small_cache_loses_nothing(gateway):
    scans = calls_of(gateway.host.service.batches.followers, "_read_own")
    sent = [bytes([n]) * 5000 for n in range(60)]
    consumers = [await gateway.subscribe(subscription=name, permits=0) for name in "abc"]
    for data in sent:
        await gateway.send(data)
    for consumer in consumers:
        consumer.flow(1000)
    assert [await each.data() for each in consumers] == [b"".join(sent)] * 3
    assert len(scans) == 1
    cache = gateway.host.service.batches
    cache._bytes_max = 0
    consumers[0].redeliver()
    assert (await consumers[0].data(), len(cache._by_age)) == (b"".join(sent), 1)


@gateway_test()
async def test_deliveries_wait_while_the_client_does_not_read(gateway):
    consumer = await gateway.subscribe()
    session = consumer.connection.connection.session
    session.set_paused(True)
    await gateway.send(b"a")
    assert await consumer.data() == b""
    gateway.host.group.run(session.set_paused, False)
    assert await consumer.data() == b"a"


@pytest.mark.more
@gateway_test(archivers=1)
async def test_archived_batches_keep_their_ids_and_mark_the_removed_messages(gateway):
    log = await gateway.scenario.archive_on()
    gone, thinned = await gateway.send([(b"1", b"a")], [(b"2", b"b"), (b"3", b"c"), (b"1", b"d")])
    consumer = await gateway.subscribe(SubType.SHARED)
    await gateway.send([(b"1", b"e"), (b"2", b"f")])
    assert await consumer.data() == b"abcdef"
    await log.stream(TOPIC).retain(compact=True)
    await gateway.scenario.run_archive(log)
    await asyncio.sleep(CACHE_S)
    await gateway.send([(b"3", b"g")])
    first, *_ = await (await gateway.reader(name="first")).deliveries()
    assert (first.id, first.data, first.fields.ack_set) == (thinned, [b"", b"c", b""], [0b010])
    payload = decode_body(first.body)[1]
    assert SingleMessageMetadata.FromString(payload[4 : 4 + payload[3]]).compacted_out
    assert await gateway.read() == b"cefg"
    consumer.redeliver(gone, thinned)
    assert await consumer.data() == b"gc"


@pytest.mark.more
@gateway_test(archivers=1)
async def test_deleted_records_are_skipped_counted_and_no_longer_the_last_message(gateway):
    log = await gateway.scenario.archive_on()
    _, last = await gateway.send(b"a", batch(b"bc"))
    consumer = await gateway.subscribe(permits=1)
    assert (await consumer.data(), (await consumer.last_id())[0]) == (b"a", (*last, 1))
    await log.stream(TOPIC).trim(await log.tail(), force=True)
    assert (await consumer.last_id())[0] == EARLIEST
    await gateway.send(b"d")
    consumer.flow(10)
    assert (await consumer.data(), await gateway.read()) == (b"d", b"d")
    assert (await gateway.admin("stats"))["s"]["totalMsgExpired"] == 2


@pytest.mark.more
@gateway_test()
async def test_failed_read_is_repeated_without_a_loss(gateway, monkeypatch, caplog):
    def fail(*_):
        raise ConflictError("unreadable")

    log = await gateway.scenario.log()
    await gateway.send(b"a")
    with monkeypatch.context() as patch:
        patch.setattr(batches.BatchDecoder, "decode", fail)
        consumer = await gateway.subscribe()
        await asyncio.sleep(35)
        assert (await consumer.data(), caplog.text.count("cannot read")) == (b"", 1)
        (problem,) = service_problems(await read_services(log), {})
        assert problem.code is ProblemCode.SERVICE_STALLED
        assert "subscription 's' cannot read" in problem.text
    await asyncio.sleep(1)
    assert await consumer.data() == b"a"
    await asyncio.sleep(20)
    assert not list(service_problems(await read_services(log), {}))


@pytest.mark.more
@gateway_test()
async def test_limits_refuse_consumers_and_pause_reading_until_an_ack(gateway, monkeypatch):
    monkeypatch.setattr(subscription, "CONSUMERS_MAX", 1)
    monkeypatch.setattr(queue_state, "UNFINISHED_MAX", 1)
    consumer = await gateway.subscribe(SubType.SHARED)
    assert await refusal(gateway.subscribe(SubType.SHARED)) is ServerError.CONSUMER_BUSY
    (first,) = await gateway.send(b"a")
    assert await consumer.data() == b"a"
    await gateway.send(b"b")
    assert await consumer.data() == b""
    await consumer.ack(first)
    assert await consumer.data() == b"b"


@pytest.mark.more
@gateway_test()
async def test_cursor_of_an_idle_subscription_follows_the_log(gateway, monkeypatch):
    monkeypatch.setattr(stored_queue, "_CURSOR_LAG_MAX", 20)
    await gateway.call(lambda service: service.catalog.create(parse_topic(TOPIC), 2))
    await gateway.subscribe(topic=f"{TOPIC}-partition-0")
    for _ in range(50):
        (last,) = await gateway.send(b"x", topic=f"{TOPIC}-partition-1")
    await asyncio.sleep(1)
    (queue,) = load_queues(gateway.host.service.loaded_topics()[0].rows.items()).values()
    assert queue.cursor.offset >= last[0] - 20


@pytest.mark.more
@gateway_test(archivers=1)
async def test_backlog_shrinks_with_retention_and_is_not_scanned_again(gateway, monkeypatch):
    monkeypatch.setattr(backlog, "RANGE_READS", 2)
    log, ids = await gateway.scenario.archive_on(), []
    await gateway.subscribe(permits=0)
    for count in range(1, 9):
        ids += await gateway.send(b"x")
        assert await gateway.backlog() == count
    await log.stream(TOPIC).trim(ids[3][0], force=True)
    await asyncio.sleep(CACHE_S + 2)
    assert await gateway.backlog() == 5
    cached = [chunk.by_position for *_, chunk in gateway.host.service.batches._by_age]
    assert [position for each in cached for position in each] == [ids[3]]


@gateway_test()
async def test_subscribe_and_seek_are_durable_when_they_are_answered(gateway):
    await gateway.subscribe(initial_position=0)
    await gateway.restart()
    _, second = await gateway.send(b"a", b"b")
    consumer = await gateway.subscribe(initial_position=0)
    assert await consumer.data() == b"ab"
    await consumer.request(Command.SEEK, message_id=id_fields(second))
    await gateway.restart()
    assert await (await gateway.subscribe()).data() == b"b"


@pytest.mark.more
@gateway_test()
async def test_last_message_is_found_behind_several_chunks(gateway, monkeypatch):
    monkeypatch.setattr(batch_cache, "CHUNK_BYTES", 600)
    ids = [(await gateway.send(b"x"))[0] for _ in range(30)]
    other = (await gateway.scenario.log()).stream("other")
    for _ in range(30):
        await other.append(b"x")
    assert await gateway.admin("last_message_id") == (*ids[-1], -1)


@pytest.mark.more
@gateway_test()
async def test_topic_that_is_created_again_has_none_of_the_old_messages(gateway):
    await (await gateway.scenario.log()).stream(TOPIC).append(b"old")
    (old,) = (each.id for each in await (await gateway.subscribe()).deliveries())
    await gateway.call(lambda service: service.delete_topic(parse_topic(TOPIC), force=True))
    consumer = await gateway.subscribe()
    assert (await consumer.last_id())[0] == EARLIEST
    await gateway.send(b"new")
    assert (await consumer.data(), await gateway.read(old)) == (b"new", b"new")
    assert await gateway.admin("read_batch", *old) is None


@pytest.mark.more
@gateway_test()
async def test_rows_of_wide_batches_stay_within_the_room_of_an_append(gateway, monkeypatch):
    fits, real = [], stored_queue.StoredQueue.next_rows

    def next_rows(queue, bytes_max):
        rows = real(queue, bytes_max)
        fits.append(rows_bytes(rows) <= bytes_max)
        return rows

    monkeypatch.setattr(stored_queue.StoredQueue, "next_rows", next_rows)
    unopened = {"num_messages_in_batch": 4000, "encryption_keys": [{"key": "k", "value": b"v"}]}
    ids = await gateway.send(*[b"x"] * 100, **unopened)
    await (await gateway.subscribe(permits=0)).ack(ids[-1])
    assert len(fits) > 2
    assert all(fits)
