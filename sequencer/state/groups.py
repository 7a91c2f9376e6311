"""The replicated state of consumer groups: ranges of hash slots, with owner, fence and cursor.

No I/O. Every change is a compare-and-set on the fence (a fencing token) of each slot, so a late or
duplicate command changes nothing. The encodings are in docs/internals/formats.md.
"""

from __future__ import annotations

import enum
import struct
from bisect import bisect_right
from collections.abc import Callable, Iterable
from functools import lru_cache, partial
from operator import attrgetter
from typing import NamedTuple

from msgspec import Struct

from corfu.cluster.group_inputs import (
    apply_change,
    by_slot,
    cursors_ahead,
    is_next,
    map_cursors,
    stream_cursors,
    with_cursors,
)
from corfu.errors import LimitError
from corfu.formats import schema
from corfu.messages import (
    GATEWAY_GROUPS,
    GROUP_SLOTS,
    GROUP_STREAMS_MAX,
    GROUPS_MAX,
    NO_MEMBER,
    QUEUE_GROUP_SUFFIX,
    QUEUE_PREFIX,
    SLOT_RANGES_MAX,
    CursorRuns,
    GroupId,
    GroupInputs,
    GroupMapping,
    GroupRefusal,
    InputChange,
    LetterHold,
    MemberId,
    RangeCursor,
    SlotMapping,
    name_problem,
)
from corfu.types import OFFSET_MAX, Ballot, Offset, Position, ReplicaId, StreamId

from .directory import STREAMS_REVISION, Directory, DirectoryCommand, Kind
from .guarded_rows import done_table_of, find_guarded, readable_id, remove_internal
from .policies import expire_stream, state_of

_U32_END = 1 << 32

_HEAD = struct.Struct("<QQ")
_OWNED = struct.Struct("<HHQQQI")
PACKED_RANGE = struct.Struct("<HHQQI")
"""A slot range in a command: first, end, fence, and the cursor's offset and index."""
_MAPPING = struct.Struct("<B?QI")

_INPUTS_BYTES = 48_000
"""The room for a group's `GroupInputs`, which are sent in one message."""

_RANGE_COUNT, _FENCE_FLOOR, _ROUND, _REPLICA = b"runs", b"fence", b"round", b"replica"


class GroupProblem(enum.StrEnum):
    """Why a command is rejected, if clients get the `GroupRefusal` of the same name."""

    NO_GROUP = "the group has been removed"
    NO_STREAM = "a stream of the group has just been removed with its Kafka topic"
    OLD_FENCE = "the group's slots were reassigned meanwhile: try again"
    HAS_MEMBERS = "the group has members: stop them first"
    TOO_MANY_RUNS = str(LimitError("runs", SLOT_RANGES_MAX))
    TOO_MANY_GROUPS = str(LimitError("groups", GROUPS_MAX))


def refusal_of(reason: str) -> GroupRefusal:
    """Return the refusal for the reason of a rejected command."""
    return GroupRefusal[reason.name] if isinstance(reason, GroupProblem) else GroupRefusal.MALFORMED


_NO_REWIND = (
    "the group processes each record exactly once, and would skip all that it has processed: to "
    "process them again, remove the group (corfu group drop)"
)
"""Rule `no-silent-rewind`."""
_INPUTS_TOO_LARGE = (
    "the group has no room for its progress in so many streams: let it catch up, and delete the "
    "streams that it no longer reads (corfu stream drop)"
)
_LATER_LEADER = "a later leader has granted leases"
MALFORMED = "the request has invalid slots, streams or cursors"


class OwnedRange(NamedTuple):
    """A stored range of hash slots `[first, end)`, with its owner, fence and cursor."""

    first: int
    end: int
    member: MemberId
    fence: int
    cursor: Position

    def to_message(self) -> RangeCursor:
        """Return the range in the form that messages use, without its owner."""
        return RangeCursor(self.first, self.end, self.fence, self.cursor)


def are_valid_ranges(ranges: Iterable[RangeCursor]) -> bool:
    """Return True if ranges ascend without overlap, and their slots and cursors are in bounds."""
    reached = 0
    for first, end, _, (offset, index) in ranges:
        if not reached <= first < end <= GROUP_SLOTS or offset > OFFSET_MAX or index >= _U32_END:
            return False
        reached = end
    return True


