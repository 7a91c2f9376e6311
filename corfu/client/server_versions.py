"""A client's checks for replicas that are more than one release behind it.

Such a replica ignores some requests and misreads others. For example, its trim deletes the
unfinished jobs of queues.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable

from corfu.cluster.features import OLDEST_VERSION
from corfu.cluster.layout import Replica
from corfu.cluster.version_skew import replica_version
from corfu.errors import OldReplicaError
from corfu.ports import Network
from corfu.types import Address


class ServerVersions:
    """Checks replicas in the background. A result is kept until `forget`, but silence is not."""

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
        self._versions: dict[Address, int] = {}

    def is_below(self, server: Address, version: int) -> bool:
        """Return True if a finished check has found that a server has an earlier version."""
        return self._versions.get(self._resolve(server), version) < version

    def is_supported(self, server: Address) -> bool:
        """Return True if a finished check has found a server recent enough."""
        return self._versions.get(self._resolve(server), 0) >= OLDEST_VERSION

    def raise_if_old(self, servers: Iterable[Replica]) -> None:
        """Raise OldReplicaError if a finished check has found one of these servers too old."""
        old = [each for each in servers if self.is_below(each.address, OLDEST_VERSION)]
        if old:
            names = (f"replica {each.id} at {each.address}" for each in old)
            raise OldReplicaError(tuple(names))

    def forget(self) -> None:
        """Forget all results. The upgrade of the leader starts a new epoch."""
        self._checks, self._versions = {}, {}

    def check_replica(self, replica: Address) -> asyncio.Task[None]:
        """Start checking a replica, unless that has begun. Return the task of the check."""
        server = self._resolve(replica)
        # A check that is in flight at `forget` updates only the discarded dictionaries.
        checks, results = self._checks, self._versions

        async def run() -> None:
            if (version := await replica_version(self._network, server)) is None:
                del checks[server]
            else:
                results[server] = version

        if server not in checks:
            checks[server] = self._spawn(run())
        return checks[server]
