"""The interface that the cluster client and the embedded log each implement for `Log`."""

from __future__ import annotations

import abc
import asyncio
import enum
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Mapping, Sequence
from typing import NamedTuple, Protocol

from corfu.client.appends.packing import AnyRecord, Submitted
from corfu.client.appends.record_buffer import AnyBuffer
from corfu.client.appends.unobserved import UnobservedFailures
from corfu.client.reads.cache import ValueCache
from corfu.formats.compression import EntryCodec
from corfu.formats.conditions import Condition, RowHashes
from corfu.formats.filters import Filter
from corfu.formats.labels import NewRecord
from corfu.formats.partial import IndexRange
from corfu.formats.value import Value
from corfu.messages import (
    ErasedKey,
    ErasureStatus,
    GuardedInfo,
    GuardedKind,
    HistoryBounds,
    LetterHold,
    MemberId,
    SlotMapping,
    StreamPolicy,
    not_guarded_refusal,
)
from corfu.refusals import NameTakenError
from corfu.scans.internal_rows import RunLookup
from corfu.stats import AppendStats
from corfu.types import Offset, Position, Range, State, StreamId

TailAtCall = Callable[[], Awaitable[Offset]]
"""Returns where the tail was at an earlier call. It waits while the cluster is unreachable."""


class Edges(NamedTuple):
    """The two ends of a log: its trim mark, and the first offset not yet granted."""

    trim_mark: Offset
    tail: Offset


class Suffix(NamedTuple):
    """The result of a backward search, which covers the offsets from `start` to the range's end.

    Below `unread_from`, nothing matches except `value`, which is the entry at `start`. The offsets
    from `unread_from` on need a scan, for example because one of them is a hole.
    """

    start: Offset
    unread_from: Offset
    value: Value | None = None


class KeySuffix(NamedTuple):
    """The result of a backward search for many keys, which covers `[start, unread_from)`.

    `lasts` has the last offset there that may have each key hash, if any. `values` has the readable
    entries at those offsets, ascending. The offsets from `unread_from` on need a scan.
    """

    start: Offset
    unread_from: Offset
    lasts: Mapping[int, Offset]
    values: Sequence[Value]


class RowMarks(NamedTuple):
    """A confirmed tail, and the write marks of a table and some rows. See `TableMarks`."""

    table: GuardedInfo | None
    tail: Offset
    of_table: Offset
    of_rows: Sequence[Offset]


class GroupCursors(NamedTuple):
    """A consumer group's streams, the cursor of each range of hash slots, and its members."""

    streams: tuple[str, ...]
    cursors: list[tuple[range, Position]]
    members: list[MemberId]
    mapping: SlotMapping = SlotMapping.STORED


class Deletions(NamedTuple):
    """What the policies of some streams have deleted."""

    starts: Mapping[StreamId, Offset]
    """A stream has no records below its start."""
    compacted_until: Offset = Offset(0)
    """Below this offset, each new manifest may delete further records."""
    manifest: int = 0


class ReplacedRecords(NamedTuple):
    """A scan's report that compaction or erasure may have removed wanted records below `until`."""

    until: Offset
    revision: int
    """A number that rises with each change of a stream's policy."""


class KeyRemovals(NamedTuple):
    """The compaction and the erasures of one stream."""

    is_compacted: bool
    finished: int
    """A number that changes whenever an erasure finishes."""
    pending: Mapping[ErasedKey, Offset]
    """The offset below which each unfinished erasure removes its key."""
    next_erasure: Offset
    """For any later erasure, `ReplacedRecords.until` is at least this offset."""


class QueueRules(NamedTuple):
    """The rules of a log's append queue, which a queue in front of it must follow too."""

    bytes_max: int
    """Unfinished bytes at which `drain` waits."""
    is_ordered: bool
    """Whether a failed append fails those behind it."""
    groups_streams: bool
    """Whether records of different streams may be reordered while there is a backlog."""


class TombstoneCheck(enum.Enum):
    """Which tombstones fail a scan if compaction removes them before the scan has read them."""

    NONE = enum.auto()
    SINCE_FIRST_PAGE = enum.auto()
    """For a reader that begins without any state."""
    ALL = enum.auto()