def find_group(directory: Directory, name: str) -> tuple[GroupId, tuple[StreamId, ...]] | None:
    """Return the id and the streams of a group; None if it does not exist."""
    row = directory.get(Kind.GROUP, name.encode())
    if row is None:
        return None
    group, *streams = struct.unpack(f"<{len(row) // 4}I", row)
    return group, tuple(streams)


def consumer_groups(directory: Directory) -> list[str]:
    """Return the names of all groups except those of the gateways, which consume nothing."""
    names = map(bytes.decode, directory.entries(Kind.GROUP))
    return [name for name in names if name not in GATEWAY_GROUPS]


def is_queue_group(directory: Directory, group: str) -> bool:
    """Return True if a name is that of the group of an existing queue."""
    name = group.removesuffix(QUEUE_GROUP_SUFFIX)
    return name != group and find_guarded(directory, QUEUE_PREFIX + name) is not None


def packed_ranges(directory: Directory, group: GroupId) -> bytes | None:
    """Return a group's row for `RangeTable.unpack`; None if the group does not exist."""
    return directory.get(Kind.RANGES, _key(group)) if group < _U32_END else None


def mapping_of(directory: Directory, group: GroupId) -> GroupMapping:
    """Return the slot mapping of a group."""
    row = directory.get(Kind.MAPPING, _key(group))
    if row is None:
        return GroupMapping()
    current, has_barrier, offset, index = _MAPPING.unpack(row)
    has_barrier = has_barrier and done_table_of(directory, group) is None
    return GroupMapping(SlotMapping(current), Position(offset, index) if has_barrier else None)


def inputs_of(directory: Directory, group: GroupId) -> GroupInputs | None:
    """Return the inputs of a group; None if its streams have never changed."""
    row = directory.get(Kind.INPUTS, _key(group))
    return None if row is None else _unpack_inputs(row)


@lru_cache(maxsize=1024)
def _unpack_inputs(row: bytes) -> GroupInputs:
    return schema.unpack(GroupInputs, row)


def _map_stream_cursors(
    directory: Directory,
    group: GroupId,
    change: Callable[[list[Position]], Iterable[Position]],
    *,
    of_removed: bool = True,
) -> None:
    if (inputs := inputs_of(directory, group)) is not None:
        new = map_cursors(inputs, stream_cursors(inputs) if of_removed else inputs.streams, change)
        directory.put(Kind.INPUTS, _key(group), schema.pack(new))


def is_mapping_fixed(directory: Directory, group: GroupId, table: RangeTable) -> bool:
    """Return True if a done table or a stream's cursors have progress by slot."""
    if (inputs := inputs_of(directory, group)) is not None:
        ahead = cursors_ahead(inputs, min(slots.cursor for slots in table.ranges))
        if any(len(runs) > 1 for runs in ahead.values()):
            return True
    return done_table_of(directory, group) is not None


def _key(group: GroupId) -> bytes:
    return group.to_bytes(4, "little")


def room_for_ranges(directory: Directory) -> int:
    """Return how many more ranges are allowed. Hand-overs, never refused, can make it negative."""
    return SLOT_RANGES_MAX - directory.number(Kind.OWN, _RANGE_COUNT)


def _count_ranges(directory: Directory, more: int) -> None:
    if more:
        directory.put_number(
            Kind.OWN, _RANGE_COUNT, directory.number(Kind.OWN, _RANGE_COUNT) + more
        )


def leasing_ballot(directory: Directory) -> Ballot:
    """Return the highest ballot of any applied `ChangeRanges`."""
    replica = ReplicaId(directory.number(Kind.OWN, _REPLICA))
    return Ballot(directory.number(Kind.OWN, _ROUND), replica)


_FIRST = attrgetter("first")


