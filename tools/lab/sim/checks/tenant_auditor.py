"""Keeps a tenant and a marked key in a simulated cluster, and checks what the leader reveals."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Protocol, TypeVar

from corfu.client.cluster import Cluster
from corfu.client.directory.client import DirectoryClient
from corfu.client.directory.keys import KeyAdmin
from corfu.client.directory.tenants import TenantClient
from corfu.client.settings import ClientSettings
from corfu.cluster.rights import Operation, QuotaChange, QuotaKind, ResourceType, RightsChange, Rule
from corfu.errors import NotMarkedError
from corfu.keys import AccessKey, Role, ScramHash, cluster_key_of, number_of
from corfu.messages import FindLogins, LoginsFound
from corfu.tools.lab.sim.machine.randomness import generator
from corfu.tools.lab.sim.world import World

from .invariants import RuleBroken

T = TypeVar("T")

RULES = ("mark-is-checked", "rights-in-directory")
"""Rule names. Each violation message starts with one."""

_TENANT, _MARKED, _UNMARKED = "tenant", "marked", "unmarked"
_ROLES = {_TENANT: Role.TENANT, _MARKED: Role.WRITER, _UNMARKED: Role.WRITER}


class RunCommand(Protocol):
    """Calls a function with an admin's client and a deadline, until it succeeds."""

    async def __call__(self, call: Callable[[KeyAdmin, float], Awaitable[T]], /) -> T:
        """Return the function's result."""
        ...


class TenantAuditor:
    """Changes a tenant's rights during the faults, and compares them with each key's view."""

    def __init__(self, world: World, command: RunCommand) -> None:
        self._world = world
        self._command = command
        self._rng = generator("tenants", world.seed)
        self._rules: set[Rule] = set()
        self._rate: int | None = None
        self._is_marked = False

    async def audit(self) -> None:
        """Create the keys under the current cluster key, change the rights, and check them."""
        keys = {label: await self._command(partial(self._key, label)) for label in _ROLES}
        if not self._is_marked:
            await self._command(lambda admin, until: admin.tenants.mark_gateway(_MARKED, until))
            self._is_marked = True
        await self._change_rights()
        await self._command(partial(self._check_marked, keys))
        await self._command(partial(self._check_unmarked, keys))
        self._world.count("tenant audited")

    async def _key(self, label: str, admin: KeyAdmin, deadline: float) -> AccessKey:
        """Return the label's key under the current cluster key, and create it if there is none."""
        while True:
            found = await admin.list(deadline)
            # The secret is derived here, because a reply with the key's text may be lost.
            for root in (each for each in self._world.cluster_keys if each.id == found.current):
                for each in found.keys:
                    if (each.label, cluster_key_of(each.name)) == (label, root.id):
                        return root.key(_ROLES[label], number_of(each.name))
            await admin.create(_ROLES[label], label, deadline)

    async def _change_rights(self) -> None:
        added = Rule(ResourceType.TOPIC, f"t{self._rng.getrandbits(32)}", True, Operation.READ)
        removed = tuple(rule for rule in sorted(self._rules) if self._rng.random() < 0.3)
        self._rules = self._rules.difference(removed) | {added}
        self._rate = self._rng.randint(1, 10**9)
        limit = QuotaChange(QuotaKind.PRODUCE, self._rate)
        change = RightsChange(_TENANT, (added,), removed, (limit,))
        await self._command(lambda admin, deadline: admin.tenants.change([change], deadline))

    async def _connect(self, key: AccessKey, deadline: float) -> tuple[Cluster, DirectoryClient]:
        world = self._world
        driver = world.open_driver(None, key)
        driver.link.cluster = world.cluster
        cluster = Cluster(driver, ClientSettings(), self._rng, world.sequencers, lambda _: None)
        await cluster.open(deadline - world.loop.now)
        return cluster, DirectoryClient(cluster)

    async def _check_marked(self, keys: dict[str, AccessKey], _: KeyAdmin, deadline: float) -> None:
        cluster, directory = await self._connect(keys[_MARKED], deadline)
        found = await TenantClient(cluster, directory).login(_TENANT, ScramHash.SHA256, deadline)
        if keys[_TENANT].name not in (each.name for each in found.logins):
            raise RuleBroken("rights-in-directory: the marked key does not get the tenant's login")
        rights = set(found.rules.rules), found.quotas.produce_bytes_per_s
        if rights != (self._rules, self._rate):
            raise RuleBroken(f"rights-in-directory: {rights}, not {self._rules, self._rate}")

    async def _check_unmarked(
        self, keys: dict[str, AccessKey], _: KeyAdmin, deadline: float
    ) -> None:
        cluster, directory = await self._connect(keys[_UNMARKED], deadline)
        message = FindLogins(cluster.endpoint.new_request(), _TENANT, None, ScramHash.SHA256)
        if (await directory.expect(LoginsFound, message, deadline, "check a login")).logins:
            raise RuleBroken("mark-is-checked: an unmarked key gets a tenant's login")
        everything = RightsChange(_TENANT, (Rule(ResourceType.TOPIC, "*", False, Operation.ALL),))
        with suppress(NotMarkedError):
            await TenantClient(cluster, directory).change([everything], deadline, admin="admin")
            raise RuleBroken("mark-is-checked: an unmarked key has changed a tenant's rights")
