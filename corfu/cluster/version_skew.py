"""Detection of servers that are more than one release older (rule `one-release-apart`).

Asynchronous, using only the ports. A server that does not answer never counts as too old.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence

from corfu.cluster.features import OLDEST_VERSION
from corfu.messages import CountsAre, DirectoryIs, GetCounts, GetDirectory, GetLayout, Message
from corfu.ports import Network, ask_or_none
from corfu.types import Address, Epoch, RequestId
from corfu.version import VERSION_COUNTER_PREFIX, is_too_old

VERSION_REPLY_S = 0.25
"""How long each step waits for a reply. A silent server costs two steps."""

_ROUNDS = 6
"""A running server that ignores this many version requests does not know that message."""

_CHECK_S = (2 * _ROUNDS + 1) * VERSION_REPLY_S
"""Longer than a whole check. Version requests stay open until its end, so late replies count."""

_Request = Callable[[RequestId], Message]


def skew_text(servers: Sequence[str]) -> str:
    """Return the error for servers that are too old, each given as "unit 3 at HOST:PORT"."""
    return (
        f"{' and '.join(servers)} {'runs' if len(servers) == 1 else 'run'} a release before 0.6, "
        "and servers may be at most one release apart: upgrade the cluster to 0.6 first, or stop "
        "all servers of earlier releases and then upgrade them"
    )


async def replica_version(network: Network, address: Address) -> int | None:
    """Return the version of a replica, or 0 if it has none; None if it does not answer."""
    return await _version(
        network,
        address,
        GetDirectory,
        lambda request: GetLayout(request, Epoch(0)),
        lambda reply: reply.version if isinstance(reply, DirectoryIs) else OLDEST_VERSION,
    )


async def is_old_replica(network: Network, address: Address) -> bool | None:
    """Return whether a replica is too old; None if it does not answer."""
    version = await replica_version(network, address)
    return None if version is None else version < OLDEST_VERSION


async def runs_old_release(network: Network, address: Address, liveness_request: _Request) -> bool:
    """Return True if a server's counters have no package version, or one that is too old.

    `liveness_request` is one that this kind of server answers in every release.
    """

    def version_in(reply: Message) -> int:
        if not isinstance(reply, CountsAre):
            return OLDEST_VERSION
        version = package_version(each.name for each in reply.counts)
        return 0 if version is None or is_too_old(version) else OLDEST_VERSION

    return await _version(network, address, GetCounts, liveness_request, version_in) == 0


def package_version(counters: Iterable[str]) -> str | None:
    """Return the version in the names of a server's counters; None if there is none."""
    names = (name for name in counters if name.startswith(VERSION_COUNTER_PREFIX))
    return next((name.removeprefix(VERSION_COUNTER_PREFIX) for name in names), None)


async def _version(
    network: Network,
    address: Address,
    version_request: _Request,
    liveness_request: _Request,
    version_in: Callable[[Message], int],
) -> int | None:
    """Return 0 for a server that answers only `liveness_request`, as those of release 0.1 do."""
    asks: list[asyncio.Task[Message | None]] = []
    try:
        for _ in range(_ROUNDS):
            asks.append(asyncio.create_task(_ask(network, address, version_request, _CHECK_S)))
            done, _ = await asyncio.wait(
                asks, timeout=VERSION_REPLY_S, return_when=asyncio.FIRST_COMPLETED
            )
            is_running = done or await _ask(network, address, liveness_request, VERSION_REPLY_S)
            if (finished := next(filter(asyncio.Task.done, asks), None)) is not None:
                reply = finished.result()
                return None if reply is None else version_in(reply)
            if not is_running:
                return None
        return 0
    finally:
        for each in asks:
            each.cancel()


async def _ask(
    network: Network, address: Address, request: _Request, budget_s: float
) -> Message | None:
    return await ask_or_none(network, address, request(network.new_request()), budget_s)
