"""The consumer group coordinator: heartbeats, leases, rebalancing and cursor commits.

No I/O; part of `ReplicaCore`. The current owner of each hash slot is replicated
(`state/groups.py`). The target assignment and the members' liveness exist only in the leader's
memory, and each term rebuilds them from the replicated slot ranges.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from typing import Protocol

from corfu.errors import LimitError
from corfu.messages import (
    GATEWAYS_GROUP,
    GROUP_SLOTS,
    IN_PROGRESS_MAX,
    MEMBER_LABEL_MAX,
    NO_MEMBER,
    SLOT_RANGES_MAX,
    GroupHeartbeat,
    GroupHeartbeatReply,
    GroupHeartbeatWanted,
    GroupId,
    GroupRefusal,
    GroupRefused,
    MemberId,
    RangeCursor,
)
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state.groups import (
    PACKED_RANGE,
    TOO_MANY_RANGES,
    ChangeRanges,
    RangeTable,
    RangeUpdate,
    are_valid_ranges,
    find_group,
    leasing_ballot,
    packed_ranges,
    room_for_ranges,
)
from corfu.sequencer.state.model import ApplyResult
from corfu.sequencer.state.retention import OffsetAges
from corfu.timers import Timer, Timers
from corfu.types import Address, Offset

from .context import HandlerContext
from .directory import DirectoryHandler
from .target_assignment import NO_SLOTS as NO_SLOTS
from .target_assignment import TargetAssignment

COMMAND_BYTES_MAX = 16_000
CURSORS_EVERY_S = 0.25
"""Minimum interval between cursor commits. Hand-overs of slots are proposed immediately."""

_HEAD_BYTES = 32
"""Upper bound on the encoded size of a command, or of one update, without its ranges."""

_LEASE_SHARE, _HEARTBEAT_SHARE, _HEARTBEAT_SHARE_MAX = 0.7, 0.1, 0.3
"""The lease and the heartbeat interval (usual and maximum), as fractions of `member_dead_s`."""

GATEWAY_DEAD_S = 3.0
"""Upper limit on a gateway's session timeout, since all clients of a dead gateway wait for it."""

_GATEWAY_HEARTBEAT_SHARE = 0.2

_MANY_MEMBERS = 250
"""Above this many members in all groups, the heartbeat interval grows with their number."""

_MEMBERS_KEPT_MAX = 2 * SLOT_RANGES_MAX
_PROMPTS, _PROMPT_INTERVAL_S = 5, 0.02
"""How often, and how far apart, a member is prompted for a heartbeat after a change."""

_FULL_S = 0.01


class GroupHandlerContext(HandlerContext, Protocol):
    """The replica as the consumer group handlers see it."""

    directory_handler: DirectoryHandler
    timers: Timers
    ages: OffsetAges

    @property
    def tail(self) -> Offset | None:
        """The first offset not yet granted; None unless this replica grants tokens."""
        ...


class GroupSessions:
    """The leader's view of one consumer group: member sessions, owned ranges and targets."""

    def __init__(self, id_: GroupId, row: bytes, *, of_gateways: bool) -> None:
        self.id = id_
        self.of_gateways = of_gateways
        self.members: dict[MemberId, MemberSession] = {}
        self._row = b""
        self.read(row)
        self.targets = TargetAssignment(self.table.ranges)

    def read(self, row: bytes) -> None:
        """Decode the group's directory row, if it has changed."""
        if row is not self._row:
            self._row, self.table = row, RangeTable.unpack(row)
            self.owned: dict[MemberId, list[RangeCursor]] = {}
            for slots in self.table.ranges:
                self.owned.setdefault(slots.member, []).append(slots.to_message())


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


