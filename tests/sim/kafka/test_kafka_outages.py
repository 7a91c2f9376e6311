"""During a temporary failure, each Kafka request succeeds or gets an error that clients retry."""

import pytest

from corfu.client.directory.keys import KeyAdmin
from corfu.cluster.rights import RightsChange
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.state.errors import Code
from corfu.keys import Role
from tests.kafka import tenant_requests as r
from tests.sim.gateways import scenario_test
from tests.sim.kafka_logins import handshaken, log_in, say
from tests.sim.outages import DELAYS_S, OUTAGES, no_archiver, no_leader, outage_test, results_during
from tests.sim.tenants import own

pytestmark = pytest.mark.more

CLOSED = "the connection was closed"
MOVED = {Code.NOT_COORDINATOR, Code.COORDINATOR_NOT_AVAILABLE}
LOADING, NOT_LEADER = {Code.COORDINATOR_LOAD_IN_PROGRESS}, {Code.NOT_LEADER_OR_FOLLOWER}
RETRIED = {
    name: codes
    for names, codes in {
        "Produce": NOT_LEADER | {Code.KAFKA_STORAGE_ERROR, Code.REQUEST_TIMED_OUT},
        "Fetch ListOffsets DeleteRecords": NOT_LEADER | {Code.KAFKA_STORAGE_ERROR},
        "OffsetForLeaderEpoch DescribeProducers": NOT_LEADER,
        "Metadata": {Code.LEADER_NOT_AVAILABLE},
        "FindCoordinator": {Code.COORDINATOR_NOT_AVAILABLE},
        "SyncGroup Heartbeat LeaveGroup": MOVED,
        "OffsetFetch ListGroups ListTransactions": LOADING,
        """JoinGroup ConsumerGroupHeartbeat OffsetCommit OffsetDelete DescribeGroups DeleteGroups
        ConsumerGroupDescribe InitProducerId AddPartitionsToTxn AddOffsetsToTxn TxnOffsetCommit
        EndTxn DescribeTransactions""": MOVED | LOADING,
        "CreateTopics DeleteTopics CreatePartitions": {Code.NOT_CONTROLLER},
        # This is not retried. It is Kafka's report of a directory that is offline.
        "DescribeLogDirs": {Code.KAFKA_STORAGE_ERROR},
    }.items()
    for name in names.split()
}
"""The codes that clients retry, from the sources that docs/clients/sharing-streams.md lists."""

MISSING_TOPIC = r.Sample(lambda n: r.metadata(f"{n.topic}.new", creates=True), {}, variant="new")


def retried(sample, version):
    name = sample.kind.__name__.removesuffix("Request")
    is_old = version < {"Produce": 4, "Fetch": 6}.get(name, 0)
    return RETRIED.get(name, set()) - ({Code.KAFKA_STORAGE_ERROR} if is_old else set()) | {CLOSED}


async def errors_of(connection, request, version=None):
    try:
        return r.codes(await connection.ask(request, version))
    except ConnectionResetError:
        return {CLOSED}


async def stopping(scenario, log):
    scenario.gateways[0].stop()
    return lambda: None


async def add_key(scenario, log, label, role):
    keys = KeyAdmin(log.internals.backend.cluster)
    return (await keys.create(role, label, scenario.deadline())).key


@pytest.mark.parametrize("outage", [*OUTAGES, stopping])
@outage_test(1)
async def test_every_request_succeeds_or_is_retried(scenario, outage):
    await check_every_request(scenario, outage, "boss")


@outage_test(1)
async def test_tenant_whose_rights_expire_gets_no_authorization_error(scenario):
    await check_every_request(scenario, no_leader, "probe")


async def check_every_request(scenario, outage, user):
    host, log = scenario.gateways[0], await scenario.archive_on()
    roles = {"boss": Role.ADMIN, "probe": Role.TENANT}
    keys = {label: await add_key(scenario, log, label, role) for label, role in roles.items()}
    await log.tenants.change([RightsChange("probe", tuple(own("shop.")))], scenario.deadline())
    requests, allowed = {}, {}
    for number, sample in enumerate([*r.SAMPLES, MISSING_TOPIC]):
        oldest, newest = sample.versions[0], sample.versions[-1]
        connections = [await log_in(host, user, keys[user]) for _ in DELAYS_S]
        trial, used = [await r.populate(connections[0], f"shop.{number}{n}") for n in "ab"]
        if outage is no_archiver:
            # Nothing is archived beyond an open transaction.
            for each in (trial, used):
                await connections[0].ask(m.EndTxnRequest(each.transaction, each.producer, 0, False))
        # Without a failure, some samples are refused too, at least when they are repeated.
        usual = set()
        for delay_s, version, connection in zip(
            DELAYS_S, (newest, oldest, newest), connections, strict=True
        ):
            usual |= r.codes(await connection.ask(sample.build(trial), version))
            requests[sample.title, delay_s] = errors_of(connection, sample.build(used), version)
            allowed[sample.title, delay_s] = usual, retried(sample, version)
    results = await results_during(await outage(scenario, log), requests)
    failed = {key: new for key, codes in results.items() if (new := codes - allowed[key][0])}
    assert failed
    assert not {key: codes for key, codes in failed.items() if codes - allowed[key][1]}


@outage_test(1)
async def test_login_without_a_leader_gets_no_authentication_error(scenario):
    key = await add_key(scenario, await scenario.log(), "app", Role.WRITER)
    scenario.replicas[0].kill()
    for mechanism, first in (("PLAIN", f"\0app\0{key}"), ("SCRAM-SHA-256", "n,,n=app,r=nonce")):
        connection = await handshaken(scenario.gateways[0], mechanism)
        with pytest.raises(ConnectionResetError):
            await say(connection, first)


@scenario_test()
async def test_disconnected_gateway_lists_no_groups_and_is_not_the_controller(scenario):
    scenario.replicas[0].kill()
    assert await errors_of(scenario, r.create("t")) == {Code.NOT_CONTROLLER}
    assert await errors_of(scenario, m.ListGroupsRequest()) == LOADING
    scenario.replicas[0].start()
    await r.succeed(scenario, r.create("t"))
    await r.succeed(scenario, m.ListGroupsRequest())
