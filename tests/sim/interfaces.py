"""Test harness: the four interfaces of one simulated cluster with keys, behind the same calls.

The Kinesis and Pulsar gateways have a marked writer's key. A call that changes something returns
whether it was accepted. Retentions are in hours, and None stands for no limit.
"""

import asyncio
import json

import corfu
from corfu.client.directory.keys import KeyAdmin
from corfu.cluster.rights import QuotaChange, QuotaKind, RightsChange
from corfu.gateway.core.tasks import run_until_first
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.state.errors import Code
from corfu.gateway.pulsar.admin.app import AdminApp
from corfu.gateway.pulsar.authentication import TokenAuthenticator
from corfu.gateway.pulsar.service import PulsarService
from corfu.gateway.pulsar.topics.ownership import GatewayUrls
from corfu.keys import Role, parse_key
from tests.sim import kafka_admin as kafka
from tests.sim.harness import as_test
from tests.sim.kafka_logins import log_in
from tests.sim.kinesis.site import Client, KinesisScenario

HOUR_S = 3600
PROTOCOLS = "Kafka", "Kinesis", "Pulsar"
INTERFACES = "native", *PROTOCOLS


class NativeClient:
    def __init__(self, log):
        self.log = log

    async def create(self, name, partitions=None):
        await self.log.stream(name).create()
        return True

    async def retain(self, name, hours):
        await self.log.stream(name).retain(time=hours * HOUR_S)
        return True

    async def trim(self, name):
        await self.log.stream(name).trim(corfu.LATEST, timeout=120)
        return True

    async def delete(self, name):
        await self.log.stream(name).delete(timeout=120)
        return True

    async def state(self, name):
        deadline = self.log.internals.deadline(None)
        id_ = await self.log.directory.find_stream(name, deadline)
        return await self.log.archive.state_of(id_, deadline)

    async def retention(self, name):
        return (await self.state(name)).policy.time_s // HOUR_S or None

    async def partitions(self, name):
        return None

    async def has_records(self, name):
        return bool([each async for each in self.log.stream(name).scan()])


class KafkaClient:
    def __init__(self, line):
        self.line = line

    @staticmethod
    def _is_accepted(code):
        assert code in (Code.NONE, Code.POLICY_VIOLATION, Code.TOPIC_ALREADY_EXISTS)
        return not code

    async def create(self, name, partitions=2, configs=()):
        given = [m.CreateTopicsRequest.Config(*each) for each in configs]
        request = m.CreateTopicsRequest([kafka.New(name, partitions, -1, configs=given)])
        return self._is_accepted((await self.line.ask(request)).topics[0].error_code)

    async def configure(self, name, config, value):
        change = config, kafka.DELETE if value is None else kafka.SET, value
        return self._is_accepted(await kafka.alter(self.line, name, change))

    async def retain(self, name, hours):
        return await self.configure(name, "retention.ms", str(hours * HOUR_S * 1000))

    async def resize(self, name, count):
        request = m.CreatePartitionsRequest([m.CreatePartitionsRequest.Topic(name, count)])
        return self._is_accepted((await self.line.ask(request)).results[0].error_code)

    async def trim(self, name):
        kind = m.DeleteRecordsRequest
        parts = [kind.Partition(each, -1) for each in range(await self.partitions(name))]
        (topic,) = (await self.line.ask(kind([kind.Topic(name, parts)]))).topics
        return all(map(self._is_accepted, kafka.codes(topic.partitions)))

    async def delete(self, name):
        reply = await self.line.ask(m.DeleteTopicsRequest(topic_names=[name]))
        return self._is_accepted(reply.responses[0].error_code)

    async def retention(self, name):
        time_ms = int((await kafka.configs(self.line, name))["retention.ms"].value)
        return None if time_ms == -1 else time_ms / 1000 / HOUR_S

    async def partitions(self, name):
        return len((await self.line.ask(kafka.about(name))).topics[0].partitions)

    async def has_records(self, name):
        kind, count = m.ListOffsetsRequest, await self.partitions(name)

        async def offsets(time):
            parts = [kind.Partition(partition_index=each, timestamp=time) for each in range(count)]
            (topic,) = (await self.line.ask(kind(topics=[kind.Topic(name, parts)]))).topics
            return [each.offset for each in topic.partitions]

        return count > 0 and await offsets(-2) != await offsets(-1)


class KinesisClient:
    def __init__(self, client):
        self.client = client

    async def request(self, operation, name, **fields):
        error = await self.client.error(operation, StreamName=name, **fields)
        assert error != "InternalFailureException"
        return error is None

    async def create(self, name, partitions=2):
        return await self.request("CreateStream", name, ShardCount=partitions)

    async def change_period(self, direction, name, hours):
        operation = f"{direction}StreamRetentionPeriod"
        return await self.request(operation, name, RetentionPeriodHours=hours)

    async def retain(self, name, hours):
        is_increased = await self.change_period("Increase", name, hours)
        return is_increased or await self.change_period("Decrease", name, hours)

    async def resize(self, name, count):
        fields = {"TargetShardCount": count, "ScalingType": "UNIFORM_SCALING"}
        return await self.request("UpdateShardCount", name, **fields)

    async def delete(self, name):
        return await self.request("DeleteStream", name)

    async def _summary(self, name):
        reply = await self.client("DescribeStreamSummary", StreamName=name)
        return reply["StreamDescriptionSummary"]

    async def retention(self, name):
        hours = (await self._summary(name))["RetentionPeriodHours"]
        return None if hours == 8760 else hours

    async def partitions(self, name):
        return (await self._summary(name))["OpenShardCount"]

    async def has_records(self, name):
        shards = await self.client.shards(name) if await self.request("ListShards", name) else []
        found = [await self.client.data(int(each["ShardId"][8:]), name=name) for each in shards]
        return any(found)


