"""Handling of consumer group requests at the leader: open, list, show, reset and remove.

No I/O. The handler is part of `ReplicaCore`. It forwards member heartbeats to the term's
`GroupCoordinator`.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from heapq import nsmallest

from corfu.formats.key_placement import is_murmur2_id
from corfu.messages import (
    GATEWAY_GROUPS,
    GROUP_SLOTS,
    GROUP_STREAMS_MAX,
    HOLDS_PER_MESSAGE_MAX,
    QUEUE_GROUP_SUFFIX,
    AnnouncePurge,
    ChangeGroupInputs,
    GetGroup,
    GetGroupMapping,
    GetHolds,
    GroupDone,
    GroupHeartbeat,
    GroupId,
    GroupInputs,
    GroupInputsAre,
    GroupIs,
    GroupMappingIs,
    GroupRefusal,
    GroupRefused,
    GroupsAre,
    GroupSummary,
    HoldKind,
    HoldLetters,
    HoldsAre,
    InputChange,
    IsolatedHeartbeat,
    ListGroups,
    MemberStatus,
    Message,
    OpenGroup,
    PurgeAnnounced,
    RangeCursor,
    RangeStatus,
    ReleaseTable,
    RemoveGroup,
    ResetGroup,
    SlotMapping,
    name_problem,
)
from corfu.messages.overloads import GetGroupInputs, HoldJobs, mapping_of_reset
from corfu.sequencer.events import GroupScanRequested, PendingEffects
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state.directory import DirectoryCommand, Kind
from corfu.sequencer.state.gateways import shape_of
from corfu.sequencer.state.groups import (
    ChangeInputs,
    ChangeRanges,
    CreateGroup,
    DeleteGroup,
    ExtendLetterHold,
    GroupProblem,
    ResetRanges,
    SetGroupKey,
    consumer_groups,
    find_group,
    inputs_of,
    is_queue_group,
    mapping_of,
    refusal_of,
)
from corfu.sequencer.state.guarded_rows import all_guarded, guarded_by_id, readable_id
from corfu.types import Address, Offset, Position, StreamId

from .closed_tables import ClosedTables
from .context import Handler
from .group_coordinator import GroupCoordinator, GroupHandlerContext
from .group_keys import GroupChange, GroupKeys, Refusal
from .group_sessions import GroupSessions
from .hold_list import HoldList
from .requests import BusyError, RequestHandler
from .target_assignment import NO_SLOTS

_LISTED_MAX = 200
"""Limit on the groups plus streams in one `ListGroups` reply, since token requests wait for it."""

REPORT_WAIT_S = 0.2
"""How long a report waits for the scan that tells a group's records from those of other streams."""

_REPORT_POLL_S = 0.005
_REPORTS_MAX = 16


class _GroupRefusedError(Exception):
    """Ends a request with a `GroupRefused`. The arguments are its reason and text."""


def _stream_count_problem(count: int) -> str:
    return f"a group reads 1 to {GROUP_STREAMS_MAX} streams, not {count}"


def _name_refusal(message: Message) -> tuple[GroupRefusal, str] | None:
    name = getattr(message, "name", "any")
    of_gateways = name in GATEWAY_GROUPS and isinstance(message, GroupHeartbeat | GetGroup)
    problem = None if of_gateways else name_problem(name, "group")
    return (GroupRefusal.MALFORMED, problem) if problem else None


_NO_GROUP = GroupRefusal.NO_GROUP, GroupProblem.NO_GROUP
_NO_SUCH_GROUP = GroupRefusal.MALFORMED, _stream_count_problem(0)
"""The released refusal of `GetGroupInputs` and `HoldJobs` for an unknown group or queue."""


