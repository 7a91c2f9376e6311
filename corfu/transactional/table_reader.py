"""`TableReader`: reads the records of tables under the rules for compaction, tombstones and loss.

The library, the gateways and the console each keep their own kind of rows on top of it.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Collection, Iterable
from contextlib import aclosing
from typing import NamedTuple

from corfu.api.backend import Backend, ScanRules, TombstoneCheck
from corfu.api.context import LogContext
from corfu.errors import LostError, MissedTombstoneError, TrimmedError, UsageError
from corfu.messages import GuardedInfo, GuardedKind, is_droppable
from corfu.places import EARLIEST, OnLost
from corfu.refusals import NameTakenError
from corfu.scans.scanner import Scanner
from corfu.stream_records import StreamRecord
from corfu.types import Offset

Rows = dict[bytes, bytes]
Apply = Callable[[list[StreamRecord]], None]

GAP_ERRORS = (MissedTombstoneError, TrimmedError, LostError)
"""After one of these, rows cannot be brought up to date, and must be loaded again."""

SKIP_LOST_REMEDY = 'accept their loss with on_lost="skip" (in a command: --skip-lost)'


class TableSource(NamedTuple):
    """A table's stream, and whether to load it despite trimmed or lost offsets."""

    stream: GuardedInfo
    on_lost: OnLost


class TableReader:
    """A cursor over the records of some tables.

    Its reads raise TrimmedError or LostError if a table may lack rows (rule `whole-or-error`), and
    MissedTombstoneError if a deleted row may have been kept (rule `dropped-tombstone-is-loud`).

    Attributes:
        offset: The records below this offset have been delivered.
        is_snapshot: Whether the last read has avoided the archive. Otherwise compaction may have
            removed a row's version in favour of one beyond `offset`, so the rows may be a state
            that never existed (rule `history-is-no-snapshot`).
    """

    def __init__(
        self,
        scanner: Scanner,
        tables: Iterable[GuardedInfo],
        start: Offset,
        tombstones: TombstoneCheck,
        on_lost: OnLost = "raise",
        *,
        waits_for_files: bool = True,
        may_share: bool = False,
        keys: Collection[bytes] | None = None,
        timeout_s: float | None = None,
        idle_wait_s: float = 0.0,
    ) -> None:
        """Create a cursor at `start`. This sends no request.

        Args:
            scanner: The log's scanner.
            tables: The tables' streams.
            start: The first offset to read.
            tombstones: SINCE_FIRST_PAGE if the caller has no rows yet, ALL if it has, and NONE if
                rows are never deleted.
            on_lost: With "skip", trimmed and lost offsets are no errors.
            waits_for_files: See `ScanRules`.
            may_share: See `ScanRules`.
            keys: The keys of the wanted records, or None for all.
            timeout_s: How long a read may make no progress; by default, the log's timeout.
            idle_wait_s: See `ScanRules`.
        """
        self.offset = start
        self.is_snapshot = True
        self._scanner = scanner
        self._log = scanner.log
        self._names = {table.id: table.name for table in tables}
        self._rules = ScanRules(
            accepts_starts=True,
            tombstones=tombstones,
            waits_for_files=waits_for_files,
            may_share=may_share,
            idle_wait_s=idle_wait_s,
            # A transaction's entry also has its appends, which may be much larger than its rows.
            omits_other_streams=True,
        )
        self._on_lost: OnLost = on_lost
        self._keys = keys
        self._timeout_s = timeout_s

    async def batches(self, end: Offset | None) -> AsyncGenerator[list[StreamRecord], None]:
        """Yield the records up to a granted offset, or forever. A list may be empty."""
        backend, skips = self._log.backend, self._on_lost == "skip"
        begin = max(self.offset, backend.known.trim_mark) if skips else self.offset
        self.is_snapshot = begin >= backend.archived_until
        start = EARLIEST if skips else begin
        batches = self._scanner.select_streams(
            self._names, begin, end, start, on_lost=self._on_lost, rules=self._rules,
            keys=self._keys, timeout_s=self._timeout_s,
        )  # fmt: skip
        async with aclosing(batches):
            async for batch in batches:
                self.is_snapshot &= max(begin, self.offset) >= backend.archived_until
                self.offset = max(self.offset, batch.reached.offset)
                yield batch.records
        if end is not None:
            self.offset = max(self.offset, end)
        self._rules = self._rules.continued()._replace(accepts_starts=True)

    async def read(self, end: Offset, apply: Apply) -> None:
        """Call `apply` for each list of records up to a granted offset."""
        async with aclosing(self.batches(end)) as batches:
            async for records in batches:
                apply(records)

    async def read_snapshot(self, end: Offset, apply: Apply) -> None:
        """Like `read`, but continue beyond `end` until `is_snapshot`."""
        await self.read(end, apply)
        while not self.is_snapshot:
            await self.read(await snapshot_end(self._log), apply)


def checked_kind(stream: GuardedInfo, kind: GuardedKind) -> GuardedInfo:
    """Return `stream`, or raise UsageError if it is of another kind."""
    if stream.kind is kind:
        return stream
    if stream.kind is GuardedKind.TABLE:
        raise UsageError(f"{stream.name!r} is a table: write to it with log.table(name)")
    raise NameTakenError(f"{stream.name!r} is a stream, and not a table: use log.stream(name)")


async def find_table(backend: Backend, name: str, deadline: float) -> GuardedInfo | None:
    """Return a table, or None if its name is free. Raises UsageError if a stream has the name."""
    try:
        found = await backend.find_guarded(name, deadline)
        return found and checked_kind(found, GuardedKind.TABLE)
    except NameTakenError:
        if await backend.is_name_free(name, deadline):
            return None
        if not is_droppable(found := backend.guarded.get(name)):
            raise
        return found


async def snapshot_end(log: LogContext) -> Offset:
    """Return the offset up to which to continue after a read of the archive.

    Compaction had not passed a tail that is confirmed after that read.
    """
    return (await log.backend.edges(log.deadline(None))).tail


def explain_loss(error: TrimmedError | LostError, table: str, remedy: str) -> None:
    """Add the table's name to an error. `remedy` completes "restore a backup, or ..."."""
    error.args = (
        f"{error}. The table {table} may have had rows there: restore a backup, or {remedy}",
    )


def apply_record(rows: Rows, record: StreamRecord) -> None:
    """Apply one record of a table to its rows."""
    key = record.key or b""
    if record.data is None:
        rows.pop(key, None)
    else:
        rows[key] = record.data


def apply_records(rows: Rows, records: Iterable[StreamRecord]) -> None:
    """Apply records of a table to its rows, in order."""
    for record in records:
        apply_record(rows, record)
