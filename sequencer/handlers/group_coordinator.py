"""The consumer group coordinator: heartbeats, leases, rebalancing and cursor commits.

No I/O; part of `ReplicaCore`. The current owner of each hash slot is replicated
(`state/groups.py`). The target assignment and the members' liveness exist only in the leader's
memory, and each term rebuilds them from the replicated slot ranges.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from typing import Protocol

from xxhash import xxh3_64_intdigest

from corfu.cluster.features import ClusterFeature
from corfu.core.timers import Timer, Timers
from corfu.errors import LimitError
from corfu.messages import (
    GATEWAY_GROUPS,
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
    IsolatedHeartbeat,
    MemberId,
    PurgeHeartbeatReply,
    RangeCursor,
    ServiceKind,
    SlotMapping,
)
from corfu.messages.overloads import knows_purge_versions
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state.erasures import finished_erasures, has_erasures
from corfu.sequencer.state.groups import (
    PACKED_RANGE,
    ChangeRanges,
    GroupProblem,
    RangeUpdate,
    SwitchMapping,
    are_valid_ranges,
    consumer_groups,
    find_group,
    inputs_of,
    is_mapping_fixed,
    leasing_ballot,
    mapping_of,
    packed_ranges,
    room_for_ranges,
)
from corfu.sequencer.state.model import ApplyResult
from corfu.sequencer.state.retention import OffsetAges
from corfu.types import Address, Offset, Position, RequestId

from .context import HandlerContext
from .features import FeatureHandler
from .group_sessions import GroupSessions, MemberSession
from .requests import LeaderRequests
from .services import ALL_REPORTED_S, ServiceHandler
from .target_assignment import NO_SLOTS

COMMAND_BYTES_MAX = 16_000
CURSORS_EVERY_S = 0.25
"""Minimum interval between cursor commits. Hand-overs of slots are proposed immediately."""

_HEAD_BYTES = 32
"""Upper bound on the encoded size of a command, or of one update, without its ranges."""

_LEASE_SHARE, _HEARTBEAT_SHARE, _HEARTBEAT_SHARE_MAX = 0.7, 0.1, 0.3
"""The lease and the heartbeat interval (usual and maximum), as fractions of `member_dead_s`."""

_PURGE_WAIT_SHARE = 0.75
"""The lease as a purge counts it, with a margin for the rates of other machines' clocks."""

GATEWAY_DEAD_S = 3.0
"""Upper limit on a gateway's session timeout, since all clients of a dead gateway wait for it."""

_GATEWAY_HEARTBEAT_SHARE = 0.2

_MANY_MEMBERS = 250
"""Above this many members in all groups, the heartbeat interval grows with their number."""

_SHARED_ROUNDS_MEMBERS, _SHARED_ROUNDS_S = 50, 0.02
"""Above this many members, rounds that confirm leadership for heartbeats are this far apart.

A round costs the replicas more than a heartbeat does. The interval is shorter than the time after
which a member retransmits.
"""

_MEMBERS_KEPT_MAX = 2 * SLOT_RANGES_MAX
_PROMPTS, _PROMPT_INTERVAL_S = 5, 0.02
"""How often, and how far apart, a member is prompted for a heartbeat after a change."""

_FULL_S = 0.01

_BARRIER_HEARTBEAT_SHARE = 0.25
"""Heartbeats are this much closer while a barrier is set, since the group waits for its cursors."""


