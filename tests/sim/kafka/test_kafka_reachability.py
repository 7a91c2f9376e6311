"""Gateways that reach the sequencer, but not the units, the archivers or each other."""

import asyncio
from contextlib import suppress

import pytest

from corfu.admin.services import read_services
from corfu.formats.labels import SLOTS
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.state.errors import Code
from corfu.gateway.kafka.state.listeners import Listener
from corfu.gateway.pulsar.service import PulsarTopicSettings
from corfu.health.services import service_problems
from corfu.tools.lab.sim.gateway.kafka_hosts import GatewayHost
from corfu.tools.lab.sim.gateway.pulsar_hosts import PulsarHost
from corfu.types import Address
from tests.health import texts
from tests.sim import archived_topics
from tests.sim.archive.cluster import archive_test
from tests.sim.gateways import scenario_test
from tests.sim.kafka_partitions import batch, produce, producing
from tests.sim.kinesis.site import kinesis_test

pytestmark = [pytest.mark.more, pytest.mark.rule("most-capable-lead")]

HANDOVER_S = 18
"""The time to notice that the units are unreachable, to report it, and to hand over the slots."""


def links(scenario, *hosts):
    return [host.address for host in hosts], [unit.address for unit in scenario.units]


def slots(host):
    return sum(host.gateway.broker.fence(slot) is not None for slot in range(SLOTS))


async def rejoined(host):
    async with asyncio.timeout(30):
        while slots(host) < SLOTS // 2:  # noqa: ASYNC110
            await asyncio.sleep(0.5)


async def problems(scenario, contacts=()):
    async with await scenario.log() as log:
        return texts(service_problems(await read_services(log), dict(contacts)))


def slot_changes(scenario):
    changes = []
    for host in scenario.gateways:
        host.gateway.broker.on_slots.append(lambda *change: changes.append(change))
    return changes


async def leader_and_other(scenario):
    await scenario.create("t")
    leader = await scenario.leader("t")
    return leader, next(host for host in scenario.gateways if host is not leader)


@scenario_test(gateways=2)
async def test_cut_off_gateway_gives_up_its_slots_and_takes_them_again(scenario):
    cut, other = await leader_and_other(scenario)
    scenario.network.block(*links(scenario, cut))
    waiting = cut.connect().ask(producing(batch("unanswered")))
    await asyncio.sleep(HANDOVER_S)
    assert (slots(cut), slots(other)) == (0, SLOTS)
    assert isinstance(waiting.exception(), ConnectionResetError)
    assert await produce(other.connect(), batch("a")) == [0]
    reply = await cut.connect().ask(m.FindCoordinatorRequest(coordinator_keys=["g"]))
    assert reply.coordinators[0].error_code is Code.COORDINATOR_NOT_AVAILABLE
    (problem,) = await problems(scenario)
    assert f"{cut.name}:9092 cannot reach the storage units, so it leads no partitions" in problem
    scenario.network.heal()
    await rejoined(cut)
    assert slots(cut) == slots(other) == SLOTS // 2
    assert await produce((await scenario.leader("t")).connect(), batch("b")) == [1]
    assert not await problems(scenario)


@scenario_test(gateways=2)
async def test_gateways_keep_their_slots_while_all_are_cut_off(scenario):
    changes = slot_changes(scenario)
    scenario.network.block(*links(scenario, *scenario.gateways))
    await asyncio.sleep(25)
    assert ["its requests fail" in each for each in await problems(scenario)] == [True, True]
    scenario.network.heal()
    await asyncio.sleep(10)
    assert (changes, await problems(scenario)) == ([], ())


@scenario_test(gateways=2)
async def test_gateway_with_an_intermittent_link_stays_out_longer_each_time(scenario):
    cut, absences = scenario.gateways[0], []
    for _ in range(3):
        scenario.network.block(*links(scenario, cut))
        await asyncio.sleep(HANDOVER_S)
        assert not slots(cut)
        scenario.network.heal()
        began = scenario.loop.now
        await rejoined(cut)
        absences.append(scenario.loop.now - began)
    assert absences[0] + 2 < absences[1] < absences[2] - 4


