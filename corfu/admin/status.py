"""Collects a cluster's status from its servers. It uses only the driver's network and clock."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from corfu.cluster.addresses import parse_address
from corfu.errors import UsageError
from corfu.health.archive_report import ArchiveReport
from corfu.health.checks import checked
from corfu.health.departures import Departure, departures, older_departures
from corfu.health.network import affected_units
from corfu.health.problems import Problem, ProblemCode
from corfu.health.services import FIRST_REPORT_S, awaited_kinds
from corfu.health.status import ClusterStatus, Contacts, Probes, ServerSample
from corfu.health.summary import is_up
from corfu.messages import (
    GATEWAYS_GROUP,
    HOLDS_COUNTER,
    SERVICES_COUNTER,
    SLOW_CLIENTS_COUNTER,
    ArchiveIs,
    CellsAre,
    GetArchive,
    GetCells,
    GetGroup,
    GetHolds,
    GetHoles,
    GetSlowClients,
    GetSpace,
    GetTail,
    GroupIs,
    HoldsAre,
    HolesAre,
    ServiceKind,
    ServiceStatus,
    SlowClientsAre,
    SpaceIs,
    TailIs,
)
from corfu.types import Address, Offset, Range, UnitId

from .admin_client import SERVER_TIMEOUT_S, AdminClient, awaits_probe
from .archive_status import probe_archivers, read_archive, read_loss
from .client_path import probe_paths
from .hole_search import HoleSearch, age_of
from .services import contact_services, list_services

HOLE_AGE_MS = 2000
"""Minimum age of a reported hole.

The leader closes fully replicated offsets once a second, so an older open offset is blocked.
"""

_HOLE_SEARCH_OFFSETS = 4096
"""Number of offsets searched for holes. The first blocked ones show what blocks the rest."""

_SERVICES_POLL_S = 0.5

_PROBES_FRESH_S = 10.0
"""How long a poller reuses `Probes`, unless the layout or the set of running servers changes."""


async def collect_status(
    client: AdminClient,
    cluster: str,
    budget_s: float,
    wall: Callable[[], float],
    before: ClusterStatus | None = None,
) -> ClusterStatus:
    """Query the servers, and run all checks. Results of `before` are reused while they are valid.

    `wall` returns the Unix time. Without `before`, the services get time to find a new leader.

    Raises:
        UnavailableError: No replica responds.
    """
    deadline = client.driver.now() + FIRST_REPORT_S
    status = await _collect(client, cluster, budget_s, wall, before)
    while before is None and awaited_kinds(status.services) and client.driver.now() < deadline:
        await client.driver.sleep(_SERVICES_POLL_S)
        status = await _collect(client, cluster, budget_s, wall, None)
    return status


async def _collect(
    client: AdminClient,
    cluster: str,
    budget_s: float,
    wall: Callable[[], float],
    before: ClusterStatus | None,
) -> ClusterStatus:
    # A problem that has outlasted the wait for the leader's probe is not waited for at each poll.
    is_confirmed = before is not None and awaits_probe(before)
    status = await (client.health if is_confirmed else client.confirmed_health)(cluster, budget_s)
    status = replace(status, probes=await _probes(client, status, budget_s, before))
    status = await _ask_servers(client, status)
    # These requests are concurrent, so a leader that has just failed costs only one timeout.
    status, (services, contacts), holes, left, archive = await asyncio.gather(
        _ask_leader(client, status),
        _services(client, status, before),
        _holes(client, status),
        _departed_units(client, status, before, budget_s, wall),
        _archive(client, status, before, budget_s),
    )
    if archive is not None and ServiceKind.ARCHIVER in awaited_kinds(services):
        # The new leader's list is incomplete, so an archiver that it lacks may be running.
        archive = replace(archive, archivers=None)
    status = replace(
        status, services=services, contacts=contacts, holes=holes, left=left, archive=archive
    )
    status = replace(status, other_servers=await _other_servers(client, status, before))
    problems = [*older_departures(_gone(status), left, status.best.goal_records)]
    if _lacks_a_reply(status):
        name = f"replica {status.best.replica}"
        text = f"the leader, {name}, has not answered all requests, so this report is incomplete"
        problems.append(Problem(ProblemCode.STATUS_INCOMPLETE, name, text, "run the command again"))
    status = replace(status, read_problems=(*status.read_problems, *problems))
    return checked(replace(status, at=client.driver.now(), unix_time=wall()))


def _lacks_a_reply(status: ClusterStatus) -> bool:
    """Return True if the leader has not sent its tail, or a report that its counters announce."""
    announced = (
        ("has_archive", status.archive),
        ("archive_idle", status.idle_archivers),
        ("has_gateways", status.cells),
        (HOLDS_COUNTER, status.holds),
        (SERVICES_COUNTER, status.services),
    )
    lacks_report = any(status.leader_with(name) and found is None for name, found in announced)
    return lacks_report or (status.has_lost_leader and bool(status.leader_counts))


def _running(status: ClusterStatus) -> list[Address]:
    """Return the replicas that responded, and the units that are up."""
    return status.live_replicas + [each.address for each in status.best.units if is_up(each)]


async def _probes(
    client: AdminClient, status: ClusterStatus, budget_s: float, before: ClusterStatus | None
) -> Probes:
    """Probe the running servers, unless the results of `before` are still valid."""
    if (
        before is not None
        and client.driver.now() < before.probes.at + _PROBES_FRESH_S
        and not awaited_kinds(before.services)
        and (before.best.layout, _running(before)) == (status.best.layout, _running(status))
    ):
        return before.probes
    return await probe_paths(client, status, budget_s)


async def _ask_servers(client: AdminClient, status: ClusterStatus) -> ClusterStatus:
    """Add the tail, and what each unit reports of itself."""
    units, running = status.best.units, _running(status)
    tail, samples, spaces = await asyncio.gather(
        client.fetch(status.leader_address, TailIs, GetTail, False),
        asyncio.gather(*(client.sample(f"unit {each.unit}", each.address) for each in units)),
        asyncio.gather(
            *(client.fetch(at, SpaceIs, GetSpace, budget_s=SERVER_TIMEOUT_S) for at in running)
        ),
    )
    return replace(
        status,
        tail=tail,
        servers=(*status.servers, *samples),
        refused={
            at: each.refused
            for at, each in zip(running, spaces, strict=True)
            if each and each.refused
        },
        own_addresses={each.address: client.own_address(each.address) for each in units},
    )


async def _ask_leader(client: AdminClient, status: ClusterStatus) -> ClusterStatus:
    """Add the leader's reports. Each is requested only if the leader's counters announce it."""
    at = status.leader_with
    group, cells, idle, holds, slow = await asyncio.gather(
        client.fetch(at("has_gateways"), GroupIs, GetGroup, GATEWAYS_GROUP),
        client.fetch(at("has_gateways"), CellsAre, GetCells),
        client.fetch(at("archive_idle"), ArchiveIs, GetArchive, False),
        client.fetch(at(HOLDS_COUNTER), HoldsAre, GetHolds),
        client.fetch(at(SLOW_CLIENTS_COUNTER), SlowClientsAre, GetSlowClients),
    )
    return replace(
        status,
        gateways=group.members if group else None,
        cells=cells.cells if cells else None,
        idle_archivers=idle.archivers if idle else None,
        holds=holds,
        slow_clients=slow.clients if slow else (),
    )


async def _services(
    client: AdminClient, status: ClusterStatus, before: ClusterStatus | None
) -> tuple[tuple[ServiceStatus, ...] | None, Contacts]:
    """List the services, and contact their addresses as often as the servers are probed."""
    leader = status.leader_with(SERVICES_COUNTER)
    services = None if leader is None else await list_services(client.driver, leader)
    if services is None or client.connect is None:
        return services, {}
    if before is not None and before.probes is status.probes:
        return services, before.contacts
    return services, await contact_services(services, client.connect)


async def _archive(
    client: AdminClient, status: ClusterStatus, before: ClusterStatus | None, budget_s: float
) -> ArchiveReport | None:
    """Return the archive's state. The archivers are probed as often as the other servers."""
    if (archive := await read_archive(client, status)) is None:
        return None
    earlier = None if before is None else before.archive
    if before is not None and earlier is not None and before.probes is status.probes:
        probes = earlier.probes
    else:
        probes = await probe_archivers(client, archive, budget_s)
    return await read_loss(client, replace(archive, probes=probes), earlier)