class GroupHandlerContext(HandlerContext, Protocol):
    """The replica as the consumer group handlers see it."""

    requests: LeaderRequests
    feature_handler: FeatureHandler
    services: ServiceHandler
    timers: Timers
    ages: OffsetAges

    @property
    def tail(self) -> Offset | None:
        """The first offset not yet granted; None unless this replica grants tokens."""
        ...

    def raise_purge_fence(self, request: RequestId, now: float) -> bool:
        """Refuse the dead letters that are in flight. Return False if that is impossible now."""
        ...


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
            for new_owner, part in group.split_by_owner(slots):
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
        self._leader = core.requests
        self._ballot = core.ballot
        self._settings = settings
        self._timer = timer
        self.now = now
        self.awake_s = 0.0
        """Seconds that this replica has led, excluding times when it could receive nothing."""
        self._groups: dict[GroupId, GroupSessions] = {}
        self._gateways: dict[GroupId, GroupSessions] = {}
        self._by_silence: OrderedDict[MemberSession, None] = OrderedDict()
        self._unconfirmed: dict[MemberSession, GroupHeartbeat] = {}
        """Heartbeats that wait for the start of a round, which is due at `_round_at`."""
        self._round_at = now
        self._confirmed: dict[MemberSession, None] = {}
        """Members whose heartbeat is confirmed, but whose reply waits for a command."""
        self._prompts: dict[MemberSession, int] = {}
        self._prompt_at = now
        # Changes to replicate, oldest first. A member's newer heartbeat replaces its earlier one.
        self._cursors: OrderedDict[MemberSession, Sequence[RangeCursor]] = OrderedDict()
        self._remainder: tuple[MemberSession, Sequence[RangeCursor]] | None = None
        """Cursors that did not fit the last command. Never replaced, so they cannot starve."""
        self._released: dict[MemberSession, Sequence[RangeCursor]] = {}
        self._late: dict[MemberSession, Sequence[RangeCursor]] = {}
        """The progress that members have made in slots which they had lost by a timeout."""
        self._unsettled: dict[GroupId, None] = {}
        """Groups that may have ranges without a live owner."""
        self._cursors_at = now
        self._command: ChangeRanges | SwitchMapping | None = None
        """The command in flight."""
        self._again_at = math.inf
        self._moving: dict[tuple[GroupId, MemberId], None] = {}
        """The members that lose or gain slots through the command in flight."""
        self._switching: dict[GroupId, None] = {}
        """Groups that are paused and have no owners, so that their mapping can change."""
        self._version = core.directory.version
        self._purges = 0

    def group(self, id_: GroupId) -> GroupSessions | None:
        """Return the current view of a group; None if it does not exist."""
        row, group = packed_ranges(self._core.directory, id_), self._groups.get(id_)
        if row is None:
            self._groups.pop(id_, None)
            return None
        mapping = mapping_of(self._core.directory, id_)
        version = inputs.version if (inputs := inputs_of(self._core.directory, id_)) else 0
        if group is None or group.inputs_version != version:
            found = (find_group(self._core.directory, name) for name in GATEWAY_GROUPS)
            gateways = [each[0] for each in found if each is not None]
            group = self._groups[id_] = GroupSessions(
                id_, row, mapping, of_gateways=id_ in gateways
            )
            group.inputs_version = version
            if group.of_gateways:
                self._gateways[id_] = group
            for owner in filter(None, group.owned):
                member = group.members[owner] = MemberSession(group, owner)
                self._by_silence[member] = None
                self._by_silence.move_to_end(member, last=False)
            if group.members:
                self._unsettled[id_] = None
                self._drop_silent()
                self._arm()
        group.read(row, mapping)
        group.is_mapping_fixed = is_mapping_fixed(self._core.directory, id_, group.table)
        return group

    @property
    def tail(self) -> Offset:
        """The tail; before this leader grants tokens, the first offset of its epoch."""
        tail = self._core.tail
        return self._core.state.reserved_until if tail is None else tail

    # Timeouts.

    def advance_clock(self, now: float) -> None:
        """Advance the session clock and expire silent members. Called with each Paxos heartbeat."""
        # A longer gap means that this leader was paused or partitioned, which must not count
        # against members.
        self.awake_s += min(max(0.0, now - self.now), 2 * self._settings.long_pause_s)
        self.now = max(now, self.now)
        self._drop_silent()
        if self._version != self._core.directory.version:
            # Groups should map by key before the first gateway stores a batch.
            self._version = self._core.directory.version
            self._unsettled |= {id_: None for id_, group in self._groups.items() if group.members}
            self._arm()

    def _drop_silent(self) -> None:
        # A lease starts when its heartbeat is first sent. That is before the heartbeat was received
        # and, if an earlier leader granted the lease, before this term. So the lease of a timed-out
        # member has expired (rule `lease-ends-first`).
        for gateways in self._gateways.values():
            for member in list(filter(self._is_dead, gateways.members.values())):
                self._drop(member)
        while self._by_silence and self._is_dead(member := next(iter(self._by_silence))):
            self._drop(member)

    def _dead_s(self, group: GroupSessions) -> float:
        return min(self._settings.member_dead_s, GATEWAY_DEAD_S if group.of_gateways else math.inf)

    def _is_dead(self, member: MemberSession) -> bool:
        return self.awake_s - member.heard_s >= self._dead_s(member.group)

    def _drop(self, member: MemberSession) -> None:
        del self._by_silence[member], member.group.members[member.id]
        last, member.last = member.last, None
        if not member.group.of_gateways:
            owned = member.group.owned.get(member.id, ())
            member.group.crashes.record_death(owned, last and last[0], self.tail)
        self._remove_target(member)
        self._unsettled[member.group.id] = None
        self._arm()

    def _add_target(self, member: MemberSession) -> None:
        """Give a member its share of the slots, and prompt those that must release some."""
        group = member.group
        if not group.targets.is_full:
            for donor in group.join(member.id):
                self.request_heartbeat(group.members.get(donor))
            self._unsettled[group.id] = None

    def _remove_target(self, member: MemberSession) -> None:
        """Give a member's target to the others, and prompt those that must release slots."""
        for donor in member.group.targets.leave(member.id):
            self.request_heartbeat(member.group.members.get(donor))

    def tick(self, now: float) -> None:
        """Expire members, propose a due command, start a due round and send due prompts."""
        self.advance_clock(now)
        self.replicate()
        self._confirm_leadership()
        if now >= self._prompt_at:
            prompts, self._prompts = self._prompts, {}
            for member, times in prompts.items():
                self.request_heartbeat(member, times)
        self._arm()

    def _arm(self) -> None:
        if self._command is not None:
            due = self._again_at
        elif self._released or self._late or self._unsettled or self._switching:
            due = self.now
        else:
            due = self._cursors_at if self._remainder or self._cursors else math.inf
        if self._unconfirmed:
            due = min(due, self._round_at)
        self._timer.set(min(due, self._prompt_at) if self._prompts else due)

    # Heartbeats.

    def handle_heartbeat(
        self, heartbeat: GroupHeartbeat, sender: Address
    ) -> tuple[GroupRefusal, str] | None:
        """Handle a member's heartbeat, replying later; or return why it is refused."""
        if _is_too_old(heartbeat):
            return GroupRefusal.MALFORMED, (
                f"this member of group {heartbeat.name!r} is too old for the cluster: "
                "upgrade corfu-log"
            )
        group = self.group(heartbeat.group)
        # The role that a heartbeat requires depends on its group name, so name and id must agree.
        if group is None or group.of_gateways != (heartbeat.name in GATEWAY_GROUPS):
            return _removed(heartbeat)
        if not group.has_same_streams(heartbeat):
            return _other_streams(heartbeat)
        if not _is_valid(heartbeat):
            return GroupRefusal.MALFORMED, "the heartbeat has an invalid member id, label or range"
        member = group.members.get(heartbeat.member)
        if member is None:
            if refusal := self._no_room(group, heartbeat):
                return refusal
            member = group.members[heartbeat.member] = MemberSession(group, heartbeat.member)
            self._by_silence[member] = None
        if member.last is None and not (heartbeat.leaving or group.of_gateways):
            self._add_target(member)
        number = -1 if member.last is None else member.last[0].number
        if heartbeat.number < number:
            return None
        member.heard_s, member.last = self.awake_s, (heartbeat, sender)
        self._by_silence.move_to_end(member)
        if heartbeat.number > number:
            self._record_heartbeat(member, heartbeat)
            if group.of_gateways:
                self._choose_gateways(group, heartbeat.name)
        if not member.waits:
            member.waits = True
            self.replicate()
            self._unconfirmed[member] = heartbeat
            self._confirm_leadership()
        self._arm()
        return None

    def _choose_gateways(self, group: GroupSessions, name: str) -> None:
        """Give targets to the most capable gateways, or to all if none of those is a member."""
        kind = ServiceKind.KAFKA if name == GATEWAYS_GROUP else ServiceKind.PULSAR
        willing = {id_: each for id_, each in group.members.items() if not each.is_leaving}
        wanted = willing.keys() - self._core.services.excluded_members(kind)
        if self.awake_s < ALL_REPORTED_S and wanted & group.first_owners:
            # The previous leader may have excluded the others, which have not reported that yet.
            wanted &= group.first_owners
        for id_, member in willing.items():
            if (id_ in wanted or not wanted) and group.targets.of(id_) == NO_SLOTS:
                self._add_target(member)
        for id_, member in willing.items():
            if wanted and id_ not in wanted and group.targets.of(id_) != NO_SLOTS:
                self._remove_target(member)
                self.request_heartbeat(member)

    def _confirm_leadership(self) -> None:
        """Start one round for all waiting heartbeats, if it is due.

        No heartbeat is answered without one: an unknown successor may be timing the member out.
        """
        if not self._unconfirmed or self.now < self._round_at:
            return
        waiting, self._unconfirmed = self._unconfirmed, {}
        if len(self._by_silence) > _SHARED_ROUNDS_MEMBERS:
            self._round_at = self.now + _SHARED_ROUNDS_S

        def on_round(leads: bool) -> None:
            for member, heartbeat in waiting.items():
                self._on_round(member, heartbeat, leads=leads)

        self._leader.confirm_then(on_round, self.now)

    def _no_room(
        self, group: GroupSessions, heartbeat: GroupHeartbeat
    ) -> tuple[GroupRefusal, str] | None:
        if len(self._by_silence) >= _MEMBERS_KEPT_MAX:
            return GroupRefusal.TOO_MANY_MEMBERS, str(LimitError("members", _MEMBERS_KEPT_MAX))
        if heartbeat.leaving:
            return None
        if group.targets.is_full:
            text = (
                f"group {heartbeat.name!r} has a member for each of its "
                f"{GROUP_SLOTS:,} slots already"
            )
            return GroupRefusal.TOO_MANY_MEMBERS, text
        if group.targets and room_for_ranges(self._core.directory) < 1:
            return GroupRefusal.TOO_MANY_RUNS, GroupProblem.TOO_MANY_RUNS
        return None

    def _record_heartbeat(self, member: MemberSession, heartbeat: GroupHeartbeat) -> None:
        """Queue the released ranges and advanced cursors of a new heartbeat."""
        group = member.group
        member.waits = member.was_answered = False
        self._confirmed.pop(member, None)
        self._prompts.pop(member, None)
        if heartbeat.leaving:
            self._remove_target(member)
        stored = set(group.owned.get(member.id, ()))
        if heartbeat.released and group.late_cursors(heartbeat.released):
            self._late[member] = heartbeat.released
        if stored and heartbeat.released:
            self._released[member] = heartbeat.released
        if stored and (moved := [slots for slots in heartbeat.cursors if slots not in stored]):
            self._cursors[member] = moved
        if group.is_paused or group.is_switch_due(has_gateways=self._core.directory.has_gateways):
            self._unsettled[group.id] = None

    def _on_round(self, member: MemberSession, heartbeat: GroupHeartbeat, *, leads: bool) -> None:
        if member.last is None or member.last[0].number != heartbeat.number:
            return
        if leads:
            self._answer(member)
        else:
            member.waits = False
            self._leader.ask_to_retry(*member.last)

    def _answer(self, member: MemberSession) -> None:
        """Reply to a confirmed heartbeat, unless a command will change the member's slots."""
        if member.last is None:
            return
        moves = member in self._released or (member.group.id, member.id) in self._moving
        if moves or self._is_switching(member.group) or not self._gives_leases():
            self._confirmed[member] = None
            return
        (heartbeat, sender), group = member.last, self.group(member.group.id)
        member.waits, member.was_answered = False, True
        if group is None or not group.has_same_streams(heartbeat):
            refusal = _removed(heartbeat) if group is None else _other_streams(heartbeat)
            self._leader.send(sender, GroupRefused(heartbeat.request, *refusal))
            return
        self._leader.send(sender, self._reply(group, heartbeat))

    def _is_switching(self, group: GroupSessions) -> bool:
        """Return True if a group's slots will be assigned as soon as its mapping has changed."""
        command = self._command
        if isinstance(command, SwitchMapping) and command.group == group.id:
            return True
        return group.is_paused and not group.has_owners and group.is_switch_due(has_gateways=True)

    def _reply(self, group: GroupSessions, heartbeat: GroupHeartbeat) -> GroupHeartbeatReply:
        dead_ms = self._dead_s(group) * 1000
        share = _HEARTBEAT_SHARE * max(1.0, len(self._by_silence) / _MANY_MEMBERS)
        if group.of_gateways:
            share = _GATEWAY_HEARTBEAT_SHARE
        elif group.mapping.barrier is not None:
            share *= _BARRIER_HEARTBEAT_SHARE
        owned = tuple(group.owned.get(heartbeat.member, ()))
        fields = (
            heartbeat.request,
            heartbeat.number,
            owned,
            group.target_of(heartbeat.member),
            round(dead_ms * _LEASE_SHARE),
            round(dead_ms * min(share, _HEARTBEAT_SHARE_MAX)),
            group.mapping,
            group.crashes.suspects(owned),
            group.gaps.trimmed_without(owned, group.uses_stored_slots),
        )
        if not (finished := finished_erasures(self._core.directory)):
            return GroupHeartbeatReply(*fields)
        # The count is not replicated, so a new leader must assume that a member has missed one.
        version = xxh3_64_intdigest(b"%d %d %d %d" % (*self._ballot, self._purges, finished)) | 1
        return PurgeHeartbeatReply(*fields, version)

    def announce_purge(self, request: RequestId) -> float | None:
        """Change the purge version. Return the seconds until all earlier leases have ended.

        Rule `purge-outwaits-leases`. Call this only after a round has confirmed the leader.
        Returns None if the request must be repeated.
        """
        directory = self._core.directory
        if not (has_erasures(directory) and any(consumer_groups(directory))):
            return 0.0
        if not self._core.raise_purge_fence(request, self.now):
            return None
        self._purges += 1
        readers = [
            each
            for each in self._by_silence
            if not each.group.of_gateways and (each.id in each.group.owned or not each.is_leaving)
        ]
        # The leases of earlier leaders began before this term.
        heard_s = max((each.heard_s for each in readers), default=0.0)
        return max(0.0, heard_s + _PURGE_WAIT_SHARE * self._settings.member_dead_s - self.awake_s)

    def _gives_leases(self) -> bool:
        """Return True once the commands of all earlier leaders are void; see `ChangeRanges`."""
        return leasing_ballot(self._core.directory) == self._ballot

    def request_heartbeat(self, member: MemberSession | None, times: int = _PROMPTS) -> None:
        """Prompt a member to send its next heartbeat now, because its assignment has changed."""
        if member is None or member.last is None or not member.was_answered:
            return
        heartbeat, sender = member.last
        self._leader.send(sender, GroupHeartbeatWanted(heartbeat.request))
        if times > 1:
            if not self._prompts:
                self._prompt_at = self.now + _PROMPT_INTERVAL_S
            self._prompts[member] = times - 1
            self._arm()

    def end(self) -> None:
        """Redirect the waiting heartbeats to the next leader."""
        self._command = None
        self._timer.set(None)
        for member in (*self._confirmed, *self._unconfirmed):
            if member.last is not None:
                self._leader.ask_to_retry(*member.last)

    # Commands, one at a time.

    def replicate(self) -> None:
        """Propose the next command, if one is due and none is in flight."""
        if self._command is None:
            self._command = self._next_switch() or self._next_change() or self._next_switch()
            if self._command is None:
                return
        elif self.now < self._again_at:
            return
        self._again_at = math.inf
        self._leader.propose_then(self._command, self._on_outcome, self.now)

    def cursor_advances(self, ids: Iterable[GroupId]) -> Iterator[ChangeRanges]:
        """Yield commands that raise the cursors of groups to their first pending record."""
        builder = _CommandBuilder()
        for group in filter(None, map(self.group, ids)):
            _, offset = group.hold(self._core.directory, self._core.log_start)
            cursor = Position(offset, 0)
            for owner, owned in group.owned.items():
                ranges: Sequence[RangeCursor] = [
                    slots._replace(cursor=cursor) for slots in owned if slots.cursor < cursor
                ]
                while ranges := builder.add(group, owner, None, ranges):
                    yield ChangeRanges(self._ballot, tuple(builder.updates))
                    builder = _CommandBuilder()
        if builder.updates:
            yield ChangeRanges(self._ballot, tuple(builder.updates))

    def _next_change(self) -> ChangeRanges | None:
        builder = _CommandBuilder()
        self._add_late_cursors(builder)
        self._add_hand_overs(builder)
        if (self._remainder or self._cursors) and self.now >= self._cursors_at:
            self._add_cursors(builder)
        needs_leases = (self._by_silence or self._switching) and not self._gives_leases()
        if not builder.updates and not needs_leases:
            return None
        for each in builder.updates:
            if each.new_owner is not None:
                self._moving |= {
                    (each.group, each.member): None,
                    (each.group, each.new_owner): None,
                }
        return ChangeRanges(self._ballot, tuple(builder.updates))

    def _next_switch(self) -> SwitchMapping | None:
        while self._switching and self._gives_leases():
            id_, _ = self._switching.popitem()
            group = self.group(id_)
            if group is not None and group.is_switch_due(has_gateways=True):
                return SwitchMapping(self._ballot, id_, SlotMapping.KEY, rewind=False)
            self._unsettled[id_] = None
        return None

    def _plan_mapping(self, group: GroupSessions) -> None:
        """Pause a group while its slot mapping is due to change, and resume it afterwards."""
        directory = self._core.directory
        pauses = group.is_switch_due(has_gateways=directory.has_gateways)
        if pauses and not directory.has_removal:
            # Each heartbeat of a paused group repeats this, and the new version ends the wait.
            self._core.feature_handler.enable(ClusterFeature.REMOVAL, self.now)
        elif pauses and not group.has_owners:
            self._switching[group.id] = None
        if pauses and not group.is_paused:
            for owner in group.owned:
                self.request_heartbeat(group.members.get(owner))
        group.is_paused = pauses

    def _add_late_cursors(self, builder: _CommandBuilder) -> None:
        """What does not fit is dropped, which only repeats records."""
        while self._late:
            member, reported = self._late.popitem()
            if (group := self.group(member.group.id)) is not None:
                for owner, ranges in group.late_cursors(reported).items():
                    builder.add(group, owner, None, ranges)

    def _add_hand_overs(self, builder: _CommandBuilder) -> None:
        for member, ranges in list(self._released.items()):
            if rest := builder.hand_over(member.group, member.id, ranges):
                self._released[member] = rest
                return
            del self._released[member]
        for id_ in list(self._unsettled):
            if (group := self.group(id_)) is not None:
                self._plan_mapping(group)
                has_takers = bool(group.targets) and not group.is_paused
                for owner, ranges in group.owned.items():
                    stays = owner in group.members or (owner == NO_MEMBER and not has_takers)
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
        switched = self._command.group if isinstance(self._command, SwitchMapping) else None
        moved, confirmed = self._moving, self._confirmed
        self._command, self._moving, self._confirmed = None, {}, {}
        for id_, member_id in moved:
            if (group := self.group(id_)) is not None:
                # A reset may have intervened, or the new owner may be gone by now.
                self._unsettled[id_] = None
                self.request_heartbeat(group.members.get(member_id))
        if switched is not None:
            self._unsettled[switched] = None
        if switched is not None or self._switching:
            # Continue first, so that a group's first member gets its slots with its first reply.
            self.replicate()
        for member in confirmed:
            self._answer(member)
        self._arm()


