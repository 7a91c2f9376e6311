"""Simulated operator who distributes, requires and revokes keys during a run."""

from __future__ import annotations

import asyncio
import copy
import random
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TypeVar

from corfu.client.keys import KeyAdmin
from corfu.codec import Frame, encode_frame
from corfu.errors import AccessError, UnavailableError, UsageError
from corfu.keys import AccessKey, ClusterKey, Role, parse_key
from corfu.link.cipher import Sealer
from corfu.messages import KIND_OF, KINDS, GetServer, KeysChanged, Presence
from corfu.messages.kinds import ROLES
from corfu.runtime.driver import Driver
from corfu.types import Address, Epoch, Offset

from .faults import Step, any_host
from .network import Captured
from .wiretap import PLAIN, Wiretap, key_name_of
from .world import Host, World

T = TypeVar("T")

_COMMAND_S = 4.0
_COPIES_MAX = 60
"""Maximum number of datagrams that one fault copies."""


class KeyOperator:
    """Performs `Options.key_steps` during the faults, using the code of `corfu key`."""

    def __init__(self, world: World, tap: Wiretap) -> None:
        self._world = world
        self._tap = tap
        self._rng = random.Random(f"key-operator-{world.seed}")  # noqa: S311
        self._admin: KeyAdmin | None = None
        self._task: asyncio.Task[None] | None = None
        self._guests: list[asyncio.Task[None]] = []
        if world.options.keys == "on":
            for host in world.hosts:
                tap.expect_refusal(host, PLAIN)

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
            self._invite(old.key(Role.READER))
            await self._shut_out(old.id, partial(_revoke, old.id.hex()))
            world.count("cluster key revoked")
        for guest in self._guests:
            guest.cancel()

    async def _run(self) -> None:
        world, options = self._world, self._world.options
        steps = {
            "require": self._require,
            "reopen": self._reopen,
            "revoke": self._revoke,
            "renew": self._renew,
        }
        if options.keys == "half-way" and options.key_steps:
            await self._hand_out()
        for step in options.key_steps:
            await asyncio.sleep(self._rng.uniform(0, options.seconds / 3))
            if (options.keys, step) != ("half-way", "require"):
                world.note("key operator", step)
                await steps[step]()

    async def _require(self) -> None:
        self._invite(None)
        await self._shut_out(PLAIN, KeyAdmin.require)
        self._world.formats_required = True
        self._world.count("keys required")

    async def _reopen(self) -> None:
        self._tap.allow(PLAIN)
        await self._command(partial(KeyAdmin.require, undo=True))
        self._world.count("keys no longer required")

    async def _revoke(self) -> None:
        async def create(admin: KeyAdmin, deadline: float) -> tuple[str, AccessKey]:
            # Use a new name each time: a command that timed out may have used the last one.
            label = f"guest{self._rng.getrandbits(32)}"
            return label, parse_key((await admin.create(Role.READER, label, deadline)).key)

        label, key = await self._command(create)
        self._invite(key)
        await asyncio.sleep(0.1)
        await self._shut_out(key.name, partial(_revoke, label))
        self._world.count("key revoked")

    async def _renew(self) -> None:
        world = self._world
        world.cluster_keys += (ClusterKey.new(world.cluster, world.entropy),)
        await self._hand_out()

    async def _hand_out(self) -> None:
        """Install all cluster keys on the servers, with a rolling restart."""
        world = self._world
        while lacking := [host for host in world.hosts if host.keys != world.cluster_keys]:
            host = self._rng.choice(lacking)
            host.keys = world.cluster_keys
            _restart(host)
            await asyncio.sleep(self._rng.uniform(0, 0.2))
        world.clients_key, self._admin = world.cluster_keys[-1], None
        world.count("cluster key handed out")

    async def _shut_out(
        self, name: bytes, order: Callable[[KeyAdmin, float], Awaitable[KeysChanged]]
    ) -> None:
        """Run a command that bans a key, and expect each server that confirmed it to refuse it."""
        disks = {host.address: host.disk for host in self._world.hosts}
        if "restore" in self._world.options.kinds:
            # A unit restored from a backup legitimately knows only the older access rules.
            disks = {host.address: host.disk for host in self._world.replicas}
        before = await self._answering()
        pending = (await self._command(order)).pending
        for server, address in (await self._answering()).items():
            host = self._world.host_at[address]
            if server in before and server not in pending and disks.get(address) is host.disk:
                self._tap.expect_refusal(host, name)
        # Give the probing clients time to try again.
        await asyncio.sleep(0.2)

    async def _answering(self) -> dict[str, Address]:
        servers = (await self._command(KeyAdmin.list)).servers
        return {each.server: each.address for each in servers if each.presence is Presence.ANSWERS}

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

    def _invite(self, key: AccessKey | None) -> None:
        """Start a client that keeps sending requests to all servers and ignores the replies."""
        world = self._world
        driver = world.open_driver(None, key)
        driver.link.cluster = world.cluster

        async def visit() -> None:
            while True:
                for host in world.hosts:
                    driver.send(host.address, GetServer(driver.new_request()))
                await asyncio.sleep(0.15)

        self._guests.append(asyncio.create_task(visit(), name="guest"))


