"""Groups as the replicas keep them: runs with member, fence and cursor, and what changes them.

Pure. Every change of a run is a compare-and-set on its fence, slot by slot, so one that comes late
or again changes nothing. The bytes are in docs/formats.md.
"""

from __future__ import annotations

import struct
from bisect import bisect_right
from collections.abc import Callable, Iterable
from functools import partial
from operator import attrgetter
from typing import NamedTuple

from msgspec import Struct

from corfu.errors import LimitError
from corfu.messages import (
    GROUP_SLOTS,
    GROUP_STREAMS_MAX,
    GROUPS_MAX,
    NO_MEMBER,
    SLOT_RANGES_MAX,
    GroupId,
    MemberId,
    RangeCursor,
    name_problem,
)
from corfu.types import OFFSET_MAX, Ballot, Position, ReplicaId, StreamId

from .directory import Directory, DirectoryCommand, Kind

_U32_END = 1 << 32

_HEAD = struct.Struct("<QQ")
_OWNED = struct.Struct("<HHQQQI")
PACKED_RANGE = struct.Struct("<HHQQI")
"""A run in a command: first, end, fence, and the cursor's offset and index."""

_RANGE_COUNT, _FENCE_FLOOR, _ROUND, _REPLICA = b"runs", b"fence", b"round", b"replica"

NO_GROUP = "the group has been removed"
OLD_FENCE = "the group's slots have changed hands meanwhile: try again"
HAS_MEMBERS = "the group has members: stop them first"
TOO_MANY_RANGES = str(LimitError("runs", SLOT_RANGES_MAX))
TOO_MANY_GROUPS = str(LimitError("groups", GROUPS_MAX))
MALFORMED = "no group has such slots, streams or cursors"


class OwnedRange(NamedTuple):
    """A run as it is stored."""

    first: int
    end: int
    member: MemberId
    fence: int
    cursor: Position

    def to_message(self) -> RangeCursor:
        """Return it as messages have it."""
        return RangeCursor(self.first, self.end, self.fence, self.cursor)


def are_valid_ranges(ranges: Iterable[RangeCursor]) -> bool:
    """Tell if runs ascend without overlap, within the slots, with cursors that can be stored."""
    reached = 0
    for first, end, _, (offset, index) in ranges:
        if not reached <= first < end <= GROUP_SLOTS or offset > OFFSET_MAX or index >= _U32_END:
            return False
        reached = end
    return True


def find_group(directory: Directory, name: str) -> tuple[GroupId, tuple[StreamId, ...]] | None:
    """Return the id and the streams of a group; None if there is none of this name."""
    row = directory.get(Kind.GROUP, name.encode())
    if row is None:
        return None
    group, *streams = struct.unpack(f"<{len(row) // 4}I", row)
    return group, tuple(streams)


def packed_ranges(directory: Directory, group: GroupId) -> bytes | None:
    """Return what `RangeTable.unpack` takes; None if there is no such group."""
    return directory.get(Kind.RANGES, _key(group)) if group < _U32_END else None


def _key(group: GroupId) -> bytes:
    return group.to_bytes(4, "little")


def room_for_ranges(directory: Directory) -> int:
    """Return how many more runs there may be; hand-overs, never refused, can bring it below 0."""
    return SLOT_RANGES_MAX - directory.number(Kind.OWN, _RANGE_COUNT)


def _count_ranges(directory: Directory, more: int) -> None:
    if more:
        directory.put_number(
            Kind.OWN, _RANGE_COUNT, directory.number(Kind.OWN, _RANGE_COUNT) + more
        )


def leasing_ballot(directory: Directory) -> Ballot:
    """Return the highest ballot of any `ChangeRanges` that was applied."""
    replica = ReplicaId(directory.number(Kind.OWN, _REPLICA))
    return Ballot(directory.number(Kind.OWN, _ROUND), replica)


_FIRST = attrgetter("first")


