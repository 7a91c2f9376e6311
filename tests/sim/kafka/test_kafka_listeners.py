"""Several listeners per gateway, and the standby of a gateway that lacks one."""

import asyncio

import pytest

from corfu.admin.services import read_services
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.state.errors import Code
from corfu.gateway.kafka.state.levels import member_label
from corfu.gateway.kafka.state.listeners import Listener
from corfu.health.checks import assess
from corfu.messages import MemberStatus
from corfu.tools.lab.sim.gateway.kafka_hosts import PORT, GatewayHost
from tests.health import status_with
from tests.sim.gateways import scenario_test
from tests.sim.kafka_admin import about
from tests.sim.stored_levels import stored_test
from tests.unit.tools.statuses import ASKED, HEALTHY

TLS_PORT = 9093
KEYS = [f"group-{number}" for number in range(16)]


def start(scenario, name, *ports):
    host = GatewayHost(scenario, name)
    host.listeners = tuple(
        Listener("SSL" if port == TLS_PORT else "PLAINTEXT", name, port, port == TLS_PORT)
        for port in ports
    )
    scenario.gateways.append(host)
    host.start()
    return host


async def advertised(host, listener=0):
    """Return the addresses that a client is given, and whether it can reach every leader."""
    line = host.connect(listener=listener)
    metadata = await line.ask(about("t"))
    addresses = {(each.host, each.port) for each in metadata.brokers}
    cluster = await line.ask(m.DescribeClusterRequest())
    assert {(each.host, each.port) for each in cluster.brokers} == addresses
    found = (await line.ask(m.FindCoordinatorRequest(coordinator_keys=KEYS))).coordinators
    assert {(each.host, each.port) for each in found if not each.error_code} <= addresses
    codes = {each.error_code for each in metadata.topics[0].partitions}
    return addresses, codes == {Code.NONE}


@pytest.mark.more
@scenario_test()
async def test_cluster_moves_from_plain_to_tls_one_gateway_at_a_time(scenario):
    (first,) = scenario.gateways
    await scenario.create("t", 16)
    a = start(scenario, "a", PORT, TLS_PORT)
    await scenario.settled()
    assert await advertised(a) == ({("gateway1", PORT), ("a", PORT)}, True)
    assert await advertised(a, 1) == ({("a", TLS_PORT)}, False)

    first.stop()
    b = start(scenario, "b", PORT, TLS_PORT)
    await scenario.settled()
    assert await advertised(b) == ({("a", PORT), ("b", PORT)}, True)
    assert await advertised(b, 1) == ({("a", TLS_PORT), ("b", TLS_PORT)}, True)

    b.stop()
    c = start(scenario, "c", TLS_PORT)
    await asyncio.sleep(6)
    assert await advertised(a) == ({("a", PORT)}, True)
    assert await advertised(c) == ({("a", TLS_PORT)}, True)

    a.kill()
    await scenario.settled()
    assert await advertised(c) == ({("c", TLS_PORT)}, True)


@pytest.mark.more
@scenario_test()
async def test_tls_gateway_beside_a_plain_one_leads_nothing_and_stops_cleanly(scenario, caplog):
    await scenario.create("t", 16)
    tls = start(scenario, "tls", TLS_PORT)
    await asyncio.sleep(10)
    assert await advertised(scenario.gateways[0]) == ({("gateway1", PORT)}, True)
    assert caplog.text.count("on standby: the other gateways have the listener PLAINTEXT") == 1
    services = await read_services(await scenario.log())
    assert [each.report.is_standby for each in services] == [False, True]
    tls.stop()
    await asyncio.sleep(1)
    assert tls.group is None


@pytest.mark.more
@scenario_test()
async def test_gateways_with_different_listeners_that_start_together_do_not_share_slots(scenario):
    await scenario.create("t", 16)
    scenario.gateways[0].stop()
    await asyncio.sleep(5)
    hosts = start(scenario, "a", PORT), start(scenario, "b", TLS_PORT)
    await asyncio.sleep(15)
    assert sorted([(await advertised(host))[1] for host in hosts]) == [False, True]


@pytest.mark.more
@stored_test("empty_topic_1")
async def test_gateway_with_two_listeners_starts_in_a_cluster_of_level_1(scenario):
    host = start(scenario, "a", PORT, TLS_PORT)
    await scenario.settled()
    assert await advertised(host) == ({("a", PORT)}, True)
    assert await advertised(host, 1) == ({("a", TLS_PORT)}, True)


@pytest.mark.parametrize(
    ("offered", "problems", "remarks"),
    [
        ([["A", "B/TLS"], ["B/TLS", "A"], []], 0, 0),
        ([["A", "B/TLS"], ["A"]], 0, 1),
        ([["A"], ["A/TLS"]], 2, 0),
    ],
)
def test_status_reports_listeners_that_only_some_gateways_have(offered, problems, remarks):
    members = [MemberStatus(1, member_label("a:1", titles), None, 0, ()) for titles in offered]
    health = status_with(assess(ASKED, HEALTHY), gateways=tuple(members))
    assert (len(health.problems), len(health.remarks)) == (problems, remarks)