class RangeTable(Struct):
    """The slot ranges of one group: ascending, without gaps, and with equal neighbours merged."""

    fence: int
    """The highest fence that the group has issued."""
    nonce: int
    """The nonce of the group's last reset."""
    ranges: list[OwnedRange]

    @classmethod
    def unpack(cls, row: bytes) -> RangeTable:
        """Decode a row that `store` wrote."""
        fence, nonce = _HEAD.unpack_from(row)
        ranges = [
            OwnedRange(first, end, member, own, Position(offset, index))
            for first, end, member, own, offset, index in _OWNED.iter_unpack(row[_HEAD.size :])
        ]
        return cls(fence, nonce, ranges)

    @classmethod
    def load(cls, directory: Directory, group: GroupId) -> RangeTable | None:
        """Return the table of a group; None if the group does not exist."""
        row = packed_ranges(directory, group)
        return None if row is None else cls.unpack(row)

    def store(self, directory: Directory, group: GroupId) -> None:
        """Write the table to the directory, and update the total count of ranges."""
        before = packed_ranges(directory, group)
        had = 0 if before is None else (len(before) - _HEAD.size) // _OWNED.size
        _count_ranges(directory, len(self.ranges) - had)
        rows = [_OWNED.pack(*slots[:4], *slots.cursor) for slots in self.ranges]
        directory.put(Kind.RANGES, _key(group), _HEAD.pack(self.fence, self.nonce) + b"".join(rows))

    def change(self, first: int, end: int, changed: Callable[[OwnedRange], OwnedRange]) -> None:
        """Apply `changed` to the slots `[first, end)`, splitting and merging ranges as needed."""
        ranges = self.ranges
        at = bisect_right(ranges, first, key=_FIRST) - 1
        if ranges[at].first == first and ranges[at].end == end:
            # The common case. It runs hundreds of times per command, while token requests wait.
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
        """Merge a range with its predecessor if owner, fence and cursor are equal."""
        ranges = self.ranges
        if 0 < at < len(ranges) and ranges[at - 1][2:] == ranges[at][2:]:
            ranges[at - 1] = ranges[at - 1]._replace(end=ranges.pop(at).end)


def _extend(ranges: list[OwnedRange], slots: OwnedRange) -> None:
    if ranges and ranges[-1][2:] == slots[2:]:
        ranges[-1] = ranges[-1]._replace(end=slots.end)
    else:
        ranges.append(slots)


class RangeUpdate(Struct, frozen=True):
    """New cursors for some of one member's slots, and optionally a new owner for them.

    `ranges` is a sequence of `PACKED_RANGE` records.
    """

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
        """Build an update from valid ranges."""
        packed = [
            PACKED_RANGE.pack(first, end, fence, *cursor) for first, end, fence, cursor in ranges
        ]
        return cls(group, member, new_owner, b"".join(packed))

    def unpack_ranges(self) -> list[RangeCursor]:
        """Return the update's ranges; an empty list if they are invalid."""
        if len(self.ranges) % PACKED_RANGE.size:
            return []
        ranges = [
            RangeCursor(first, end, fence, Position(offset, index))
            for first, end, fence, offset, index in PACKED_RANGE.iter_unpack(self.ranges)
        ]
        return ranges if are_valid_ranges(ranges) else []

    def applies_to(self, reported: RangeCursor, slots: OwnedRange) -> bool:
        """Return True if a reported range may change a stored one (rule `fence-decides`).

        A group's fences come from one counter, and each heartbeat reply lists all of a member's
        ranges. A member that knows a fence has therefore seen every change of its slots up to that
        fence. It may report adjacent ranges under the highest of their fences, which merges them.
        """
        return slots.member == self.member and slots.fence <= reported.fence

    def apply_to(self, table: RangeTable) -> None:
        """Apply the update to the slots whose owner and fence match."""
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
    """Command of the leader of `ballot` that advances cursors and hands slots over."""

    ballot: Ballot
    updates: tuple[RangeUpdate, ...]

    def apply(self, directory: Directory) -> str | None:
        """Apply all updates, unless a later leader has already issued such a command."""
        leasing = leasing_ballot(directory)
        if self.ballot < leasing:
            # A vote that the next leader never saw can be recovered, and chosen, by the one after
            # it. It must not take slots from a member whose lease was renewed in between.
            return _LATER_LEADER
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
            # At the limit, drop only cursor updates, which members repeat. A dropped hand-over
            # would leave released slots stalled.
            if update.new_owner is None and len(table.ranges) - len(before) > max(0, room):
                table.ranges = before
            room -= len(table.ranges) - len(before)
        for group, table in tables.items():
            table.store(directory, group)
        return None


class CreateGroup(DirectoryCommand, frozen=True):
    """Command that creates a group with one unowned range, unless the name already exists."""

    name: str
    streams: tuple[StreamId, ...]
    start: Position

    def apply(self, directory: Directory) -> str | None:
        """Create the group, unless it exists, is invalid or exceeds a limit."""
        if find_group(directory, self.name) is not None:
            return None
        fit = 0 < len(self.streams) <= GROUP_STREAMS_MAX and max(self.streams) < _U32_END
        if not (fit and are_valid_ranges([RangeCursor(0, GROUP_SLOTS, 0, self.start)])):
            return MALFORMED
        if refusal := name_problem(self.name, "group") or directory.full(Kind.GROUP):
            return refusal
        if room_for_ranges(directory) < 1:
            return GroupProblem.TOO_MANY_RUNS
        # A removal may have been chosen after the leader looked up the ids.
        if directory.is_removing and not directory.has_streams(self.streams):
            return GroupProblem.NO_STREAM
        group = add_group(directory, self.name, self.streams, self.start)
        _accept_starts(directory, group)
        return None


