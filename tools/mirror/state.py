"""What a mirror stores in its target cluster. The values are MessagePack, with field names.

The table `mirror:NAME` has the mirror's state, and what it knows of the source's streams and
consumers. Each commit also appends a record to the stream `mirror:NAME.positions`, which lists
the source positions of its records.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TypeVar

from msgspec import Struct, msgpack

from corfu.client.log_client import LogClient
from corfu.errors import CorfuError, LostError, TrimmedError, UsageError
from corfu.log import Log
from corfu.messages import MIRROR_PREFIX, NAME_LENGTH_MAX, PolicyOwner, StreamPolicy, name_problem
from corfu.queues.rows import Row
from corfu.transactional.tables import Table
from corfu.transactional.transactions import Transaction
from corfu.types import Offset, Position, StreamId

STATE_KEY, GROUP_PREFIX = b"state", b"group:"
OPTIONS_KEY, DIFFERENCES_KEY, OFFSETS_KEY = b"options", b"differences", b"offsets"
ERASURE_CURSOR_KEY = b"erasures"
SECRET_KEY = b"hold"
"""The row with the random bytes that identify the mirror's hold in its source."""

# `row_key` completes these prefixes.
STREAM_PREFIX, CATALOG_PREFIX = b"stream:", b"catalog:"
CURSOR_PREFIX, PARKED_PREFIX, PASSED_PREFIX = b"cursor:", b"parked:", b"passed:"
LETTERS_PREFIX, REPLAYED_PREFIX = b"letters:", b"replayed:"
KAFKA_PREFIX, PULSAR_PREFIX = b"kafka:", b"pulsar:"
FENCE_PREFIX, PROMOTED_PREFIX = b"fence:", b"promoted:"
ERASING_PREFIX, ERASED_PREFIX, ORIGIN_PREFIX = b"erasing:", b"erased:", b"origin:"
MARKED_PREFIX = b"marked:"

_ROWS_MAX, _KEY_BYTES_MAX, _VALUE_BYTES_MAX = 800, 30_000, 500_000
"""Limits on the rows of one commit."""

_Key = TypeVar("_Key")

BEGINNING = Position(Offset(0), 0)

HEARTBEAT_S = 30.0
"""An idle mirror stores its cursor this often, so that its lag is known and trims can pass it."""


class MirrorStoppedError(CorfuError):
    """A mirror cannot continue without a decision of the operator."""


class GapError(MirrorStoppedError):
    """The source has, or had, records that the mirror cannot copy (rule `gaps-stop`)."""


class MirrorSpec(Struct, frozen=True):
    """What a mirror copies. It cannot be changed.

    The target's names begin with `prefix`. A failback first removes `source_prefix`.
    """

    streams: tuple[str, ...]
    groups: tuple[str, ...]
    prefix: str
    source_prefix: str = ""

    def target_name(self, name: str) -> str:
        """Return the target's name for a stream or a group of the source."""
        return self.prefix + name.removeprefix(self.source_prefix)

    def origin_name(self, name: str) -> str:
        """Like `target_name`, for any stream that a dead letter names, which may be too long."""
        return self.target_name(name)[:NAME_LENGTH_MAX]


class MirrorOptions(Struct, frozen=True):
    """The row with the choices that can be changed.

    Attributes:
        policies: Whether policies and topic configs are copied. None, for a mirror that was created
            without this row, copies only what keeps records longer.
        deletions: Whether the records that the source deletes are deleted in the target.
        kafka_groups: Whether the offsets of Kafka groups are copied.
        exact_from: Records below this source position were copied without Pulsar's metadata and,
            in a mirror with groups, without their Kafka partitions.
    """

    policies: bool | None = None
    deletions: bool = False
    kafka_groups: bool = True
    exact_from: Position = BEGINNING


