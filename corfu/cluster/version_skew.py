"""Detection of servers that are more than one release older (rule `one-release-apart`).

Asynchronous, using only the ports. A server that does not answer never counts as too old.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from itertools import cycle, islice

from corfu.cluster.features import OLDEST_VERSION
from corfu.messages import (
    FEATURE_PARTIAL,
    DirectoryIs,
    FeaturesAre,
    GetDirectory,
    GetFeatures,
    GetLayout,
    GetTotals,
    Inspect,
    Message,
)
from corfu.ports import Network, ask_or_none
from corfu.types import OFFSET_MAX, Address, Epoch, Offset, RequestId, StreamId

VERSION_REPLY_S = 0.25
"""How long each step waits for a reply. A silent server costs two steps."""

UPGRADED_COUNTER = "is_upgraded"
"""1 in a replica from release 0.6 on, once its cluster leaves out servers that are too old."""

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
        (GetDirectory,),
        lambda request: GetLayout(request, Epoch(0)),
        lambda reply: reply.version if isinstance(reply, DirectoryIs) else OLDEST_VERSION,
    )


async def is_old_replica(network: Network, address: Address) -> bool | None:
    """Return whether a replica runs release 0.4 or earlier; None if it does not answer."""
    version = await replica_version(network, address)
    return None if version is None else version < OLDEST_VERSION


async def is_old_unit(network: Network, address: Address) -> bool | None:
    """Return whether a unit runs release 0.4 or earlier; None if it does not answer."""

    def version_in(reply: Message) -> int:
        is_old = isinstance(reply, FeaturesAre) and not reply.features & FEATURE_PARTIAL
        return 0 if is_old else OLDEST_VERSION

    unused = Offset(OFFSET_MAX - 1), OFFSET_MAX
    version = await _version(
        network,
        address,
        # A unit of 0.5 with `offers=false` ignores the first, and every earlier unit the second.
        (GetFeatures, lambda request: GetTotals(request, *unused, StreamId(0))),
        lambda request: Inspect(request, *unused),
        version_in,
    )
    return None if version is None else version < OLDEST_VERSION


async def _version(
    network: Network,
    address: Address,
    version_requests: Sequence[_Request],
    liveness_request: _Request,
    version_in: Callable[[Message], int],
) -> int | None:
    """The first releases ignore `version_requests`, but every release answers the other one."""
    asks: list[asyncio.Task[Message | None]] = []
    try:
        for request in islice(cycle(version_requests), _ROUNDS):
            asks.append(asyncio.create_task(_ask(network, address, request, _CHECK_S)))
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
