"""The leader's view of one consumer group and its members, for one term. No I/O."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from operator import attrgetter

from corfu.messages import (
    GROUP_SLOTS,
    NO_MEMBER,
    GroupHeartbeat,
    GroupId,
    GroupMapping,
    MemberId,
    RangeCursor,
    SlotMapping,
    SlotRange,
)
from corfu.messages.overloads import has_inputs_version
from corfu.sequencer.state.directory import Directory
from corfu.sequencer.state.groups import RangeTable, letter_hold_of
from corfu.sequencer.state.guarded_rows import readable_id
from corfu.types import Address, Offset, Position, StreamId

from .group_crashes import CrashTracker
from .group_gaps import Frontier, GroupGaps
from .target_assignment import NO_SLOTS, TargetAssignment

_FIRST = attrgetter("first")


class GroupSessions:
    """The leader's view of one consumer group: member sessions, owned ranges and targets."""

    def __init__(
        self, id_: GroupId, row: bytes, mapping: GroupMapping, *, of_gateways: bool
    ) -> None:
        self.id = id_
        self.of_gateways = of_gateways
        self.members: dict[MemberId, MemberSession] = {}
        self.streams: frozenset[StreamId] = frozenset()
        """Set by `ConsumerGroupHandler.sessions`, since streams are stored by group name."""
        self.of_queue = False
        """Whether the members are the workers of a queue. It is set together with `streams`."""
        self.inputs_version = 0
        """See `GroupInputs`. This object is replaced when the version changes."""
        self.crashes = CrashTracker()
        self.gaps = GroupGaps()
        self.is_paused = False
        """Whether all slots are being revoked, so that the slot mapping can change."""
        self.is_mapping_fixed = False
        """Whether the group has progress by slot besides its cursors (`done-fixes-mapping`)."""
        self._row, self.mapping = b"", mapping
        self._since_reset = RangeTable.unpack(row)
        """The ranges after the last reset or change of mapping, or at the start of the term."""
        self.read(row, mapping)
        self.first_owners = frozenset(filter(None, self.owned))
        """The members that owned slots when the term began."""
        self.targets = TargetAssignment(self.table.ranges, is_even=of_gateways)

    def read(self, row: bytes, mapping: GroupMapping) -> None:
        """Take over the group's directory rows."""
        has_new_mapping = mapping != self.mapping
        self.mapping = mapping
        if row is not self._row:
            self._row, self.table = row, RangeTable.unpack(row)
            self.owned: dict[MemberId, list[RangeCursor]] = {}
            for slots in self.table.ranges:
                self.owned.setdefault(slots.member, []).append(slots.to_message())
            self.crashes.record_progress(self.table.ranges)
        if has_new_mapping or self.table.nonce != self._since_reset.nonce:
            self._since_reset = self.table

    def late_cursors(self, reported: Sequence[RangeCursor]) -> dict[MemberId, list[RangeCursor]]:
        """Return the progress under old fences that counts, by owner (rule `late-done-counts`)."""
        found: dict[MemberId, list[RangeCursor]] = {}
        suspects = None if self.of_queue else self.crashes.suspects(reported)
        for slots in () if suspects is None else suspects.slots:
            for slot in range(*slots):
                late = reported[bisect_right(reported, slot, key=_FIRST) - 1]
                first, now = (
                    each.ranges[bisect_right(each.ranges, slot, key=_FIRST) - 1]
                    for each in (self._since_reset, self.table)
                )
                if first.fence <= late.fence < now.fence and now.cursor < late.cursor:
                    own = found.setdefault(now.member, [])
                    extends = own and own[-1][1:] == (slot, now.fence, late.cursor)
                    start = own.pop().first if extends else slot
                    own.append(RangeCursor(start, slot + 1, now.fence, late.cursor))
        return found

    @property
    def has_owners(self) -> bool:
        """Whether a member owns any slot."""
        return self.owned.keys() != {NO_MEMBER}

    @property
    def has_record_in_progress(self) -> bool:
        """Whether a member's last heartbeat reported a record in progress."""
        return any(each.last and each.last[0].in_progress for each in self.members.values())

    @property
    def uses_stored_slots(self) -> bool:
        """Whether the slots that are stored in an entry tell which members need it."""
        return self.mapping.current is SlotMapping.STORED and not self.of_queue

    @property
    def frontier(self) -> Frontier:
        """The lowest offset that may have a record which the group has not processed."""
        return self.gaps.frontier(self.table.ranges, self.uses_stored_slots)

    def hold(self, directory: Directory, log_start: Offset) -> tuple[frozenset[StreamId], Offset]:
        """Return the streams that may have unfinished records, and the lowest offset of those."""
        if (letters := letter_hold_of(directory, self.id)) is not None:
            cursor = max(min(each.cursor for each in self.table.ranges), Position(log_start, 0))
            if cursor <= letters.last:
                # The scans do not find these jobs, so the frontier may have passed them.
                ids = filter(None, (readable_id(directory, name) for name in letters.streams))
                return self.streams.union(ids), min(cursor.offset, self.frontier.offset)
        return self.streams, self.frontier.offset

    def has_same_streams(self, heartbeat: GroupHeartbeat) -> bool:
        """Return False if the group's streams have changed since a member opened it."""
        return not self.inputs_version or has_inputs_version(heartbeat, self.inputs_version)

    def target_of(self, member: MemberId) -> SlotRange:
        """Return the slots that a member should own now."""
        if (owner := self._sole_owner) is None:
            return self.targets.of(member)
        return SlotRange(0, GROUP_SLOTS) if member == owner else NO_SLOTS

    def split_by_owner(self, slots: RangeCursor) -> Iterable[tuple[MemberId, RangeCursor]]:
        """Return each member that should own a part of these slots now, with its part."""
        owner = self._sole_owner
        return self.targets.split_by_owner(slots) if owner is None else [(owner, slots)]

    @property
    def _sole_owner(self) -> MemberId | None:
        """The target owner of all slots, which may be `NO_MEMBER`; None if they are shared.

        Rule `one-owner-below-barrier`: a key may have several stored slots.
        """
        if self.is_paused:
            return NO_MEMBER
        return self.targets.first_member if self.mapping.is_leaving_stored else None

    def join(self, member: MemberId) -> list[MemberId]:
        """Give a member a target, unless it has one. Return the members that lose slots."""
        return self.targets.join(member) if self.targets.of(member) == NO_SLOTS else []

    def is_switch_due(self, *, has_gateways: bool) -> bool:
        """Return True if the group needs a `SwitchMapping` towards `SlotMapping.KEY` now.

        Without gateways the mappings agree, and only the stored one is in the summaries of entries.
        """
        if not has_gateways or self.of_gateways or self.is_mapping_fixed or not self.targets:
            return False
        current, barrier = self.mapping
        if current is SlotMapping.KEY:
            # A stored log may end with the barrier of a switch in the other direction.
            return barrier is not None
        cursors = {slots.cursor for slots in self.table.ranges}
        return barrier is None or len(cursors) == 1 or min(cursors) >= barrier


class MemberSession:
    """The session of a group member, which lasts until it times out.

    A member that has left keeps its session, so that a retransmitted heartbeat gets the same reply.
    """

    def __init__(self, group: GroupSessions, id_: MemberId) -> None:
        self.group = group
        self.id = id_
        self.heard_s = 0.0
        """The `awake_s` of the last heartbeat. Owners count as heard when the term starts."""
        self.last: tuple[GroupHeartbeat, Address] | None = None
        self.waits = False
        """Whether the last heartbeat still needs a reply."""
        self.was_answered = False
        """Whether the last heartbeat was answered, so that the member must be prompted for news."""

    @property
    def is_leaving(self) -> bool:
        """Whether the last heartbeat has asked to leave the group."""
        return self.last is not None and self.last[0].leaving
