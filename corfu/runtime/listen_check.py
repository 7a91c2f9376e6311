"""The check with which a process begins to listen (rule `closed-by-default`)."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Callable, Iterable, Sequence

from msgspec.structs import replace

from corfu.cluster.addresses import is_name
from corfu.cluster.exposure import Exposure, ListenAddress, ListenPolicy, exposure_of, refusal_text
from corfu.errors import UnavailableError, UsageError
from corfu.keys import AccessKey
from corfu.messages import (
    REPORT_INTERVAL_S,
    CountsAre,
    GetCounts,
    GetStatus,
    ReportExposure,
    StatusIs,
)
from corfu.ports import DeniedError, UnansweredError
from corfu.runtime.driver import Driver
from corfu.runtime.endpoint import client_driver
from corfu.runtime.resolver import is_own_machine, resolve_host
from corfu.types import Address

_REPLY_S = 1.0
_RESOLVE_S = 2.0

_Log = Callable[[str], None]


async def resolved(endpoint: ListenAddress) -> ListenAddress:
    """Return an endpoint with a numeric address, if its host name has only loopback addresses."""
    if not is_name(endpoint.address) or exposure_of(endpoint) is None:
        return endpoint
    found = await resolve_host(endpoint.address, _RESOLVE_S)
    return replace(endpoint, address=found[0]) if is_own_machine(found) else endpoint


def tolerated(
    endpoints: Iterable[ListenAddress], policy: ListenPolicy, log: _Log
) -> dict[ListenAddress, Exposure]:
    """Return the exposures that an upgrade keeps running, and warn of each.

    Raises:
        UsageError: An endpoint may not listen.
    """
    found = {e: lack for e in endpoints if (lack := exposure_of(e, policy)) is not None}
    for text in (refusal_text(*each) for each in found.items()):
        if ListenPolicy.UPGRADING not in policy:
            raise UsageError(text)
        log(f"WARNING: {text}. Until then, the cluster is degraded")
    return found


@contextlib.asynccontextmanager
async def listening(
    endpoints: Iterable[ListenAddress],
    replicas: Sequence[Address],
    key: AccessKey | None,
    log: _Log,
    timeout_s: float = math.inf,
) -> AsyncIterator[None]:
    """Enter only if the endpoints may listen. While an upgrade tolerates them, report them.

    The replicas are asked only about endpoints that lack something by their own options.

    Raises:
        UsageError: An endpoint may not listen.
        UnavailableError: No replica has replied within `timeout_s`.
    """
    endpoints = [await resolved(each) for each in endpoints]
    lacking = {e: lack for e in endpoints if (lack := exposure_of(e)) is not None}
    async with contextlib.AsyncExitStack() as stack:
        if lacking:
            refusal = refusal_text(*next(iter(lacking.items())))
            if not replicas:
                raise UsageError(refusal)
            driver = await stack.enter_async_context(client_driver(tuple(replicas), key=key))
            policy = await _wait_for_policy(driver, replicas, refusal, log, timeout_s)
            if found := tolerated(lacking, policy, log):
                stack.callback(asyncio.create_task(_report(driver, replicas, found)).cancel)
            else:
                await stack.aclose()
        yield


async def ask_policy(driver: Driver, replicas: Iterable[Address]) -> ListenPolicy | None:
    """Return the consent that any of the replicas gives, or None if none replies."""

    async def ask(replica: Address) -> ListenPolicy | None:
        try:
            # Only a status is answered before the driver knows the cluster's id.
            status = await driver.ask(replica, GetStatus(driver.new_request()), _REPLY_S)
            if not isinstance(status, StatusIs):
                return None
            driver.link.cluster = driver.link.cluster or status.layout.cluster
            reply = await driver.ask(replica, GetCounts(driver.new_request()), _REPLY_S)
        except DeniedError:
            return ListenPolicy.CLOSED
        except UnansweredError:
            return None
        if not isinstance(reply, CountsAre):
            return None
        return ListenPolicy.from_counts({each.name: each.value for each in reply.counts})

    policy = None
    for each in await asyncio.gather(*map(ask, replicas)):
        if each is not None:
            policy = each | (policy or ListenPolicy.CLOSED)
    return policy


async def _wait_for_policy(
    driver: Driver, replicas: Sequence[Address], refusal: str, log: _Log, timeout_s: float
) -> ListenPolicy:
    deadline, is_logged = driver.now() + timeout_s, False
    where = ", ".join(map(str, replicas))
    while (policy := await ask_policy(driver, replicas)) is None:
        if driver.now() >= deadline:
            raise UnavailableError(f"no replica answers at {where}. Also, {refusal}")
        if not is_logged:
            log(f"waiting for a replica at {where}, whose cluster may allow this: {refusal}")
        is_logged = True
        await driver.sleep(_REPLY_S / 10)
    return policy


async def _report(
    driver: Driver, replicas: Sequence[Address], found: dict[ListenAddress, Exposure]
) -> None:
    while True:
        for endpoint, exposure in found.items():
            for replica in replicas:
                request, address = driver.new_request(), endpoint.address
                driver.send(replica, ReportExposure(request, endpoint.role, address, exposure))
        await driver.sleep(REPORT_INTERVAL_S)