def _accept_starts(directory: Directory, group: GroupId) -> None:
    """Let a group skip what its streams have deleted so far (rule `skip-by-stream`)."""
    if revision := directory.number(Kind.ARCHIVE, STREAMS_REVISION):
        directory.put_number(Kind.ACCEPTED, _key(group), revision)


def accepted_revision(directory: Directory, name: str) -> int:
    """Return the revision of the stream starts that a group has accepted."""
    found = find_group(directory, name)
    return 0 if found is None else directory.number(Kind.ACCEPTED, _key(found[0]))


def add_group(
    directory: Directory, name: str, streams: tuple[StreamId, ...], start: Position
) -> GroupId:
    """Add a new group to the directory, and return its id."""
    group = GroupId(directory.new_id())
    directory.put(Kind.GROUP, name.encode(), struct.pack(f"<{1 + len(streams)}I", group, *streams))
    # Start above the fences of all removed groups: a sink may remember those of an earlier group
    # with this name.
    fence = fence_floor(directory)
    RangeTable(fence, 0, [OwnedRange(0, GROUP_SLOTS, NO_MEMBER, fence, start)]).store(
        directory, group
    )
    return group


def highest_fence(directory: Directory) -> int:
    """Return the highest fence that any present or removed group has issued."""
    fences = (_HEAD.unpack_from(row)[0] for row in directory.entries(Kind.RANGES).values())
    return max([fence_floor(directory), *fences])


def fence_floor(directory: Directory) -> int:
    """Return the fence with which a new group begins."""
    return directory.number(Kind.OWN, _FENCE_FLOOR)


def raise_fence_floor(directory: Directory, fence: int) -> None:
    """Make new groups begin with at least this fence."""
    directory.put_number(Kind.OWN, _FENCE_FLOOR, max(fence, fence_floor(directory)))


def restart_groups(directory: Directory, cursor_max: Position, fence: int) -> None:
    """Prepare the groups for a restore: no members, no later cursors, and a new fence."""
    for name in (_ROUND, _REPLICA):
        directory.remove(Kind.OWN, name)
    directory.put_number(Kind.OWN, _FENCE_FLOOR, fence)
    for key, row in list(directory.entries(Kind.RANGES).items()):
        group, table = GroupId(int.from_bytes(key, "little")), RangeTable(fence, 0, [])
        for first, end, _, _, cursor in RangeTable.unpack(row).ranges:
            _extend(table.ranges, OwnedRange(first, end, NO_MEMBER, fence, min(cursor, cursor_max)))
        table.store(directory, group)
        _map_stream_cursors(directory, group, lambda own: (min(at, cursor_max) for at in own))
        mapping = mapping_of(directory, group)
        if mapping.barrier is not None and mapping.barrier > cursor_max:
            directory.put(Kind.MAPPING, key, _MAPPING.pack(mapping.current, True, *cursor_max))


class ResetRanges(DirectoryCommand, frozen=True):
    """Command for `ResetGroup`, which can move a cursor backwards."""

    group: GroupId
    to: RangeCursor
    forward_only: bool
    nonce: int

    def apply(self, directory: Directory) -> str | None:
        """Set the cursors and raise the fence, unless the request's fence is stale."""
        table, to = RangeTable.load(directory, self.group), self.to
        if table is None:
            return GroupProblem.NO_GROUP
        if not (self.nonce and are_valid_ranges([to])):
            return MALFORMED
        if table.nonce == self.nonce:
            return None
        if any(r.fence > to.fence for r in table.ranges if r.first < to.end and to.first < r.end):
            return GroupProblem.OLD_FENCE
        reset = (r for r in table.ranges if r.first < to.end and to.first < r.end)
        rewinds = not self.forward_only and any(to.cursor < slots.cursor for slots in reset)
        if rewinds and done_table_of(directory, self.group) is not None:
            return _NO_REWIND

        def changed(slots: OwnedRange) -> OwnedRange:
            if self.forward_only and slots.cursor >= to.cursor:
                return slots
            # Keep the owner. It may deliver records until it learns of the reset, so no other
            # member may.
            return slots._replace(fence=table.fence, cursor=to.cursor)

        before = len(table.ranges)
        table.fence, table.nonce = table.fence + 1, self.nonce
        table.change(to.first, to.end, changed)
        if len(table.ranges) - before > max(0, room_for_ranges(directory)):
            return GroupProblem.TOO_MANY_RUNS
        table.store(directory, self.group)
        if not self.forward_only:
            _accept_starts(directory, self.group)
            inputs = inputs_of(directory, self.group)
            if inputs is not None and not inputs.previous:
                _map_stream_cursors(directory, self.group, self._lowered, of_removed=False)
        return None

    def _lowered(self, cursors: list[Position]) -> list[Position]:
        first, end, _, to = self.to
        return [min(at, to) if first <= slot < end else at for slot, at in enumerate(cursors)]


