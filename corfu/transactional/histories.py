"""`HistoryReader`: reads the records of a key or a stream for a transaction, and notices gaps.

An ordinary scan skips what policies have removed. A transaction would then decide on an incomplete
history, so it gets an error instead (rule `history-whole-or-error`). To prevent that, a read of a
whole history exempts its stream from the log's retention (rule `history-outlasts-retention`).
"""

from __future__ import annotations

import math
from contextlib import aclosing
from functools import partial
from typing import NamedTuple

from corfu.api.backend import KeyRemovals, ReplacedRecords, ScanRules
from corfu.api.shared_calls import SharedCalls
from corfu.errors import LostError, TrimmedError, UnavailableError, UsageError
from corfu.messages import ErasedKey, HistoryBounds
from corfu.places import EARLIEST, Edge, OnLost, Place, offset_of
from corfu.runtime.loggers import warn_always
from corfu.scans.scanner import Scanner
from corfu.stream_records import StreamRecord
from corfu.types import Offset, StreamId

BOUNDS_VALID_S = 60.0
"""A client notices a gap that a mirror has skipped after at most this long."""

_MIRROR_GAP = "its mirror could not copy deleted records that belong"
_TRIM = "retention or a trim has passed the offsets"
_COMPACTION = "compaction has passed the offsets"


class OpenedStream(NamedTuple):
    """An existing stream that is not a table. It has never had a record below `start`."""

    name: str
    id: StreamId
    start: Offset
    is_plain: bool


class HistoryQuery(NamedTuple):
    """The validated arguments of `Transaction.scan`."""

    stream: str
    key: bytes | None
    start: Place | Edge
    on_lost: OnLost

    @property
    def first_offset(self) -> Offset:
        """The lowest offset that is wanted."""
        return Offset(0) if isinstance(self.start, Edge) else offset_of(self.start)


