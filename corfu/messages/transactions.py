"""Messages about guarded streams, conditional appends and row locks."""

from __future__ import annotations

import enum

from msgspec import Struct

from corfu.keys import Role
from corfu.messages.directory import name_problem
from corfu.messages.kinds import numbered
from corfu.messages.sequencer import GetToken, SequencerMessage, TailIs
from corfu.types import Epoch, Offset, StreamId

LOCK_POLL_S = 0.2
"""The leader answers a request that waits for a row lock after at most this long."""

LOCK_LEASE_S_MAX = 1.0

TABLE_WAS_DROPPED = "a table was dropped: connect again to use its name"
"""The reason with which the leader refuses a token to a request that uses a dropped table."""

GUARDED_MAX = 20_000
"""The maximum number of guarded streams and tables, including the internal ones."""

CONDITION_HASHES_MAX = 4096

IS_GUARDED = "is guarded"
"""Part of the reason with which the leader refuses a guarded stream's name in other requests."""

DONE_PREFIX = "done:"
"""With a group's id, the name of the table that records what the group has processed."""

MIRROR_PREFIX = "mirror:"
"""The prefix of the tables and streams in which mirrors store their progress."""

MIRROR_REGISTRY = "mirror:.targets"
"""The table that maps each stream that a mirror writes to that mirror's name."""

PROMOTED_COPIES_PREFIX = "mirror:.prefix."
"""With a promoted mirror's prefix, the name of an empty stream (rule `erasure-covers-letters`)."""

COPIED_LETTERS_PREFIX = "mirror:.letters."
"""The prefix of the empty streams whose names say where a mirror has copied dead letters."""

QUEUE_PREFIX = "queue:"
"""With a work queue's name, the name of its table. A trim or a retention cannot make that wrong."""

QUEUE_GROUP_SUFFIX = ".queue"
"""With a work queue's name, the name of its group, whose slots are hashes of positions."""

KINESIS_PREFIX, PULSAR_PREFIX = "kinesis:", "pulsar:"
"""The prefixes of the tables in which those gateways store their state."""

_INTERNAL_PREFIXES = (DONE_PREFIX, MIRROR_PREFIX, QUEUE_PREFIX, KINESIS_PREFIX, PULSAR_PREFIX)


class GuardedKind(enum.IntEnum):
    """What a guarded stream is used as. The numbers are stored."""

    STREAM = 1
    TABLE = 2


class GuardedInfo(Struct, frozen=True):
    """A guarded stream. It has no record below the offset `start`."""

    name: str
    id: StreamId
    kind: GuardedKind
    start: Offset


def is_droppable(stream: GuardedInfo | None) -> bool:
    """Return True if a stream is the table of a program or of a work queue."""
    if stream is None or stream.kind is not GuardedKind.TABLE:
        return False
    return ":" not in stream.name.removeprefix(QUEUE_PREFIX)


def is_removable(stream: GuardedInfo | None) -> bool:
    """Return True for a program's guarded stream, which may lose its name after a deletion."""
    return stream is not None and stream.kind is GuardedKind.STREAM and ":" not in stream.name


def guarded_name_problem(name: str) -> str | None:
    """Return why `name` is not valid for a guarded stream, which may be internal; else None."""
    return name_problem(name.replace(":", ".", 1) if name.startswith(_INTERNAL_PREFIXES) else name)


def guarded_refusal(name: str) -> str:
    """Return the reason for refusing a plain append to a guarded stream."""
    return (
        f"the stream {name!r} {IS_GUARDED}: write to it with log.table(name) or corfu table put "
        "if it is a table, and otherwise upgrade this client"
    )


def not_guarded_refusal(name: str) -> str:
    """Return the reason for refusing a table or a guarded stream the name of a plain stream."""
    return f"{name!r} is a plain stream, and not a table: use log.stream(name), or another name"


@numbered(171, Role.WRITER)
class GetTokenIf(GetToken, frozen=True):
    """Client to leader: request one token, unless what was read has changed since `snapshot`.

    `hashes` has big-endian u64 hashes: first `reads` of what was read, then those of what the entry
    writes. The reply is a `Grant` or a `MayHaveChanged`.
    """

    snapshot: Offset
    reads: int
    hashes: bytes


@numbered(172, reply=True)
class MayHaveChanged(SequencerMessage, frozen=True):
    """Leader to client: no token, because the offsets below `until` may have a conflict."""

    epoch: Epoch
    until: Offset


@numbered(173, Role.WRITER)
class CreateGuarded(SequencerMessage, frozen=True):
    """Client to leader: create a guarded stream, unless it exists. The reply is a `GuardedAre`."""

    name: str
    kind: GuardedKind


@numbered(174, Role.READER)
class FindGuarded(SequencerMessage, frozen=True):
    """Client to leader: return those of `names` that are guarded streams.

    Without names, return a page of all guarded streams whose ids are above `after`.
    """

    names: tuple[str, ...]
    after: StreamId = StreamId(0)


@numbered(175, reply=True)
class GuardedAre(SequencerMessage, frozen=True):
    """Leader to client: guarded streams.

    In a listing, `more` says that another page follows. For other replies, see `guarded_found`.
    """

    streams: tuple[GuardedInfo, ...]
    more: bool = False


@numbered(310, Role.WRITER)
class AllowMixedWriters(SequencerMessage, frozen=True):
    """Client to leader: confirm that this and all later leaders check conditions on plain tokens.

    That concerns one guarded stream. The reply is a `GuardedAre`, with that stream if it exists.
    Also carries `EnableConditions`.
    """

    name: str