def _is_deleted(directory: Directory, stream: str, runs: CursorRuns) -> bool:
    """Return True if a stream was deleted, and has no records below these cursors."""
    if (id_ := readable_id(directory, stream)) is None:
        return True
    state = state_of(directory, id_)
    return state.is_hidden and all(at <= Position(state.start, 0) for _, at in runs)


class ChangeInputs(DirectoryCommand, frozen=True):
    """Command for `ChangeGroupInputs`. `streams` has the names of the group's present streams."""

    name: str
    group: GroupId
    streams: tuple[str, ...]
    change: InputChange
    log_start: Offset

    def apply(self, directory: Directory) -> str | None:
        """Change the streams, unless a slot has an owner (rule `streams-change-when-empty`)."""
        found, table = find_group(directory, self.name), RangeTable.load(directory, self.group)
        if found is None or table is None or found[0] != self.group:
            return GroupProblem.NO_GROUP
        old = inputs_of(directory, self.group) or GroupInputs(self.streams, self.streams)
        if refusal := self._problem(old, table):
            return refusal
        names = self.change.streams or old.streams
        if None in (ids := [readable_id(directory, name) for name in names]):
            return GroupProblem.NO_STREAM
        kept = {
            name: runs
            for name, runs in stream_cursors(old).items()
            if not _is_deleted(directory, name, runs)
        }
        cursors = by_slot(tuple((r.end - r.first, r.cursor) for r in table.ranges))
        start = Position(self.log_start, 0)
        new, first = apply_change(with_cursors(old, kept), self.change, cursors, start)
        if len(row := schema.pack(new)) > _INPUTS_BYTES and self.change.streams:
            return _INPUTS_TOO_LARGE
        directory.put(Kind.INPUTS, _key(self.group), row)
        directory.put(
            Kind.GROUP, self.name.encode(), struct.pack(f"<{1 + len(ids)}I", self.group, *ids)
        )
        # The new fence voids the cursors that were computed for the previous streams.
        table.fence += 1
        table.change(
            0, GROUP_SLOTS, lambda r: r._replace(fence=table.fence, cursor=min(r.cursor, first))
        )
        table.store(directory, self.group)
        if (mapping := mapping_of(directory, self.group)).barrier is not None:
            directory.put(
                Kind.MAPPING, _key(self.group), _MAPPING.pack(mapping.current, False, 0, 0)
            )
        if not set(names) <= set(old.streams):
            _accept_starts(directory, self.group)
        return None

    def _problem(self, old: GroupInputs, table: RangeTable) -> str | None:
        names, start = self.change.streams, RangeCursor(0, GROUP_SLOTS, 0, self.change.start)
        is_sorted = list(names) == sorted(set(names))
        if not (is_sorted and len(names) <= GROUP_STREAMS_MAX and are_valid_ranges([start])):
            return MALFORMED
        if not is_next(old, self.change):
            return GroupProblem.OLD_FENCE
        if any(slots.member != NO_MEMBER for slots in table.ranges):
            return GroupProblem.HAS_MEMBERS
        return next(filter(None, map(name_problem, names)), None)


def letter_hold_of(directory: Directory, group: GroupId) -> LetterHold | None:
    """Return a queue's hold on dead letters, even if its cursors have passed them."""
    row = directory.get(Kind.LETTERS, _key(group))
    return None if row is None else schema.unpack(LetterHold, row)