class SharedHistory(Struct, frozen=True):
    """The records that both clusters already had from an earlier, promoted mirror.

    Attributes:
        mirror: The earlier mirror's name.
        is_failback: Whether it has copied into this mirror's source. Otherwise it has copied into
            the target, from a cluster of which the source is a restored backup.
        originals_until: Its copies are shared if their originals are below this position.
        until: No source record from this position on is shared.
        diverged_from: All target records below this position are shared.
        target_tail: The target's tail when this mirror was created.
        stale_groups: The ids of the target's groups at that time, which a promotion replaces.
        generation: The number of mirrors before this one.
        are_tables_equal: Whether the target's tables have since been made equal to the source's.
    """

    mirror: str
    is_failback: bool
    originals_until: Position
    until: Position
    diverged_from: Position
    target_tail: Offset
    stale_groups: tuple[int, ...]
    generation: int
    are_tables_equal: bool = False


class UncopiedRecords(Struct, frozen=True):
    """The records of a target stream that the source lacked when the mirror was created."""

    count: int
    first: Position
    last: Position


class MirroredStream(Struct, frozen=True):
    """The row of one stream.

    Attributes:
        id: Its id in the source.
        owner: The owner of its policy in the source; None if there is nothing to copy.
        policy: That policy.
        replaceable: A policy of the target that no admin has chosen for the copy.
        keeps_partitions_from: Copies from this source position on are in the Kafka partitions of
            their originals. None if the target has no such partitions.
        partitions: The number of its Kafka partitions in the source.
        uncopied: The target's own records, in a mirror with a `SharedHistory`.
    """

    id: StreamId = StreamId(0)
    owner: PolicyOwner | None = None
    policy: StreamPolicy = StreamPolicy()
    replaceable: StreamPolicy | None = None
    keeps_partitions_from: Position | None = None
    partitions: int = 0
    uncopied: UncopiedRecords | None = None


class MirrorState(Struct, frozen=True):
    """The row that every commit of a mirror reads and writes, so a second process is harmless.

    Attributes:
        source: The source's cluster id.
        spec: What is copied.
        since: The source's tail when the mirror was created.
        cursor: All source records below this position are copied.
        listed_until: The cursor after the last commit that has a `CommitPositions`.
        caught_up_at: The target's time at which the source had nothing beyond the cursor, or 0.
        is_in_history: Whether the cursor is in archived records, of which some may be compacted.
        promoted_at: The target's offset at the promotion, after which nothing is copied.
        first_manifest: The source's manifest when the mirror was created. Tombstones that were
            dropped until then are no gap, because their keys' records were never copied.
        revision: Counts the commits of other rows, so that a second process notices them.
        differences_from: The row `DIFFERENCES_KEY` was last written at or soon after this offset.
        history: What the clusters shared before this mirror, if anything.
        first_offset: The result of `skip_end` for the source, which the promotion sets.
        erasure_problem: Why the target does not take the source's erasures, or "".
        copied_at: The target's time of the last copy, or of the creation. A first copy follows the
            source's erasures for as long as this advances.
        gap: Why the mirror has stopped before records that it cannot copy, or "".
        last_lag_s: The time from `caught_up_at` to the promotion.
    """

    source: str
    spec: MirrorSpec
    since: Offset
    cursor: Position
    listed_until: Position = BEGINNING
    caught_up_at: float = 0.0
    is_in_history: bool = False
    promoted_at: Offset | None = None
    first_manifest: int = 0
    revision: int = 0
    differences_from: Offset | None = None
    history: SharedHistory | None = None
    first_offset: Offset | None = None
    erasure_problem: str = ""
    copied_at: float = 0.0
    gap: str = ""
    last_lag_s: float | None = None


class MirroredGroup(Struct, frozen=True):
    """A source group's cursors, from before an offset that the mirror has passed.

    Attributes:
        id: Its id in the source.
        streams: The source streams that it reads.
        cursors: The first slot, end slot and cursor of each range.
        has_same_slots: Whether its records have the same slots in the target.
        is_translated: Whether a promotion has created it in the target.
        is_changing: Whether its cursors are inexact, because its streams have just changed.
        omitted: Its streams that are not mirrored, and the mirrored ones that it has removed.
    """

    id: int
    streams: tuple[str, ...]
    cursors: tuple[tuple[int, int, Position], ...]
    has_same_slots: bool
    is_translated: bool = False
    is_changing: bool = False
    omitted: tuple[str, ...] = ()


