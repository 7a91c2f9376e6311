"""Check of the network path from the caller's machine to the servers, which clients there need."""

from __future__ import annotations

import asyncio
from statistics import median

from corfu.cluster.address_map import ADDRESS_MAP_VARIABLE
from corfu.health.archive import PATH_REMEDY
from corfu.health.problems import Problem, ProblemCode
from corfu.health.status import ClusterStatus, Probes
from corfu.health.summary import is_up
from corfu.messages import GetServer, GetStatus, Inspected, StatusIs, UnitStatus
from corfu.ports import DeniedError, UnansweredError
from corfu.types import Address, UnitId

from .admin_client import SERVER_TIMEOUT_S, AdminClient

_LATENCY_TIMEOUT_S = 1.0
_LATENCY_PROBES, _PROBE_INTERVAL_S = 5, 0.03


async def probe_paths(client: AdminClient, status: ClusterStatus, budget_s: float) -> Probes:
    """Find the servers that only the caller does not reach, and the units' response times."""
    units = [unit for unit in status.best.units if is_up(unit)]
    problems, times = await asyncio.gather(
        _path_problems(client, status, units, budget_s),
        asyncio.gather(*(_response_time(client, unit.address) for unit in units)),
    )
    answer_s = {unit.address: s for unit, s in zip(units, times, strict=True) if s is not None}
    return Probes(client.driver.now(), tuple(problems), answer_s)


async def _response_time(client: AdminClient, server: Address) -> float | None:
    """Return the median of several probes, in seconds; None if one has no reply."""
    took = []
    for _ in range(_LATENCY_PROBES):
        began = client.driver.now()
        if await client.ask(server, GetServer(client.new_request()), _LATENCY_TIMEOUT_S) is None:
            return None
        took.append(client.driver.now() - began)
        await client.driver.sleep(_PROBE_INTERVAL_S)
    return median(took)


async def _path_problems(
    client: AdminClient, status: ClusterStatus, units: list[UnitStatus], budget_s: float
) -> list[Problem]:
    began, found = client.driver.now(), []
    repliers = await asyncio.gather(*(_replier(client, unit, budget_s) for unit in units))
    silent = {each.address for each in status.replicas if each.answer is None} - {*client.denials}
    # A server that has just stopped is not a network problem, so ask who has been heard since.
    fresh = status.best
    if silent or None in repliers:
        fresh = await client.fetch(status.best_address, StatusIs, GetStatus) or fresh
    since_ms = 1000 * (client.driver.now() - began)
    heard = {u.unit for u in fresh.units if u.heard_ms is not None and u.heard_ms < since_ms}
    for unit, replier in zip(units, repliers, strict=True):
        is_open = any(unit.unit in chain for chain in fresh.layout.open_segment.chains)
        code = ProblemCode.UNIT_UNREACHABLE if is_open else ProblemCode.SERVER_UNREACHABLE
        if replier == unit.unit:
            continue
        if replier is not None:
            text = f"is not reached from this machine, because unit {replier} answers there"
            remedy = f"correct {ADDRESS_MAP_VARIABLE} or the published ports"
        elif unit.unit in heard:
            text, remedy = "answers the replicas, but not this machine", PATH_REMEDY
        elif status.leader is None:
            code = ProblemCode.SERVER_UNREACHABLE
            text, remedy = "is unreachable from this machine", f"if it runs, {PATH_REMEDY}"
        else:
            code, text, remedy = (
                ProblemCode.UNIT_DOWN,
                "has just stopped answering",
                "check that it is running",
            )
        text = f"storage unit {unit.unit} at {_route(client, unit.address)} {text}"
        found.append(Problem(code, f"unit {unit.unit}", text, remedy))
    for each in fresh.replicas:
        # These replicas have already been silent for `budget_s`.
        if each.address in silent and each.heard_ms is not None and each.heard_ms < 500 * budget_s:
            name = f"replica {each.replica}"
            text = (
                f"{name} at {_route(client, each.address)} answers the replicas, but not "
                "this machine"
            )
            found.append(Problem(ProblemCode.SERVER_UNREACHABLE, name, text, PATH_REMEDY))
    return found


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


def _route(client: AdminClient, listed: Address) -> str:
    """Describe a server's address, with the one to which the caller sends if that differs."""
    at = client.driver.resolve(listed)
    return str(listed) if at == listed else f"{listed} ({at or 'unresolved'} here)"
