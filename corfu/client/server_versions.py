"""A client's checks for servers that are more than one release behind it.

Such a server ignores some requests and misreads others. For example, it executes an ordinary trim
as a forced one, which deletes the rows of tables.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable

from corfu.cluster.layout import Replica, Unit
from corfu.cluster.version_skew import is_old_replica, is_old_unit
from corfu.errors import OldReplicaError
from corfu.ports import Network
from corfu.types import Address

_Check = Callable[[Network, Address], Awaitable[bool | None]]


class ServerVersions:
    """Checks servers in the background. A result is kept until `forget`, but silence is not."""

    def __init__(
        self,
        network: Network,
        resolve: Callable[[Address], Address],
        spawn: Callable[[Coroutine[object, object, None]], asyncio.Task[None]],
    ) -> None:
        self._network = network
        self._resolve = resolve
        self._spawn = spawn
        self._checks: dict[Address, asyncio.Task[None]] = {}
        self._is_old: dict[Address, bool] = {}

    def check_replica(self, replica: Address) -> asyncio.Task[None]:
        """Start checking a replica, unless that has begun. Return the task of the check."""
        return self._start(self._resolve(replica), is_old_replica)

    def check_unit(self, unit: Address) -> asyncio.Task[None]:
        """Like `check_replica`, for a unit."""
        return self._start(self._resolve(unit), is_old_unit)

    def is_supported(self, server: Address) -> bool:
        """Return True if a finished check has found a server recent enough."""
        return self._is_old.get(self._resolve(server)) is False

    def raise_if_old(self, servers: Iterable[Replica | Unit]) -> None:
        """Raise OldReplicaError if a finished check has found one of these servers too old."""
        old = [each for each in servers if self._is_old.get(self._resolve(each.address))]
        if old:
            names = (f"{type(each).__name__.lower()} {each.id} at {each.address}" for each in old)
            raise OldReplicaError(tuple(names))

    def forget(self) -> None:
        """Forget all results. The upgrade of a unit or of the leader starts a new epoch."""
        self._checks, self._is_old = {}, {}

    def _start(self, server: Address, check: _Check) -> asyncio.Task[None]:
        # A check that is in flight at `forget` updates only the discarded dictionaries.
        checks, results = self._checks, self._is_old

        async def run() -> None:
            if (is_old := await check(self._network, server)) is None:
                del checks[server]
            else:
                results[server] = is_old

        if server not in checks:
            checks[server] = self._spawn(run())
        return checks[server]
