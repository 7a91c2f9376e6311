"""Lists, adds and removes the services that a cluster expects, and contacts their addresses."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import TYPE_CHECKING

from corfu.errors import UnavailableError
from corfu.messages import (
    AddService,
    GetServices,
    RemoveService,
    ServiceKind,
    ServicesAre,
    ServiceState,
    ServiceStatus,
    ServiceUpdated,
)
from corfu.ports import Connect, Network, ask_or_none
from corfu.types import Address

if TYPE_CHECKING:
    from corfu.client.log_client import LogClient

_REPLY_S = 1.5


async def list_services(network: Network, leader: Address) -> tuple[ServiceStatus, ...] | None:
    """Return the expected and the running services; None if the leader does not reply."""
    found: tuple[ServiceStatus, ...] = ()
    while True:
        request = GetServices(network.new_request(), len(found))
        reply = await ask_or_none(network, leader, request, _REPLY_S)
        if not isinstance(reply, ServicesAre):
            return None
        found += reply.services
        if not reply.has_more:
            return found


async def read_services(log: LogClient) -> tuple[ServiceStatus, ...]:
    """Like `list_services`, for an open log. Raises UnavailableError."""
    await log.tail()
    leader = log.internals.backend.cluster.leader
    if leader is None or (services := await list_services(log.endpoint, leader)) is None:
        raise UnavailableError("the leader has not listed the services: it may need an upgrade")
    return services


async def contact_services(
    services: Iterable[ServiceStatus], connect: Connect
) -> dict[Address, str | None]:
    """Return the result of `connect` for each address of the running services."""
    running = (each.report for each in services if each.state is ServiceState.RUNNING)
    addresses = sorted({address for each in running for address in each.addresses})
    return dict(zip(addresses, await asyncio.gather(*map(connect, addresses)), strict=True))


async def add_service(log: LogClient, kind: ServiceKind, name: str) -> None:
    """Expect a service before its first start. Raises UsageError and UnavailableError."""
    request = AddService(log.endpoint.new_request(), kind, name)
    deadline = log.internals.deadline(None)
    await log.directory.expect(ServiceUpdated, request, deadline, "add a service")


async def remove_service(log: LogClient, kind: ServiceKind, name: str) -> None:
    """Stop expecting a service, if it is expected.

    Raises:
        UsageError: The service is running, or was killed in the last 10 s.
        UnavailableError: The service may or may not have been removed.
    """
    request = RemoveService(log.endpoint.new_request(), kind, name)
    deadline = log.internals.deadline(None)
    await log.directory.expect(ServiceUpdated, request, deadline, "remove a service")