async def _other_servers(
    client: AdminClient, status: ClusterStatus, before: ClusterStatus | None
) -> tuple[ServerSample, ...]:
    """Sample the archivers and the units that left, as often as the other servers are probed."""
    if before is not None and before.probes is status.probes:
        return before.other_servers
    archivers = [each.address for each in status.archivers]
    archivers += [each.address for each in (status.archive.down if status.archive else ())]
    for each in status.services or ():
        if each.report.kind is ServiceKind.ARCHIVER:
            # The leader names an archiver by its address. Any other name is a client's.
            with suppress(UsageError):
                archivers.append(parse_address(each.report.name))
    names = {each.unit.address: f"unit {each.unit.id}" for each in status.left}
    names |= {at: f"archiver {at}" for at in archivers}
    asks = (client.sample(name, at) for at, name in names.items() if at not in status.counts)
    return tuple(await asyncio.gather(*asks))


async def _holes(client: AdminClient, status: ClusterStatus) -> dict[str, int]:
    """Return the holes that block `closed_until`, if it has stopped advancing."""
    best, tail = status.best, status.tail
    if tail is None or tail.closed_until >= tail.tail:
        return {}
    answer = await client.fetch(status.leader_address, HolesAre, GetHoles)
    # In another epoch, offsets may map to different units than in this layout.
    if answer is None or answer.epoch != best.layout.epoch:
        return {}
    if age_of(answer.samples, answer.closed_until).ms < HOLE_AGE_MS:
        return {}
    silent = [each.unit for each in best.units if not is_up(each)]
    search = HoleSearch(client, best.layout, answer.samples, HOLE_AGE_MS, silent)
    end = min(answer.tail, answer.closed_until + _HOLE_SEARCH_OFFSETS)
    runs = await search.run(Range(answer.closed_until, Offset(end)), lambda _seen: None)
    return {str(each): each.count for each in runs}


async def _departed_units(
    client: AdminClient,
    status: ClusterStatus,
    before: ClusterStatus | None,
    budget_s: float,
    wall: Callable[[], float],
) -> tuple[Departure, ...]:
    """Return the departures of the units that have failed."""
    if not (gone := _gone(status)):
        return ()
    if before is not None and (before.best.layout, _gone(before)) == (status.best.layout, gone):
        return before.left
    return departures(
        await client.past(status, budget_s), gone, await client.epoch_times(status, wall)
    )


def _gone(status: ClusterStatus) -> set[UnitId]:
    """Return the units that left the layout, unless drained, released or on a faulty network."""
    explained = *status.best.drained, *status.leader_findings.released, *affected_units(status)
    return set(status.best.gone).difference(explained)