class ConsumerGroupHandler:
    """Handles all consumer group requests, replying only after a majority confirms the leader."""

    def __init__(
        self, core: GroupHandlerContext, outbox: PendingEffects, settings: SequencerSettings
    ) -> None:
        self._out = outbox
        self._core = core
        self._leader = core.requests
        self._settings = settings
        self._timer = core.timers.add(self._tick)
        self._waiting_reports = 0
        self._current_coordinator: GroupCoordinator | None = None
        self.holds = HoldList(core, self.sessions)
        self.keys = GroupKeys(core)
        self._closed = ClosedTables(core)
        self._stream_names: dict[int, str] = {}
        self._requests: dict[type[Message], RequestHandler] = {
            OpenGroup: self._open,
            GetGroupInputs: self._show_inputs,
            HoldJobs: self._hold_jobs,
            ListGroups: self._list,
            GetGroup: self._show,
            GetGroupMapping: self._show_mapping,
            GetHolds: self._show_holds,
            ChangeGroupInputs: self._change_inputs,
            HoldLetters: self._hold_letters,
            AnnouncePurge: self._announce_purge,
            ResetGroup: self._reset,
            RemoveGroup: self._remove,
            ReleaseTable: self._release_table,
        }
        self.requests: dict[type[Message], RequestHandler] = dict.fromkeys(
            self._requests, self._on_request
        )
        self.handlers: dict[type[Message], Handler] = dict.fromkeys(
            (GroupHeartbeat, IsolatedHeartbeat), self._on_heartbeat
        )

    # Events from the replica core.

    def mark_leading(self, now: float) -> None:
        """Record that this replica leads at `now`, creating the term's coordinator if needed."""
        if self._current_coordinator is None:
            self._current_coordinator = GroupCoordinator(
                self._core, self._settings, self._timer, now
            )
        self._current_coordinator.advance_clock(now)

    def on_deposed(self) -> None:
        """Discard the term's coordinator, and with it all member sessions."""
        if self._current_coordinator is not None:
            self._current_coordinator.end()
            self._current_coordinator = None

    # Methods for `leader/group_scanner.py`.

    def sessions(self, name: str) -> GroupSessions | None:
        """Return the leader's view of a group; None if it does not exist or there is no term."""
        found = find_group(self._core.directory, name)
        if found is None or self._current_coordinator is None:
            return None
        group = self._current_coordinator.group(found[0])
        if group is not None and not group.streams:
            group.streams = frozenset(found[1])
            group.of_queue = name.endswith(QUEUE_GROUP_SUFFIX)
        return group

    def cursor_advances(self, groups: Iterable[GroupSessions]) -> Iterable[ChangeRanges]:
        """See `GroupCoordinator.cursor_advances`."""
        coordinator = self._current_coordinator
        return () if coordinator is None else coordinator.cursor_advances(g.id for g in groups)

    @property
    def _coordinator(self) -> GroupCoordinator:
        assert self._current_coordinator is not None
        return self._current_coordinator

    def _tick(self, now: float) -> None:
        self._coordinator.tick(now)

    # Requests.

    def _on_heartbeat(self, message: GroupHeartbeat, sender: Address, now: float) -> None:
        if not self._leader.admits(message, sender):
            return
        self.mark_leading(now)
        checked = _name_refusal(message) or self._check(message, now)
        if isinstance(checked, SetGroupKey):
            # The retry is checked again, because another key may take the group first.
            self._leader.propose_then(
                checked, lambda _: self._leader.ask_to_retry(message, sender), now
            )
        elif refusal := checked or self._coordinator.handle_heartbeat(message, sender):
            reply = GroupRefused(message.request, *refusal)
            self._leader.confirm_and_reply(lambda _: reply, message, sender, now)

    async def _on_request(self, message: Message) -> Message:
        self.mark_leading(self._leader.now)
        await self._leader.confirm()
        if refusal := _name_refusal(message):
            return GroupRefused(message.request, *refusal)
        if isinstance(message, GroupChange) and (checked := self._check(message, self._leader.now)):
            assert not isinstance(checked, SetGroupKey), "only a heartbeat takes a group"
            return GroupRefused(message.request, *checked)
        try:
            return await self._requests[type(message)](message)
        except _GroupRefusedError as error:
            return GroupRefused(message.request, *error.args)

    def _check(self, message: GroupChange, now: float) -> Refusal | SetGroupKey | None:
        return self._closed.refusal(message, now) or self.keys.check(message)

    async def _decide(self, command: DirectoryCommand) -> None:
        if not (result := await self._leader.propose(command)).accepted:
            raise _GroupRefusedError(refusal_of(result.reason), result.reason)

    def is_remapping(self, id_: GroupId, now: float) -> bool:
        """Return True if a group's slot mapping is about to change. Only a leader may call this."""
        self.mark_leading(now)
        group, has_gateways = self._coordinator.group(id_), self._core.directory.has_gateways
        return group is not None and group.is_switch_due(has_gateways=has_gateways)

    async def _open(self, message: OpenGroup) -> Message:
        names = tuple(sorted(set(message.streams)))
        problem = next(filter(None, map(name_problem, names)), None)
        if problem or len(names) > GROUP_STREAMS_MAX:
            text = problem or _stream_count_problem(len(names))
            raise _GroupRefusedError(GroupRefusal.MALFORMED, text)
        # Another client may create the group first, with other streams.
        while (found := find_group(self._core.directory, message.name)) is None:
            await self._create(message, names)
        if (own := self._names(found[1])) != names or inputs_of(self._core.directory, found[0]):
            what = (
                "has had other streams" if own == names else f"reads {list(own)}, not {list(names)}"
            )
            text = (
                f"group {message.name!r} {what}, and this client does not support "
                "changes of a group's streams: upgrade corfu-log"
            )
            raise _GroupRefusedError(GroupRefusal.OTHER_STREAMS, text)
        return GroupDone(message.request, found[0])

    async def _create(self, message: OpenGroup, names: tuple[str, ...]) -> None:
        ids = [readable_id(self._core.directory, name) for name in names]
        if None in ids:
            text = f"there is no stream {names[ids.index(None)]!r}"
            raise _GroupRefusedError(GroupRefusal.NO_STREAM, text)
        start = message.start or Position(self._core.log_start, 0)
        await self._decide(CreateGroup(message.name, tuple(filter(None, ids)), start))

    def _inputs(self, group: GroupSessions) -> GroupInputs:
        names = self._names(sorted(group.streams))
        return inputs_of(self._core.directory, group.id) or GroupInputs(names, names)

    async def _show_inputs(self, message: GetGroupInputs) -> Message:
        if (group := self.sessions(message.name)) is None:
            raise _GroupRefusedError(*_NO_SUCH_GROUP)
        return GroupInputsAre(message.request, group.id, self._inputs(group))

    async def _change_inputs(self, message: ChangeGroupInputs) -> Message:
        if (group := self.sessions(message.name)) is None:
            raise _GroupRefusedError(*_NO_GROUP)
        if group.targets or group.has_owners:
            raise _GroupRefusedError(GroupRefusal.HAS_MEMBERS, GroupProblem.HAS_MEMBERS)
        streams, start = self._inputs(group).streams, self._core.log_start
        await self._decide(
            ChangeInputs(message.name, message.group, streams, message.change, start)
        )
        return GroupDone(message.request, group.id)

    async def _hold_jobs(self, message: HoldJobs) -> Message:
        if not is_queue_group(self._core.directory, message.name):
            raise _GroupRefusedError(*_NO_SUCH_GROUP)
        while (group := self.sessions(message.name)) is not None:
            if any(slots.cursor <= message.start for slots in group.table.ranges):
                return GroupDone(message.request, group.id)
            to = RangeCursor(0, GROUP_SLOTS, group.table.fence, message.start)
            await self._decide(ResetRanges(group.id, to, False, to.fence + 1))
        raise _GroupRefusedError(*_NO_GROUP)

    async def _hold_letters(self, message: HoldLetters) -> Message:
        if (
            not is_queue_group(self._core.directory, message.name)
            or (group := self.sessions(message.name)) is None
        ):
            raise _GroupRefusedError(*_NO_GROUP)
        await self._decide(ExtendLetterHold(group.id, message.hold))
        return GroupDone(message.request, group.id)

    async def _announce_purge(self, message: AnnouncePurge) -> Message:
        if (wait_s := self._coordinator.announce_purge(message.request)) is None:
            raise BusyError("its epoch has not begun")
        return PurgeAnnounced(message.request, math.ceil(1000 * wait_s))

    async def _reset(self, message: ResetGroup) -> Message:
        if (group := self._coordinator.group(message.group)) is None:
            raise _GroupRefusedError(*_NO_GROUP)
        if message.forward_only and self._may_name_wrong_slot(group, message):
            text = (
                f"group {message.name!r} maps records to slots by key, and this skip was computed "
                "from the stored slot: upgrade the corfu command and try again"
            )
            raise _GroupRefusedError(GroupRefusal.MALFORMED, text)
        await self._decide(
            ResetRanges(message.group, message.to, message.forward_only, message.nonce)
        )
        if (group := self._coordinator.group(message.group)) is not None:
            reset = (slots.member for slots in group.table.ranges if slots.fence > message.to.fence)
            for owner in dict.fromkeys(reset):
                self._coordinator.request_heartbeat(group.members.get(owner))
        return GroupDone(message.request, message.group)

    def _may_name_wrong_slot(self, group: GroupSessions, skip: ResetGroup) -> bool:
        """Return True if an older tool's skip could pass over the records of other keys."""
        if group.mapping.current is SlotMapping.STORED or mapping_of_reset(skip) is SlotMapping.KEY:
            return False
        directory, (offset, index) = self._core.directory, skip.to.cursor
        reported = (held[:2] for each in self._members(group) for held in each.in_progress)
        if (skip.to.first, Position(offset, index - 1)) in reported:
            return False
        _, streams = find_group(directory, skip.name) or (None, ())
        is_shaped = any(shape_of(directory, name) for name in self._names(streams))
        return is_shaped or any(map(is_murmur2_id, streams))

    async def _remove(self, message: RemoveGroup) -> Message:
        if (group := self._coordinator.group(message.group)) is not None:
            if any(owner not in group.members for owner in filter(None, group.owned)):
                raise BusyError("the slots of a dead member are being reassigned")
            await self._decide(DeleteGroup(message.name, message.group))
            self._coordinator.group(message.group)  # evicts the removed group
        return GroupDone(message.request, message.group)

    async def _release_table(self, message: ReleaseTable) -> Message:
        directory = self._core.directory
        while (table := guarded_by_id(directory, message.table)) is not None:
            names = self._planned_readers(message)
            self._closed.close(table, {*message.kept, *message.deleted}, self._leader.now)
            if not names or (group := self.sessions(name := min(names))) is None:
                break
            if group.targets or group.has_owners:
                raise _GroupRefusedError(GroupRefusal.HAS_MEMBERS, f"group {name} has members")
            inputs, start = self._inputs(group), self._core.log_start
            if not (others := tuple(each for each in inputs.streams if each != table.name)):
                await self._decide(DeleteGroup(name, group.id))
            elif inputs.previous:
                text = (
                    f"{name} is changing its streams: let a worker finish that, or drop the queue"
                )
                raise _GroupRefusedError(GroupRefusal.MALFORMED, text)
            else:
                change = InputChange(inputs.version, others, Position(start, 0), group.of_queue)
                await self._decide(ChangeInputs(name, group.id, inputs.streams, change, start))
            self._coordinator.group(group.id)  # evicts the outdated view
        return GroupDone(message.request, GroupId(0))

    def _planned_readers(self, message: ReleaseTable) -> list[str]:
        """Return the names of a table's readers, or refuse if one differs from the plan."""
        directory, names = self._core.directory, []
        kept, deleted = set(message.kept), set(message.deleted)
        for name in consumer_groups(directory):
            id_, streams = find_group(directory, name) or (None, ())
            if message.table in streams:
                if id_ not in (deleted if len(streams) == 1 else kept):
                    text = f"group {name} was created or has changed its streams meanwhile"
                    raise _GroupRefusedError(GroupRefusal.OTHER_STREAMS, text)
                names.append(name)
        return names

    # Reports for operators.

    async def _list(self, message: ListGroups) -> Message:
        directory = self._core.directory
        later = [name for name in consumer_groups(directory) if name > message.after]
        page: list[str] = []
        named = 0
        for name in nsmallest(_LISTED_MAX, later):
            page.append(name)
            named += 1 + len((find_group(directory, name) or (None, ()))[1])
            if named >= _LISTED_MAX:
                break
        tail = await self._scanned_tail(page)
        found = [(name, self.sessions(name)) for name in page]
        summaries = tuple(self._summarize(name, group, tail) for name, group in found if group)
        return GroupsAre(message.request, summaries, len(page) < len(later), self._core.log_start)

    async def _show(self, message: GetGroup) -> Message:
        tail = await self._scanned_tail([message.name])
        if (group := self.sessions(message.name)) is None:
            raise _GroupRefusedError(GroupRefusal.NO_GROUP, f"there is no group {message.name!r}")
        summary = self._summarize(message.name, group, tail)
        return GroupIs(
            message.request,
            summary,
            group.table.fence,
            tuple(
                RangeStatus(
                    r.to_message(), r.member, *self._lag(max(r.cursor, summary.cursor), tail)
                )
                for r in group.table.ranges
            ),
            tuple(sorted(self._members(group), key=lambda each: each.target)),
            self._core.log_start,
            self._coordinator.tail,
        )

    async def _scanned_tail(self, names: list[str]) -> Offset:
        """Return the tail once a scan has found each group's first pending record, or is late."""
        tail, until = self._coordinator.tail, self._leader.now + REPORT_WAIT_S
        unknown = self._needing_scan(names, tail)
        if not unknown or self._waiting_reports >= _REPORTS_MAX:
            return tail
        self._out.notify(GroupScanRequested(unknown, tail))
        self._waiting_reports += 1
        try:
            while self._leader.now < until and self._needing_scan(unknown, tail):
                await self._leader.sleep(_REPORT_POLL_S)
        finally:
            self._waiting_reports -= 1
        return tail

    def _needing_scan(self, names: Iterable[str], tail: Offset) -> tuple[str, ...]:
        """Return the groups that may seem to lag only because other streams were written."""
        return tuple(
            name
            for name in names
            if (group := self.sessions(name)) is not None
            and not (group.of_gateways or group.has_record_in_progress)
            and group.frontier.needs_scan(self._core.state.trim_mark, tail)
        )

    async def _show_mapping(self, message: GetGroupMapping) -> Message:
        if (found := find_group(self._core.directory, message.name)) is None:
            raise _GroupRefusedError(*_NO_GROUP)
        return GroupMappingIs(message.request, mapping_of(self._core.directory, found[0]))

    async def _show_holds(self, message: GetHolds) -> Message:
        await self._scanned_tail(self.holds.queue_groups())
        kinds = frozenset(message.kinds or HoldKind)
        if message.end is None:
            found = self.holds.refresh()
        elif message.holder and kinds == {HoldKind.MIRROR}:
            found = list(self.holds.of_mirrors())
        elif message.stream is None:
            found = self.holds.of_log(message.end, kinds)
        else:
            found = self.holds.of_streams({message.stream: message.end}, kinds)
        found = [e for e in found if e.kind in kinds and message.holder in ("", e.holder)]
        # Tables are usually the oldest holds, and would hide those that an operator can end.
        found.sort(key=lambda each: each.kind is HoldKind.TABLE)
        listed = self.holds.describe(found[:HOLDS_PER_MESSAGE_MAX])
        return HoldsAre(message.request, listed, len(found))

    def _summarize(self, name: str, group: GroupSessions, tail: Offset) -> GroupSummary:
        cursor, members = min(slots.cursor for slots in group.table.ranges), self._members(group)
        _, first_pending = group.hold(self._core.directory, self._core.log_start)
        cursor = max(cursor, Position(first_pending, 0))
        longest_ms = max((held.for_ms for each in members for held in each.in_progress), default=0)
        return GroupSummary(
            name, group.id, self._names(sorted(group.streams)), len(members),
            len(group.table.ranges), cursor, *self._lag(cursor, tail), longest_ms,
        )  # fmt: skip

    def _members(self, group: GroupSessions) -> list[MemberStatus]:
        found = []
        for id_, member in group.members.items():
            target = group.targets.of(id_)
            heartbeat = None if member.last is None else member.last[0]
            is_idle = group.of_gateways and not member.is_leaving
            if target != NO_SLOTS or id_ in group.owned or is_idle:
                label, in_progress = (
                    ("", ()) if heartbeat is None else (heartbeat.label, heartbeat.in_progress)
                )
                silent_ms = round((self._coordinator.awake_s - member.heard_s) * 1000)
                found.append(MemberStatus(id_, label, target, silent_ms, in_progress))
        return found

    def _lag(self, cursor: Position, tail: Offset) -> tuple[int, int]:
        """Return how far a cursor lags behind the tail, in offsets and in milliseconds."""
        offsets = self._core.state.active.count_unskipped(cursor.offset, tail)
        return offsets, round(self._core.ages.age_s(cursor.offset) * 1000) if offsets else 0

    def _names(self, streams: Sequence[StreamId]) -> tuple[str, ...]:
        directory = self._core.directory
        # A stream that a group reads is never removed, so a cached name stays valid.
        if not self._stream_names.keys() >= set(streams):
            names = directory.entries(Kind.STREAM)
            self._stream_names = {directory.number(Kind.STREAM, n): n.decode() for n in names}
            self._stream_names |= {each.id: each.name for each in all_guarded(directory)}
        return tuple(sorted(self._stream_names.get(id_, str(id_)) for id_ in streams))
