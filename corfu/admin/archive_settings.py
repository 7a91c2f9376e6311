"""The steps that turn the archive on, or change its settings."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import NamedTuple

from msgspec.structs import replace

from corfu.admin.archive_room import room_warnings
from corfu.admin.errors import AdminError
from corfu.admin.move import report_move, set_move
from corfu.admin.placement import require_room
from corfu.archiver_connection import NO_ARCHIVER
from corfu.client.log_client import LogClient
from corfu.errors import UsageError
from corfu.messages import DEFAULT_ARCHIVE, ArchiveConfig, ArchiverInfo
from corfu.text.display import counted

_HEARTBEAT_WAIT_S = 2.5
"""A new leader has heard from every archiver after this time."""

_CHECK_STORE_S_MIN = 30.0
"""Time for an archiver to check a store. It retries failed requests before it reports an error."""

COPIES_DEFAULT_MAX = 3
"""In a new cluster, further archivers add capacity. Longer chains still raise the copies."""


class HotLimits(NamedTuple):
    """How long, and up to which size, the units keep archived entries. A size of 0 is no limit."""

    time_s: int
    size_bytes: int


HOT_DEFAULT = HotLimits(DEFAULT_ARCHIVE.hot_s, DEFAULT_ARCHIVE.hot_bytes)


@dataclass(frozen=True, slots=True)
class ArchiveChange:
    """Requested settings. None keeps the current value, or selects the default.

    With `resumes`, retention and compaction continue if they were paused. With `when_needed`, an
    idle archive stays idle.
    """

    hot: HotLimits | None = None
    store: str | None = None
    copies: int | None = None
    resumes: bool = False
    when_needed: bool = False


class ArchivePlan(NamedTuple):
    """A change of the archive.

    Attributes:
        old: The settings before it; None while the archive is off.
        new: The settings after it. An active archive keeps its store until a move has finished.
        archivers: The live archivers.
        old_move: The store to which an active archive is moving or has moved, or "".
        new_move: The same, after the change.
        room_warnings: The space that the archivers lack for the log, if the archive is off.
    """

    old: ArchiveConfig | None
    new: ArchiveConfig
    archivers: tuple[ArchiverInfo, ...]
    old_move: str = ""
    new_move: str = ""
    room_warnings: tuple[str, ...] = ()


async def plan_change(log: LogClient, change: ArchiveChange, timeout_s: float) -> ArchivePlan:
    """Return the settings after `change`. Check that the archivers can use a new store.

    Raises:
        AdminError: The archivers cannot carry out the change.
        UsageError: The archive's state does not allow it.
    """
    report = await log.archive.report(log.endpoint.now() + timeout_s)
    if report.status is not None:
        old = report.status.config
        plan = ArchivePlan(old, _changed(old, change), report.archivers)
        if plan.new.copies > old.copies:
            members = await log.archive.report_members(log.endpoint.now() + timeout_s)
            if (placement := members.members.placement) is not None:
                require_room(members, replace(placement, copies=plan.new.copies))
        if change.store is None:
            return plan
        return await _with_move(log, plan, change.store, timeout_s)
    idle = await log.archive.idle_status(log.endpoint.now() + timeout_s)
    chosen = DEFAULT_ARCHIVE if idle is None else idle.config
    store = chosen.store if change.store is None else change.store
    if change.when_needed:
        if idle is None:
            raise UsageError("the archive of this cluster is off, not idle: omit --when-needed")
        if store:
            await _check_store(log, report.archivers, store, timeout_s, "stays off")
        new = _changed(replace(chosen, store=store), change).as_idle()
        return ArchivePlan(chosen, new, report.archivers)
    archivers = await _await_archivers(log, change.copies or 1, timeout_s, "stays off")
    if len(archivers) < (change.copies or 1):
        raise AdminError(
            f"the archive stays off: {change.copies} copies need as many archivers, but the "
            f"cluster has {counted(len(archivers), 'archiver')}; start more, or lower --copies"
        )
    await _check_store(log, archivers, store, timeout_s, "stays off")
    hot = change.hot or HotLimits(chosen.hot_s, chosen.hot_bytes)
    copies_max = len(archivers) if idle is None or store else max(COPIES_DEFAULT_MAX, chosen.copies)
    copies = change.copies or min(len(archivers), copies_max)
    config = ArchiveConfig(1, store, *hot, copies)
    warnings = () if store else await room_warnings(log, archivers, copies)
    return ArchivePlan(None, config, archivers, room_warnings=warnings)


async def _with_move(
    log: LogClient, plan: ArchivePlan, store: str, timeout_s: float
) -> ArchivePlan:
    """Return the plan with the move that puts an active archive into `store`."""
    config = plan.new
    if config.store not in ("", store):
        raise UsageError(
            f"the archive is in {config.store}, and its store cannot be changed: omit --store"
        )
    moves = (await report_move(log, log.endpoint.now() + timeout_s)).members.move
    old_move = moves[0].store if moves else ""
    if config.store:
        return plan._replace(old_move=old_move, new_move=old_move)
    if store not in ("", old_move):
        outcome = "stays in the archivers' folders"
        archivers = await _await_archivers(log, config.copies, timeout_s, outcome)
        await _check_store(log, archivers, store, timeout_s, outcome)
    return plan._replace(old_move=old_move, new_move=store)


async def _await_archivers(
    log: LogClient, count: int, timeout_s: float, outcome: str
) -> tuple[ArchiverInfo, ...]:
    """Return the live archivers, once there are `count` or a new leader has heard from all."""
    wait_until = log.endpoint.now() + _HEARTBEAT_WAIT_S
    while len(log.archive.archivers) < count and log.endpoint.now() < wait_until:
        await log.endpoint.sleep(0.1)
        await log.archive.report(log.endpoint.now() + timeout_s)
    if not log.archive.archivers:
        raise AdminError(f"the archive {outcome}, because {NO_ARCHIVER}")
    return log.archive.archivers


def _changed(old: ArchiveConfig, change: ArchiveChange) -> ArchiveConfig:
    hot = change.hot or HotLimits(old.hot_s, old.hot_bytes)
    new = replace(
        old,
        hot_s=hot.time_s,
        hot_bytes=hot.size_bytes,
        copies=change.copies or old.copies,
        is_paused=old.is_paused and not change.resumes,
    )
    return old if new == old else replace(new, revision=old.revision + 1)


async def _check_store(
    log: LogClient, archivers: tuple[ArchiverInfo, ...], url: str, timeout_s: float, outcome: str
) -> None:
    budget_s = max(timeout_s, _CHECK_STORE_S_MIN)
    checks = (log.archive.check_store(each.address, url, budget_s) for each in archivers)
    for archiver, problem in zip(archivers, await asyncio.gather(*checks), strict=True):
        if problem is not None:
            raise AdminError(
                f"the archive {outcome}, because the archiver at {archiver.address} cannot use "
                f"{url or 'its folder'}: {problem}"
            )


async def apply_plan(log: LogClient, plan: ArchivePlan, timeout_s: float) -> None:
    """Store the new settings and the move, unless they are the current ones."""
    if plan.new != plan.old:
        await log.archive.configure(plan.new, log.endpoint.now() + timeout_s)
    if plan.new_move != plan.old_move:
        await set_move(log, plan.new_move, log.endpoint.now() + timeout_s)