@scenario_test(gateways=2, replicas=3)
async def test_new_leader_gives_an_excluded_gateway_no_slots(scenario):
    scenario.gateways[0].is_port_blocked = True
    await asyncio.sleep(30)
    changes = slot_changes(scenario)
    scenario.leaders()[0].kill()
    await asyncio.sleep(20)
    assert (changes, [slots(host) for host in scenario.gateways]) == ([], [0, SLOTS])


@scenario_test(gateways=3)
async def test_gateway_whose_port_is_blocked_leads_nothing_until_it_is_open(scenario):
    blocked, *others = scenario.gateways
    blocked.is_port_blocked = True
    await asyncio.sleep(25)
    assert [slots(host) for host in scenario.gateways] == [0, SLOTS // 2, SLOTS // 2]
    reply = await others[0].connect().ask(m.MetadataRequest([], False))
    assert {each.host for each in reply.brokers} == {host.name for host in others}
    (problem,) = await problems(scenario)
    assert "at gateway1:9092 from the other gateways (gateway2:9092, gateway3:9092), so" in problem
    blocked.is_port_blocked = False
    await scenario.settled()
    assert not await problems(scenario)


@scenario_test(gateways=2)
async def test_gateway_behind_nat_is_reported_and_sends_its_clients_to_the_other(scenario):
    hidden, other = await leader_and_other(scenario)
    client, accept = hidden.connect(), scenario.tcp_hosts[hidden.name]
    assert await produce(client, batch("a")) == [0]

    async def drop():
        return "no reply"

    scenario.tcp_hosts[hidden.name] = drop
    await asyncio.sleep(25)
    reply = await client.ask(m.MetadataRequest(None, False))
    (broker,), (topic,) = reply.brokers, reply.topics
    assert (broker.host, topic.partitions[0].leader_id) == (other.name, broker.node_id)
    reply = await client.ask(m.FindCoordinatorRequest(coordinator_keys=["g"]))
    assert reply.coordinators[0].host == other.name
    assert await produce(other.connect(), batch("b")) == [1]
    (problem,) = await problems(scenario, {Address(hidden.name, 9092): ""})
    assert f"gateways ({other.name}:9092), although it does from this machine, so it" in problem
    scenario.tcp_hosts[hidden.name] = accept
    await rejoined(hidden)


@scenario_test(gateways=1)
async def test_lone_gateway_that_the_caller_cannot_reach_is_reported_but_serves(scenario):
    await scenario.create("t")
    await asyncio.sleep(25)
    (problem,) = await problems(scenario, {Address("gateway1", 9092): "no reply"})
    assert "from this machine at gateway1:9092 (no reply): run corfu status on a client" in problem
    assert await produce(scenario.gateways[0].connect(), batch("a")) == [0]


@scenario_test(gateways=2)
async def test_gateways_that_all_advertise_another_network_keep_their_slots(scenario):
    changes = slot_changes(scenario)
    for host in scenario.gateways:
        host.is_port_blocked = True
    await asyncio.sleep(40)
    assert (changes, await problems(scenario)) == ([], ())


@pytest.mark.parametrize(("host", "delay_s"), [("localhost", 1), ("nat", 1), ("nat", 4)])
@archive_test(archivers=0)
async def test_gateways_with_published_ports_keep_their_slots(scenario, monkeypatch, host, delay_s):
    probes = []

    async def probe_tcp(address):
        probes.append(address)
        if address == ("localhost", 9092):
            # In each container, this is the gateway's own listener.
            return ""
        await asyncio.sleep(1.5 * (address.port == 9093))
        return "no reply"

    monkeypatch.setattr(scenario, "probe_tcp", probe_tcp)
    for port in (9092, 9093):
        scenario.gateways.append(gateway := GatewayHost(scenario, f"g{port}"))
        gateway.listeners = (Listener("PLAINTEXT", host, port, False),)
        gateway.start()
        await asyncio.sleep(delay_s)
    await asyncio.sleep(2)
    changes = slot_changes(scenario)
    await asyncio.sleep(30)
    probes.clear()
    await asyncio.sleep(30)
    assert (changes, await problems(scenario)) == ([], ())
    assert len(probes) <= 2 * 30 / 6


@scenario_test(gateways=2)
async def test_gateway_that_starts_gives_an_excluded_one_no_slots(scenario):
    (blocked := scenario.gateways[0]).is_port_blocked = True
    await asyncio.sleep(25)
    GatewayHost(scenario, "new").start()
    for _ in range(30):
        assert not slots(blocked)
        await asyncio.sleep(1)


@scenario_test(gateways=2)
async def test_excluded_gateway_takes_over_as_soon_as_the_other_dies(scenario):
    blocked, other = scenario.gateways
    blocked.is_port_blocked = True
    await asyncio.sleep(25)
    assert not slots(blocked)
    other.kill()
    await asyncio.sleep(5)
    assert slots(blocked) == SLOTS


@pytest.mark.parametrize("fault", ["units", "port"])
@scenario_test()
async def test_pulsar_gateways_follow_the_same_rule(scenario, fault):
    hosts = [PulsarHost(scenario, name, PulsarTopicSettings()) for name in ("cut", "other")]
    for host in hosts:
        host.start()
    await asyncio.sleep(5)
    if fault == "units":
        scenario.network.block(*links(scenario, hosts[0]))
    hosts[0].is_port_blocked = fault == "port"
    await asyncio.sleep(25)
    assert [len(host.service.ownership.membership.fences) for host in hosts] == [0, SLOTS]
    scenario.network.heal()
    hosts[0].is_port_blocked = False
    await asyncio.sleep(15)
    assert [len(host.service.ownership.membership.fences) for host in hosts] == [SLOTS // 2] * 2


@kinesis_test()
async def test_cut_off_kinesis_gateway_sends_its_clients_away_at_once(scenario):
    cut, other = await scenario.kinesis("cut"), await scenario.kinesis("other")
    await other.create()
    address = cut.host.app.service.log.endpoint.address
    scenario.network.block([address], [unit.address for unit in scenario.units])
    await asyncio.sleep(HANDOVER_S)
    async with asyncio.timeout(1):
        error = await cut.error("PutRecord", StreamName="s", PartitionKey="k", Data=b"a")
    assert "InternalFailureException" in str(error)
    await other.put(b"b")
    scenario.network.heal()
    await asyncio.sleep(10)
    await cut.put(b"c")
    assert await cut.data() == [b"b", b"c"]


@scenario_test(gateways=2)
async def test_withdrawn_gateway_stops_when_asked(scenario):
    cut = scenario.gateways[0]
    scenario.network.block(*links(scenario, cut))
    await asyncio.sleep(HANDOVER_S)
    cut.stop()
    await asyncio.sleep(7)
    assert cut.group is None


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


@archive_test(gateways=2, archivers=2, units_per_chain=2)
async def test_gateway_that_reaches_no_archiver_leads_nothing_until_it_does(scenario):
    cut, other = await evicted_topic(scenario)
    scenario.network.block([cut.address], [host.address for host in scenario.archivers])
    await asyncio.sleep(25)
    (problem,) = await problems(scenario)
    assert f"{cut.name}:9092 reaches no archiver, so it leads no partitions" in problem
    assert (slots(cut), slots(other)) == (0, SLOTS)
    await ask_leader_from_now_on(scenario)
    assert await archived_topics.consume(scenario) == {0: (b"k", b"old")}
    scenario.network.heal()
    await rejoined(cut)
    assert not await problems(scenario)


@archive_test(gateways=2, archivers=2, units_per_chain=2)
async def test_gateway_reports_nothing_while_all_archivers_are_stopped(scenario, caplog):
    await evicted_topic(scenario)
    for host in scenario.archivers:
        host.kill()
    await fetch_for(scenario, 25)
    assert "cannot read partition" in caplog.text
    assert "cannot reach" not in caplog.text


@archive_test(gateways=2, archivers=2, units_per_chain=2)
async def test_gateway_is_reported_while_it_cannot_read_a_partition(scenario):
    await evicted_topic(scenario)
    for host in scenario.archivers:
        host.kill()
    await fetch_for(scenario, 45)
    (problem,) = (each for each in await problems(scenario) if each.startswith("Kafka"))
    assert "trying to serve its clients" in problem
    assert "cannot read partition 0 of t" in problem
    for host in scenario.archivers:
        host.start()
    await asyncio.sleep(30)
    assert not await problems(scenario)
