"""Test harness: a simulated cluster with keys, gateways and tenants."""

import asyncio

from corfu.client.directory.keys import KeyAdmin
from corfu.cluster.rights import Operation, QuotaChange, QuotaKind, RightsChange, Rule
from corfu.gateway.core.access import POLL_EVERY_S
from corfu.keys import Role
from corfu.tools.lab.sim.gateway.kafka_hosts import GatewayHost
from tests.kafka.tenant_requests import GROUP, TOPIC, TXN
from tests.sim.kafka_logins import log_in


def own(prefix):
    return [Rule(kind, prefix, True, Operation.ALL) for kind in (TOPIC, GROUP, TXN)]


class Site:
    """A gateway with an admin's connection. The simulated gateways have admin keys."""

    def __init__(self, world):
        self.world = world
        self.tenants = KeyAdmin(world.tool(world.first.first_admin())).tenants
        self.keys = {"admin": world.first.first_admin()}
        self.host = self.admin = None

    @classmethod
    async def start(cls, world):
        site = cls(world)
        site.host = await site.add_gateway("gateway")
        site.admin = await site.log_in("admin")
        return site

    @property
    def state(self):
        return self.host.gateway.broker.state

    async def add_gateway(self, name):
        host = GatewayHost(self.world, name)
        host.start()
        await asyncio.sleep(1)
        return host

    async def add_key(self, label, rules=(), role=Role.TENANT, **quotas):
        """Create a key, and return a connection that has logged in with it."""
        self.keys[label] = await self.world.create(label, role)
        await self.change(label, rules, wait=False, **quotas)
        return await self.log_in(label)

    async def change(self, label, add=(), remove=(), wait=True, **quotas):
        limits = tuple(QuotaChange(QuotaKind[name.upper()], n) for name, n in quotas.items())
        change = RightsChange(label, tuple(add), tuple(remove), limits)
        await self.tenants.change([change], self.world.within())
        if wait:
            await asyncio.sleep(POLL_EVERY_S + 0.1)

    async def log_in(self, label, host=None):
        return await log_in(host or self.host, label, self.keys[label].text(), "SCRAM-SHA-256")