INTERNAL_IDS_PER_MESSAGE = 8192


class HistoryBounds(Struct, frozen=True):
    """Where a stream's history begins. Each offset is 0 if unknown, and never decreases.

    Attributes:
        created: The stream has never had a record below this offset.
        deleted: The offset of its last deletion, at which a new history has begun.
        incomplete_until: A mirror could not copy records that belong below this offset.
        compacted_until: An earlier policy may have compacted the records below this offset.
    """

    created: Offset = Offset(0)
    deleted: Offset = Offset(0)
    incomplete_until: Offset = Offset(0)
    compacted_until: Offset = Offset(0)

    def merged(self, other: HistoryBounds) -> HistoryBounds:
        """Return the higher of each offset."""
        return HistoryBounds(
            max(self.created, other.created),
            max(self.deleted, other.deleted),
            max(self.incomplete_until, other.incomplete_until),
            max(self.compacted_until, other.compacted_until),
        )

    def first_needed(self, start: Offset) -> Offset:
        """Return the first offset that a reader from `start` needs.

        Only a reader of the whole history skips a deletion. Others have state from before it.
        """
        return max(self.created, start or self.deleted)

    def has_gap(self, start: Offset) -> bool:
        """Return True if a reader from `start` would miss records that a mirror has not copied."""
        return (start or self.deleted) < self.incomplete_until


@numbered(311, Role.READER)
class GetHistoryBounds(SequencerMessage, frozen=True):
    """Client to leader: return a stream's bounds. The reply is a `HistoryBoundsAre`."""

    stream: StreamId


@numbered(312, reply=True)
class HistoryBoundsAre(SequencerMessage, frozen=True):
    """Leader to client: a stream's bounds."""

    bounds: HistoryBounds


@numbered(313, Role.WRITER)
class ReportHistoryGap(SequencerMessage, frozen=True):
    """Mirror to leader: raise `HistoryBounds.incomplete_until`. The reply is a `HistoryBoundsAre`.

    Without `ClusterFeature.RELEASE_0_5`, nothing is stored.
    """

    stream: StreamId
    until: Offset


@numbered(420, Role.WRITER)
class KeepHistory(SequencerMessage, frozen=True):
    """Client to leader: exempt a stream from the log's retention, unless it has its own policy.

    The reply is a `HistoryKept`, or a refusal if the retention is set and cannot skip the stream.
    """

    name: str


@numbered(421, reply=True)
class HistoryKept(SequencerMessage, frozen=True):
    """Leader to client: the stream is exempt, or the leader leaves it as it is."""


@numbered(360, Role.READER)
class ListInternalStreams(SequencerMessage, frozen=True):
    """Client to replica: list the ids above `after` whose records scans of the whole log omit.

    Those are internal streams and tables, and dropped tables. Any replica that has allocated the id
    `needed` replies, and otherwise only the leader.
    """

    after: StreamId
    needed: StreamId


@numbered(361, reply=True)
class InternalStreamsAre(SequencerMessage, frozen=True):
    """Replica to client: all such ids up to `until`, and whether another page follows."""

    streams: tuple[StreamId, ...]
    until: StreamId
    more: bool


@numbered(123, Role.ADMIN)
class DropTable(SequencerMessage, frozen=True):
    """Client to leader: drop a table, if its name still has this id. The reply is a `GuardedAre`.

    `marker` is the offset of its drop marker. Without one, only check that it can be dropped.
    """

    name: str
    id: StreamId
    marker: Offset | None


@numbered(142, Role.WRITER)
class LockRows(SequencerMessage, frozen=True):
    """Client to leader: request or renew the client's lock number `lock`; with no lease, end it.

    See `GetTokenIf` for `reads` and `hashes`. The reply is a `RowsLocked`.
    """

    lock: int
    lease_ms: int
    reads: int
    hashes: bytes


class LockState(enum.IntEnum):
    """The state of a row lock. A client that is WAITING repeats its request to keep its place."""

    NONE = 0
    WAITING = 1
    HELD = 2


@numbered(143, reply=True)
class RowsLocked(SequencerMessage, frozen=True):
    """Leader to client: the state of a lock, and the unconfirmed tail."""

    state: LockState
    tail: Offset


MARK_TABLES_MAX, MARK_KEYS_MAX, MARK_KEY_BYTES_MAX = 64, 2048, 32 << 10
"""Limits of one `GetWriteMarks`."""


class TableKeys(Struct, frozen=True):
    """The name of a table, and the keys of some rows."""

    name: str
    keys: tuple[bytes, ...]


class TableMarks(Struct, frozen=True):
    """The guarded stream of a name, if any, its write mark, and that of each requested key.

    No token was granted for the table or the key from its mark up to the tail.
    """

    table: GuardedInfo | None
    of_table: Offset
    of_rows: tuple[Offset, ...]


@numbered(114, Role.READER)
class GetWriteMarks(SequencerMessage, frozen=True):
    """Client to leader: return a confirmed tail, and the write marks of some rows."""

    tables: tuple[TableKeys, ...]


@numbered(115, reply=True)
class WriteMarksAre(TailIs, frozen=True):
    """Leader to client: a `TailIs` with the marks of each requested table."""

    tables: tuple[TableMarks, ...]


def pulsar_state_table(stream: StreamId) -> str:
    """Return the name of the table with the state of a stream's Pulsar topic."""
    return f"{PULSAR_PREFIX}state.{stream}"