def _removed(heartbeat: GroupHeartbeat) -> tuple[GroupRefusal, str]:
    return GroupRefusal.NO_GROUP, f"group {heartbeat.name!r} has been removed"


def _other_streams(heartbeat: GroupHeartbeat) -> tuple[GroupRefusal, str]:
    return GroupRefusal.OTHER_STREAMS, (
        f"the streams of group {heartbeat.name!r} were changed while this member was unreachable: "
        "restart it"
    )


def _is_too_old(heartbeat: GroupHeartbeat) -> bool:
    """Return True if a member might misread its slots or lease (rule `members-know-purges`)."""
    # A gateway of release 0.6 on standby numbers its heartbeats from 1, but takes no slots.
    is_standby = heartbeat.leaving and heartbeat.name in GATEWAY_GROUPS
    return not (knows_purge_versions(heartbeat) or is_standby)


def _is_valid(heartbeat: GroupHeartbeat) -> bool:
    fits = (
        len(heartbeat.label) <= MEMBER_LABEL_MAX and len(heartbeat.in_progress) <= IN_PROGRESS_MAX
    )
    if isinstance(heartbeat, IsolatedHeartbeat):
        # A reader may send this message, so it must not reach the gateways' group.
        fits &= len(heartbeat.in_progress) == 1 and heartbeat.name not in GATEWAY_GROUPS
    return (
        fits
        and heartbeat.member != NO_MEMBER
        and are_valid_ranges(heartbeat.cursors)
        and are_valid_ranges(heartbeat.released)
    )
