"""How a leader shares out the slots of groups: words, leases, hand-overs, and the pace of cursors.

Pure; a part of `ReplicaCore`. Who owns a slot is replicated (`runs.py`). Who is meant to own it,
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
    are_sound,
    find_group,
    leasing_ballot,
    packed_runs,
    room_for_runs,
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

_LEASE_SHARE, _WORD_SHARE, _WORD_SHARE_MAX = 0.7, 0.1, 0.3
"""Of `member_dead_s`: the lease, and the time between words."""

GATEWAY_DEAD_S = 3.0
"""In place of a longer `member_dead_s`: all clients of a dead gateway wait for this."""

_GATEWAY_WORD_SHARE = 0.2

_MANY_MEMBERS = 250
"""With more members than this, in all groups, the time between words grows with their number."""

_MEMBERS_KEPT_MAX = 2 * SLOT_RANGES_MAX
_CALLS, _CALL_AGAIN_S = 5, 0.02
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

    def __init__(self, runs: Iterable[OwnedRange]) -> None:
        """Give each owner the longest stretch that it has, and what lies between to neighbours."""
        longest: dict[MemberId, SlotRange] = {}
        for member, neighbours in groupby(runs, lambda run: run.member):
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
        giver = max(self._order, key=lambda each: self._of[each].end - self._of[each].first)
        first, end = self._of[giver]
        middle = (first + end) // 2
        self._of[giver], self._of[member] = SlotRange(first, middle), SlotRange(middle, end)
        self._order.insert(self._order.index(giver) + 1, member)
        return giver

    def leave(self, member: MemberId) -> None:
        """Give a member's stretch, if it has one, to its neighbours."""
        if self._of.pop(member, None) is not None:
            self._order.remove(member)
            self._close_gaps()

    def heirs(self, run: RangeCursor) -> Iterator[tuple[MemberId, RangeCursor]]:
        """Cut a run where stretches end; yields each piece with who is meant to own it."""
        if not self._order:
            yield NO_MEMBER, run
            return
        first = run.first
        while first < run.end:
            heir = self._order[bisect_right(self._order, first, key=lambda m: self._of[m].end)]
            end = min(run.end, self._of[heir].end)
            yield heir, run._replace(first=first, end=end)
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
        self.stretches = TargetAssignment(self.table.runs)

    def read(self, row: bytes) -> None:
        """Follow the group's row in the directory."""
        if row is not self._row:
            self._row, self.table = row, RangeTable.unpack(row)
            self.owned: dict[MemberId, list[RangeCursor]] = {}
            for run in self.table.runs:
                self.owned.setdefault(run.member, []).append(run.to_message())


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
        self.statements: list[RangeUpdate] = []
        self._room = COMMAND_BYTES_MAX - _HEAD_BYTES

    def add(
        self,
        group: CoordinatedGroup,
        member: MemberId,
        heir: MemberId | None,
        runs: Sequence[RangeCursor],
    ) -> Sequence[RangeCursor]:
        """Take runs; returns those for which there is no room."""
        count = min(len(runs), max(0, self._room - _HEAD_BYTES) // PACKED_RANGE.size)
        if count:
            self.statements.append(RangeUpdate.of(group.id, member, heir, runs[:count]))
            self._room -= _HEAD_BYTES + count * PACKED_RANGE.size
        return runs[count:]

    def hand_over(
        self, group: CoordinatedGroup, member: MemberId, runs: Iterable[RangeCursor]
    ) -> list[RangeCursor]:
        """Take runs that go to those who are meant to own them; returns as `add` does."""
        by_heir: dict[MemberId, list[RangeCursor]] = {}
        for run in runs:
            for heir, piece in group.stretches.heirs(run):
                by_heir.setdefault(heir, []).append(piece)
        return [run for heir, own in by_heir.items() for run in self.add(group, member, heir, own)]


class GroupCoordinator:
    """The members of all groups, for one term."""

    def __init__(
        self, core: GroupHandlerContext, settings: SequencerSettings, timer: Timer, now: float
    ) -> None:
        """Begin a term; `timer` is to run `tick`."""
        self._core = core
        self._desk = core.directory_handler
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
        self._calls: dict[MemberSession, int] = {}
        self._call_at = now
        # What is to be replicated, oldest first. A newer word replaces what the last one said.
        self._cursors: OrderedDict[MemberSession, Sequence[RangeCursor]] = OrderedDict()
        self._cut: tuple[MemberSession, Sequence[RangeCursor]] | None = None
        """The rest of a word that a command had no room for: not replaced, or it might never go."""
        self._let_go: dict[MemberSession, Sequence[RangeCursor]] = {}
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
        row, group = packed_runs(self._core.directory, id_), self._groups.get(id_)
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

    def pass_time(self, now: float) -> None:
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
        member.group.stretches.leave(member.id)
        member.last = None
        self._unsettled[member.group.id] = None
        self._arm()

    def tick(self, now: float) -> None:
        """Do what is due."""
        self.pass_time(now)
        self.replicate()
        if now >= self._call_at:
            calls, self._calls = self._calls, {}
            for member, times in calls.items():
                self.request_heartbeat(member, times)
        self._arm()

    def _arm(self) -> None:
        if self._command is not None:
            due = self._again_at
        elif self._let_go or self._unsettled:
            due = self.now
        else:
            due = self._cursors_at if self._cut or self._cursors else math.inf
        self._timer.set(min(due, self._call_at) if self._calls else due)

    # Words.

    def handle_heartbeat(
        self, word: GroupHeartbeat, sender: Address
    ) -> tuple[GroupRefusal, str] | None:
        """Take a word, and answer it in time; or return why it is refused."""
        group = self.group(word.group)
        # The role that a word takes goes by its name.
        if group is None or group.of_gateways != (word.name == GATEWAYS_GROUP):
            return _removed(word)
        if not _is_sound(word):
            return GroupRefusal.MALFORMED, "the member's word names slots that no group has"
        member = group.members.get(word.member)
        if member is None:
            if refusal := self._no_room(group, word):
                return refusal
            member = self._admit(group, word)
        number = -1 if member.last is None else member.last[0].number
        if word.number < number:
            return None
        member.heard_s, member.last = self.awake_s, (word, sender)
        self._by_silence.move_to_end(member)
        if word.number > number:
            self._note(member, word)
        if not member.waits:
            member.waits = True
            self.replicate()
            # A successor that this leader has not heard of may be counting the member's silence.
            self._desk.confirm(lambda leads: self._on_round(member, word, leads=leads), self.now)
        self._arm()
        return None

    def _no_room(
        self, group: CoordinatedGroup, word: GroupHeartbeat
    ) -> tuple[GroupRefusal, str] | None:
        if len(self._by_silence) >= _MEMBERS_KEPT_MAX:
            return GroupRefusal.TOO_MANY_MEMBERS, str(LimitError("members", _MEMBERS_KEPT_MAX))
        if word.leaving:
            return None
        if len(group.stretches) == GROUP_SLOTS:
            text = f"group {word.name!r} has a member for each of its {GROUP_SLOTS:,} slots already"
            return GroupRefusal.TOO_MANY_MEMBERS, text
        if group.stretches and room_for_runs(self._core.directory) < 1:
            return GroupRefusal.TOO_MANY_RUNS, TOO_MANY_RANGES
        return None

    def _admit(self, group: CoordinatedGroup, word: GroupHeartbeat) -> MemberSession:
        member = group.members[word.member] = MemberSession(group, word.member)
        self._by_silence[member] = None
        if not word.leaving:
            self.request_heartbeat(group.members.get(group.stretches.join(member.id)))
            self._unsettled[group.id] = None
        return member

    def _note(self, member: MemberSession, word: GroupHeartbeat) -> None:
        """Take what a new word says."""
        group = member.group
        member.waits = member.was_answered = False
        self._confirmed.pop(member, None)
        self._calls.pop(member, None)
        if word.leaving:
            group.stretches.leave(member.id)
        stored = set(group.owned.get(member.id, ()))
        if stored and word.released:
            self._let_go[member] = word.released
        if stored and (moved := [run for run in word.cursors if run not in stored]):
            self._cursors[member] = moved

    def _on_round(self, member: MemberSession, word: GroupHeartbeat, *, leads: bool) -> None:
        if member.last is None or member.last[0].number != word.number:
            return
        if leads:
            self._answer(member)
        else:
            member.waits = False
            self._desk.come_back(*member.last)

    def _answer(self, member: MemberSession) -> None:
        """Answer a confirmed word, unless a command is about to change what the member owns."""
        if member.last is None:
            return
        moves = member in self._let_go or (member.group.id, member.id) in self._moving
        if moves or not self._gives_leases():
            self._confirmed[member] = None
            return
        (word, sender), group = member.last, self.group(member.group.id)
        member.waits, member.was_answered = False, True
        if group is None:
            self._desk.send(sender, GroupRefused(word.request, *_removed(word)))
            return
        dead_ms = self._dead_s(group) * 1000
        share = _WORD_SHARE * max(1.0, len(self._by_silence) / _MANY_MEMBERS)
        if group.of_gateways:
            share = _GATEWAY_WORD_SHARE
        heard = GroupHeartbeatReply(
            word.request,
            word.number,
            tuple(group.owned.get(member.id, ())),
            group.stretches.of(member.id),
            lease_ms=round(dead_ms * _LEASE_SHARE),
            next_heartbeat_ms=round(dead_ms * min(share, _WORD_SHARE_MAX)),
        )
        self._desk.send(sender, heard)

    def _gives_leases(self) -> bool:
        """Tell if the commands of all earlier leaders are void by now; see `ChangeRanges`."""
        return leasing_ballot(self._core.directory) == self._ballot

    def request_heartbeat(self, member: MemberSession | None, times: int = _CALLS) -> None:
        """Ask a member for its next word now: there is news for it."""
        if member is None or member.last is None or not member.was_answered:
            return
        word, sender = member.last
        self._desk.send(sender, GroupHeartbeatWanted(word.request))
        if times > 1:
            if not self._calls:
                self._call_at = self.now + _CALL_AGAIN_S
            self._calls[member] = times - 1
            self._arm()

    def end(self) -> None:
        """Send who waits to the next leader."""
        self._command = None
        self._timer.set(None)
        for member in self._confirmed:
            if member.last is not None:
                self._desk.come_back(*member.last)

    # Commands, one at a time.

    def replicate(self) -> None:
        """Propose the next command, if one is due and none is under way."""
        if self._command is None:
            draft = _CommandBuilder()
            self._draft_hand_overs(draft)
            if (self._cut or self._cursors) and self.now >= self._cursors_at:
                self._draft_cursors(draft)
            if not draft.statements and (not self._by_silence or self._gives_leases()):
                return
            self._command = ChangeRanges(self._ballot, tuple(draft.statements))
            for each in draft.statements:
                if each.heir is not None:
                    self._moving |= {(each.group, each.member): None, (each.group, each.heir): None}
        elif self.now < self._again_at:
            return
        self._again_at = math.inf
        self._desk.propose(self._command, self._on_outcome, self.now)

    def _draft_hand_overs(self, draft: _CommandBuilder) -> None:
        for member, runs in list(self._let_go.items()):
            if rest := draft.hand_over(member.group, member.id, runs):
                self._let_go[member] = rest
                return
            del self._let_go[member]
        for id_ in list(self._unsettled):
            if (group := self.group(id_)) is not None:
                for owner, runs in group.owned.items():
                    stays = owner in group.members or (owner == NO_MEMBER and not group.stretches)
                    if not stays and draft.hand_over(group, owner, runs):
                        return
            del self._unsettled[id_]

    def _draft_cursors(self, draft: _CommandBuilder) -> None:
        self._cursors_at = self.now + CURSORS_EVERY_S
        while self._cut or self._cursors:
            member, runs = self._cut or self._cursors.popitem(last=False)
            rest = draft.add(member.group, member.id, None, runs)
            self._cut = (member, rest) if rest else None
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


def _removed(word: GroupHeartbeat) -> tuple[GroupRefusal, str]:
    return GroupRefusal.NO_GROUP, f"group {word.name!r} has been removed"


def _is_sound(word: GroupHeartbeat) -> bool:
    fits = len(word.label) <= MEMBER_LABEL_MAX and len(word.in_progress) <= IN_PROGRESS_MAX
    return (
        fits and word.member != NO_MEMBER and are_sound(word.cursors) and are_sound(word.released)
    )
