"""During a temporary failure, Pulsar's requests succeed, or get ServiceNotReady or status 503."""

import asyncio
import contextlib
import json
from http import HTTPStatus
from unittest.mock import AsyncMock

import pytest

from corfu.errors import AppendError
from corfu.gateway.core import health
from corfu.gateway.core.tasks import run_until_first
from corfu.gateway.pulsar.admin import routes
from corfu.gateway.pulsar.admin.app import AdminApp
from corfu.gateway.pulsar.authentication import TokenAuthenticator
from corfu.gateway.pulsar.connection import PulsarConnections
from corfu.gateway.pulsar.dispatch import CommandDispatcher
from corfu.gateway.pulsar.protocol.errors import PulsarError, ServerError
from corfu.gateway.pulsar.protocol.wire import POSITION_EARLIEST, Command
from corfu.gateway.pulsar.router import ROUTES
from corfu.gateway.pulsar.service import PulsarService
from corfu.gateway.pulsar.topics.ownership import GatewayUrls
from corfu.tools.lab.sim.gateway.pulsar_hosts import PulsarTransport
from tests.pulsar_bodies import body_of
from tests.sim.outages import (
    DELAYS_S,
    OUTAGES,
    lose_next_policy_change,
    no_leader,
    outage_test,
    results_during,
)

pytestmark = pytest.mark.more

STRING = {"name": "s", "type": 1, "schema_data": b""}
SCHEMA = {"type": "STRING", "schema": "", "properties": {}}
BODIES = {
    **dict.fromkeys(("deduplication", "deduplicationEnabled"), True),
    **dict.fromkeys(("schema", "version", "compatibility"), SCHEMA),
    "partitions": 2,
    "resetcursor": {"ledgerId": -1, "entryId": -1},
    "retention": {"retentionTimeInMinutes": 60, "retentionSizeInMB": -1},
    "schemaCompatibilityStrategy": "FULL",
}
"""The bodies of admin requests, by the last part of their path."""
WITHOUT_RESPONSE = {Command.FLOW, Command.REDELIVER_UNACKNOWLEDGED_MESSAGES}


class Site:
    """A gateway with its admin API. All clients have an admin's key."""

    @classmethod
    async def open(cls, scenario):
        site, key = cls(), scenario.cluster_keys[0].first_admin()
        site.loop, site.token = scenario.loop, key.text()
        site.group = scenario.loop.group("pulsar")
        await site.call(site._start(scenario, key))
        return site

    async def _start(self, scenario, key):
        log = await scenario.gateway_log(key).open()
        urls, logins = GatewayUrls("pulsar://gateway:6650"), TokenAuthenticator(log, has_key=True)
        self.service = await PulsarService.open(log, urls, 1)
        self.connections = PulsarConnections(CommandDispatcher(self.service, logins))
        self.app = AdminApp(self.service, logins.authenticate)
        self.task = asyncio.create_task(run_until_first(self.service.run(), logins.access.run()))

    async def call(self, work):
        """Await a coroutine in the gateway's process."""
        done, task = self.loop.create_future(), self.group.run(self.loop.create_task, work)
        self.group.run(task.add_done_callback, done.set_result)
        return (await done).result()

    async def connect(self):
        client = PulsarTransport(self.group.run(self.connections.connect), self.group)
        login = {"auth_method_name": "token", "auth_data": self.token.encode()}
        client.command(Command.CONNECT, client_version="test", protocol_version=21, **login)
        assert (await client.receive()).type is Command.CONNECTED
        return client

    async def populate(self, name):
        """Create a tenant, a namespace and a topic with a message. Return a client and samples."""
        for route in ("tenants/{tenant}", "namespaces/{tenant}/{namespace}"):
            assert await self.status_of(f"PUT admin/v2/{route}", name) == HTTPStatus.NO_CONTENT
        client, topic = await self.connect(), {"topic": f"{name}/n/t"}
        consumer, producer = {"consumer_id": 1}, {"producer_id": 1}
        subscribe = topic | {"sub_type": 0, "initial_position": POSITION_EARLIEST}
        await client.request(Command.PRODUCER, **topic, **producer, schema=STRING)
        await client.request(Command.SUBSCRIBE, **subscribe, **consumer, subscription="s")
        id_ = (await publish(client)).fields.message_id
        return client, {
            Command.LOOKUP_TOPIC: topic,
            Command.PARTITIONED_TOPIC_METADATA: topic,
            Command.GET_TOPICS_OF_NAMESPACE: {"namespace": f"{name}/n"},
            Command.GET_SCHEMA: topic,
            Command.GET_OR_CREATE_SCHEMA: topic | {"schema": STRING},
            Command.PRODUCER: {"topic": f"{name}/n/new", "producer_id": 2},
            Command.SEND: {},
            Command.CLOSE_PRODUCER: producer,
            Command.SUBSCRIBE: subscribe | {"consumer_id": 2, "subscription": "new"},
            Command.ACK: consumer | {"ack_type": 0, "message_id": [id_]},
            Command.SEEK: consumer | {"message_publish_time": 1},
            Command.GET_LAST_MESSAGE_ID: consumer,
            Command.CONSUMER_STATS: consumer,
            Command.CLOSE_CONSUMER: consumer,
            Command.UNSUBSCRIBE: consumer,
        }

    async def status_of(self, route, name):
        """Send an admin request for the resources from `populate`."""
        names = {"tenant": name, "namespace": "n", "topic": "t", "subscription": "s"}
        numbers = {"ledger": 0, "entry": 0, "version": 0, "time": 1, "count": 1}
        method, path = route.format(**names, **numbers).split()
        scope = {"type": "http", "method": method, "raw_path": path.encode(), "query_string": b""}
        scope["headers"] = [(b"authorization", f"Bearer {self.token}".encode())]
        received, sent = asyncio.Queue(), asyncio.Queue()
        body = json.dumps(BODIES.get(path.rpartition("/")[2])).encode()
        received.put_nowait({"type": "http.request", "body": body})
        await self.call(self.app(scope, received.get, sent.put))
        return sent.get_nowait()["status"]


