"""Lists, finds and drops tables, for `corfu table` and the console."""

from __future__ import annotations

from corfu.admin.errors import AdminError
from corfu.admin.group_client import expected
from corfu.admin.waiting import DeletionWait, Waiter
from corfu.client.directory.client import nearest
from corfu.client.log_client import LogClient
from corfu.errors import UnavailableError
from corfu.messages import (
    GroupDone,
    GroupRefusal,
    GroupRefused,
    GuardedInfo,
    GuardedKind,
    ReleaseTable,
    name_problem,
)
from corfu.refusals import PlanOutdatedError
from corfu.transactional.tables import check_not_mirrored, drop_table

_LEASES_S = 15.0
"""The leases of refused members are running out for this long, which counts as progress."""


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


async def apply_drop(log: LogClient, table: GuardedInfo, waiter: Waiter, *, force: bool) -> None:
    """Drop a table that `find_table` has returned. `force` first stops the groups that read it."""
    if await find_table(log, table.name) != table:
        raise PlanOutdatedError(
            f"the table {table.name} was dropped and created again meanwhile, so the new table was "
            "not dropped: run the command again"
        )
    if force:
        await check_not_mirrored(log.internals, table.name, "table", waiter.request_deadline())
        await _release(log, table, waiter)
    await drop_table(log.internals, table, waiter.request_deadline())


async def _release(log: LogClient, table: GuardedInfo, waiter: Waiter) -> None:
    cluster = log.archive.cluster
    await cluster.check_leader_version()
    if cluster.has_previous_leader:
        raise UnavailableError("a forced drop needs a leader of release 0.7: upgrade it")
    wait, leases_until = DeletionWait(cluster, waiter), log.endpoint.now() + _LEASES_S
    while True:
        message = ReleaseTable(log.endpoint.new_request(), table.id)
        reply = await log.directory.ask(message, waiter.request_deadline(), "stop the readers")
        if not (isinstance(reply, GroupRefused) and reply.reason is GroupRefusal.HAS_MEMBERS):
            expected(reply, GroupDone)
            waiter.on_progress()
            return
        if log.endpoint.now() < leases_until:
            waiter.on_progress()
        await wait.pause("waiting for the table's readers to stop", reply.detail)
