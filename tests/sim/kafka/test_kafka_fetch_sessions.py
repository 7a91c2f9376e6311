"""Fetch sessions, topic ids, and the wait of a consumer with a backlog."""

import asyncio

import pytest

from corfu.fastpath import native
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.handlers import fetch_sessions
from corfu.gateway.kafka.state.errors import Code
from corfu.tools.lab.sim.gateway.kafka_sessions import SessionClient
from tests.sim.gateways import scenario_test
from tests.sim.kafka_partitions import batch, batches_in, broker_of, fetch, produce, restart

FOREVER_MS = 3_000_000


def new_session(scenario, version=18):
    topic = "t" if version < 13 else broker_of(scenario).state.topic("t").id
    return SessionClient(scenario.gateways[0].connect(), topic, version)


def sessions_of(scenario):
    return scenario.gateways[0].gateway._routes[m.FetchRequest][0].__self__._sessions


@pytest.mark.more
@scenario_test()
async def test_incremental_response_lists_only_the_changed_partitions(scenario):
    await scenario.create("t", 3)
    for end, version in enumerate(range(7, 19)):
        session, offsets = new_session(scenario, version), {0: 0, 1: end, 2: 0}
        assert list(await session.fetch(offsets)) == [0, 1, 2]
        assert await session.fetch(offsets) == {}
        waiting = asyncio.ensure_future(session.fetch(offsets, max_wait_ms=FOREVER_MS))
        await produce(scenario, batch(end), partition=1)
        # Records are repeated until the client moves its offset.
        for listed in await asyncio.wait_for(waiting, 1), await session.fetch(offsets):
            assert {n: len(batches_in(each)) for n, each in listed.items()} == {1: 1}
        assert await session.fetch(offsets | {1: end + 1}) == {}
    kind = m.DeleteRecordsRequest
    await scenario.ask(kind([kind.Topic("t", [kind.Partition(1, 5)])]))
    await produce(scenario, batch(0), partition=2)
    listed = await session.fetch({0: 0, 1: 12})
    assert {n: each.log_start_offset for n, each in listed.items()} == {1: 5}


@scenario_test()
async def test_partitions_take_turns_within_the_size_limit(scenario):
    await scenario.create("t", 3)
    session, offsets, served = new_session(scenario), dict.fromkeys(range(3), 0), []
    for number in offsets:
        await produce(scenario, batch(0), batch(1), partition=number)
    for _ in range(6):
        listed = await session.fetch(offsets, max_bytes=1)
        served += [n for n, each in listed.items() if each.records]
        offsets[served[-1]] += 1
    assert served == [0, 1, 2, 0, 1, 2]


@scenario_test()
async def test_request_that_does_not_continue_a_session_gets_kafkas_error(scenario):
    await scenario.create("t")
    session = new_session(scenario)
    await session.fetch({0: 0})
    for asker, id_, epoch, version, code in [
        (scenario, session.id, 2, 18, Code.INVALID_FETCH_SESSION_EPOCH),
        (session.connection, session.id + 1, 1, 18, Code.FETCH_SESSION_ID_NOT_FOUND),
        (session.connection, session.id, 2, 18, Code.INVALID_FETCH_SESSION_EPOCH),
        (session.connection, session.id, -2, 18, Code.INVALID_FETCH_SESSION_EPOCH),
        (session.connection, session.id, 1, 12, Code.FETCH_SESSION_TOPIC_ID_ERROR),
        (session.connection, session.id, -1, 18, Code.NONE),
        (session.connection, session.id, 1, 18, Code.FETCH_SESSION_ID_NOT_FOUND),
    ]:
        response = await asker.ask(
            m.FetchRequest(500, 1, session_id=id_, session_epoch=epoch), version
        )
        assert (response.error_code, response.session_id) == (code, 0)


@scenario_test()
async def test_session_continues_on_a_new_connection_until_it_expires(scenario, monkeypatch):
    monkeypatch.setattr(fetch_sessions, "DETACHED_S", 2)
    await scenario.create("t", 2)
    session, cache = new_session(scenario), sessions_of(scenario)
    await session.fetch({0: 0, 1: 0})
    for end in range(3):
        await produce(scenario, batch(end), partition=1)
        session.connection = scenario.gateways[0].connect()
        assert list(await session.fetch({0: 0, 1: end})) == [1]
        session.connection.close()
        await asyncio.sleep(1.5)
    await asyncio.sleep(1)
    assert (cache.bytes, cache.detached_count, cache.by_id, cache._watchers) == (0, 0, {}, {})


@scenario_test()
async def test_session_is_not_found_by_another_user_while_in_use_or_after_a_restart(scenario):
    async def is_found(user):
        line = scenario.gateways[0].connect()
        line.connection.session.user = user
        response = await line.ask(m.FetchRequest(session_id=session.id, session_epoch=1))
        return response.error_code is not Code.FETCH_SESSION_ID_NOT_FOUND

    await scenario.create("t")
    session = new_session(scenario)
    await session.fetch({0: 0})
    assert not await is_found("other")
    waiting = asyncio.ensure_future(session.fetch({0: 0}, max_wait_ms=500))
    await asyncio.sleep(0.1)
    assert not await is_found("")
    await waiting
    assert await is_found("")
    await restart(scenario)
    await new_session(scenario).fetch({0: 0})
    assert not await is_found("")


