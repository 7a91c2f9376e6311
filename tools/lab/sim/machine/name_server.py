"""Simulated DNS, whose caches may keep returning a name's earlier address."""

from __future__ import annotations

import random
from collections.abc import Callable

from corfu.types import Address

from .loop import VirtualLoop


class SimNameServer:
    """The IP address of each machine's name."""

    def __init__(self, loop: VirtualLoop, rng: random.Random) -> None:
        self._loop = loop
        self._rng = rng
        self._records: dict[str, str] = {}
        self._stale: dict[str, tuple[str, float, float]] = {}

    def publish(self, name: str, host: str, lag_s: float = 0.0) -> None:
        """Set a name's address. All lookups lag for `lag_s`, and some for twice as long."""
        if name in self._records:
            now = self._loop.now
            self._stale[name] = self._records[name], now + lag_s, now + 2 * lag_s
        self._records[name] = host

    def resolve(self, to: Address, found: Callable[[tuple[Address, ...]], None]) -> None:
        """Look a name up, as a `corfu.runtime.resolver.Resolver`."""
        host = self._records.get(to.host)
        if to.host in self._stale:
            earlier, all_until, some_until = self._stale[to.host]
            if self._loop.now < self._rng.choice((all_until, some_until)):
                host = earlier
        addresses = () if host is None else (Address(host, to.port),)
        self._loop.call_later(self._rng.uniform(0.001, 0.02), found, addresses)
