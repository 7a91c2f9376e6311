"""Gateways that reach the sequencer and their clients, but not the storage units."""

import asyncio
from contextlib import suppress

import pytest

from corfu.formats.labels import SLOTS
from corfu.gateway.core import membership
from corfu.gateway.core.membership import live_gateways
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.state.errors import Code
from corfu.health.gateways import gateway_problems
from corfu.health.status import ClusterStatus
from tests.health import texts
from tests.sim import archived_topics
from tests.sim.archive.cluster import archive_test
from tests.sim.gateways import scenario_test
from tests.sim.kafka_partitions import batch, produce, producing


def links(scenario, *hosts):
    return [host.address for host in hosts], [unit.address for unit in scenario.units]


def slots(host):
    return sum(host.gateway.broker.fence(slot) is not None for slot in range(SLOTS))


async def rejoined(host):
    async with asyncio.timeout(30):
        while slots(host) < SLOTS // 2:  # noqa: ASYNC110
            await asyncio.sleep(0.5)


async def problems(scenario):
    log = await scenario.log()
    gateways = await live_gateways(log, log.endpoint.now() + 5)
    return texts(gateway_problems(ClusterStatus(None, None, (), gateways=gateways)))


async def leader_and_other(scenario):
    await scenario.create("t")
    leader = await scenario.leader("t")
    return leader, next(host for host in scenario.gateways if host is not leader)


@pytest.mark.more
@scenario_test(gateways=2)
async def test_cut_off_gateway_gives_up_its_slots_and_takes_them_again(scenario):
    cut, other = await leader_and_other(scenario)
    scenario.network.block(*links(scenario, cut))
    waiting = cut.connect().ask(producing(batch("unanswered")))
    await asyncio.sleep(15)
    assert (slots(cut), slots(other)) == (0, SLOTS)
    assert isinstance(waiting.exception(), ConnectionResetError)
    assert await produce(other.connect(), batch("a")) == [0]
    reply = await cut.connect().ask(m.FindCoordinatorRequest(coordinator_keys=["g"]))
    assert reply.coordinators[0].error_code is Code.COORDINATOR_NOT_AVAILABLE
    (problem,) = await problems(scenario)
    assert problem.startswith(f"gateway {cut.name}:9092 cannot reach the storage units, and has")
    scenario.network.heal()
    await rejoined(cut)
    assert slots(cut) == slots(other) == SLOTS // 2
    assert await produce((await scenario.leader("t")).connect(), batch("b")) == [1]
    assert not await problems(scenario)


@pytest.mark.more
@scenario_test(gateways=2)
async def test_gateways_keep_their_slots_while_all_are_cut_off(scenario):
    changes = []
    for host in scenario.gateways:
        host.gateway.broker.on_slots.append(lambda *change: changes.append(change))
    scenario.network.block(*links(scenario, *scenario.gateways))
    await asyncio.sleep(25)
    assert ["are unavailable" in each for each in await problems(scenario)] == [True, True]
    scenario.network.heal()
    await asyncio.sleep(5)
    assert (changes, await problems(scenario)) == ([], ())


@pytest.mark.more
@scenario_test(gateways=2)
async def test_gateway_with_an_intermittent_link_stays_out_longer_each_time(scenario):
    cut, absences = scenario.gateways[0], []
    for _ in range(3):
        scenario.network.block(*links(scenario, cut))
        await asyncio.sleep(15)
        assert not slots(cut)
        scenario.network.heal()
        began = scenario.loop.now
        await rejoined(cut)
        absences.append(scenario.loop.now - began)
    assert absences[0] + 2 < absences[1] < absences[2] - 4


@pytest.mark.more
@scenario_test(gateways=2)
async def test_gateway_rejoins_even_if_its_session_outlasts_the_pause(scenario, monkeypatch):
    cut = scenario.gateways[0]
    scenario.network.block(*links(scenario, cut))
    await asyncio.sleep(15)
    monkeypatch.setattr(membership, "_SESSION_S", 1.0)
    scenario.network.heal()
    await asyncio.sleep(12)
    assert not slots(cut)
    monkeypatch.undo()
    await rejoined(cut)


@pytest.mark.more
@scenario_test(gateways=2)
async def test_withdrawn_gateway_stops_when_asked(scenario):
    cut = scenario.gateways[0]
    scenario.network.block(*links(scenario, cut))
    await asyncio.sleep(15)
    cut.stop()
    await asyncio.sleep(7)
    assert (cut.group, await problems(scenario)) == (None, ())


@pytest.mark.more
@scenario_test(gateways=2, units_per_chain=3)
async def test_dead_unit_moves_no_slots(scenario, caplog):
    scenario.units[0].kill()
    await asyncio.sleep(20)
    assert "cannot reach the storage units" not in caplog.text
    assert [slots(host) for host in scenario.gateways] == [SLOTS // 2] * 2


async def ask_leader_from_now_on(scenario):
    """`scenario.ask` uses the first gateway."""
    leader = await scenario.leader("t")
    scenario.gateways.sort(key=lambda host: host is not leader)


async def fetch_for(scenario, seconds):
    """Retry a fetch that cannot succeed, as a consumer does."""
    until = scenario.loop.time() + seconds
    while scenario.loop.time() < until:
        with suppress(ConnectionResetError):
            assert isinstance(await archived_topics.consume(scenario), Code)
        await asyncio.sleep(0.5)


async def evicted_topic(scenario):
    """Return the leader of a topic whose record no gateway has read, and the other gateway."""
    log = await scenario.archive_on()
    await scenario.create("t")
    await ask_leader_from_now_on(scenario)
    await archived_topics.produce(scenario, (b"k", b"old", 1))
    await scenario.run_archive(log)
    for host in scenario.gateways:
        host.kill()
        host.start()
    await asyncio.sleep(15)
    await ask_leader_from_now_on(scenario)
    return tuple(scenario.gateways)


@pytest.mark.more
@archive_test(gateways=2, archivers=2, units_per_chain=2)
async def test_gateway_that_reaches_no_archiver_is_reported_until_it_does(scenario):
    cut, other = await evicted_topic(scenario)
    scenario.network.block([cut.address], [host.address for host in scenario.archivers])
    await fetch_for(scenario, 20)
    (problem,) = await problems(scenario)
    assert problem.startswith(f"gateway {cut.name}:9092 reaches no archiver")
    assert slots(cut) == slots(other) == SLOTS // 2
    for step in ("kill", "start"):
        for host in scenario.archivers:
            getattr(host, step)()
        await asyncio.sleep(10)
        assert await problems(scenario) == (problem,)
    scenario.network.heal()
    await asyncio.sleep(5)
    assert not await problems(scenario)
    assert await archived_topics.consume(scenario) == {0: (b"k", b"old")}


@pytest.mark.more
@archive_test(gateways=2, archivers=2, units_per_chain=2)
async def test_gateway_reports_nothing_while_all_archivers_are_stopped(scenario, caplog):
    await evicted_topic(scenario)
    for host in scenario.archivers:
        host.kill()
    await fetch_for(scenario, 25)
    assert "cannot read partition" in caplog.text
    assert "cannot reach" not in caplog.text