async def publish(client):
    """Send a message. Return its receipt, its error, or the command to reconnect and repeat it."""
    client.command(Command.SEND, body_of(b"x"), producer_id=1, sequence_id=0)
    answers = Command.SEND_RECEIPT, Command.SEND_ERROR, Command.CLOSE_PRODUCER
    while (frame := await client.receive()).type not in answers:
        pass
    return frame


async def error_of(client, command, fields):
    if command is Command.SEND:
        return getattr((await publish(client)).fields, "error", None)
    try:
        return getattr(await client.request(command, **fields), "error_code", 0) or None
    except PulsarError as error:
        return error.code


@pytest.mark.parametrize("outage", [*OUTAGES, "handover"])
@outage_test()
async def test_every_request_succeeds_or_reports_a_temporary_failure(scenario, outage):
    log, site = await scenario.archive_on(), await Site.open(scenario)
    requests, usual = {}, {}
    await site.populate("read")
    for number, route in enumerate(routes.ROUTES):
        trial = used = "read"
        if not route.startswith("GET"):
            trial, used = f"trial{number}", f"used{number}"
            for name in (trial, used):
                (await site.populate(name))[0].close()
        # Without a failure, some samples are refused too, at least when they are repeated.
        usual[route] = {await site.status_of(route, trial) for _ in range(2)}
        requests |= {(route, each): site.status_of(route, used) for each in DELAYS_S}
    for command in sorted(ROUTES.keys() - WITHOUT_RESPONSE):
        for delay_s in DELAYS_S:
            client, samples = await site.populate(f"c{command.value}at{delay_s}")
            requests[command, delay_s] = error_of(client, command, samples[command])
        # After the gateway's CloseConsumer, a client would subscribe again first.
        is_attached = samples[command].get("consumer_id") == 1
        usual[command] = {None, ServerError.CONSUMER_NOT_FOUND} if is_attached else {None}
    if outage == "handover":
        site.group.run(site.service.stop)
    end = (lambda: None) if outage == "handover" else await outage(scenario, log)
    results = await results_during(end, requests)
    failed = {key: result for key, result in results.items() if result not in usual[key[0]]}
    temporary = ServerError.SERVICE_NOT_READY, HTTPStatus.SERVICE_UNAVAILABLE
    assert failed
    assert not {key: result for key, result in failed.items() if result not in temporary}


