"""Deleted streams, topics, tables, queues and groups use up no limit."""

import asyncio
from dataclasses import replace

import pytest

from corfu.cluster.rights import Operation, ResourceType, Rule
from corfu.errors import LimitError, NotMarkedError
from corfu.formats.batches import make_batch
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.broker import topic_expiry
from corfu.keys import Role
from corfu.messages import DeletedStream, RemoveDeletedStreams
from corfu.sequencer.state import directory as directory_module
from corfu.sequencer.state.directory import Directory, Kind
from corfu.tools.lab.sim.clients.guarded_streams import guarded_stream
from tests.sim.archive.stream_removal import ID_VALID_S, KEPT, REMOVED_S, remove_streams_early
from tests.sim.interfaces import PROTOCOLS, site_test
from tests.sim.kafka_admin import directory_of

pytestmark = pytest.mark.more

LIMIT = 4
TAKEN = {}
"""The part of each limit that the test cannot use."""
RULE = Rule(ResourceType.TOPIC, "t.", True, Operation.ALL)


@pytest.fixture(autouse=True)
def low_limits(monkeypatch):
    remove_streams_early(monkeypatch)
    count = Directory.count
    TAKEN.clear()
    monkeypatch.setattr(Directory, "count", lambda self, k: count(self, k) + TAKEN.get(k, 0))


def leave_room(site, room=LIMIT):
    """Lower the limits, so that only `room` more of each kind fit."""
    directory, limits = directory_of(site.scenario), directory_module._LIMITS
    for kind in (Kind.STREAM, Kind.GUARDED, Kind.GROUP):
        TAKEN[kind] = limits[kind][1] - directory.count(kind) - room


def rows(site, kind):
    return [name.decode() for name in directory_of(site.scenario).entries(kind)]


async def read(log, name):
    return [record.data async for record in log.stream(name).scan()]


async def new_log(site):
    scenario = site.scenario
    return await scenario.gateway_log(scenario.cluster_keys[0].first_admin()).open()


async def delete_streams(site, names):
    for name in names:
        await site.log.stream(name).append(b"deleted")
    await asyncio.gather(*map(site.admin["native"].delete, names))


@site_test()
async def test_ten_times_the_limit_of_streams_are_deleted_and_no_record_returns(site):
    leave_room(site)
    for round_ in range(10):
        await delete_streams(site, [f"s-{round_}-{n}" for n in range(LIMIT)])
        await asyncio.sleep(2)
    await asyncio.sleep(REMOVED_S)
    assert len([name for name in rows(site, Kind.STREAM) if ":" not in name]) == KEPT
    assert len(site.log.directory.known) <= len(rows(site, Kind.STREAM))
    assert not site.scenario.gateways[0].gateway.broker.state.topics
    for number in range(LIMIT):
        await site.log.stream(f"s-0-{number}").append(b"new")
    with pytest.raises(LimitError):
        await site.log.stream("surplus").create()
    assert await read(await new_log(site), "s-0-0") == [b"new"]
    assert await site.admin["Kafka"].has_records("s-0-0")


@pytest.mark.rule("deleted-id-expires")
@pytest.mark.parametrize("native_share", [0, 1])
@site_test()
async def test_writers_and_readers_with_cached_ids_append_to_the_new_stream(site, native_share):
    options = site.scenario.options
    site.scenario.options = replace(options, native_share=native_share, spread_share=0)
    writer, reader = await new_log(site), await new_log(site)
    handle = writer.stream("a")
    for _ in range(2):
        await handle.submit(b"deleted")
    old = writer.directory.known["a"]
    await delete_streams(site, ["a"])
    assert await read(reader, "a") == []
    await delete_streams(site, ["b", "c"])
    await asyncio.sleep(8 * ID_VALID_S)
    assert "a" not in rows(site, Kind.STREAM)
    await handle.submit(b"1", timeout=1)
    await reader.stream("a").append(b"2")
    assert writer.directory.known["a"] > old
    assert await read(await new_log(site), "a") == [b"1", b"2"]


async def delete_topics_as_tenant(site, protocol):
    client = (await site.tenant("t", RULE, partitions=2))[protocol]
    leave_room(site)
    for number in range(10 * LIMIT):
        name = f"t.{number}"
        assert await client.create(name), name
        if protocol == "Pulsar":
            # This loads the topic, which creates its table.
            assert not await client.has_records(name)
        assert await client.delete(name)
        await asyncio.sleep(0 if protocol == "Kafka" else 1)
    assert await client.create("t.0")
    assert not await client.create("t.surplus", 1)
    await asyncio.sleep(0 if protocol == "Kafka" else REMOVED_S)
    assert len([name for name in rows(site, Kind.STREAM) if ":" not in name]) <= LIMIT
    assert len([name for name in rows(site, Kind.GUARDED) if "state." in name]) <= LIMIT


@pytest.mark.parametrize("protocol", PROTOCOLS)
@site_test(has_archive=False)
async def test_deleted_topics_use_up_no_limit_or_quota_without_the_archive(site, protocol):
    await delete_topics_as_tenant(site, protocol)


