"""The streams of deleted topics are removed, unless native clients use them."""

import asyncio
import random

import pytest

from corfu.client.directory.client import SHAPES_EVERY_S
from corfu.client.directory.stream_listing import StreamListing
from corfu.errors import UnknownStreamError, UsageError
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.broker.recovery import BrokerSettings
from corfu.gateway.kafka.broker.stream_removal import remove_streams
from corfu.gateway.kafka.broker.topics import create_topic, delete_topic
from corfu.gateway.kafka.state.commands import BeginStreamRemoval
from corfu.gateway.kafka.state.model import GatewayState
from corfu.messages import (
    NAMES_PER_MESSAGE_MAX,
    STREAMS_MAX,
    GetShapes,
    KeyHash,
    NamedStream,
    OpenGroup,
    Shape,
    ShapedStream,
    StreamsAre,
)
from corfu.sequencer.state import directory as directory_module
from corfu.sequencer.state.directory import Directory, Kind
from corfu.sequencer.state.gateways import ChangeShapes
from corfu.sequencer.state.groups import CreateGroup, GroupProblem
from corfu.sequencer.state.removal import DeleteStreams, StartRemoval
from corfu.types import Position
from tests.sim.gateways import scenario_test
from tests.sim.kafka_admin import codes, directory_of, names, produce, streams
from tests.sim.stored_levels import StoredScenario

KEEP_NONE = BrokerSettings(deleted_streams_kept=0)
REMOVED_S = 4


def broker_of(scenario, index=0):
    return scenario.gateways[index].gateway.broker


def within(scenario):
    return scenario.loop.time() + 10


async def delete(scenario, *topics):
    request = m.DeleteTopicsRequest([m.DeleteTopicsRequest.Topic(name) for name in topics])
    assert not any(codes((await scenario.ask(request)).responses))


async def create_and_delete(scenario, topics):
    request = m.CreateTopicsRequest([m.CreateTopicsRequest.Topic(name, 1, -1) for name in topics])
    assert not any(codes((await scenario.ask(request)).topics))
    await delete(scenario, *topics)


async def read(log, name):
    return [record.data async for record in log.stream(name).scan()]


async def sizes_after(scenario, numbers, batch):
    """Create and delete topics, and return the sizes of everything that could grow with them."""
    for at in range(0, len(numbers), batch):
        await create_and_delete(scenario, [f"topic-{n:05}" for n in numbers[at : at + batch]])
    await asyncio.sleep(REMOVED_S + SHAPES_EVERY_S)
    brokers = [host.gateway.broker for host in scenario.gateways]
    cached = [(each.log.directory.known, each.log.directory.names) for each in brokers]
    rows = {kind: len(directory_of(scenario).entries(kind)) for kind in Kind}
    # A stream has no such row if no offset was closed at its creation.
    assert rows.pop(Kind.HISTORY) <= len(streams(scenario))
    return (
        [len(each.state.generations) for each in brokers],
        [len(cache) for caches in cached for cache in caches],
        # The leader's samples of the tail depend on time, not on topics.
        [count for kind, count in rows.items() if kind is not Kind.RETENTION],
    )


@pytest.mark.more
@scenario_test(gateways=2, settings=BrokerSettings(deleted_streams_kept=5))
async def test_state_stops_growing_with_deleted_topics_and_the_newest_keep_streams(scenario):
    first = await sizes_after(scenario, range(20), 10)
    assert await sizes_after(scenario, range(20, 60), 1) == first
    assert streams(scenario) == [f"topic-{n:05}" for n in range(55, 60)]
    assert await names(scenario) == []
    state = broker_of(scenario).state
    assert GatewayState.unpack(state.pack()).deleted == state.deleted


@pytest.mark.long
@scenario_test()
async def test_fifty_thousand_topics_are_created_and_deleted(scenario):
    first = await sizes_after(scenario, range(2000), 100)
    assert await sizes_after(scenario, range(2000, 5 * STREAMS_MAX), 100) == first


@pytest.mark.more
@scenario_test()
async def test_full_directory_gives_up_a_deleted_topic_for_a_new_one(scenario, monkeypatch):
    monkeypatch.setitem(directory_module._LIMITS, Kind.STREAM, ("streams", 2))
    monkeypatch.setattr("corfu.refusals.STREAMS_MAX", 2)
    await scenario.create("live")
    for number in range(3):
        await create_and_delete(scenario, [f"t{number}"])
    await scenario.create("last")
    assert streams(scenario) == ["live", "last"]
    reply = await scenario.ask(m.CreateTopicsRequest([m.CreateTopicsRequest.Topic("x", 1, -1)]))
    assert reply.topics[0].error_code.name == "POLICY_VIOLATION"


@pytest.mark.more
@scenario_test(settings=KEEP_NONE)
async def test_native_reader_follows_a_removed_name_to_its_new_stream(scenario):
    log, old_id = await scenario.log(), await scenario.create("t")
    await produce(scenario, 0, b"old")
    assert await read(log, "t") == [b"old"]
    await delete(scenario, "t")
    await asyncio.sleep(REMOVED_S + SHAPES_EVERY_S)
    with pytest.raises(UnknownStreamError):
        await read(log, "t")
    assert await scenario.create("t") != old_id
    await produce(scenario, 0, b"new")
    assert await read(log, "t") == [b"new"]


