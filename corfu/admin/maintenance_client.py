"""Starting and ending the maintenance of units. It uses only ports, so the simulator runs it."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from corfu.client.cluster import Cluster
from corfu.cluster.maintenance import detached_units
from corfu.errors import CorfuError, Outcome, UnavailableError
from corfu.health.summary import all_chains, is_up
from corfu.health.units import rebuild_problems
from corfu.messages import (
    GetMaintenance,
    MaintenanceAction,
    MaintenanceIs,
    Message,
    Rejected,
    SetMaintenance,
)
from corfu.types import RequestId, UnitId

from .admin_client import sample_server, statuses

_NO_EPOCH = "a new epoch is being made"

_POLL_S = 0.1


class MaintenanceRefusedError(CorfuError):
    """The leader refused a request about maintenance, and changed nothing."""


async def get_maintenance(cluster: Cluster, timeout_s: float) -> MaintenanceIs:
    """Return the units in maintenance.

    Raises:
        UnavailableError: No leader replied in time.
    """
    return await _ask(cluster, GetMaintenance, cluster.endpoint.now() + timeout_s)


async def start_maintenance(
    cluster: Cluster,
    units: Sequence[UnitId],
    duration_s: float,
    timeout_s: float,
    *,
    dry_run: bool = False,
) -> MaintenanceIs:
    """Put units into maintenance, or set its expiry again. Return once they may be stopped.

    Raises:
        MaintenanceRefusedError: The cluster cannot do without the units.
        UnavailableError: The hand-over did not finish in time. It may still do so.
    """
    deadline = cluster.endpoint.now() + timeout_s

    def start(request: RequestId) -> Message:
        duration_ms = math.ceil(1000 * duration_s)
        return SetMaintenance(request, MaintenanceAction.START, tuple(units), duration_ms, dry_run)

    reply = await _ask(cluster, start, deadline, changes=not dry_run)
    while not dry_run:
        own = [each for each in reply.units if each.unit in units and each.requested]
        # A new leader may not have received the windows.
        is_known = len(own) == len({*units})
        if is_known and all(each.may_stop for each in own):
            break
        await cluster.endpoint.sleep(_POLL_S)
        if cluster.endpoint.now() + _POLL_S >= deadline:
            why = next((each.refusal for each in own if each.refusal), "see corfu status")
            raise UnavailableError(f"the hand-over has not finished: {why}", "unknown")
        reply = await _ask(cluster, GetMaintenance if is_known else start, deadline, changes=True)
    return reply


async def end_maintenance(
    cluster: Cluster,
    units: Sequence[UnitId],
    timeout_s: float,
    *,
    force: bool = False,
    on_progress: Callable[[str], None] = lambda _: None,
) -> MaintenanceIs:
    """Wait until units respond, end their maintenance, and wait until no rebuild is left.

    With `force`, units that do not respond are replaced instead of waited for.

    Raises:
        MaintenanceRefusedError: A unit is unknown.
        UnavailableError: The time ran out. The message says what is missing.
    """
    endpoint = cluster.endpoint
    deadline = endpoint.now() + timeout_s
    action = MaintenanceAction.EXPIRE if force else MaintenanceAction.END

    def end(request: RequestId, *, dry_run: bool = False) -> Message:
        return SetMaintenance(request, action, tuple(units), 0, dry_run)

    reply = await _ask(cluster, lambda request: end(request, dry_run=True), deadline)
    changed = False
    while True:
        own = [each for each in reply.units if each.unit in units]
        if silent := [each.unit for each in own if not (each.responds or force)]:
            missing: str | None = f"unit {silent[0]} does not answer: start it"
        elif own:
            missing = f"unit {own[0].unit} is still out of its chains"
        else:
            missing = await _unfinished(cluster, () if force else units)
        if missing is None:
            return await get_maintenance(cluster, timeout_s)
        on_progress(missing)
        await endpoint.sleep(_POLL_S)
        if endpoint.now() + _POLL_S >= deadline:
            raise UnavailableError(missing, "unknown" if changed else "not_applied")
        is_due = not silent and any(each.left_ms and (each.requested or force) for each in own)
        changed |= is_due
        reply = await _ask(cluster, end if is_due else GetMaintenance, deadline, changes=changed)


async def _unfinished(cluster: Cluster, needed: Sequence[UnitId]) -> str | None:
    """Describe what is left to do after a maintenance; None if nothing is."""
    endpoint, leader, budget_s = cluster.endpoint, cluster.leader, cluster.settings.replica_budget_s
    if leader is None or not (answers := await statuses(endpoint, (leader,), budget_s)):
        return _NO_EPOCH
    (status,), sample = answers, await sample_server(endpoint, "leader", leader, budget_s)
    if sample.counts is None or not status.granting or status.pending_epoch is not None:
        return _NO_EPOCH
    up = {each.unit for each in status.units if is_up(each)}
    spares = up - {unit.id for unit in status.layout.units} - {*status.drained}
    places = status.wanted_chains * status.wanted_replicas - len(detached_units(status.layout))
    has_room = sum(map(len, all_chains(status))) < places
    found = [
        *(f"unit {id_} does not answer: start it" for id_ in needed if id_ not in up),
        *(f"unit {id_} is about to join a chain" for id_ in needed if has_room and id_ in spares),
        *map(str, rebuild_problems(status, sample.findings.released)),
    ]
    return next(iter(found), None)


async def _ask(
    cluster: Cluster,
    message: Callable[[RequestId], Message],
    deadline: float,
    *,
    changes: bool = False,
) -> MaintenanceIs:
    """Send a request to the leader. `changes` is whether a timeout leaves the outcome unknown."""
    request = message(cluster.endpoint.new_request())
    outcome: Outcome = "unknown" if changes else "not_applied"
    try:
        reply = await cluster.ask_until_ready(request, deadline, "maintenance")
    except UnavailableError as error:
        raise UnavailableError(str(error), outcome) from error
    if isinstance(reply, MaintenanceIs):
        return reply
    if isinstance(reply, Rejected):
        raise MaintenanceRefusedError(f"refused: {reply.detail}")
    raise UnavailableError(f"maintenance: the leader answered {type(reply).__name__}", outcome)