class RangeTable(Struct):
    """The runs of one group: ascending, without a gap, no two neighbours alike."""

    fence: int
    """The highest that it has given out."""
    nonce: int
    """Of its last reset."""
    ranges: list[OwnedRange]

    @classmethod
    def unpack(cls, row: bytes) -> RangeTable:
        """Return what `store` has put into the directory."""
        fence, nonce = _HEAD.unpack_from(row)
        ranges = [
            OwnedRange(first, end, member, own, Position(offset, index))
            for first, end, member, own, offset, index in _OWNED.iter_unpack(row[_HEAD.size :])
        ]
        return cls(fence, nonce, ranges)

    @classmethod
    def load(cls, directory: Directory, group: GroupId) -> RangeTable | None:
        """Return the runs of a group; None if there is no such group."""
        row = packed_ranges(directory, group)
        return None if row is None else cls.unpack(row)

    def store(self, directory: Directory, group: GroupId) -> None:
        """Put it into the directory, and keep the count of all runs."""
        before = packed_ranges(directory, group)
        had = 0 if before is None else (len(before) - _HEAD.size) // _OWNED.size
        _count_ranges(directory, len(self.ranges) - had)
        rows = [_OWNED.pack(*slots[:4], *slots.cursor) for slots in self.ranges]
        directory.put(Kind.RANGES, _key(group), _HEAD.pack(self.fence, self.nonce) + b"".join(rows))

    def change(self, first: int, end: int, changed: Callable[[OwnedRange], OwnedRange]) -> None:
        """Change the slots `[first, end)`: split runs at both ends, join those that are alike."""
        ranges = self.ranges
        at = bisect_right(ranges, first, key=_FIRST) - 1
        if ranges[at].first == first and ranges[at].end == end:
            # The usual case, hundreds of times in a command for which tokens wait.
            ranges[at] = changed(ranges[at])
            self._join(at + 1)
            self._join(at)
            return
        low, high = max(0, at - 1), bisect_right(ranges, end, key=_FIRST)
        parts: list[OwnedRange] = []
        for slots in ranges[low:high]:
            if slots.end <= first or end <= slots.first:
                _extend(parts, slots)
                continue
            inside = slots
            if slots.first < first:
                _extend(parts, slots._replace(end=first))
                inside = slots._replace(first=first)
            if end < slots.end:
                _extend(parts, changed(inside._replace(end=end)))
                _extend(parts, slots._replace(first=end))
            else:
                _extend(parts, changed(inside))
        ranges[low:high] = parts

    def _join(self, at: int) -> None:
        """Join a run to the one before it, if they are alike."""
        ranges = self.ranges
        if 0 < at < len(ranges) and ranges[at - 1][2:] == ranges[at][2:]:
            ranges[at - 1] = ranges[at - 1]._replace(end=ranges.pop(at).end)


def _extend(ranges: list[OwnedRange], slots: OwnedRange) -> None:
    if ranges and ranges[-1][2:] == slots[2:]:
        ranges[-1] = ranges[-1]._replace(end=slots.end)
    else:
        ranges.append(slots)


class RangeUpdate(Struct, frozen=True):
    """Cursors of one member's slots, packed as `PACKED_RANGE`; with an `new_owner` the slots go to it."""

    group: GroupId
    member: MemberId
    new_owner: MemberId | None
    ranges: bytes

    @classmethod
    def of(
        cls,
        group: GroupId,
        member: MemberId,
        new_owner: MemberId | None,
        ranges: Iterable[RangeCursor],
    ) -> RangeUpdate:
        """Make one of sound runs."""
        packed = [
            PACKED_RANGE.pack(first, end, fence, *cursor) for first, end, fence, cursor in ranges
        ]
        return cls(group, member, new_owner, b"".join(packed))

    def unpack_ranges(self) -> list[RangeCursor]:
        """Return its runs; none if they are not sound."""
        if len(self.ranges) % PACKED_RANGE.size:
            return []
        ranges = [
            RangeCursor(first, end, fence, Position(offset, index))
            for first, end, fence, offset, index in PACKED_RANGE.iter_unpack(self.ranges)
        ]
        return ranges if are_valid_ranges(ranges) else []

    def applies_to(self, reported: RangeCursor, slots: OwnedRange) -> bool:
        """Tell if what is stated of a run counts (rule `fence-decides`).

        A group's fences come from one counter, and an answer tells a member all its runs. So who
        knows a fence has seen every change of its slots up to that one: it may state runs that
        have met under the highest of their fences, and so make them one.
        """
        return slots.member == self.member and slots.fence <= reported.fence

    def apply_to(self, table: RangeTable) -> None:
        """Change the slots for which it holds."""
        highest = table.fence

        def changed(reported: RangeCursor, slots: OwnedRange) -> OwnedRange:
            if not self.applies_to(reported, slots):
                return slots
            cursor = max(slots.cursor, reported.cursor)
            if self.new_owner is None:
                return OwnedRange(slots.first, slots.end, slots.member, reported.fence, cursor)
            table.fence = highest + 1
            return OwnedRange(slots.first, slots.end, self.new_owner, table.fence, cursor)

        for reported in self.unpack_ranges():
            if reported.fence <= highest:
                table.change(reported.first, reported.end, partial(changed, reported))