@outage_test()
async def test_gateway_repeats_the_reads_that_clients_send_only_once(scenario):
    site = await Site.open(scenario)
    requests, expected = {}, {}
    commands = Command.GET_SCHEMA, Command.GET_OR_CREATE_SCHEMA, Command.GET_TOPICS_OF_NAMESPACE
    _, samples = await site.populate("a")
    for command in commands:
        requests[command, 4] = error_of(await site.connect(), command, samples[command])
        expected[command, 4] = None
    for route, status in {
        "GET lookup/v2/topic/persistent/a/n/t": 200,
        "GET admin/v2/persistent/a/n/t/partitions": 200,
        "PUT admin/v2/persistent/a/n/t/subscription/new": 204,
        "PUT admin/v2/persistent/a/n/new": 503,
        "GET admin/v2/brokers/health": 503,
    }.items():
        requests[route, 4], expected[route, 4] = site.status_of(route, "a"), status
    assert await results_during(await no_leader(scenario, None), requests, 16) == expected


@outage_test()
async def test_login_without_a_leader_closes_the_connection_without_an_error(scenario):
    site = await Site.open(scenario)
    scenario.replicas[0].kill()
    with pytest.raises(ConnectionResetError):
        await site.connect()
    assert await site.status_of("GET admin/v2/clusters", "") == HTTPStatus.SERVICE_UNAVAILABLE
    scenario.replicas[0].start()
    await site.connect()


@outage_test()
async def test_change_that_races_with_a_policy_change_is_not_called_invalid(scenario):
    await scenario.archive_on()
    site, route = await Site.open(scenario), "POST admin/v2/persistent/a/n/t/retention"
    await site.populate("a")
    lose_next_policy_change(site.service.log)
    assert [await site.status_of(route, "a") for _ in range(2)] == [503, 204]


async def probes(site):
    """Return the statuses of `health` and `ready`."""
    return [await site.status_of(f"GET admin/v2/brokers/{e}", "") for e in ("health", "ready")]


@outage_test()
async def test_health_fails_while_the_cluster_is_full(scenario):
    site, log = await Site.open(scenario), await scenario.log()
    disks = [host.disk for host in scenario.units]
    for disk in disks:
        disk.capacity_bytes = disk.total_bytes() - disk.free_bytes() + (3 << 20)
    await asyncio.sleep(5)
    assert await probes(site) == [200, 200]
    with contextlib.suppress(AppendError):
        while True:
            await log.append(bytes(50_000), timeout=3)
    await asyncio.sleep(5)
    assert await probes(site) == [503, 200]
    for disk in disks:
        disk.capacity_bytes *= 10
    await asyncio.sleep(10)
    assert await probes(site) == [200, 200]


@outage_test(replicas=3)
async def test_health_fails_without_a_path_to_the_units_but_not_without_one_replica(scenario):
    site = await Site.open(scenario)
    next(host for host in scenario.replicas if not host.process.core.leads).kill()
    await asyncio.sleep(5)
    assert await probes(site) == [200, 200]
    units = [host.address for host in scenario.units]
    scenario.network.block([site.service.log.endpoint.address], units)
    await asyncio.sleep(12)
    assert await probes(site) == [503, 503]
    scenario.network.heal()
    await asyncio.sleep(12)
    assert await probes(site) == [200, 200]


@outage_test()
async def test_concurrent_health_requests_share_one_status(scenario, monkeypatch):
    site, collect = await Site.open(scenario), AsyncMock(wraps=health.collect_status)
    monkeypatch.setattr(health, "collect_status", collect)
    assert await asyncio.gather(*(probes(site) for _ in range(10))) == [[200, 200]] * 10
    assert collect.await_count == 1


@outage_test(replicas=3)
async def test_health_fails_quickly_without_a_majority(scenario):
    site = await Site.open(scenario)
    for host in scenario.replicas:
        if not host.process.core.leads:
            host.kill()
    await asyncio.sleep(5)
    async with asyncio.timeout(5):
        assert await probes(site) == [503, 503]