class ExtendLetterHold(DirectoryCommand, frozen=True):
    """Command for `HoldLetters`."""

    group: GroupId
    hold: LetterHold

    def apply(self, directory: Directory) -> str | None:
        """Merge the hold with the stored one."""
        if (table := RangeTable.load(directory, self.group)) is None:
            return GroupProblem.NO_GROUP
        cursor = min(slots.cursor for slots in table.ranges)
        hold = self.hold.merged(letter_hold_of(directory, self.group), cursor)
        if len(hold.streams) > GROUP_STREAMS_MAX or any(map(name_problem, hold.streams)):
            return MALFORMED
        directory.put(Kind.LETTERS, _key(self.group), schema.pack(hold))
        return None


def group_key_of(directory: Directory, group: GroupId) -> str | None:
    """Return the label of the access key to which a group belongs, if any."""
    row = directory.get(Kind.GROUP_KEY, _key(group))
    return None if row is None else row.decode()


class SetGroupKey(DirectoryCommand, frozen=True):
    """Command that changes the key to which a group belongs. `old` is empty if it had none.

    It needs `ClusterFeature.RELEASE_0_7`.
    """

    group: GroupId
    old: str
    new: str

    def apply(self, directory: Directory) -> str | None:
        """Store the label `new`, unless the group no longer belongs to `old`."""
        if packed_ranges(directory, self.group) is None:
            return GroupProblem.NO_GROUP
        if (group_key_of(directory, self.group) or "") == self.old:
            directory.put(Kind.GROUP_KEY, _key(self.group), self.new.encode())
        return None


class SwitchMapping(DirectoryCommand, frozen=True):
    """Command of the leader of `ballot` that takes one step towards the slot mapping `to`.

    It needs `ClusterFeature.REMOVAL`, so no leader that ignores the mapping can be elected later.
    With `rewind`, which occurs only in stored logs, all cursors first go back to the lowest.
    """

    ballot: Ballot
    group: GroupId
    to: SlotMapping
    rewind: bool

    def apply(self, directory: Directory) -> str | None:
        """Change the mapping if all cursors are equal; otherwise set a barrier at the highest.

        Rule `switch-at-equal-cursors`: if no slot has an owner and all cursors are equal, exactly
        the records below that position are done, whichever slots they map to.
        """
        table = RangeTable.load(directory, self.group)
        if table is None:
            return GroupProblem.NO_GROUP
        if self.ballot < leasing_ballot(directory):
            return _LATER_LEADER
        if any(slots.member != NO_MEMBER for slots in table.ranges):
            return GroupProblem.HAS_MEMBERS
        if is_mapping_fixed(directory, self.group, table):
            # Rule `done-fixes-mapping`.
            return None
        current, barrier = mapping_of(directory, self.group).current, None
        cursors = [slots.cursor for slots in table.ranges]
        if current != self.to and (self.rewind or min(cursors) == max(cursors)):
            current = self.to
            # The new fence voids any skip that was computed with the previous mapping.
            table.fence += 1
            table.ranges = [OwnedRange(0, GROUP_SLOTS, NO_MEMBER, table.fence, min(cursors))]
            table.store(directory, self.group)
            _map_stream_cursors(directory, self.group, lambda own: [min(own)] * GROUP_SLOTS)
        elif current != self.to:
            barrier = max(cursors)
        row = _MAPPING.pack(current, barrier is not None, *(barrier or (0, 0)))
        directory.put(Kind.MAPPING, _key(self.group), row)
        return None


class DeleteGroup(DirectoryCommand, frozen=True):
    """Command that removes a group, unless a member owns any of its slots."""

    name: str
    group: GroupId

    def apply(self, directory: Directory) -> str | None:
        """Remove the group, and remember its highest fence."""
        found, table = find_group(directory, self.name), RangeTable.load(directory, self.group)
        if found is None or table is None or found[0] != self.group:
            return None
        if any(slots.member != NO_MEMBER for slots in table.ranges):
            return GroupProblem.HAS_MEMBERS
        raise_fence_floor(directory, table.fence)
        _count_ranges(directory, -len(table.ranges))
        directory.remove(Kind.GROUP, self.name.encode())
        directory.remove(Kind.RANGES, _key(self.group))
        directory.remove(Kind.MAPPING, _key(self.group))
        directory.remove(Kind.INPUTS, _key(self.group))
        directory.remove(Kind.LETTERS, _key(self.group))
        directory.remove(Kind.ACCEPTED, _key(self.group))
        directory.remove(Kind.GROUP_KEY, _key(self.group))
        if (done := done_table_of(directory, self.group)) is not None:
            remove_internal(directory, done)
            expire_stream(directory, done.id)
        return None
