"""Check of the network path from the caller's machine to the servers, which clients there need."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping, Sequence

from corfu.admin.admin_client import SERVER_TIMEOUT_S, AdminClient
from corfu.cluster.address_map import ADDRESS_MAP_VARIABLE
from corfu.health.summary import Health, is_up
from corfu.messages import (
    CountsAre,
    GetCounts,
    GetServer,
    GetStatus,
    Inspected,
    StatusIs,
    UnitStatus,
)
from corfu.ports import DeniedError, UnansweredError
from corfu.types import Address, UnitId

_REMEDY = f"allow UDP to that port, or set {ADDRESS_MAP_VARIABLE} if it is published elsewhere"


async def path_problems(client: AdminClient, health: Health, budget_s: float) -> tuple[str, ...]:
    """Return a problem for each server that the replicas reach, but the caller does not."""
    units = [unit for unit in health.best.units if is_up(unit)]
    began = client.driver.now()
    repliers = await asyncio.gather(*(_replier(client, unit, budget_s) for unit in units))
    # A server that has just stopped is not a network problem, so ask who has been heard since.
    fresh = await _status_again(client, health, budget_s) if None in repliers else health.best
    since_ms = 1000 * (client.driver.now() - began)
    heard = {u.unit for u in fresh.units if u.heard_ms is not None and u.heard_ms < since_ms}
    found = []
    for unit, replier in zip(units, repliers, strict=True):
        where = f"storage unit {unit.unit} at {_route(client, unit.address)}"
        if replier is None and unit.unit in heard:
            found.append(f"{where} answers the replicas, but not this machine: {_REMEDY}")
        elif replier is None and health.leader is None:
            found.append(f"{where} is unreachable from this machine: if it runs, {_REMEDY}")
        elif replier is None:
            found.append(f"{where} has just stopped answering: check that it is running")
        elif replier != unit.unit:
            found.append(
                f"{where} is not reached from this machine, because unit {replier} answers there: "
                f"correct {ADDRESS_MAP_VARIABLE} or the published ports"
            )
    silent = {each.address for each in health.replicas if each.answer is None} - {*client.denials}
    if silent:
        # These replicas have already been silent for `budget_s`.
        found += [
            f"replica {each.replica} at {_route(client, each.address)} answers the replicas, but "
            f"not this machine: {_REMEDY}"
            for each in (await _status_again(client, health, budget_s)).replicas
            if each.address in silent
            and each.heard_ms is not None
            and each.heard_ms < 500 * budget_s
        ]
    return tuple(found)


async def probe_archivers(
    client: AdminClient, archivers: Sequence[Address], budget_s: float
) -> dict[Address, int | None]:
    """Return how many peers each archiver cannot reach, or None if it does not answer."""

    async def probe(archiver: Address) -> int | None:
        try:
            reply = await client.driver.ask(archiver, GetCounts(client.new_request()), budget_s)
        except UnansweredError as error:
            return 0 if isinstance(error, DeniedError) else None
        counts = reply.counts if isinstance(reply, CountsAre) else ()
        return sum(each.value for each in counts if each.name == "archive_broken_links")

    return dict(zip(archivers, await asyncio.gather(*map(probe, archivers)), strict=True))


def archiver_link_problems(probes: Mapping[Address, int | None]) -> Iterator[str]:
    """Describe the broken links that `probe_archivers` has found."""
    for archiver, count in probes.items():
        if count is None:
            yield f"archiver {archiver} does not answer this machine: if it runs, {_REMEDY}"
        elif count:
            yield (
                f"archiver {archiver} cannot reach {count} of the other archivers, which its log "
                "names: allow UDP between the archivers"
            )


async def _replier(client: AdminClient, unit: UnitStatus, budget_s: float) -> UnitId | None:
    """Return the id of the unit that answers the caller at a unit's address, if any does."""
    try:
        reply = await client.driver.ask(unit.address, client.identity_request(), budget_s)
    except DeniedError:
        # The path works. Keys have a report of their own.
        return unit.unit
    except UnansweredError:
        # An overloaded unit postpones inspections, but not this request.
        server = await client.ask(unit.address, GetServer(client.new_request()), SERVER_TIMEOUT_S)
        return None if server is None else unit.unit
    return reply.unit if isinstance(reply, Inspected) else unit.unit


async def _status_again(client: AdminClient, health: Health, budget_s: float) -> StatusIs:
    """Ask the best-informed replica again. Return its earlier status if it does not reply."""
    for replica in health.replicas:
        if replica.id == health.best.replica:
            reply = await client.ask(replica.address, GetStatus(client.new_request()), budget_s)
            if isinstance(reply, StatusIs):
                return reply
    return health.best


def _route(client: AdminClient, listed: Address) -> str:
    """Describe a server's address, with the one to which the caller sends if that differs."""
    at = client.driver.resolve(listed)
    return str(listed) if at == listed else f"{listed} ({at or 'unresolved'} here)"
