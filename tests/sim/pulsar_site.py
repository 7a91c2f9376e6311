"""Test helpers: a simulated Pulsar gateway with its connections, keys and admin API."""

import asyncio
import json

from corfu.client.directory.keys import KeyAdmin
from corfu.cluster.rights import RightsChange
from corfu.gateway.core.pulsar_rows import NamespaceRow
from corfu.gateway.core.tasks import run_until_first
from corfu.gateway.pulsar.admin.app import AdminApp
from corfu.gateway.pulsar.authentication import TokenAuthenticator
from corfu.gateway.pulsar.connection import PulsarConnections
from corfu.gateway.pulsar.dispatch import CommandDispatcher
from corfu.gateway.pulsar.protocol.wire import (
    POSITION_EARLIEST,
    Command,
)
from corfu.gateway.pulsar.service import PulsarService
from corfu.gateway.pulsar.topics.ownership import GatewayUrls
from corfu.keys import Role, parse_key
from corfu.tools.lab.sim.gateway.pulsar_hosts import PulsarTransport


class Client(PulsarTransport):
    """A client that can stop reading."""

    def __init__(self, *arguments):
        self.unread = None
        super().__init__(*arguments)

    def write(self, data):
        if self.unread is None:
            super().write(data)
        else:
            was_full = len(self.unread) > 65536
            self.unread += data
            if not was_full and len(self.unread) > 65536:
                self.connection.pause_writing()

    def get_write_buffer_size(self):
        return len(self.unread or b"")

    def read_again(self):
        unread, self.unread = self.unread, None
        self.write(unread)
        self._at_gateway(self.connection.resume_writing)

    async def login(self, token="", **fields):
        fields = {"auth_method_name": "token", "auth_data": token.encode()} | fields
        self.command(Command.CONNECT, client_version="test", protocol_version=21, **fields)
        return (await self.receive()).fields

    async def produce(self, topic="t", producer_id=1):
        await self.request(Command.PRODUCER, topic=topic, producer_id=producer_id)
        return self

    async def consume(self, topic="t", name="s", permits=10**6):
        fields = {"subscription": name, "sub_type": 0, "initial_position": POSITION_EARLIEST}
        await self.request(Command.SUBSCRIBE, topic=topic, consumer_id=1, **fields)
        self.command(Command.FLOW, consumer_id=1, message_permits=permits)
        return self

    def publish(self, body):
        self.command(Command.SEND, body, producer_id=1, sequence_id=0)

    async def expect(self, type_, count=1):
        frames = [await self.receive() for _ in range(count)]
        assert {each.type for each in frames} == {type_}
        return frames[-1].fields


class Site:
    """A gateway. In a cluster with keys, it has a marked writer's key."""

    @classmethod
    async def open(cls, scenario, *, has_keys=False):
        site, key = cls(), None
        site.scenario = scenario
        if has_keys:
            site.log = await scenario.gateway_log(scenario.cluster_keys[0].first_admin()).open()
            site.keys = KeyAdmin(site.log.internals.backend.cluster)
            key = parse_key(await site.token("gateway", Role.WRITER))
            await site.log.tenants.mark_gateway("gateway", scenario.deadline())
        site.group, started = scenario.loop.group("pulsar"), scenario.loop.create_future()
        site.task = site.group.run(scenario.loop.create_task, site._run(key, started))
        await asyncio.wait([started, site.task], return_when=asyncio.FIRST_COMPLETED)
        assert not site.task.done(), site.task.result()
        return site

    async def _run(self, key, started):
        log = await self.scenario.gateway_log(key).open()
        authenticator = TokenAuthenticator(log, has_key=key is not None)
        self.service = await PulsarService.open(log, GatewayUrls("pulsar://gateway:6650"), 1)
        await self.service.catalog.set_namespace("shop/eu", NamespaceRow())
        self.app = AdminApp(self.service, authenticator.authenticate)
        self.all = PulsarConnections(CommandDispatcher(self.service, authenticator))
        asyncio.get_running_loop().call_soon(
            started.set_result, None, context=self.scenario.network.context
        )
        await run_until_first(self.service.run(), authenticator.access.run())

    def dial(self):
        return Client(self.group.run(self.all.connect), self.group)

    async def connect(self, token=""):
        client = self.dial()
        assert (await client.login(token)).protocol_version == 21
        return client

    async def rest(self, token, method, target, body=None, headers=()):
        """Return the status and the decoded body of the response to an admin request."""
        path, _, query = f"/{target}".encode().partition(b"?")
        scope = {"type": "http", "http_version": "1.1", "method": method, "raw_path": path}
        scope |= {
            "query_string": query,
            "headers": [(b"authorization", f"Bearer {token}".encode()), *headers],
        }
        sent, done = [], self.scenario.loop.create_future()
        incoming = asyncio.Queue()
        incoming.put_nowait({"type": "http.request", "body": json.dumps(body).encode()})

        async def send(message):
            sent.append(message)

        task = self.group.run(self.scenario.loop.create_task, self.app(scope, incoming.get, send))
        self.group.run(task.add_done_callback, done.set_result)
        (await done).result()
        return sent[0]["status"], json.loads(b"".join(e["body"] for e in sent[1:]) or "null")

    async def token(self, label, role=Role.TENANT):
        return (await self.keys.create(role, label, self.scenario.deadline())).key

    async def change(self, *change):
        await self.log.tenants.change([RightsChange(*change)], self.scenario.deadline())
        await asyncio.sleep(1.5)

    async def assert_all_released(self):
        for each in list(self.all.open):
            self.group.run(each.close)
        await asyncio.sleep(15)
        shared = self.all
        assert (shared.reserved_bytes, shared.held_bytes, shared.unsent_bytes) == (0, 0, 0)
        assert shared.open == shared.awaiting_held == shared.awaiting_reserve == {}
