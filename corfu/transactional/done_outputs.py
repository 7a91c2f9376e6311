"""The row of a done table that lists the tables which the group's handlers have written.

A table that is dropped loses the results of the processed records, while the group keeps its
progress. Without this row, the group would continue with an empty table.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache

from msgspec import msgpack

from corfu.errors import UsageError
from corfu.transactional.table_reader import TableSource
from corfu.transactional.tables import Table
from corfu.transactional.transactions import Transaction
from corfu.types import Offset, StreamId

OUTPUTS_KEY = b"O"

_OUTPUTS_MAX = 256
"""The row keeps only the tables that were added last, since a handler may keep using new names."""

_Identity = tuple[StreamId, Offset]


async def check_outputs(tx: Transaction, done: Table, group: str) -> None:
    """Add the tables that a transaction writes to the row. Call this before the commit.

    Raises:
        UsageError: The group has written an earlier table of the same name, which was dropped.
    """
    if not (tables := [each for each in tx._written_tables.values() if each.name != done.name]):
        return
    value = await tx.get(done, OUTPUTS_KEY)
    known, added = _decode(value) if value else {}, {}
    for table in tables:
        name = table.name
        if known.get(name) == _identity(await tx._read(table._open(tx._deadline()))):
            continue
        # The cached table and the cached row may both be outdated.
        added[name] = _identity(await tx._read(table._open_current(tx._deadline())))
        if known.get(name, added[name]) != added[name] and table._on_lost != "skip":
            await tx._confirm()
            raise UsageError(
                f"the table {name} was dropped, so it lacks the results of the records that group "
                f"{group} has processed: process them again after drop_group({group!r}), or "
                f'continue without them with table({name!r}, on_lost="skip")'
            )
    if added:
        kept = [*{**known, **added}.items()][-_OUTPUTS_MAX:]
        tx.put(done, OUTPUTS_KEY, msgpack.encode(dict(kept)))


def _identity(table: TableSource) -> _Identity:
    # A later table of the same name has another id in a cluster, and otherwise another start.
    return table.stream.id, table.stream.start


@lru_cache(maxsize=16)
def _decode(value: bytes) -> Mapping[str, _Identity]:
    """Return the tables by name. Every transaction of a member reads the same value."""
    return msgpack.decode(value, type=dict[str, _Identity])
