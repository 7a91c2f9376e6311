"""Lists and finds tables, for `corfu table` and the console."""

from __future__ import annotations

from corfu.admin.errors import AdminError
from corfu.client.directory.client import nearest
from corfu.client.log_client import LogClient
from corfu.messages import GuardedInfo, GuardedKind, name_problem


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