class _CommandBuilder:
    """Collects the updates of the next `ChangeRanges` command, up to its size limit."""

    def __init__(self) -> None:
        self.updates: list[RangeUpdate] = []
        self._room = COMMAND_BYTES_MAX - _HEAD_BYTES

    def add(
        self,
        group: GroupSessions,
        member: MemberId,
        new_owner: MemberId | None,
        ranges: Sequence[RangeCursor],
    ) -> Sequence[RangeCursor]:
        """Add an update for these ranges; return the ranges that do not fit."""
        count = min(len(ranges), max(0, self._room - _HEAD_BYTES) // PACKED_RANGE.size)
        if count:
            self.updates.append(RangeUpdate.of(group.id, member, new_owner, ranges[:count]))
            self._room -= _HEAD_BYTES + count * PACKED_RANGE.size
        return ranges[count:]

    def hand_over(
        self, group: GroupSessions, member: MemberId, ranges: Iterable[RangeCursor]
    ) -> list[RangeCursor]:
        """Add updates that pass ranges to their target owners; return those that do not fit."""
        by_owner: dict[MemberId, list[RangeCursor]] = {}
        for slots in ranges:
            for new_owner, part in group.targets.split_by_owner(slots):
                by_owner.setdefault(new_owner, []).append(part)
        return [
            slots
            for new_owner, own in by_owner.items()
            for slots in self.add(group, member, new_owner, own)
        ]


class GroupCoordinator:
    """Coordinates the members of all consumer groups, for one leader term."""

    def __init__(
        self, core: GroupHandlerContext, settings: SequencerSettings, timer: Timer, now: float
    ) -> None:
        """Start a term. `timer` must call `tick`."""
        self._core = core
        self._directory_handler = core.directory_handler
        self._ballot = core.ballot
        self._settings = settings
        self._timer = timer
        self.now = now
        self.awake_s = 0.0
        """Seconds that this replica has led, excluding times when it could receive nothing."""
        self._groups: dict[GroupId, GroupSessions] = {}
        self._gateways: GroupSessions | None = None
        self._by_silence: OrderedDict[MemberSession, None] = OrderedDict()
        self._confirmed: dict[MemberSession, None] = {}
        """Members whose heartbeat is confirmed, but whose reply waits for a command."""
        self._prompts: dict[MemberSession, int] = {}
        self._prompt_at = now
        # Changes to replicate, oldest first. A member's newer heartbeat replaces its earlier one.
        self._cursors: OrderedDict[MemberSession, Sequence[RangeCursor]] = OrderedDict()
        self._remainder: tuple[MemberSession, Sequence[RangeCursor]] | None = None
        """Cursors that did not fit the last command. Never replaced, so they cannot starve."""
        self._released: dict[MemberSession, Sequence[RangeCursor]] = {}
        self._unsettled: dict[GroupId, None] = {}
        """Groups that may have ranges without a live owner."""
        self._cursors_at = now
        self._command: ChangeRanges | None = None
        """The command in flight."""
        self._again_at = math.inf
        self._moving: dict[tuple[GroupId, MemberId], None] = {}
        """The members that lose or gain slots through the command in flight."""

    def group(self, id_: GroupId) -> GroupSessions | None:
        """Return the current view of a group; None if it does not exist."""
        row, group = packed_ranges(self._core.directory, id_), self._groups.get(id_)
        if row is None:
            self._groups.pop(id_, None)
            return None
        if group is None:
            gateways, _ = find_group(self._core.directory, GATEWAYS_GROUP) or (None, ())
            group = self._groups[id_] = GroupSessions(id_, row, of_gateways=id_ == gateways)
            if group.of_gateways:
                self._gateways = group
            for owner in filter(None, group.owned):
                member = group.members[owner] = MemberSession(group, owner)
                self._by_silence[member] = None
                self._by_silence.move_to_end(member, last=False)
            if group.members:
                self._unsettled[id_] = None
                self._drop_silent()
                self._arm()
        group.read(row)
        return group

    # Timeouts.

    def advance_clock(self, now: float) -> None:
        """Advance the session clock and expire silent members. Called with each Paxos heartbeat."""
        # A longer gap means that this leader was paused or partitioned, which must not count
        # against members.
        self.awake_s += min(max(0.0, now - self.now), 2 * self._settings.long_pause_s)
        self.now = max(now, self.now)
        self._drop_silent()

    def _drop_silent(self) -> None:
        # A lease starts when its heartbeat is first sent. That is before the heartbeat was received
        # and, if an earlier leader granted the lease, before this term. So the lease of a timed-out
        # member has expired (rule `lease-ends-first`).
        if self._gateways is not None:
            for member in list(filter(self._is_dead, self._gateways.members.values())):
                self._drop(member)
        while self._by_silence and self._is_dead(member := next(iter(self._by_silence))):
            self._drop(member)

    def _dead_s(self, group: GroupSessions) -> float:
        return min(self._settings.member_dead_s, GATEWAY_DEAD_S if group.of_gateways else math.inf)

    def _is_dead(self, member: MemberSession) -> bool:
        return self.awake_s - member.heard_s >= self._dead_s(member.group)

    def _drop(self, member: MemberSession) -> None:
        del self._by_silence[member], member.group.members[member.id]
        member.last = None
        self._remove_target(member)
        self._unsettled[member.group.id] = None
        self._arm()

    def _remove_target(self, member: MemberSession) -> None:
        """Give a member's target to the others, and prompt those that must release slots."""
        for donor in member.group.targets.leave(member.id):
            self.request_heartbeat(member.group.members.get(donor))

    def tick(self, now: float) -> None:
        """Expire members, propose a due command and send due prompts."""
        self.advance_clock(now)
        self.replicate()
        if now >= self._prompt_at:
            prompts, self._prompts = self._prompts, {}
            for member, times in prompts.items():
                self.request_heartbeat(member, times)
        self._arm()

    def _arm(self) -> None:
        if self._command is not None:
            due = self._again_at
        elif self._released or self._unsettled:
            due = self.now
        else:
            due = self._cursors_at if self._remainder or self._cursors else math.inf
        self._timer.set(min(due, self._prompt_at) if self._prompts else due)

    # Heartbeats.

    def handle_heartbeat(
        self, heartbeat: GroupHeartbeat, sender: Address
    ) -> tuple[GroupRefusal, str] | None:
        """Handle a member's heartbeat, replying later; or return why it is refused."""
        group = self.group(heartbeat.group)
        # The role that a heartbeat requires depends on its group name, so name and id must agree.
        if group is None or group.of_gateways != (heartbeat.name == GATEWAYS_GROUP):
            return _removed(heartbeat)
        if not _is_valid(heartbeat):
            return GroupRefusal.MALFORMED, "the heartbeat has an invalid member id, label or range"
        member = group.members.get(heartbeat.member)
        if member is None:
            if refusal := self._no_room(group, heartbeat):
                return refusal
            member = self._admit(group, heartbeat)
        number = -1 if member.last is None else member.last[0].number
        if heartbeat.number < number:
            return None
        member.heard_s, member.last = self.awake_s, (heartbeat, sender)
        self._by_silence.move_to_end(member)
        if heartbeat.number > number:
            self._record_heartbeat(member, heartbeat)
        if not member.waits:
            member.waits = True
            self.replicate()
            # Confirm leadership first: an unknown successor may already be timing the member out.
            self._directory_handler.confirm(
                lambda leads: self._on_round(member, heartbeat, leads=leads), self.now
            )
        self._arm()
        return None

    def _no_room(
        self, group: GroupSessions, heartbeat: GroupHeartbeat
    ) -> tuple[GroupRefusal, str] | None:
        if len(self._by_silence) >= _MEMBERS_KEPT_MAX:
            return GroupRefusal.TOO_MANY_MEMBERS, str(LimitError("members", _MEMBERS_KEPT_MAX))
        if heartbeat.leaving:
            return None
        if len(group.targets) == GROUP_SLOTS:
            text = (
                f"group {heartbeat.name!r} has a member for each of its "
                f"{GROUP_SLOTS:,} slots already"
            )
            return GroupRefusal.TOO_MANY_MEMBERS, text
        if group.targets and room_for_ranges(self._core.directory) < 1:
            return GroupRefusal.TOO_MANY_RUNS, TOO_MANY_RANGES
        return None

    def _admit(self, group: GroupSessions, heartbeat: GroupHeartbeat) -> MemberSession:
        member = group.members[heartbeat.member] = MemberSession(group, heartbeat.member)
        self._by_silence[member] = None
        if not heartbeat.leaving:
            self.request_heartbeat(group.members.get(group.targets.join(member.id)))
            self._unsettled[group.id] = None
        return member

    def _record_heartbeat(self, member: MemberSession, heartbeat: GroupHeartbeat) -> None:
        """Queue the released ranges and advanced cursors of a new heartbeat."""
        group = member.group
        member.waits = member.was_answered = False
        self._confirmed.pop(member, None)
        self._prompts.pop(member, None)
        if heartbeat.leaving:
            self._remove_target(member)
        stored = set(group.owned.get(member.id, ()))
        if stored and heartbeat.released:
            self._released[member] = heartbeat.released
        if stored and (moved := [slots for slots in heartbeat.cursors if slots not in stored]):
            self._cursors[member] = moved

    def _on_round(self, member: MemberSession, heartbeat: GroupHeartbeat, *, leads: bool) -> None:
        if member.last is None or member.last[0].number != heartbeat.number:
            return
        if leads:
            self._answer(member)
        else:
            member.waits = False
            self._directory_handler.ask_to_retry(*member.last)

    def _answer(self, member: MemberSession) -> None:
        """Reply to a confirmed heartbeat, unless a command will change the member's slots."""
        if member.last is None:
            return
        moves = member in self._released or (member.group.id, member.id) in self._moving
        if moves or not self._gives_leases():
            self._confirmed[member] = None
            return
        (heartbeat, sender), group = member.last, self.group(member.group.id)
        member.waits, member.was_answered = False, True
        if group is None:
            self._directory_handler.send(
                sender, GroupRefused(heartbeat.request, *_removed(heartbeat))
            )
            return
        dead_ms = self._dead_s(group) * 1000
        share = _HEARTBEAT_SHARE * max(1.0, len(self._by_silence) / _MANY_MEMBERS)
        if group.of_gateways:
            share = _GATEWAY_HEARTBEAT_SHARE
        heard = GroupHeartbeatReply(
            heartbeat.request,
            heartbeat.number,
            tuple(group.owned.get(member.id, ())),
            group.targets.of(member.id),
            lease_ms=round(dead_ms * _LEASE_SHARE),
            next_heartbeat_ms=round(dead_ms * min(share, _HEARTBEAT_SHARE_MAX)),
        )
        self._directory_handler.send(sender, heard)

    def _gives_leases(self) -> bool:
        """Return True once the commands of all earlier leaders are void; see `ChangeRanges`."""
        return leasing_ballot(self._core.directory) == self._ballot

    def request_heartbeat(self, member: MemberSession | None, times: int = _PROMPTS) -> None:
        """Prompt a member to send its next heartbeat now, because its assignment has changed."""
        if member is None or member.last is None or not member.was_answered:
            return
        heartbeat, sender = member.last
        self._directory_handler.send(sender, GroupHeartbeatWanted(heartbeat.request))
        if times > 1:
            if not self._prompts:
                self._prompt_at = self.now + _PROMPT_INTERVAL_S
            self._prompts[member] = times - 1
            self._arm()

    def end(self) -> None:
        """Redirect the waiting heartbeats to the next leader."""
        self._command = None
        self._timer.set(None)
        for member in self._confirmed:
            if member.last is not None:
                self._directory_handler.ask_to_retry(*member.last)

    # Commands, one at a time.

    def replicate(self) -> None:
        """Propose the next command, if one is due and none is in flight."""
        if self._command is None:
            builder = _CommandBuilder()
            self._add_hand_overs(builder)
            if (self._remainder or self._cursors) and self.now >= self._cursors_at:
                self._add_cursors(builder)
            if not builder.updates and (not self._by_silence or self._gives_leases()):
                return
            self._command = ChangeRanges(self._ballot, tuple(builder.updates))
            for each in builder.updates:
                if each.new_owner is not None:
                    self._moving |= {
                        (each.group, each.member): None,
                        (each.group, each.new_owner): None,
                    }
        elif self.now < self._again_at:
            return
        self._again_at = math.inf
        self._directory_handler.propose(self._command, self._on_outcome, self.now)

    def _add_hand_overs(self, builder: _CommandBuilder) -> None:
        for member, ranges in list(self._released.items()):
            if rest := builder.hand_over(member.group, member.id, ranges):
                self._released[member] = rest
                return
            del self._released[member]
        for id_ in list(self._unsettled):
            if (group := self.group(id_)) is not None:
                for owner, ranges in group.owned.items():
                    stays = owner in group.members or (owner == NO_MEMBER and not group.targets)
                    if not stays and builder.hand_over(group, owner, ranges):
                        return
            del self._unsettled[id_]

    def _add_cursors(self, builder: _CommandBuilder) -> None:
        self._cursors_at = self.now + CURSORS_EVERY_S
        while self._remainder or self._cursors:
            member, ranges = self._remainder or self._cursors.popitem(last=False)
            rest = builder.add(member.group, member.id, None, ranges)
            self._remainder = (member, rest) if rest else None
            if rest:
                return

    def _on_outcome(self, outcome: ApplyResult | None) -> None:
        if self._command is None:
            return
        if outcome is None:
            # The term continues, so the command was not proposed because too many are in flight.
            self._again_at = self.now + _FULL_S
            self._arm()
            return
        moved, confirmed = self._moving, self._confirmed
        self._command, self._moving, self._confirmed = None, {}, {}
        for id_, member_id in moved:
            if (group := self.group(id_)) is not None:
                # A reset may have intervened, or the new owner may be gone by now.
                self._unsettled[id_] = None
                self.request_heartbeat(group.members.get(member_id))
        for member in confirmed:
            self._answer(member)
        self._arm()


def _removed(heartbeat: GroupHeartbeat) -> tuple[GroupRefusal, str]:
    return GroupRefusal.NO_GROUP, f"group {heartbeat.name!r} has been removed"


def _is_valid(heartbeat: GroupHeartbeat) -> bool:
    fits = (
        len(heartbeat.label) <= MEMBER_LABEL_MAX and len(heartbeat.in_progress) <= IN_PROGRESS_MAX
    )
    return (
        fits
        and heartbeat.member != NO_MEMBER
        and are_valid_ranges(heartbeat.cursors)
        and are_valid_ranges(heartbeat.released)
    )
