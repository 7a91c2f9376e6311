"""How a leader shares out the slots of groups: words, leases, hand-overs, and the pace of cursors.

Pure; a part of `ReplicaCore`. Who owns a slot is replicated (`ranges.py`). Who is meant to own it,
and when a member was heard, only the leader knows: each term begins anew, from the runs.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby, pairwise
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
    SlotRange,
)
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state.groups import (
    PACKED_RANGE,
    TOO_MANY_RANGES,
    ChangeRanges,
    OwnedRange,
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

COMMAND_BYTES_MAX = 16_000
CURSORS_EVERY_S = 0.25
"""Cursors are replicated at most so often. Hand-overs do not wait for that."""

_HEAD_BYTES = 32
"""At least what a command, and each statement in it, takes beside the runs."""

_LEASE_SHARE, _HEARTBEAT_SHARE, _HEARTBEAT_SHARE_MAX = 0.7, 0.1, 0.3
"""Of `member_dead_s`: the lease, and the time between words."""

GATEWAY_DEAD_S = 3.0
"""In place of a longer `member_dead_s`: all clients of a dead gateway wait for this."""

_GATEWAY_HEARTBEAT_SHARE = 0.2

_MANY_MEMBERS = 250
"""With more members than this, in all groups, the time between words grows with their number."""

_MEMBERS_KEPT_MAX = 2 * SLOT_RANGES_MAX
_PROMPTS, _PROMPT_INTERVAL_S = 5, 0.02
"""A member for which there is news is called so many times, so far apart."""

_FULL_S = 0.01

NO_SLOTS = SlotRange(0, 0)


class GroupHandlerContext(HandlerContext, Protocol):
    """The replica as the consumer group handlers see it."""

    directory_handler: DirectoryHandler
    timers: Timers
    ages: OffsetAges

    @property
    def tail(self) -> Offset | None:
        """The first offset not yet granted; None unless this replica grants tokens."""
        ...


class TargetAssignment:
    """Who is meant to own which slots: one stretch each, and together all, if there is anybody."""

    def __init__(self, ranges: Iterable[OwnedRange]) -> None:
        """Give each owner the longest stretch that it has, and what lies between to neighbours."""
        longest: dict[MemberId, SlotRange] = {}
        for member, neighbours in groupby(ranges, lambda slots: slots.member):
            own, known = list(neighbours), longest.get(member, NO_SLOTS)
            if member != NO_MEMBER and own[-1].end - own[0].first > known.end - known.first:
                longest[member] = SlotRange(own[0].first, own[-1].end)
        self._of = longest
        self._order = sorted(longest, key=longest.__getitem__)
        self._close_gaps()

    def __len__(self) -> int:
        return len(self._order)

    def of(self, member: MemberId) -> SlotRange:
        """Return a member's stretch."""
        return self._of.get(member, NO_SLOTS)

    def join(self, member: MemberId) -> MemberId:
        """Give a new member half of the largest stretch; returns whose that was."""
        if not self._order:
            self._order, self._of = [member], {member: SlotRange(0, GROUP_SLOTS)}
            return NO_MEMBER
        donor = max(self._order, key=lambda each: self._of[each].end - self._of[each].first)
        first, end = self._of[donor]
        middle = (first + end) // 2
        self._of[donor], self._of[member] = SlotRange(first, middle), SlotRange(middle, end)
        self._order.insert(self._order.index(donor) + 1, member)
        return donor

    def leave(self, member: MemberId) -> None:
        """Give a member's stretch, if it has one, to its neighbours."""
        if self._of.pop(member, None) is not None:
            self._order.remove(member)
            self._close_gaps()

    def split_by_owner(self, slots: RangeCursor) -> Iterator[tuple[MemberId, RangeCursor]]:
        """Cut a run where stretches end; yields each piece with who is meant to own it."""
        if not self._order:
            yield NO_MEMBER, slots
            return
        first = slots.first
        while first < slots.end:
            new_owner = self._order[bisect_right(self._order, first, key=lambda m: self._of[m].end)]
            end = min(slots.end, self._of[new_owner].end)
            yield new_owner, slots._replace(first=first, end=end)
            first = end

    def _close_gaps(self) -> None:
        """Share each gap so that its two neighbours come out as equal as they can."""
        order, of = self._order, self._of
        if order:
            of[order[0]] = of[order[0]]._replace(first=0)
            of[order[-1]] = of[order[-1]]._replace(end=GROUP_SLOTS)
        for left, right in pairwise(order):
            (first, gap), (gap_end, end) = of[left], of[right]
            if gap < gap_end:
                border = min(max((first + end) // 2, gap), gap_end)
                of[left], of[right] = SlotRange(first, border), SlotRange(border, end)


class CoordinatedGroup:
    """A group as this leader knows it: its members, and its runs, unpacked once for each change."""

    def __init__(self, id_: GroupId, row: bytes, *, of_gateways: bool) -> None:
        self.id = id_
        self.of_gateways = of_gateways
        self.members: dict[MemberId, MemberSession] = {}
        self._row = b""
        self.read(row)
        self.targets = TargetAssignment(self.table.ranges)

    def read(self, row: bytes) -> None:
        """Follow the group's row in the directory."""
        if row is not self._row:
            self._row, self.table = row, RangeTable.unpack(row)
            self.owned: dict[MemberId, list[RangeCursor]] = {}
            for slots in self.table.ranges:
                self.owned.setdefault(slots.member, []).append(slots.to_message())


class MemberSession:
    """A member that has not been silent for too long. One that left stays, to be told so again."""

    def __init__(self, group: CoordinatedGroup, id_: MemberId) -> None:
        self.group = group
        self.id = id_
        self.heard_s = 0.0
        """By the leader's `awake_s`: an owner counts as heard at the start of the term."""
        self.last: tuple[GroupHeartbeat, Address] | None = None
        self.waits = False
        """Its last word is to be answered."""
        self.was_answered = False
        """Its last word has had an answer: news does not reach it unless it is called."""


class _CommandBuilder:
    """The statements of the next command, as many as fit."""

    def __init__(self) -> None:
        self.updates: list[RangeUpdate] = []
        self._room = COMMAND_BYTES_MAX - _HEAD_BYTES

    def add(
        self,
        group: CoordinatedGroup,
        member: MemberId,
        new_owner: MemberId | None,
        ranges: Sequence[RangeCursor],
    ) -> Sequence[RangeCursor]:
        """Take runs; returns those for which there is no room."""
        count = min(len(ranges), max(0, self._room - _HEAD_BYTES) // PACKED_RANGE.size)
        if count:
            self.updates.append(RangeUpdate.of(group.id, member, new_owner, ranges[:count]))
            self._room -= _HEAD_BYTES + count * PACKED_RANGE.size
        return ranges[count:]

    def hand_over(
        self, group: CoordinatedGroup, member: MemberId, ranges: Iterable[RangeCursor]
    ) -> list[RangeCursor]:
        """Take runs that go to those who are meant to own them; returns as `add` does."""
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
    """The members of all groups, for one term."""

    def __init__(
        self, core: GroupHandlerContext, settings: SequencerSettings, timer: Timer, now: float
    ) -> None:
        """Begin a term; `timer` is to run `tick`."""
        self._core = core
        self._directory_handler = core.directory_handler
        self._ballot = core.ballot
        self._settings = settings
        self._timer = timer
        self.now = now
        self.awake_s = 0.0
        """How long it has led, without the times in which it could hear nobody."""
        self._groups: dict[GroupId, CoordinatedGroup] = {}
        self._gateways: CoordinatedGroup | None = None
        self._by_silence: OrderedDict[MemberSession, None] = OrderedDict()
        self._confirmed: dict[MemberSession, None] = {}
        """Whose word a majority has confirmed, and waits for a command."""
        self._prompts: dict[MemberSession, int] = {}
        self._prompt_at = now
        # What is to be replicated, oldest first. A newer word replaces what the last one said.
        self._cursors: OrderedDict[MemberSession, Sequence[RangeCursor]] = OrderedDict()
        self._remainder: tuple[MemberSession, Sequence[RangeCursor]] | None = None
        """The rest of a word that a command had no room for: not replaced, or it might never go."""
        self._released: dict[MemberSession, Sequence[RangeCursor]] = {}
        self._unsettled: dict[GroupId, None] = {}
        """Groups that may have runs without a living owner."""
        self._cursors_at = now
        self._command: ChangeRanges | None = None
        """The one that is under way."""
        self._again_at = math.inf
        self._moving: dict[tuple[GroupId, MemberId], None] = {}
        """Who gives or gets slots by it."""

    def group(self, id_: GroupId) -> CoordinatedGroup | None:
        """Return a group as it is now; None if there is none."""
        row, group = packed_ranges(self._core.directory, id_), self._groups.get(id_)
        if row is None:
            self._groups.pop(id_, None)
            return None
        if group is None:
            gateways, _ = find_group(self._core.directory, GATEWAYS_GROUP) or (None, ())
            group = self._groups[id_] = CoordinatedGroup(id_, row, of_gateways=id_ == gateways)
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

    # Time.

    def advance_clock(self, now: float) -> None:
        """Note that the leader is awake, as it is for each heartbeat, and drop who is silent."""
        # In a longer gap it was stopped or cut off: the silence was its own.
        self.awake_s += min(max(0.0, now - self.now), 2 * self._settings.long_pause_s)
        self.now = max(now, self.now)
        self._drop_silent()

    def _drop_silent(self) -> None:
        # A lease began when its word was first sent: before that word was heard, and, if an earlier
        # leader gave it, before this term. So it is over (rule `lease-ends-first`).
        if self._gateways is not None:
            for member in list(filter(self._is_dead, self._gateways.members.values())):
                self._drop(member)
        while self._by_silence and self._is_dead(member := next(iter(self._by_silence))):
            self._drop(member)

    def _dead_s(self, group: CoordinatedGroup) -> float:
        return min(self._settings.member_dead_s, GATEWAY_DEAD_S if group.of_gateways else math.inf)

    def _is_dead(self, member: MemberSession) -> bool:
        return self.awake_s - member.heard_s >= self._dead_s(member.group)

    def _drop(self, member: MemberSession) -> None:
        del self._by_silence[member], member.group.members[member.id]
        member.group.targets.leave(member.id)
        member.last = None
        self._unsettled[member.group.id] = None
        self._arm()

    def tick(self, now: float) -> None:
        """Do what is due."""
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

    # Words.

    def handle_heartbeat(
        self, heartbeat: GroupHeartbeat, sender: Address
    ) -> tuple[GroupRefusal, str] | None:
        """Take a word, and answer it in time; or return why it is refused."""
        group = self.group(heartbeat.group)
        # The role that a word takes goes by its name.
        if group is None or group.of_gateways != (heartbeat.name == GATEWAYS_GROUP):
            return _removed(heartbeat)
        if not _is_valid(heartbeat):
            return GroupRefusal.MALFORMED, "the member's word names slots that no group has"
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
            # A successor that this leader has not heard of may be counting the member's silence.
            self._directory_handler.confirm(
                lambda leads: self._on_round(member, heartbeat, leads=leads), self.now
            )
        self._arm()
        return None

    def _no_room(
        self, group: CoordinatedGroup, heartbeat: GroupHeartbeat
    ) -> tuple[GroupRefusal, str] | None:
        if len(self._by_silence) >= _MEMBERS_KEPT_MAX:
            return GroupRefusal.TOO_MANY_MEMBERS, str(LimitError("members", _MEMBERS_KEPT_MAX))
        if heartbeat.leaving:
            return None
        if len(group.targets) == GROUP_SLOTS:
            text = f"group {heartbeat.name!r} has a member for each of its {GROUP_SLOTS:,} slots already"
            return GroupRefusal.TOO_MANY_MEMBERS, text
        if group.targets and room_for_ranges(self._core.directory) < 1:
            return GroupRefusal.TOO_MANY_RUNS, TOO_MANY_RANGES
        return None

    def _admit(self, group: CoordinatedGroup, heartbeat: GroupHeartbeat) -> MemberSession:
        member = group.members[heartbeat.member] = MemberSession(group, heartbeat.member)
        self._by_silence[member] = None
        if not heartbeat.leaving:
            self.request_heartbeat(group.members.get(group.targets.join(member.id)))
            self._unsettled[group.id] = None
        return member

    def _record_heartbeat(self, member: MemberSession, heartbeat: GroupHeartbeat) -> None:
        """Take what a new word says."""
        group = member.group
        member.waits = member.was_answered = False
        self._confirmed.pop(member, None)
        self._prompts.pop(member, None)
        if heartbeat.leaving:
            group.targets.leave(member.id)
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
        """Answer a confirmed word, unless a command is about to change what the member owns."""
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
        """Tell if the commands of all earlier leaders are void by now; see `ChangeRanges`."""
        return leasing_ballot(self._core.directory) == self._ballot

    def request_heartbeat(self, member: MemberSession | None, times: int = _PROMPTS) -> None:
        """Ask a member for its next word now: there is news for it."""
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
        """Send who waits to the next leader."""
        self._command = None
        self._timer.set(None)
        for member in self._confirmed:
            if member.last is not None:
                self._directory_handler.ask_to_retry(*member.last)

    # Commands, one at a time.

    def replicate(self) -> None:
        """Propose the next command, if one is due and none is under way."""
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
            # The term goes on, so it was not proposed: too much is under way.
            self._again_at = self.now + _FULL_S
            self._arm()
            return
        moved, confirmed = self._moving, self._confirmed
        self._command, self._moving, self._confirmed = None, {}, {}
        for id_, member_id in moved:
            if (group := self.group(id_)) is not None:
                # A reset may have come between, or the heir be gone by now.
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