@pytest.mark.more
@pytest.mark.rule("used-streams-stay")
@scenario_test(settings=KEEP_NONE)
async def test_streams_of_native_writers_and_groups_stay(scenario):
    log, used = await scenario.log(), ["written", "looked-up", "grouped"]
    for name in (*used, "unused"):
        await scenario.create(name)
    await log.stream("written").append(b"before")
    await log.stream("looked-up").create()
    request = OpenGroup(log.endpoint.new_request(), "g", ("grouped",), None)
    await log.directory.ask(request, within(scenario), "open a group")
    await delete(scenario, *used, "unused")
    await asyncio.sleep(REMOVED_S)
    assert streams(scenario) == used
    assert not broker_of(scenario).state.deleted
    await log.stream("looked-up").append(b"after")
    assert await read(await scenario.log(), "looked-up") == [b"after"]
    assert await names(scenario) == []
    await scenario.create("grouped")


@pytest.mark.more
@pytest.mark.rule("used-streams-stay")
@pytest.mark.parametrize("ordered", [False, True])
@scenario_test(settings=KEEP_NONE)
async def test_append_never_uses_an_id_that_a_read_has_cached(scenario, ordered):
    log = await scenario.open_client(ordered=ordered)[0].open(timeout=20)
    await scenario.create("t")
    await log.stream("other").create()
    assert await read(log, "t") == []
    await delete(scenario, "t")
    await asyncio.sleep(REMOVED_S)
    assert "t" in log.directory.known
    assert streams(scenario) == ["other"]
    await asyncio.gather(*(log.stream(name).submit(b"native") for name in ("other", "t")))
    assert await read(await scenario.log(), "t") == [b"native"]
    assert await names(scenario) == ["other", "t"]


@pytest.mark.more
@scenario_test(settings=KEEP_NONE)
async def test_new_group_does_not_read_with_the_cached_id_of_a_removed_stream(scenario):
    await scenario.create("t")
    log = await scenario.log()
    assert await read(log, "t") == []
    await delete(scenario, "t")
    await asyncio.sleep(REMOVED_S)
    await scenario.create("t")
    await produce(scenario, 0, b"new")
    async with asyncio.timeout(3), log.group("g", streams=["t"]) as member:
        assert (await anext(aiter(member))).data == b"new"


def test_group_is_not_created_on_a_stream_that_was_removed_after_the_request():
    directory, shape = Directory(), Shape(1, KeyHash.MURMUR2, False, 0)
    for command in (StartRemoval(), ChangeShapes((ShapedStream("t", shape),))):
        assert command.apply(directory) is None
    stream = directory.stream_id("t")
    DeleteStreams((NamedStream("t", stream),)).apply(directory)
    assert CreateGroup("g", (stream,), Position(0, 0)).apply(directory) == GroupProblem.NO_STREAM


@pytest.mark.rule("used-streams-stay")
@scenario_test()
async def test_client_that_would_append_with_ids_that_it_has_only_read_gets_none(scenario):
    log = await scenario.log()
    await scenario.create("t")
    with pytest.raises(UsageError, match="upgrade corfu-log"):
        await log.directory.ask(GetShapes(log.endpoint.new_request(), ("t",)), 1e9, "find")


@pytest.mark.more
@pytest.mark.rule("used-streams-stay")
def test_cluster_that_used_up_its_names_at_level_1_creates_topics_after_the_upgrade(monkeypatch):
    async def run(scenario):
        await scenario.start_gateways(1, BrokerSettings(deleted_streams_kept=0, maintenance_s=2))
        await asyncio.sleep(REMOVED_S)
        for number in range(6):
            await create_and_delete(scenario, [f"t{number}"])
        await asyncio.sleep(REMOVED_S)
        assert streams(scenario) == ["a", "b"]

    monkeypatch.setitem(directory_module._LIMITS, Kind.STREAM, ("streams", 2))
    monkeypatch.setattr("corfu.refusals.STREAMS_MAX", 2)
    StoredScenario("used_up_names_1").play(run)


@scenario_test()
async def test_removal_that_a_gateway_left_unfinished_does_not_block_the_name(scenario):
    await scenario.create("t")
    broker = broker_of(scenario)
    stream = broker.state.topic("t").stream
    await delete(scenario, "t")
    await broker.write(BeginStreamRemoval((stream,)))
    await scenario.create("t")
    assert broker.state.topic("t").stream == directory_of(scenario).stream_id("t") > stream


@pytest.mark.more
@scenario_test(gateways=2)
async def test_slow_creation_does_not_use_a_stream_that_was_removed_meanwhile(scenario):
    slow, other = broker_of(scenario), broker_of(scenario, 1)
    await create_and_delete(scenario, ["t"])
    write = slow.write

    async def write_after_removal(command, slot=None):
        slow.write = write
        await other.catch_up()
        await remove_streams(other, 1)
        return await write(command, slot)

    slow.write = write_after_removal
    topic = await create_topic(slow, "t", 1, {})
    assert topic.stream == directory_of(scenario).stream_id("t")
    await delete_topic(slow, topic)


@pytest.mark.parametrize("seed", range(5))
def test_listing_misses_no_stream_while_others_are_removed(seed):
    rng, live, listed = random.Random(seed), [], []
    ids, listing = iter(range(1, 10**6)), StreamListing()
    for _ in range(20):
        live += [NamedStream("s", next(ids)) for _ in range(rng.choice([0, 1, 199, 200, 700]))]
        listing, is_complete = listing.resume(), False
        while not is_complete:
            share = rng.choice([0, 0, 0, 0.01, 0.6])
            live = [each for each in live if rng.random() >= share]
            page = live[listing.skip : listing.skip + NAMES_PER_MESSAGE_MAX]
            is_complete = listing.add_page(StreamsAre(None, tuple(page), len(live)))
        listed += [each.id for each in listing.found]
        assert {each.id for each in live} <= set(listed)
    assert listed == sorted(set(listed))