async def _revoke(label: str, admin: KeyAdmin, deadline: float) -> KeysChanged:
    return await admin.revoke(label, deadline)


class KeyFaults:
    """Faults that test link encryption: on-path attacks, cloned machines and role violations.

    The method names are the fault names in options and reports.
    """

    def __init__(self, world: World, tap: Wiretap) -> None:
        self._world = world
        self._tap = tap

    def kinds(self) -> dict[str, Step]:
        """Return the fault functions by name."""
        steps = (
            self.redirected,
            self.rerouted,
            self.from_nowhere,
            self.tampered,
            self.copied_after_restart,
            self.copied_much_later,
            self.client_set_back,
            self.client_cloned,
            self.beyond_role,
        )
        return {step.__name__: step for step in steps}

    async def redirected(self, rng: random.Random) -> None:
        """Copy encrypted datagrams to another server, to the sender, or with a false source."""

        def redirect(each: Captured) -> None:
            other = any_host(self._world, rng).address
            ends = ((each.source, other), (other, each.target), (each.target, each.source))
            self._world.network.inject(*rng.choice(ends), each.data)

        await self._listen(rng, _is_sealed, redirect)

    async def rerouted(self, rng: random.Random) -> None:
        """Redirect traffic from server A to B so that it reaches C and appears to come from B.

        A is restarted first. Replies are relayed back, including handshakes. If this worked, a
        chain would skip its middle unit.
        """
        world, network = self._world, self._world.network
        if len(world.hosts) < 3:
            return
        hosts = rng.sample(world.hosts, 3)
        first, second, third = (host.address for host in hosts)
        ways = {(first, second): (second, third), (third, second): (second, first)}
        _restart(hosts[0])
        network.block([first], [second])
        await self._listen(
            rng,
            lambda each: _is_sealed(each) and (each.source, each.target) in ways,
            lambda each: network.inject(*ways[each.source, each.target], each.data),
            share=1.0,
        )
        network.unblock([first], [second])

    async def from_nowhere(self, rng: random.Random) -> None:
        """Replay encrypted datagrams, and clients' plaintext ones, from unresponsive addresses."""
        await self._listen(
            rng,
            lambda each: _is_sealed(each) or each.source not in self._world.host_at,
            lambda each: self._tap.send_from_nowhere(each, rng.choice((1, 1, 6))),
        )

    async def tampered(self, rng: random.Random) -> None:
        """Race datagrams with copies that have one bit flipped, mostly in the cleartext header."""

        def tamper(each: Captured) -> None:
            data = bytearray(each.data)
            data[rng.randrange(rng.choice((36, 36, len(data))))] ^= 1 << rng.randrange(8)
            self._world.network.inject(each.source, each.target, bytes(data))

        await self._listen(rng, _is_sealed, tamper)

    async def copied_after_restart(self, rng: random.Random) -> None:
        """Record the datagrams sent to a server, restart it, and replay them."""
        host = any_host(self._world, rng)
        recorded = await self._record(rng, host.address)
        _restart(host)
        await self._play(rng, recorded)

    async def copied_much_later(self, rng: random.Random) -> None:
        """Replay a server's datagrams minutes or an hour later, by that server's clock."""
        host = any_host(self._world, rng)
        recorded = await self._record(rng, host.address)
        for seconds in rng.choice(((50, 50, 50), (61, 61), (3600,))):
            host.pause()
            host.set_clock(seconds / 1e-3)
            await asyncio.sleep(1e-3)
            host.set_clock(1.0)
            host.resume()
            await self._play(rng, recorded)

    async def client_set_back(self, rng: random.Random) -> None:
        """Roll a client's sessions and counters back to an earlier moment, like a VM snapshot."""
        if (found := self._any_client(rng)) is not None:
            _, sealer = found
            earlier = _clone(sealer)
            await asyncio.sleep(rng.uniform(0.02, 0.5))
            vars(sealer).update(vars(earlier))

    async def client_cloned(self, rng: random.Random) -> None:
        """Let a clone of a client reuse its counters and address for different requests."""
        if (found := self._any_client(rng)) is not None:
            driver, clone = found[0], _clone(found[1])
            kind = KIND_OF[GetServer]
            for _ in range(rng.randint(1, 20)):
                frames = [(self._frame(driver, kind), host.address) for host in self._world.hosts]
                driver._datagrams.send(clone.seal(frames, self._world.loop.now))
                await asyncio.sleep(0.01)

    async def beyond_role(self, rng: random.Random) -> None:
        """Let a client send every message kind that its role forbids, including replies."""
        world, role = self._world, rng.choice((Role.READER, Role.WRITER, Role.ADMIN))
        driver = world.open_driver(None, world.cluster_keys[0].key(role))
        assert driver.guard is not None
        self._tap.overreaching.add(driver.address)
        to = any_host(world, rng).address
        kinds = [number for number, message in KINDS.items() if ROLES[message] > role]
        frames = [(self._frame(driver, kind), to) for kind in kinds]
        driver._datagrams.send(driver.guard.outgoing(frames, world.loop.now))

    def _frame(self, driver: Driver, kind: int) -> bytes:
        head = (kind, 0, 0, 1, 0, self._world.cluster)
        return encode_frame(Frame(*head, driver.new_request(), Epoch(0), Offset(0), b""))

    def _any_client(self, rng: random.Random) -> tuple[Driver, Sealer] | None:
        """Pick a client whose cipher is the Python fallback. The Rust one cannot be copied."""
        found = [
            (driver, driver.guard.sealer)
            for driver in self._world.log_drivers
            if driver.guard is not None and isinstance(driver.guard.sealer, Sealer)
        ]
        return rng.choice(found[-4:]) if found else None

    async def _listen(
        self,
        rng: random.Random,
        wanted: Callable[[Captured], bool],
        take: Callable[[Captured], None],
        share: float = 0.5,
    ) -> None:
        """For a short time, pass a random share of the matching datagrams to `handle`."""
        left = _COPIES_MAX

        def listener(each: Captured) -> None:
            nonlocal left
            if left and wanted(each) and rng.random() < share:
                left -= 1
                take(each)

        self._tap.listeners.append(listener)
        try:
            await asyncio.sleep(rng.uniform(0.05, 0.3))
        finally:
            self._tap.listeners.remove(listener)

    async def _record(self, rng: random.Random, to: Address) -> list[Captured]:
        recorded: list[Captured] = []
        await self._listen(
            rng, lambda each: each.target == to and _is_sealed(each), recorded.append
        )
        return recorded

    async def _play(self, rng: random.Random, recorded: list[Captured]) -> None:
        await asyncio.sleep(rng.choice((0.0, 0.05)))
        for each in recorded:
            self._world.network.inject(each.source, each.target, each.data)
        await asyncio.sleep(0.02)


def _restart(host: Host) -> None:
    if host.running:
        host.kill()
        host.start()


def _is_sealed(each: Captured) -> bool:
    return key_name_of(each.data) != PLAIN


def _clone(sealer: Sealer) -> Sealer:
    """Return a cipher with the same sessions and counters. The entropy source is not cloned."""
    clone = copy.copy(sealer)
    clone._news, clone.has_news = [], False
    clone._ways = {to: copy.copy(way) for to, way in sealer._ways.items()}
    clone._noting = {name: copy.copy(way) for name, way in sealer._noting.items()}
    return clone