def holder_name(name: str, target: LogClient) -> str:
    """Return the name under which a source lists the hold of a mirror."""
    return f"{name}.{target.cluster[:8]}"


def checked_mirror_name(name: str) -> str:
    """Return a mirror's name, or raise UsageError."""
    if name_problem(name) or "." in name or len(name) > 100:
        raise UsageError(f"a mirror cannot be named {name!r}: use letters, digits, '_' or '-'")
    return name


def internal_table(log: Log, name: str) -> Table:
    """Return a table whose name has a colon. It loads despite trimmed or lost offsets."""
    return Table(log.internals, name, "skip")


async def may_lack_rows(log: Log, table: Table) -> bool:
    """Return True if offsets at which a table may have had rows were trimmed or lost."""
    await table.get(STATE_KEY)
    try:
        await Table(log.internals, table.name, "raise").get(STATE_KEY)
    except (TrimmedError, LostError):
        return True
    return False


def state_table(log: Log, mirror: str) -> Table:
    """Return a mirror's table."""
    return internal_table(log, f"{MIRROR_PREFIX}{mirror}")


def positions_stream(mirror: str) -> str:
    """Return the name of the stream of a mirror's `CommitPositions`."""
    return f"{MIRROR_PREFIX}{mirror}.positions"


def done_prefix(group: int) -> bytes:
    """Return the prefix of the keys under which a mirror keeps a source group's done table."""
    return b"done:%d:" % group


def decode_state(row: bytes) -> MirrorState:
    """Decode the row `STATE_KEY` of an existing mirror. An empty row stops the mirror."""
    if not row:
        raise MirrorStoppedError(
            "the mirror's cursor was trimmed or lost in the target, so it is unknown what was "
            "copied: restore a backup, or start a mirror with another name and prefix"
        )
    return msgpack.decode(row, type=MirrorState)


def decode_groups(rows: Sequence[tuple[bytes, bytes]]) -> dict[str, MirroredGroup]:
    """Return the groups among the rows of a mirror's table."""
    return {
        key.removeprefix(GROUP_PREFIX).decode(): msgpack.decode(value, type=MirroredGroup)
        for key, value in rows
        if key.startswith(GROUP_PREFIX)
    }


def row_key(prefix: bytes, *names: object) -> bytes:
    """Return the key of a row: its prefix, and an array of names."""
    return prefix + msgpack.encode(names)


def rows_under(rows: Mapping[bytes, bytes], prefix: bytes, names: type[_Key]) -> dict[_Key, bytes]:
    """Return the rows with a prefix, by the names that were passed to `row_key`."""
    decode = msgpack.Decoder(names).decode
    return {decode(key[len(prefix) :]): row for key, row in rows.items() if key.startswith(prefix)}


def decode_options(rows: Mapping[bytes, bytes], state: MirrorState) -> MirrorOptions:
    """Return the options among the rows of a mirror's table."""
    if OPTIONS_KEY not in rows:
        return MirrorOptions(exact_from=state.listed_until)
    return msgpack.decode(rows[OPTIONS_KEY], type=MirrorOptions)


def decode_stream(rows: Mapping[bytes, bytes], name: str) -> MirroredStream:
    """Return a source stream's row among those of a mirror's table."""
    row = rows.get(row_key(STREAM_PREFIX, name))
    return MirroredStream() if row is None else msgpack.decode(row, type=MirroredStream)


def in_commits(rows: Iterable[Row]) -> list[list[Row]]:
    """Split rows, in order, into parts that each fit in one entry."""
    parts: list[list[Row]] = []
    keys = values = 0
    for key, value in rows:
        keys, values = keys + len(key), values + len(value or b"")
        is_full = keys > _KEY_BYTES_MAX or values > _VALUE_BYTES_MAX
        if not parts or is_full or len(parts[-1]) == _ROWS_MAX:
            parts.append([])
            keys, values = len(key), len(value or b"")
        parts[-1].append((key, value))
    return parts


def write_rows(tx: Transaction, table: Table, rows: Iterable[Row]) -> None:
    """Put rows, and delete those whose value is None."""
    for key, value in rows:
        if value is None:
            tx.delete(table, key)
        else:
            tx.put(table, key, value)