class FollowerHandle:
    """A gateway's follow of one stream, which shares a scan only while that stream is idle.

    Attributes:
        stream: The stream. The other streams of the follow's filter are read only by its own scan.
        has_own_scan: Whether the latest list of values from the units came from its own scan.
    """

    def __init__(self, stream: StreamId) -> None:
        self.stream = stream
        self.has_own_scan = False


class ScanRules(NamedTuple):
    """How a scan treats the records that the policies of streams have deleted from the archive."""

    accepts_starts: bool = False
    """Whether it skips what was deleted before its first record, instead of raising an error."""
    group: str = ""
    """The consumer group that reads. It skips what was deleted before it was created or reset."""
    extends_end: bool = False
    """Whether the end stands for the tail, and so moves up if compaction passes it."""
    tombstones: TombstoneCheck = TombstoneCheck.NONE
    harmless_drop: int = 0
    """`TombstoneCheck.ALL` ignores what the manifests up to this number have dropped."""
    waits_for_files: bool = True
    """Whether it waits until its timeout for an archive file of which no archiver has a copy."""
    deliver: Callable[[Value], bool] | None = None
    """A follow may offer its next entry to this function while its caller waits.

    If that returns True, the follow yields the entry's offset later, and without records.
    """
    may_share: bool = False
    """Whether a follow may share a scan with others, and then rarely reports its progress."""
    handle: FollowerHandle | None = None
    """Identifies a follow to the cluster client's `FollowerPool`."""
    joins_keys: bool = False
    """Whether a read by key may omit the parts of a large append that have only other keys."""
    omits_other_streams: bool = False
    """Whether units should remove the records of other streams, even if all slots are wanted."""
    hides_internal: bool = True
    """Whether a joined scan of the whole log omits internal records, and large appends' parts."""
    on_replaced: Callable[[ReplacedRecords], None] | None = None
    """Called for each page of archived records."""
    archive_choice: bytes = b""
    """Replaces `Filter.choice` for archivers, whose cost for each byte sent exceeds the units'."""
    idle_wait_s: float = 0.0
    """A longer `follow_wait_s` while a filtered follow is idle, which then notices faults later."""

    def continued(self) -> ScanRules:
        """Return the rules for a new scan that continues after this one has delivered entries."""
        checks = self.tombstones is not TombstoneCheck.NONE
        tombstones = TombstoneCheck.ALL if checks else TombstoneCheck.NONE
        return self._replace(accepts_starts=False, tombstones=tombstones)


STRICT = ScanRules()
KEPT = ScanRules(accepts_starts=True)
"""Scans whatever the policies have kept."""


class KnownEdges(Protocol):
    """The trim mark and tail as known locally. The true values may be higher."""

    @property
    def trim_mark(self) -> Offset:
        """All offsets below this one are trimmed."""

    @property
    def tail(self) -> Offset:
        """All offsets below this one are granted."""


