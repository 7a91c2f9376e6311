"""Detection of servers that are more than one release older (rule `one-release-apart`).

Asynchronous, using only the ports. A server that does not answer never counts as too old.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import cycle, islice

from corfu.cluster_features import OLDEST_VERSION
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
from corfu.ports import Network, UnansweredError
from corfu.types import OFFSET_MAX, Address, Epoch, Offset, RequestId, StreamId

VERSION_REPLY_S = 0.25
"""Timeout of each request. A silent server costs two of them."""

_UNANSWERED_MAX = 4
"""A running server that ignores this many version requests does not know that message."""

_Request = Callable[[RequestId], Message]


def skew_text(servers: Sequence[str]) -> str:
    """Return the error for servers that are too old, each given as "unit 3 at HOST:PORT"."""
    return (
        f"{' and '.join(servers)} {'runs' if len(servers) == 1 else 'run'} a release before 0.5, "
        "and servers may be at most one release apart: upgrade the cluster to 0.5 first, or stop "
        "all of its servers and then upgrade them"
    )


async def is_old_replica(network: Network, address: Address) -> bool | None:
    """Return whether a replica runs release 0.4 or earlier; None if it does not answer."""
    return await _is_old(
        network,
        address,
        (GetDirectory,),
        lambda request: GetLayout(request, Epoch(0)),
        lambda reply: isinstance(reply, DirectoryIs) and reply.version < OLDEST_VERSION,
    )


async def is_old_unit(network: Network, address: Address) -> bool | None:
    """Return whether a unit runs release 0.4 or earlier; None if it does not answer."""
    unused = Offset(OFFSET_MAX - 1), OFFSET_MAX
    return await _is_old(
        network,
        address,
        # A unit of 0.5 with `offers=false` ignores the first, and every earlier unit the second.
        (GetFeatures, lambda request: GetTotals(request, *unused, StreamId(0))),
        lambda request: Inspect(request, *unused),
        lambda reply: isinstance(reply, FeaturesAre) and not reply.features & FEATURE_PARTIAL,
    )


async def _is_old(
    network: Network,
    address: Address,
    version_requests: Sequence[_Request],
    liveness_request: _Request,
    is_old_reply: Callable[[Message], bool],
) -> bool | None:
    """The first releases ignore `version_requests`, but every release answers the other one."""
    for version_request in islice(cycle(version_requests), _UNANSWERED_MAX):
        if (reply := await _ask(network, address, version_request)) is not None:
            return is_old_reply(reply)
        if await _ask(network, address, liveness_request) is None:
            return None
    return True


async def _ask(network: Network, address: Address, request: _Request) -> Message | None:
    try:
        return await network.ask(address, request(network.new_request()), VERSION_REPLY_S)
    except UnansweredError:
        return None
