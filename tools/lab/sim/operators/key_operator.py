"""Simulated operator who distributes, requires and revokes keys during a run."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TypeVar

from corfu.client.directory.keys import KeyAdmin
from corfu.errors import AccessError, UnavailableError, UsageError
from corfu.keys import AccessKey, ClusterKey, Role, parse_key
from corfu.messages import GetServer, KeysChanged, Presence
from corfu.tools.lab.sim.checks.link_auditor import PLAINTEXT, LinkAuditor
from corfu.tools.lab.sim.checks.tenant_auditor import TenantAuditor
from corfu.tools.lab.sim.fault.base import restart_if_running
from corfu.tools.lab.sim.machine.randomness import generator
from corfu.tools.lab.sim.world import World
from corfu.types import Address

T = TypeVar("T")

_COMMAND_S = 4.0


class KeyOperator:
    """Performs `Options.key_steps` during the faults, using the code of `corfu key`."""

    def __init__(self, world: World, tap: LinkAuditor) -> None:
        self._world = world
        self._tap = tap
        self._rng = generator("key-operator", world.seed)
        self._admin: KeyAdmin | None = None
        self._task: asyncio.Task[None] | None = None
        self._probes: list[asyncio.Task[None]] = []
        self._tenants = TenantAuditor(world, self._command) if world.options.tenants else None
        if world.options.keys == "on":
            for host in world.hosts:
                tap.expect_refusal(host, PLAINTEXT)

    def begin(self) -> None:
        """Start the steps that do not lock out any client of the run."""
        self._task = asyncio.create_task(self._run(), name="key operator")

    async def finish(self) -> None:
        """Wait for the steps started by `begin` to finish."""
        assert self._task is not None
        await self._task

    async def lock_out(self) -> None:
        """Perform the remaining steps once the clients have ended. Later clients get new keys."""
        world = self._world
        if world.options.keys == "half-way" and "require" in world.options.key_steps:
            await self._require()
        for old in world.cluster_keys[:-1]:
            self._start_probe(old.key(Role.READER))
            await self._ban(old.id, partial(_revoke, old.id.hex()))
            world.count("cluster key revoked")
        await self._audit_tenants()
        for probe in self._probes:
            probe.cancel()

    async def _run(self) -> None:
        world, options = self._world, self._world.options
        steps = {
            "require": self._require,
            "reopen": self._reopen,
            "revoke": self._revoke,
            "renew": self._renew,
        }
        if options.keys == "half-way" and options.key_steps:
            await self._distribute()
        await self._audit_tenants()
        for step in options.key_steps:
            await asyncio.sleep(self._rng.uniform(0, options.seconds / 3))
            if (options.keys, step) != ("half-way", "require"):
                world.note("key operator", step)
                await steps[step]()
                await self._audit_tenants()

    async def _audit_tenants(self) -> None:
        if self._tenants is not None:
            await self._tenants.audit()

    async def _require(self) -> None:
        self._start_probe(None)
        await self._ban(PLAINTEXT, KeyAdmin.require)
        self._world.formats_required = True
        self._world.count("keys required")

    async def _reopen(self) -> None:
        self._tap.allow(PLAINTEXT)
        await self._command(partial(KeyAdmin.require, undo=True))
        self._world.count("keys no longer required")

    async def _revoke(self) -> None:
        async def create(admin: KeyAdmin, deadline: float) -> tuple[str, AccessKey]:
            # Use a new name each time: a command that timed out may have used the last one.
            label = f"guest{self._rng.getrandbits(32)}"
            return label, parse_key((await admin.create(Role.READER, label, deadline)).key)

        label, key = await self._command(create)
        self._start_probe(key)
        await asyncio.sleep(0.1)
        await self._ban(key.name, partial(_revoke, label))
        self._world.count("key revoked")

    async def _renew(self) -> None:
        world = self._world
        world.cluster_keys += (ClusterKey.new(world.cluster, world.entropy),)
        await self._distribute()

    async def _distribute(self) -> None:
        """Install all cluster keys on the servers, with a rolling restart."""
        world = self._world
        while outdated := [host for host in world.hosts if host.keys != world.cluster_keys]:
            host = self._rng.choice(outdated)
            host.keys = world.cluster_keys
            restart_if_running(host)
            await asyncio.sleep(self._rng.uniform(0, 0.2))
        world.clients_key, self._admin = world.cluster_keys[-1], None
        world.count("cluster key handed out")

    async def _ban(
        self, name: bytes, command: Callable[[KeyAdmin, float], Awaitable[KeysChanged]]
    ) -> None:
        """Run a command that bans a key, and expect each server that confirmed it to refuse it."""
        disks = {host.address: host.disk for host in self._world.hosts}
        if "restore" in self._world.options.kinds:
            # A unit restored from a backup legitimately knows only the older access rules.
            disks = {host.address: host.disk for host in self._world.replicas}
        before = await self._answering()
        pending = (await self._command(command)).pending
        for server, address in (await self._answering()).items():
            host = self._world.host_at[address]
            if server in before and server not in pending and disks.get(address) is host.disk:
                self._tap.expect_refusal(host, name)
        # Give the probing clients time to try again.
        await asyncio.sleep(0.2)

    async def _answering(self) -> dict[str, Address]:
        servers = (await self._command(KeyAdmin.list)).servers
        return {
            each.server: each.address
            for each in servers
            if each.presence is Presence.ANSWERS and not each.is_archiver
        }

    async def _command(self, call: Callable[[KeyAdmin, float], Awaitable[T]]) -> T:
        """Retry a command until it succeeds. Some are refused while a server is down."""
        world = self._world
        while True:
            try:
                if self._admin is None:
                    cluster, _ = world.admin()
                    await cluster.open(_COMMAND_S)
                    self._admin = KeyAdmin(cluster)
                return await call(self._admin, world.loop.now + _COMMAND_S)
            except (UnavailableError, UsageError, AccessError) as error:
                world.note("key operator", str(error))
                await asyncio.sleep(0.25)

    def _start_probe(self, key: AccessKey | None) -> None:
        """Start a client that keeps sending requests to all servers and ignores the replies."""
        world = self._world
        driver = world.open_driver(None, key)
        driver.link.cluster = world.cluster

        async def probe_servers() -> None:
            while True:
                for host in world.hosts:
                    driver.send(host.address, GetServer(driver.new_request()))
                await asyncio.sleep(0.15)

        self._probes.append(asyncio.create_task(probe_servers(), name="guest"))


async def _revoke(label: str, admin: KeyAdmin, deadline: float) -> KeysChanged:
    return await admin.revoke(label, deadline)
