"""Faults that test link encryption: replayed, redirected, tampered and unauthorized datagrams."""

from __future__ import annotations

import asyncio
import copy
import random
from collections.abc import Callable

from corfu.codec import Frame, encode_frame
from corfu.keys import Role
from corfu.link.cipher import DatagramCipher
from corfu.messages import KIND_OF, ROLE_OF_KIND, GetServer
from corfu.runtime.driver import Driver
from corfu.tools.lab.sim.checks.link_auditor import PLAINTEXT, LinkAuditor, key_name_of
from corfu.tools.lab.sim.machine.network import Captured
from corfu.tools.lab.sim.world import World
from corfu.types import Address, Epoch, Offset

from .base import Faults, any_host, restart_if_running

_COPIES_MAX = 60
"""Maximum number of datagrams that one fault copies."""


class KeyFaults(Faults):
    """Faults that test link encryption: on-path attacks, cloned machines and role violations."""

    def __init__(self, world: World, tap: LinkAuditor) -> None:
        super().__init__(world)
        self._tap = tap

    async def redirected(self, rng: random.Random) -> None:
        """Copy encrypted datagrams to another server, to the sender, or with a false source."""

        def redirect(each: Captured) -> None:
            other = any_host(self._world, rng).address
            ends = ((each.source, other), (other, each.target), (each.target, each.source))
            self._world.network.inject(*rng.choice(ends), each.data)

        await self._intercept(rng, _is_encrypted, redirect)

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
        routes = {(first, second): (second, third), (third, second): (second, first)}
        restart_if_running(hosts[0])
        network.block([first], [second])
        await self._intercept(
            rng,
            lambda each: _is_encrypted(each) and (each.source, each.target) in routes,
            lambda each: network.inject(*routes[each.source, each.target], each.data),
            share=1.0,
        )
        network.unblock([first], [second])

    async def from_nowhere(self, rng: random.Random) -> None:
        """Replay encrypted datagrams, and clients' plaintext ones, from unresponsive addresses."""
        await self._intercept(
            rng,
            lambda each: _is_encrypted(each) or each.source not in self._world.host_at,
            lambda each: self._tap.send_from_silent_address(each, rng.choice((1, 1, 6))),
        )

    async def tampered(self, rng: random.Random) -> None:
        """Race datagrams with copies that have one bit flipped, mostly in the cleartext header."""

        def tamper(each: Captured) -> None:
            data = bytearray(each.data)
            data[rng.randrange(rng.choice((36, 36, len(data))))] ^= 1 << rng.randrange(8)
            self._world.network.inject(each.source, each.target, bytes(data))

        await self._intercept(rng, _is_encrypted, tamper)

    async def copied_after_restart(self, rng: random.Random) -> None:
        """Record the datagrams sent to a server, restart it, and replay them."""
        host = any_host(self._world, rng)
        recorded = await self._record(rng, host.address)
        restart_if_running(host)
        await self._replay(rng, recorded)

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
            await self._replay(rng, recorded)

    async def client_set_back(self, rng: random.Random) -> None:
        """Roll a client's sessions and counters back to an earlier moment, like a VM snapshot."""
        if (found := self._any_client(rng)) is not None:
            _, cipher = found
            earlier = _clone(cipher)
            await asyncio.sleep(rng.uniform(0.02, 0.5))
            vars(cipher).update(vars(earlier))

    async def client_cloned(self, rng: random.Random) -> None:
        """Let a clone of a client reuse its counters and address for different requests."""
        if (found := self._any_client(rng)) is not None:
            driver, clone = found[0], _clone(found[1])
            kind = KIND_OF[GetServer]
            for _ in range(rng.randint(1, 20)):
                frames = [(self._frame(driver, kind), host.address) for host in self._world.hosts]
                driver._datagrams.send(clone.encrypt(frames, self._world.loop.now))
                await asyncio.sleep(0.01)

    async def beyond_role(self, rng: random.Random) -> None:
        """Let a client send every message kind that its role forbids, including replies."""
        world, role = self._world, rng.choice((Role.READER, Role.WRITER, Role.ADMIN))
        driver = world.open_driver(None, world.cluster_keys[0].key(role))
        assert driver.handshaker is not None
        self._tap.role_violators.add(driver.address)
        to = any_host(world, rng).address
        kinds = [kind for kind, needed in ROLE_OF_KIND.items() if needed > role]
        frames = [(self._frame(driver, kind), to) for kind in kinds]
        driver._datagrams.send(driver.handshaker.outgoing(frames, world.loop.now))

    def _frame(self, driver: Driver, kind: int) -> bytes:
        head = (kind, 0, 0, 1, 0, self._world.cluster)
        return encode_frame(Frame(*head, driver.new_request(), Epoch(0), Offset(0), b""))

    def _any_client(self, rng: random.Random) -> tuple[Driver, DatagramCipher] | None:
        """Pick a client whose cipher is the Python fallback. The Rust one cannot be copied."""
        found = [
            (driver, driver.handshaker.cipher)
            for driver in self._world.log_drivers
            if driver.handshaker is not None
            and isinstance(driver.handshaker.cipher, DatagramCipher)
        ]
        return rng.choice(found[-4:]) if found else None

    async def _intercept(
        self,
        rng: random.Random,
        wanted: Callable[[Captured], bool],
        handle: Callable[[Captured], None],
        share: float = 0.5,
    ) -> None:
        """For a short time, pass a random share of the matching datagrams to `handle`."""
        left = _COPIES_MAX

        def listener(each: Captured) -> None:
            nonlocal left
            if left and wanted(each) and rng.random() < share:
                left -= 1
                handle(each)

        self._tap.listeners.append(listener)
        try:
            await asyncio.sleep(rng.uniform(0.05, 0.3))
        finally:
            self._tap.listeners.remove(listener)

    async def _record(self, rng: random.Random, to: Address) -> list[Captured]:
        recorded: list[Captured] = []
        await self._intercept(
            rng, lambda each: each.target == to and _is_encrypted(each), recorded.append
        )
        return recorded

    async def _replay(self, rng: random.Random, recorded: list[Captured]) -> None:
        await asyncio.sleep(rng.choice((0.0, 0.05)))
        for each in recorded:
            self._world.network.inject(each.source, each.target, each.data)
        await asyncio.sleep(0.02)


def _is_encrypted(each: Captured) -> bool:
    return key_name_of(each.data) != PLAINTEXT


def _clone(cipher: DatagramCipher) -> DatagramCipher:
    """Return a cipher with the same sessions and counters. The entropy source is not cloned."""
    clone = copy.copy(cipher)
    clone._events, clone.has_events = [], False
    clone._routes = {to: copy.copy(route) for to, route in cipher._routes.items()}
    clone._control_sessions = {
        name: copy.copy(session) for name, session in cipher._control_sessions.items()
    }
    return clone
