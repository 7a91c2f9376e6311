"""What a mirror stores in its target cluster. The values are MessagePack, with field names.

The table `mirror:NAME` has the mirror's state and its groups. Each commit also appends a record to
the stream `mirror:NAME.positions`, which lists the source positions of its records.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby

from msgspec import Struct, msgpack

from corfu.errors import CorfuError, LostError, TrimmedError, UsageError
from corfu.log import Log
from corfu.messages import MIRROR_PREFIX, name_problem
from corfu.tables import Table
from corfu.types import Offset, Position

STATE_KEY, GROUP_PREFIX = b"state", b"group:"

_BEGINNING = Position(Offset(0), 0)

HEARTBEAT_S = 30.0
"""An idle mirror stores its cursor this often, so that its lag is known and trims can pass it."""


class MirrorStoppedError(CorfuError):
    """A mirror cannot continue without a decision of the operator."""


class MirrorSpec(Struct, frozen=True):
    """What a mirror copies. It cannot be changed. The target's names begin with `prefix`."""

    streams: tuple[str, ...]
    groups: tuple[str, ...]
    prefix: str


class MirrorState(Struct, frozen=True):
    """The row that every commit of a mirror reads and writes, so a second process is harmless.

    Attributes:
        source: The source's cluster id.
        spec: What is copied.
        since: The source's tail when the mirror was created.
        cursor: All source records below this position are copied.
        listed_until: The cursor after the last commit that has a `CommitPositions`.
        caught_up_at: The Unix time at which the source had nothing beyond the cursor, or 0.
        is_in_history: Whether the cursor is in archived records, of which some may be compacted.
        promoted_at: The target's offset at the promotion, after which nothing is copied.
        first_manifest: The source's manifest when the mirror was created. Tombstones that were
            dropped until then are no gap, because their keys' records were never copied.
    """

    source: str
    spec: MirrorSpec
    since: Offset
    cursor: Position
    listed_until: Position = _BEGINNING
    caught_up_at: float = 0.0
    is_in_history: bool = False
    promoted_at: Offset | None = None
    first_manifest: int = 0


class MirroredGroup(Struct, frozen=True):
    """A source group's cursors, from before an offset that the mirror has passed.

    Attributes:
        id: Its id in the source.
        streams: The source streams that it reads.
        cursors: The first slot, end slot and cursor of each range.
        has_same_slots: Whether its records have the same slots in the target.
        is_translated: Whether a promotion has created it in the target.
    """

    id: int
    streams: tuple[str, ...]
    cursors: tuple[tuple[int, int, Position], ...]
    has_same_slots: bool
    is_translated: bool = False


class CommitPositions(Struct, frozen=True, array_like=True):
    """The source positions of the records that precede this one in its entry.

    No record was copied between `start` and these. `runs` has offsets, first indexes and counts.
    """

    start: Position
    runs: tuple[tuple[Offset, int, int], ...]

    @classmethod
    def of(cls, start: Position, positions: Sequence[Position]) -> CommitPositions:
        """Describe ascending positions."""
        runs = []
        for _, run in groupby(
            enumerate(positions), lambda each: (each[1][0], each[1][1] - each[0])
        ):
            own = [position for _, position in run]
            runs.append((*own[0], len(own)))
        return cls(start, tuple(runs))

    def pairs(self, own: Position) -> Iterator[tuple[Position, Position]]:
        """Yield each record's source and target position, given the position of this record."""
        index = own.index - sum(count for _, _, count in self.runs)
        for offset, first, count in self.runs:
            for number in range(count):
                yield Position(offset, first + number), Position(own.offset, index + number)
            index += count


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