class ChangeRanges(DirectoryCommand, frozen=True):
    """Move cursors on and hand slots over, in any number of groups, for the leader of `ballot`."""

    ballot: Ballot
    updates: tuple[RangeUpdate, ...]

    def apply(self, directory: Directory) -> str | None:
        """See `DirectoryCommand`."""
        leasing = leasing_ballot(directory)
        if self.ballot < leasing:
            # A vote that its next leader never saw can be found, and chosen, by the one after. It
            # must not take slots from a member whose lease has been renewed in between.
            return "a later leader has given leases"
        if self.ballot > leasing:
            directory.put_number(Kind.OWN, _ROUND, self.ballot.round)
            directory.put_number(Kind.OWN, _REPLICA, self.ballot.replica)
        room = room_for_ranges(directory)
        tables: dict[GroupId, RangeTable] = {}
        for update in self.updates:
            table = tables.get(update.group) or RangeTable.load(directory, update.group)
            if table is None:
                continue
            tables[update.group] = table
            before = list(table.ranges)
            update.apply_to(table)
            # Cursors are stated again; slots that were let go of would stand still.
            if update.new_owner is None and len(table.ranges) - len(before) > max(0, room):
                table.ranges = before
            room -= len(table.ranges) - len(before)
        for group, table in tables.items():
            table.store(directory, group)
        return None


class CreateGroup(DirectoryCommand, frozen=True):
    """Make a group, as one run of nobody's, unless there is one of this name."""

    name: str
    streams: tuple[StreamId, ...]
    start: Position

    def apply(self, directory: Directory) -> str | None:
        """See `DirectoryCommand`."""
        if find_group(directory, self.name) is not None:
            return None
        fit = 0 < len(self.streams) <= GROUP_STREAMS_MAX and max(self.streams) < _U32_END
        if not (fit and are_valid_ranges([RangeCursor(0, GROUP_SLOTS, 0, self.start)])):
            return MALFORMED
        if refusal := name_problem(self.name, "group") or directory.full(Kind.GROUP):
            return refusal
        if room_for_ranges(directory) < 1:
            return TOO_MANY_RANGES
        add_group(directory, self.name, self.streams, self.start)
        return None


def add_group(
    directory: Directory, name: str, streams: tuple[StreamId, ...], start: Position
) -> None:
    """Put a new group into the directory."""
    group = GroupId(directory.new_id())
    directory.put(Kind.GROUP, name.encode(), struct.pack(f"<{1 + len(streams)}I", group, *streams))
    # Above those of all removed groups: a sink may still know the fences of one of this name.
    fence = directory.number(Kind.OWN, _FENCE_FLOOR)
    RangeTable(fence, 0, [OwnedRange(0, GROUP_SLOTS, NO_MEMBER, fence, start)]).store(
        directory, group
    )


class ResetRanges(DirectoryCommand, frozen=True):
    """What `ResetGroup` asks for: the one command by which a cursor can fall."""

    group: GroupId
    to: RangeCursor
    forward_only: bool
    nonce: int

    def apply(self, directory: Directory) -> str | None:
        """See `DirectoryCommand`."""
        table, to = RangeTable.load(directory, self.group), self.to
        if table is None:
            return NO_GROUP
        if not (self.nonce and are_valid_ranges([to])):
            return MALFORMED
        if table.nonce == self.nonce:
            return None
        if any(r.fence > to.fence for r in table.ranges if r.first < to.end and to.first < r.end):
            return OLD_FENCE

        def changed(slots: OwnedRange) -> OwnedRange:
            if self.forward_only and slots.cursor >= to.cursor:
                return slots
            # The member stays: it may hand out records until it hears of this, so nobody else may.
            return slots._replace(fence=table.fence, cursor=to.cursor)

        before = len(table.ranges)
        table.fence, table.nonce = table.fence + 1, self.nonce
        table.change(to.first, to.end, changed)
        if len(table.ranges) - before > max(0, room_for_ranges(directory)):
            return TOO_MANY_RANGES
        table.store(directory, self.group)
        return None


class DeleteGroup(DirectoryCommand, frozen=True):
    """Forget a group, unless a member owns any of its slots."""

    name: str
    group: GroupId

    def apply(self, directory: Directory) -> str | None:
        """See `DirectoryCommand`."""
        found, table = find_group(directory, self.name), RangeTable.load(directory, self.group)
        if found is None or table is None or found[0] != self.group:
            return None
        if any(slots.member != NO_MEMBER for slots in table.ranges):
            return HAS_MEMBERS
        floor = max(table.fence, directory.number(Kind.OWN, _FENCE_FLOOR))
        directory.put_number(Kind.OWN, _FENCE_FLOOR, floor)
        _count_ranges(directory, -len(table.ranges))
        directory.remove(Kind.GROUP, self.name.encode())
        directory.remove(Kind.RANGES, _key(self.group))
        return None
