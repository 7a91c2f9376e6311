"""Lists, finds and drops tables, for `corfu table` and the console."""

from __future__ import annotations

from typing import NamedTuple

from corfu.admin.errors import AdminError
from corfu.admin.group_client import GroupClient, expected
from corfu.admin.waiting import DeletionWait, Waiter, unfinished
from corfu.client.directory.client import nearest
from corfu.client.log_client import LogClient
from corfu.errors import HasReadersError, UnavailableError
from corfu.messages import (
    GroupDone,
    GroupRefusal,
    GroupRefused,
    GroupSummary,
    GuardedInfo,
    GuardedKind,
    ReleaseTable,
    name_problem,
)
from corfu.refusals import PlanOutdatedError, reader_refusal
from corfu.transactional.tables import check_not_mirrored, drop_table

_REFUSALS_S = 2.0
"""The leader refuses the members' next heartbeats within this time, which counts as progress."""


class TableDrop(NamedTuple):
    """A planned drop of a table, and the groups that it stops."""

    table: GuardedInfo
    readers: tuple[GroupSummary, ...]


async def table_names(log: LogClient) -> list[str]:
    """Return the sorted names of the users' tables."""
    streams = await log.guarded.list_all(log.internals.deadline(None))
    return sorted(s.name for s in streams if s.kind is GuardedKind.TABLE and ":" not in s.name)


async def find_table(log: LogClient, name: str) -> GuardedInfo:
    """Return a user's table. Raises AdminError, with a similar name, if there is none."""
    if name_problem(name) is None:
        await log.guarded.refresh([name], log.internals.deadline(None))
    known = log.directory.guarded.get(name)
    is_cached = known is not None and known.kind is GuardedKind.TABLE and ":" not in name
    if not is_cached and name not in (names := await table_names(log)):
        hint = f"; did you mean {similar!r}?" if (similar := nearest(name, names)) else ""
        raise AdminError(f"there is no table {name!r}{hint}")
    return log.directory.guarded[name]


async def plan_drop(log: LogClient, name: str, *, force: bool) -> TableDrop:
    """Plan a table's drop. Raises UsageError if a mirror writes it, or a group needs `force`."""
    table = await find_table(log, name)
    await check_not_mirrored(log.internals, name, "table", log.internals.deadline(None))
    readers = tuple(each for each in await GroupClient(log).all() if name in each.streams)
    if readers and not force:
        raise HasReadersError(f"{reader_refusal(readers[0].name, 'table')}, or pass --force")
    return TableDrop(table, readers)


async def apply_drop(log: LogClient, plan: TableDrop, waiter: Waiter) -> None:
    """Carry out a plan. It first stops the groups that read the table, if the plan has any."""
    table = plan.table
    if await find_table(log, table.name) != table:
        raise PlanOutdatedError(
            f"the table {table.name} was dropped and created again meanwhile, so the new table was "
            "not dropped: run the command again"
        )
    if not plan.readers:
        await drop_table(log.internals, table, waiter.request_deadline())
        return
    await log.archive.cluster.check_leader_version()
    if log.archive.cluster.has_previous_leader:
        raise UnavailableError("a forced drop needs a leader of release 0.7: upgrade it")
    with unfinished("the table's readers may have been stopped or deleted, so repeat the drop"):
        await _release(log, plan, waiter)
        await drop_table(log.internals, table, waiter.request_deadline())


async def _release(log: LogClient, plan: TableDrop, waiter: Waiter) -> None:
    kept = tuple(each.group for each in plan.readers if len(each.streams) > 1)
    deleted = tuple(each.group for each in plan.readers if len(each.streams) == 1)
    wait = DeletionWait(log.archive.cluster, waiter)
    refused_at = log.endpoint.now() + _REFUSALS_S
    while True:
        message = ReleaseTable(log.endpoint.new_request(), plan.table.id, kept, deleted)
        reply = await log.directory.ask(message, waiter.request_deadline(), "stop the readers")
        if isinstance(reply, GroupRefused) and reply.reason is GroupRefusal.OTHER_STREAMS:
            raise PlanOutdatedError(
                f"{reply.detail}, so the table was not dropped: run the command again"
            )
        if not (isinstance(reply, GroupRefused) and reply.reason is GroupRefusal.HAS_MEMBERS):
            expected(reply, GroupDone)
            waiter.on_progress()
            return
        if log.endpoint.now() < refused_at:
            waiter.on_progress()
        await wait.pause("waiting for the table's readers to stop", reply.detail)