class PulsarClient:
    def __init__(self, site, token):
        self.site, self.token = site, token

    async def rest(self, method, path, body=None, namespace="public/default"):
        """Return whether a request about a namespace's topics succeeds, and its response."""
        path, _, query = f"/admin/v2/persistent/{namespace}/{path}".encode().partition(b"?")
        scope = {"type": "http", "method": method, "raw_path": path, "query_string": query}
        scope["headers"] = [(b"authorization", f"Bearer {self.token}".encode())]
        incoming, outgoing = asyncio.Queue(), asyncio.Queue()
        incoming.put_nowait({"type": "http.request", "body": json.dumps(body).encode()})
        await self.site.pulsar_app(scope, incoming.get, outgoing.put)
        head, *parts = (outgoing.get_nowait() for _ in range(outgoing.qsize()))
        text = b"".join(each["body"] for each in parts)
        assert head["status"] < 500, text
        return head["status"] < 300, json.loads(text or b"null")

    async def create(self, name, partitions=2):
        return (await self.rest("PUT", f"{name}/partitions", partitions))[0]

    async def retain(self, name, hours, size_mib=-1):
        limits = {"retentionTimeInMinutes": hours * 60, "retentionSizeInMB": size_mib}
        return (await self.rest("POST", f"{name}/retention", limits))[0]

    async def resize(self, name, count):
        return (await self.rest("POST", f"{name}/partitions", count))[0]

    async def delete(self, name):
        path = f"{name}/partitions" if await self.partitions(name) else name
        return (await self.rest("DELETE", path))[0]

    async def retention(self, name):
        _, limits = await self.rest("GET", f"{name}/retention?applied=true")
        return None if (minutes := limits["retentionTimeInMinutes"]) == -1 else minutes / 60

    async def partitions(self, name):
        return (await self.rest("GET", f"{name}/partitions"))[1].get("partitions", 0)

    async def has_records(self, name):
        names = [f"{name}-partition-{each}" for each in range(await self.partitions(name))]
        found = [await self.rest("GET", f"{each}/lastMessageId") for each in names or [name]]
        return any(exists and id_["entryId"] >= 0 for exists, id_ in found)


class Site:
    """A cluster with one gateway for each protocol. `admin` has a client of each interface."""

    def __init__(self, scenario):
        self.scenario = scenario

    async def play(self, test_body, has_archive, gateway_role):
        scenario = self.scenario
        self.log = await scenario.gateway_log(scenario.cluster_keys[0].first_admin()).open()
        if has_archive:
            await scenario.archive_on()
        key = await self._new_key("gateway", gateway_role)
        if gateway_role is Role.WRITER:
            await self.log.tenants.mark_gateway("gateway", scenario.deadline())
        self.kinesis_host = (await scenario.kinesis("kinesis", key)).host
        log = await scenario.gateway_log(key).open()
        tokens = TokenAuthenticator(log, has_key=True)
        self.pulsar = await PulsarService.open(log, GatewayUrls("pulsar://gateway:6650"), 1)
        self.pulsar_app = AdminApp(self.pulsar, tokens.authenticate)

        async def test():
            self.admin = await self._clients("boss", await self._new_key("boss", Role.ADMIN))
            self.admin["native"] = NativeClient(self.log)
            await test_body(self)

        await run_until_first(test(), self.pulsar.run(), tokens.access.run())

    async def tenant(self, label, rule, partitions=1000):
        """Return the clients of a new tenant, by protocol."""
        key = await self._new_key(label, Role.TENANT)
        change = RightsChange(label, (rule,), (), (QuotaChange(QuotaKind.PARTITIONS, partitions),))
        await self.log.tenants.change([change], self.scenario.deadline())
        return await self._clients(label, key)

    async def ask_all(self, call, name, interfaces=INTERFACES):
        """Return the result of a call by each of an admin's clients."""
        return {each: await getattr(self.admin[each], call)(name) for each in interfaces}

    async def _new_key(self, label, role):
        keys = KeyAdmin(self.log.internals.backend.cluster)
        return parse_key((await keys.create(role, label, self.scenario.deadline())).key)

    async def _clients(self, label, key):
        await asyncio.sleep(1.5)
        return {
            "Kafka": KafkaClient(await log_in(self.scenario.gateways[0], label, key.text())),
            "Kinesis": KinesisClient(Client(self.kinesis_host, credentials=(label, key.text()))),
            "Pulsar": PulsarClient(self, key.text()),
        }


def site_test(*, has_archive=True, gateway_role=Role.WRITER, **options):
    """Turn `async def test_x(site, ...)` into a test that runs in a new `Site`."""
    return as_test(
        lambda test_body: KinesisScenario(1, archivers=1, keys="on", **options).play(
            lambda scenario: Site(scenario).play(test_body, has_archive, gateway_role)
        )
    )