class HistoryReader:
    """Reads histories for all transactions of one log. It caches no records.

    Attributes:
        uncontended_commits: The number of consecutive attempts that have read only streams, and
            committed writes.
        attempted_at: When the last attempt that has read a stream ended.
    """

    def __init__(self, scanner: Scanner) -> None:
        self._scanner = scanner
        self._log = scanner.log
        self._backend = scanner.log.backend
        self._bounds: dict[StreamId, tuple[HistoryBounds, float]] = {}
        """The bounds of each stream, and when they were requested."""
        self._removals: dict[StreamId, KeyRemovals] = {}
        self._harmless: dict[StreamId, ReplacedRecords] = {}
        """A stream's last report, if only finished erasures have caused it."""
        self._kept_at: dict[StreamId, float] = {}
        """When the leader was last asked to keep each stream."""
        self._keeping = SharedCalls(self._log.now)
        self.uncontended_commits = 0
        self.attempted_at = 0.0
        self._backend.on_removed.append(self._forget)

    def _forget(self, stream: StreamId) -> None:
        self._bounds.pop(stream, None)
        self._removals.pop(stream, None)
        self._harmless.pop(stream, None)
        self._kept_at.pop(stream, None)

    def on_attempt(self, *, is_uncontended: bool) -> None:
        """Record whether an attempt has committed writes after reading only streams."""
        self.uncontended_commits = self.uncontended_commits + 1 if is_uncontended else 0
        self.attempted_at = self._log.now()

    async def bounds(
        self, stream: StreamId, deadline: float, *, refresh: bool = False
    ) -> HistoryBounds:
        """Return a stream's bounds. Without `refresh`, they may precede a deletion."""
        known, now = self._bounds.get(stream), self._log.now()
        if refresh or known is None or now - known[1] >= BOUNDS_VALID_S:
            bounds = await self._backend.history_bounds(stream, deadline)
            if known is not None and bounds.deleted > known[0].deleted:
                # The deletion has ended the stream's exemption from the retention.
                self._kept_at.pop(stream, None)
            known = self._bounds[stream] = bounds, now
        return known[0]

    async def keep(self, stream: OpenedStream, deadline: float) -> None:
        """Exempt a stream from the log's retention. Its deletion ends that, so ask regularly."""
        if self._log.now() - self._kept_at.get(stream.id, -math.inf) >= BOUNDS_VALID_S:
            request = partial(self._request_keeping, stream)
            self._kept_at[stream.id] = await self._keeping.call(stream.id, request, deadline)

    async def _request_keeping(self, stream: OpenedStream, deadline: float) -> float:
        """Return the time of the request."""
        now = self._log.now()
        try:
            await self._backend.keep_history(stream.name, deadline)
        except UsageError as error:
            self._log.check()
            text = "transactions on stream %s will fail once the log's retention reaches it: %s"
            warn_always(text, stream.name, error)
        return now

    async def read(
        self, stream: OpenedStream, query: HistoryQuery, snapshot: Offset, deadline: float
    ) -> list[StreamRecord] | None:
        """Return the records below `snapshot`, or None if only a later snapshot can be read.

        Raises:
            TrimmedError: Retention, a trim or compaction may have removed a wanted record.
            LostError: A lost offset may have had one.
        """
        backend, accepts_gaps = self._backend, query.start is EARLIEST
        while self._log.now() < deadline:
            before, harmless = self._removals.get(stream.id), self._harmless.get(stream.id)
            bounds = await self._checked_bounds(stream, query, deadline)
            if snapshot < bounds.deleted:
                return None
            first = max(stream.start, bounds.first_needed(query.first_offset))
            try:
                records, replaced = await self._scan(stream, query, first, snapshot, deadline)
            except (LostError, TrimmedError) as error:
                if await self.bounds(stream.id, deadline, refresh=True) != bounds:
                    continue
                if isinstance(error, LostError):
                    raise
                if accepts_gaps:
                    return None
                raise _incomplete(query, error.trim_mark, _TRIM) from None
            # Rule `history-is-no-snapshot`.
            if snapshot < (backend.archived_until if accepts_gaps else replaced.until):
                return None
            if replaced.until <= first or replaced == harmless:
                return records
            after = self._removals[stream.id] = await backend.key_removals(stream.id, deadline)
            if after.is_compacted and not accepts_gaps:
                raise _incomplete(query, replaced.until, _COMPACTION)
            if not (after.is_compacted or after.pending) and replaced.until < after.next_erasure:
                self._harmless[stream.id] = replaced
            # Rule `erasure-is-atomic`: each erasure that overlapped the scan is still pending.
            if before is not None and before.finished == after.finished:
                return _without_erased(records, stream.id, after)
        raise UnavailableError(f"stream {stream.name} was not read in time: try again")

    async def _checked_bounds(
        self, stream: OpenedStream, query: HistoryQuery, deadline: float
    ) -> HistoryBounds:
        """Return a stream's bounds. Raises TrimmedError if the wanted records have a gap."""
        if query.start is not EARLIEST and not query.first_offset:
            await self.keep(stream, deadline)
        bounds = await self.bounds(stream.id, deadline)
        if query.start is not EARLIEST and bounds.has_gap(query.first_offset):
            # A deletion may have begun a new history.
            bounds = await self.bounds(stream.id, deadline, refresh=True)
            if bounds.has_gap(query.first_offset):
                raise _incomplete(query, bounds.incomplete_until, _MIRROR_GAP)
        return bounds

    async def _scan(
        self,
        stream: OpenedStream,
        query: HistoryQuery,
        first: Offset,
        snapshot: Offset,
        deadline: float,
    ) -> tuple[list[StreamRecord], ReplacedRecords]:
        """Return the records, and the latest report that `ScanRules.on_replaced` has got."""
        replaced = {ReplacedRecords(Offset(0), 0)}
        rules = ScanRules(accepts_starts=query.start is EARLIEST, on_replaced=replaced.add)
        batches = self._scanner.select_streams(
            {stream.id: stream.name},
            first,
            snapshot,
            query.start,
            keys=None if query.key is None else (query.key,),
            on_lost=query.on_lost,
            timeout_s=max(deadline - self._log.now(), 0.001),
            rules=rules,
        )
        async with aclosing(batches):
            records = [record async for batch in batches for record in batch.records]
        return records, max(replaced)


def _without_erased(
    records: list[StreamRecord], stream: StreamId, removals: KeyRemovals
) -> list[StreamRecord]:
    """Omit the records that pending erasures have not reached yet."""
    if not (pending := removals.pending):
        return records
    return [
        each
        for each in records
        if each.key is None
        or each.position.offset >= pending.get(ErasedKey.of(stream, each.key), 0)
    ]


def _incomplete(query: HistoryQuery, complete_from: Offset, cause: str) -> TrimmedError:
    error = TrimmedError(query.first_offset, complete_from, query.stream)
    text = (
        f"the history in stream {query.stream} may be incomplete, because {cause} below "
        f"{complete_from}: call tx.scan with start={complete_from} if no earlier "
        "record matters, or with start=corfu.EARLIEST to accept whatever is kept"
    )
    if cause == _TRIM and not query.first_offset:
        text += (
            ". Otherwise restore a backup. To stop further deletions, call "
            f"log.stream({query.stream!r}).retain(forever=True), or run `corfu retention off` if "
            "the cluster has no archive"
        )
    error.args = (text,)
    return error