@pytest.mark.parametrize("protocol", PROTOCOLS)
@site_test()
async def test_deleted_topics_use_up_no_limit_or_quota_with_the_archive(site, protocol):
    await delete_topics_as_tenant(site, protocol)


async def append_as(clients, protocol, name):
    if protocol == "Kinesis":
        return await clients[protocol].request("PutRecord", name, Data=b"x", PartitionKey="k")
    part = m.ProduceRequest.Partition(0, make_batch([(None, b"x", (), 0)]))
    request = m.ProduceRequest(acks=-1, topic_data=[m.ProduceRequest.Topic(name, [part])])
    (topic,) = (await clients[protocol].line.ask(request)).responses
    return not topic.partition_responses[0].error_code


@pytest.mark.parametrize(("owner", "writer"), [("Kinesis", "Kafka"), ("Pulsar", "Kinesis")])
@site_test()
async def test_append_to_a_deleted_stream_needs_the_quota(site, monkeypatch, owner, writer):
    monkeypatch.setattr(topic_expiry, "DELETED_STREAMS_KEPT", 100)
    clients = await site.tenant("t", RULE, partitions=1)
    assert await clients[owner].create("t.a", 1)
    assert await clients[writer].partitions("t.a")
    assert await append_as(clients, writer, "t.a")
    assert await clients[owner].delete("t.a")
    assert await clients[owner].create("t.b", 1)
    await asyncio.sleep(1)
    assert not await append_as(clients, writer, "t.a")
    assert await clients[owner].delete("t.b")
    assert await append_as(clients, writer, "t.a")
    assert not await clients[owner].create("t.c", 1)


@pytest.mark.rule("removal-waits")
@site_test(has_archive=False)
async def test_stream_stays_if_it_is_written_after_its_deletion_or_is_not_the_gateways(site):
    kinesis, log = site.admin["Kinesis"], site.log
    await log.stream("native").append(b"old")
    assert await kinesis.delete("native")
    for name in ("written", "unused", "b", "c"):
        assert await kinesis.create(name)
        await log.stream(name).append(b"old")
        assert await kinesis.delete(name)
        if name == "written":
            await log.stream(name).append(b"new")
    await asyncio.sleep(REMOVED_S)
    assert await log.streams() == ["b", "c", "native", "written"]
    assert await kinesis.create("unused")
    assert await read(log, "unused") == []
    # Turning the archive on deletes no record, and takes no room.
    used = directory_of(site.scenario).count(Kind.STREAM)
    await site.scenario.archive_on()
    assert "b" in await log.streams()
    assert await read(log, "b") == [b"old"]
    assert directory_of(site.scenario).count(Kind.STREAM) == used


@site_test()
async def test_deleted_guarded_streams_leave_the_limit(site):
    leave_room(site, 1)
    for number in range(3):
        stream = await guarded_stream(site.log, f"g-{number}")
        await stream.append(b"x")
        await stream.delete(timeout=120)


@site_test(has_archive=False)
async def test_ten_times_the_limit_of_tables_and_groups_are_dropped(site):
    log = site.log
    await log.stream("s").append(b"x")
    leave_room(site, 1)
    for number in range(10):
        table = log.table(f"table-{number % 7}")
        assert await table.get("k") is None
        await table.put("k", b"v")
        await table.drop()
        async with log.group(f"group-{number}", streams=["s"]):
            pass
        await log.internals.backend.remove_group(f"group-{number}", log.internals.deadline(None))


@site_test(has_archive=False)
async def test_removal_needs_the_mark_the_revision_and_a_surplus(site):
    log, kinesis, deadline = site.log, site.admin["Kinesis"], site.scenario.deadline
    for name in "abc":
        assert await kinesis.create(name)
        assert await kinesis.delete(name)
    ids = await log.directory.stream_ids("abc", deadline(), create=False)
    a, b, c = await log.archive.states_of(ids, deadline())
    streams = (
        DeletedStream("a", a.stream, a.revision - 1),
        DeletedStream("b", b.stream, b.revision),
        DeletedStream("c", c.stream, c.revision),
    )

    async def remove(client):
        message = RemoveDeletedStreams(client.endpoint.new_request(), streams)
        await client.directory.ask(message, deadline(), "remove")

    await remove(log)
    assert await log.streams() == ["a", "c"]
    writer = await site.scenario.gateway_log(await site._new_key("w", Role.WRITER)).open()
    with pytest.raises(NotMarkedError):
        await remove(writer)


@site_test(has_archive=False)
async def test_writer_that_cannot_check_its_ids_looks_them_up_again(site, monkeypatch):
    kinesis, writer = site.admin["Kinesis"], await new_log(site)
    assert await kinesis.create("a")
    await writer.stream("a").append(b"deleted")
    monkeypatch.setattr(writer.directory, "count_streams", lambda _: asyncio.sleep(100))
    for name in "abc":
        await kinesis.create(name)
        assert await kinesis.delete(name)
    await asyncio.sleep(REMOVED_S)
    await writer.stream("a").append(b"new")
    assert await read(await new_log(site), "a") == [b"new"]