class Backend(abc.ABC):
    """Storage behind a `Log`: appends entries and reads values by offset.

    `Log` calls it only from its own event loop, while the log is open, and with validated
    arguments. A call that waits raises an error from `corfu.errors` at its deadline, or when the
    log is closed.
    """

    known: KnownEdges
    codec: EntryCodec
    cache: ValueCache
    """Final values that were recently read or appended."""
    queue_rules: QueueRules
    failures: UnobservedFailures
    known_ids: Mapping[str, StreamId]
    """The ids of the streams and tables that are known so far, which entries use."""
    guarded: Mapping[str, GuardedInfo]
    """The guarded streams that are known so far."""
    on_dropped: list[Callable[[GuardedInfo], None]]
    """Callbacks for each table that has been removed from `guarded`."""
    on_removed: list[Callable[[StreamId], None]]
    """Callbacks for each known stream that has lost its name (rule `removal-waits`)."""
    has_write_marks = False
    """Whether `write_marks` can validate cached rows."""
    row_cache_bytes: int | None = None
    """See `ClientSettings`."""
    is_read_only = False
    """Whether the log was opened with a reader's key."""

    @property
    @abc.abstractmethod
    def appends(self) -> AppendStats:
        """Statistics of the appends since the log was opened."""

    @abc.abstractmethod
    async def stream_ids(
        self, names: Sequence[str], deadline: float, *, create: bool
    ) -> tuple[StreamId, ...]:
        """Return the ids of streams. Create missing ones, or raise UnknownStreamError."""

    @abc.abstractmethod
    async def list_streams(self, deadline: float) -> dict[StreamId, str]:
        """Return the names of all streams by id, except the gateways' internal ones."""

    @abc.abstractmethod
    async def append(self, records: tuple[AnyRecord, ...], deadline: float) -> tuple[Position, ...]:
        """Append records atomically, as one entry or a large append."""

    @abc.abstractmethod
    async def create_guarded(self, name: str, kind: GuardedKind, deadline: float) -> GuardedInfo:
        """Return a guarded stream, which is created with this kind if it does not exist."""

    @abc.abstractmethod
    async def drop_table(self, table: GuardedInfo, marker: Offset | None, deadline: float) -> None:
        """Remove a table from the log and from `guarded`, unless its drop marker was trimmed.

        Without the offset of a marker, only raise the error that would prevent this.
        """

    @abc.abstractmethod
    async def hold_jobs(self, group: str, start: Position, deadline: float) -> None:
        """Lower the cursors of a queue's group, so that retention keeps jobs from `start` on."""

    @abc.abstractmethod
    async def hold_letters(self, group: str, hold: LetterHold, deadline: float) -> None:
        """Have a queue's cursors also hold back some dead letters. Warn if that is impossible."""

    @abc.abstractmethod
    async def remove_group(self, name: str, deadline: float) -> None:
        """Remove a consumer group and its done table. Raises UsageError if it has members."""

    @abc.abstractmethod
    async def history_bounds(self, stream: StreamId, deadline: float) -> HistoryBounds:
        """Return where a stream's history begins."""

    @abc.abstractmethod
    async def keep_history(self, name: str, deadline: float) -> None:
        """Exempt a stream without a policy from trims and the log's retention. See `KeepHistory`.

        Raises:
            UsageError: The retention is set, and cannot skip the stream.
        """

    def is_expired(self, _name: str, /) -> bool:
        """Return True if a stream in `guarded` must be looked up again before it is used."""
        return False

    @abc.abstractmethod
    def is_appendable(self, name: str) -> bool:
        """Return True if a plain stream's id is known, and may be used in appends."""

    @abc.abstractmethod
    async def wait_for_queue(self, records: Sequence[NewRecord], deadline: float) -> None:
        """Wait until `append_if` would put `records` after the appends that are unfinished now.

        Call it once for all attempts, before taking a lock: a lock pauses plain appends, so its
        holder would wait until they invalidate its reads. Raises NotAppendedError at the deadline.
        """

    @abc.abstractmethod
    async def append_if(
        self,
        records: tuple[AnyRecord, ...],
        condition: Condition,
        deadline: float,
        slots: Sequence[int | None] | None = None,
    ) -> tuple[Position, ...]:
        """Like `append`, or raise ChangedError. All streams must be appendable or `guarded`.

        `slots` has a hash slot for each record, or None where the usual one applies.
        """

    @abc.abstractmethod
    def submit(self, record: AnyRecord, deadline: float) -> Submitted:
        """Queue a record that fits in one entry. See `Log.submit`."""

    @abc.abstractmethod
    def new_buffer(self, first: AnyRecord) -> AnyBuffer:
        """Begin to collect records for `begin_buffer`. Any thread may call this method."""

    @abc.abstractmethod
    def begin_buffer(self, buffer: AnyBuffer, deadline: float) -> asyncio.Future[Position]:
        """Queue a buffer's records like `append`. Return a future of the first one's position."""

    @abc.abstractmethod
    def remove_records(self, future: asyncio.Future[Position], indexes: Sequence[int]) -> bool:
        """Remove records from a call of `begin_buffer`, by sorted indexes. One must remain.

        Returns False, and removes none, if the call is already in an entry.
        """

    def withdraw(self, future: asyncio.Future[Position]) -> None:
        """Cancel a call that has begun. It is not appended, unless it is already in an entry."""
        future.cancel()

    @abc.abstractmethod
    async def drain(self) -> None:
        """Wait until the queued and in-flight bytes are below their limit."""

    @abc.abstractmethod
    def scan(
        self,
        start: Offset,
        end: Offset | None,
        timeout_s: float,
        only: Filter | None = None,
        rules: ScanRules = STRICT,
    ) -> AsyncGenerator[list[Value], None]:
        """Yield the values of `[start, end)`, a range below the tail, in order.

        Without an end, it follows the log forever. It may then yield an empty list, which lets
        `Log` check that it is still open.

        With `only`, it may omit junk, entries that the filter rejects, and all trimmed offsets but
        the first. The last value of each list marks how far the scan has advanced. If necessary,
        that is a value without records. Offsets in the archive may be omitted even without `only`.
        A range of trimmed, lost or skipped offsets may be one value and a `GapEnd`.
        """

    @abc.abstractmethod
    async def read(self, offset: Offset, deadline: float) -> Value:
        """Return the value at an offset. Raises UnwrittenError at or above the tail."""

    @abc.abstractmethod
    async def read_last(
        self, only: Filter, start: Offset, end: Offset, deadline: float
    ) -> Suffix | None:
        """Search granted offsets above `archived_until` backwards; None if that needs a scan."""

    @abc.abstractmethod
    async def read_last_of_keys(
        self, only: Filter, start: Offset, end: Offset, deadline: float
    ) -> KeySuffix | None:
        """Like `read_last`, for each key of a filter with one stream and `FILTER_KEYS_MAX` keys."""

    @abc.abstractmethod
    async def find_last(
        self, only: Filter, start: Offset, end: Offset, deadline: float
    ) -> Offset | None:
        """Return the highest offset of an archived range that may match, or else `start`.

        This is only a hint, which the caller verifies with a scan. None means that there is none.
        """

    @abc.abstractmethod
    async def seek_archived(self, end: Offset, time_us: int, deadline: float) -> Offset:
        """Return the first archived offset that is not older than `time_us`, or else `end`."""

    @abc.abstractmethod
    async def group_cursors(self, name: str, deadline: float) -> GroupCursors | None:
        """Return the committed state of a consumer group, or None if it does not exist."""

    @abc.abstractmethod
    async def trim(self, end: Offset, deadline: float, *, force: bool = False) -> Offset:
        """Delete the records below `end`, which is at most the tail. See `Log.trim`."""

    @abc.abstractmethod
    async def hidden_streams(self, deadline: float) -> set[StreamId]:
        """Return the streams that were deleted, and have had no record since."""

    @abc.abstractmethod
    async def deletions(self, streams: Sequence[StreamId], deadline: float) -> Deletions:
        """Return what the policies of some streams have deleted."""

    @abc.abstractmethod
    async def key_removals(self, stream: StreamId, deadline: float) -> KeyRemovals:
        """Return the present state of a stream for which a scan has called `on_replaced`."""

    async def check_policy(self, policy: StreamPolicy, deadline: float) -> None:  # noqa: B027
        """Raise the refusals of `set_policy` that do not depend on the stream."""

    @abc.abstractmethod
    async def set_policy(self, stream: str, policy: StreamPolicy, deadline: float) -> None:
        """Give an existing stream its own policy. See `Stream.retain`."""

    @abc.abstractmethod
    async def delete_below(
        self, stream: str, start: Offset, deadline: float, *, hides: bool, force: bool = False
    ) -> Offset:
        """Delete a stream's records below `start`, which is at most the tail. Return its start."""

    @abc.abstractmethod
    async def erasures(self, deadline: float) -> ErasureStatus:
        """Return the erasures that the writer of a dead letter must check."""

    @abc.abstractmethod
    async def erase_key(
        self, stream: str, key: bytes, until: Offset, deadline: float, *, purges: bool
    ) -> None:
        """Remove a key's records below `until` from a stream or table. See `Stream.erase_key`."""

    @abc.abstractmethod
    async def purge(self, stream: str | None, deadline: float) -> None:
        """Apply all policies, and remove deleted records from all files. See `Log.purge`."""

    @abc.abstractmethod
    async def close(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` for appends, then fail all waiting calls and free resources.

        The timeout may be infinite. Cancelling ends only the wait.
        """

    # The defaults below are correct for a log with a single writer. A shared log overrides them to
    # ask the cluster.

    async def edges(self, deadline: float, *, linearizable: bool = True) -> Edges:
        """Return the trim mark and tail. Unless `linearizable`, the tail may be stale."""
        return Edges(self.known.trim_mark, self.known.tail)

    def tail_at_call(self, *, in_loop: bool) -> TailAtCall:
        """Return a function that finds the present tail later. Any thread may call this method.

        No append that begins after this call gets an offset below the result. With `in_loop`, the
        caller runs in the log's event loop, and the search may begin at once.
        """
        tail = self.known.tail

        async def known_tail() -> Offset:
            return tail

        return known_tail

    async def create_stream(self, name: str, deadline: float) -> None:
        """Create a plain stream, or list a deleted one again. See `Stream.create`."""
        await self.stream_ids((name,), deadline, create=True)

    async def check_names(self, names: Sequence[str], deadline: float) -> None:
        """Forget the cached streams that have lost these names, or raise UnavailableError."""
        return

    async def look_up(self, name: str, deadline: float) -> None:
        """Update `known_ids` and `guarded` for a name, which need not exist."""
        return

    async def find_guarded(self, name: str, deadline: float) -> GuardedInfo | None:
        """Return a guarded stream, or None if there is none. Raise UsageError for a plain one."""
        if name not in self.guarded and name in self.known_ids:
            raise NameTakenError(not_guarded_refusal(name))
        return self.guarded.get(name)

    @abc.abstractmethod
    async def is_name_free(self, name: str, deadline: float) -> bool:
        """Return True if a name has no stream, or a deleted one. Update `guarded` if it has one."""

    @abc.abstractmethod
    async def release_name(self, name: str, deadline: float) -> None:
        """Take the name from a stream that is deleted and unused, so that a table can have it."""

    async def refresh_guarded(self, names: Sequence[str], deadline: float) -> None:
        """Update `guarded` for these names, whose tables other clients may have dropped."""
        return

    async def write_marks(self, name: str, keys: Collection[bytes], deadline: float) -> RowMarks:
        """Return the marks of a table and its keys, and update `guarded` for its name.

        The tail is always a correct mark, but it validates no cached row.
        """
        tail = (await self.edges(deadline)).tail
        await self.refresh_guarded((name,), deadline)
        return RowMarks(self.guarded.get(name), tail, tail, (tail,) * len(keys))

    def expect_conditions(self, name: str, stream: StreamId) -> None:
        """Record that conditions will read a stream. This must precede their `append_if`."""
        return

    def lock_rows(
        self, rows: RowHashes, lease_s: float, released: asyncio.Future[None]
    ) -> asyncio.Future[Offset | None] | None:
        """Lock rows against other clients until `released` is done; return None if there are none.

        The future gets the tail once the lock is held, or None if the lock is unavailable.
        """
        return None

    def has_shape(self, names: Sequence[str]) -> bool:
        """Return True if a gateway is known to have partitioned one of these streams."""
        return False

    def new_backoff(self) -> Callable[[], float]:
        """Return a function that gives the pause before each retry after a conflict."""
        return lambda: 0.0

    @abc.abstractmethod
    def without_internal(
        self, lists: AsyncGenerator[list[Value], None], run: RunLookup
    ) -> AsyncGenerator[list[Value], None]:
        """Hide internal records and the parts of large appends. See `PartlyInternalValue`."""

    async def read_ranges(
        self, ranges: Sequence[IndexRange], flags: int, deadline: float
    ) -> dict[Offset, Value]:
        """Return DATA values with at least these records of streams; see `RecordChoice`.

        Any offset may be omitted, and the caller must then read it in another way.
        """
        return {}

    async def read_stored(self, offset: Offset, deadline: float) -> Value:
        """Like `read`, but an offset that only the archive has is TRIMMED."""
        return await self.read(offset, deadline)

    async def read_written(
        self, offsets: Sequence[Offset], record_bytes: int, deadline: float
    ) -> dict[Offset, Value]:
        """Return DATA values of the units, whose records have about `record_bytes` each.

        Any offset may be omitted, and the caller must then use `read_stored`.
        """
        return {}

    async def read_archived(self, offset: Offset, deadline: float) -> Value | None:
        """Return the archive's value of an offset that the units lack; None if it has none."""
        return None

    @property
    def archived_until(self) -> Offset:
        """The offsets below this one are known to be trimmed or in the archive."""
        return self.known.trim_mark

    @property
    def closed_until(self) -> Offset:
        """A read below this offset is known not to wait for a writer."""
        return self.known.tail

    def unskipped(self, start: Offset, end: Offset) -> list[Range]:
        """Return the parts of `[start, end)` that no restore or promotion has skipped."""
        return [Range(start, end)]

    async def fill(self, offset: Offset, deadline: float) -> State:
        """Fill an offset below the tail if it is unwritten, and return its final state."""
        return (await self.read(offset, deadline)).state