@scenario_test()
async def test_id_of_a_deleted_topic_never_reads_its_successor(scenario):
    await scenario.create("t")
    session = new_session(scenario)
    await session.fetch({0: 0})
    waiting = asyncio.ensure_future(session.fetch({0: 0}, max_wait_ms=FOREVER_MS))
    await scenario.ask(m.DeleteTopicsRequest(topic_names=["t"]))
    assert (await asyncio.wait_for(waiting, 1))[0].error_code is Code.UNKNOWN_TOPIC_OR_PARTITION
    await scenario.create("t")
    await produce(scenario, batch(0))
    assert (await session.fetch({0: 0}))[0].error_code is Code.INCONSISTENT_TOPIC_ID
    session.id = session.epoch = 0
    assert (await session.fetch({0: 0}))[0].error_code is Code.UNKNOWN_TOPIC_ID
    assert batches_in((await new_session(scenario).fetch({0: 0}))[0])


@scenario_test()
async def test_session_beyond_the_memory_limit_is_served_and_leaves_room(scenario, monkeypatch):
    monkeypatch.setattr(fetch_sessions, "SESSIONS_BYTES_MAX", 10_000)
    await scenario.create("t", 8)
    await produce(scenario, batch(0), partition=7)
    wide, narrow, cache = new_session(scenario), new_session(scenario), sessions_of(scenario)
    await wide.fetch({0: 0})
    assert wide.id
    for _ in range(2):
        assert batches_in((await wide.fetch(dict.fromkeys(range(8), 0)))[7])
        assert (wide.id, cache.bytes) == (0, 0)
    await narrow.fetch({0: 0})
    assert narrow.id
    waiting = asyncio.ensure_future(narrow.fetch({0: 0}, max_wait_ms=FOREVER_MS))
    await asyncio.sleep(0.1)
    narrow.connection.close()
    with pytest.raises(ConnectionError):
        await waiting
    await asyncio.sleep(0.1)
    assert (cache.bytes, cache.by_client, cache._watchers) == (0, {}, {})


@scenario_test()
async def test_large_min_bytes_does_not_delay_a_backlog(scenario):
    await scenario.create("t")
    await produce(scenario, *[batch(0)] * 7)
    await restart(scenario)
    for offset, spare in (0, 0), (2, 1), (4, 30):
        room = 2 * len(batch(0)) + spare
        fetched = fetch(scenario, offset, room=room, min_bytes=1 << 20, max_wait_ms=FOREVER_MS)
        assert len(batches_in(await asyncio.wait_for(fetched, 1))) == 2


@pytest.mark.more
@pytest.mark.parametrize("has_fast_path", [False, True] if native() else [False])
@scenario_test()
async def test_empty_fetch_is_dispatched_only_after_a_change(scenario, has_fast_path):
    await scenario.create("t", 2)
    session, manager, dispatched = (
        new_session(scenario),
        scenario.gateways[0].gateway.connections,
        [],
    )
    await session.fetch({0: 0, 1: 0})
    handle, now = manager.handle, broker_of(scenario).now
    manager.handle = lambda *given: dispatched.append(type(given[0])) or handle(*given)
    manager.fetch_codec = manager.fetch_codec if has_fast_path else None
    for end, wait_ms in enumerate((40, 500, 777)):
        for _ in range(2):
            began = now()
            assert await session.fetch({0: end, 1: 0}, max_wait_ms=wait_ms) == {}
            assert 0.8 * wait_ms <= 1000 * (now() - began) <= wait_ms + 5
        waiting = asyncio.ensure_future(session.fetch({0: end, 1: 0}, max_wait_ms=FOREVER_MS))
        await asyncio.sleep(0.1)
        await produce(scenario, batch(end))
        assert len(batches_in((await asyncio.wait_for(waiting, 0.01))[0])) == 1
    assert dispatched.count(m.FetchRequest) == (3 if has_fast_path else 9)
    for offset, count in (2, 1), (0, 3):
        listed = await session.fetch({0: offset, 1: 0}, max_wait_ms=500)
        assert len(batches_in(listed[0])) == count


@scenario_test()
async def test_empty_fetch_keeps_its_deadline_and_its_place_among_requests(scenario):
    await scenario.create("t")
    session, now = new_session(scenario), broker_of(scenario).now
    await session.fetch({0: 0})
    for epoch, records in (1, 0), (2, 1):
        began, request = now(), m.FetchRequest(1000, 9999, 9999, 0, session.id, epoch)
        both = asyncio.gather(*map(session.connection.ask, (request, m.ApiVersionsRequest())))
        await asyncio.sleep(0.5)
        await produce(scenario, *[batch(0)] * records)
        assert len((await both)[0].responses) == records
        assert 0.9 <= now() - began <= 1.01
