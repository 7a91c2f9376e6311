"""Consumer groups of an embedded log: a coordinator in the log's own process.

Members run the same code as in a cluster. They cannot outlive the coordinator or be disconnected
from it, so their leases do not expire, and no heartbeat is lost or reordered.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from itertools import groupby
from typing import TYPE_CHECKING

from msgspec.structs import replace

from corfu.api.backend import GroupCursors
from corfu.cluster.group_inputs import apply_change, as_runs, by_slot, is_next, lowest
from corfu.embedded.group_file import GROUPS_NAME, StoredGroup, encode_groups
from corfu.errors import UnavailableError, UsageError
from corfu.journal.planner import replace_file
from corfu.messages import (
    DONE_PREFIX,
    GROUP_SLOTS,
    QUEUE_GROUP_SUFFIX,
    GroupInputs,
    GroupMapping,
    InputChange,
    LetterHold,
    MemberId,
    PurgeHeartbeatReply,
    RangeCursor,
    SlotRange,
)
from corfu.ports import DiskWorker
from corfu.runtime.event_loop import ThreadSafeEvent, wait_until_set
from corfu.types import NO_INCARNATION, OFFSET_MAX, Offset, Position, Range, RequestId

if TYPE_CHECKING:
    from corfu.groups.assignment import HeartbeatPayload
    from corfu.groups.heartbeat import HeartbeatSource

_HEARTBEAT_MS = 1000
_LEASE_MS = 2**53
_PURGE_POLL_S = 0.002
_NO_REQUEST = RequestId(NO_INCARNATION, 0)

_Member = Callable[[], None]
"""A member is identified by the function that makes it send a heartbeat."""


class LocalGroup:
    """The members of one group, and the owner, fence and cursor of each hash slot. No I/O."""

    def __init__(self, stored: StoredGroup) -> None:
        self.streams = stored.streams
        names = tuple(sorted(set(stored.streams)))
        self.inputs = stored.inputs or GroupInputs(names, names)
        self.revision = stored.revision
        self.letters = stored.letters
        self.member_ids: set[MemberId] = set()
        self._empty: Range | None = None
        """The last trimmed offsets that had no record of the group's streams."""
        self._fence = stored.fence
        self._lowered_fence = 0
        """Cursors that are reported under a lower fence are void."""
        self._cursors = by_slot(stored.cursors)
        self._owners: list[tuple[_Member, int] | None] = [None] * GROUP_SLOTS
        """Each slot's member and fence."""
        self._members: list[_Member] = []
        """The members that want slots. Each gets an equal share, in this order."""

    @property
    def stored(self) -> StoredGroup:
        """The state that survives the process."""
        runs, inputs = as_runs(self._cursors), self.inputs if self.inputs.version else None
        return StoredGroup(self.streams, self._fence, runs, self.revision, inputs, self.letters)

    @property
    def has_members(self) -> bool:
        """Whether a member wants or owns slots."""
        return bool(self._members) or any(self._owners)

    @property
    def lowest_cursor(self) -> Position:
        """The position below which all slots are done."""
        return min(self._cursors)

    @property
    def held_streams(self) -> tuple[str, ...]:
        """The streams that may have unfinished records, including replayed dead letters."""
        if self.letters is not None and self.lowest_cursor <= self.letters.last:
            return self.streams + self.letters.streams
        return self.streams

    def skip_empty(self, empty: Range) -> None:
        """Move the cursors, and later the members' readers, over offsets without their records."""
        start, end = Position(empty.start, 0), Position(empty.end, 0)
        self._cursors = [end if start <= each < end else each for each in self._cursors]
        if (old := self._empty) is not None and old.start <= empty.start <= old.end:
            empty = Range(old.start, max(old.end, empty.end))
        self._empty = empty

    def handle_heartbeat(self, member: _Member, payload: HeartbeatPayload) -> PurgeHeartbeatReply:
        """Apply a member's cursors and released slots, and give it the free slots of its share."""
        for run in (*payload.cursors, *payload.released):
            for slot in range(run.first, run.end) if run.fence >= self._lowered_fence else ():
                self._cursors[slot] = max(self._cursors[slot], run.cursor)
        for run in payload.released:
            self._owners[run.first : run.end] = [None] * (run.end - run.first)
        has_joined_or_left = payload.leaving == (member in self._members)
        if has_joined_or_left:
            (self._members.remove if payload.leaving else self._members.append)(member)
        if has_joined_or_left or payload.released:
            self._wake_all_but(member)
        target = self._target_of(member)
        if free := [slot for slot in range(*target) if self._owners[slot] is None]:
            self._fence += 1
            for slot in free:
                self._owners[slot] = member, self._fence
        ranges = self._ranges_of(member)
        fields = _NO_REQUEST, 0, ranges, target, _LEASE_MS, _HEARTBEAT_MS
        return PurgeHeartbeatReply(*fields, GroupMapping(), None, self._empty, 0)

    def change_inputs(self, change: InputChange, log_start: Position) -> None:
        """Apply the next change of the streams."""
        assert not self.has_members
        self.inputs, first = apply_change(self.inputs, change, self._cursors, log_start)
        self.streams = self.inputs.streams
        self.lower_cursors(first)

    def lower_cursors(self, cursor: Position) -> None:
        """Move all later cursors back to a position, under a new fence."""
        self._fence = self._lowered_fence = self._fence + 1
        self._empty = None
        self._cursors = [min(each, cursor) for each in self._cursors]
        self._owners = [each and (each[0], self._fence) for each in self._owners]

    def remove(self, member: _Member) -> None:
        """Free the slots of a member that has ended, even if it has not released them."""
        self._members = [each for each in self._members if each is not member]
        self._owners = [None if each and each[0] is member else each for each in self._owners]
        self._wake_all_but(member)

    def _wake_all_but(self, member: _Member) -> None:
        for other in self._members:
            if other is not member:
                other()

    def _target_of(self, member: _Member) -> SlotRange:
        if member not in self._members:
            return SlotRange(0, 0)
        index, members = self._members.index(member), len(self._members)
        return SlotRange(GROUP_SLOTS * index // members, GROUP_SLOTS * (index + 1) // members)

    def _ranges_of(self, member: _Member) -> tuple[RangeCursor, ...]:
        ranges, end = [], 0
        for (owner, cursor), slots in groupby(zip(self._owners, self._cursors, strict=True)):
            first, end = end, end + len(list(slots))
            if owner is not None and owner[0] is member:
                ranges.append(RangeCursor(first, end, owner[1], cursor))
        return tuple(ranges)


class LocalCoordinator:
    """The groups of an embedded log, and their file."""

    def __init__(
        self, stored: Mapping[str, StoredGroup], worker: DiskWorker, revision: Callable[[], int]
    ) -> None:
        """`revision` returns that of the current manifest."""
        self._revision = revision
        self.closed = False
        """Whether the worker has stopped accepting writes."""
        self.removal_lock = asyncio.Lock()
        """Held until a removed group's done table is dropped, so that no new group uses it."""
        self.purge_version = 0
        self.applied_versions: dict[_Member, int] = {}
        """The purge version that each member of any group has received."""
        self._groups = {name: LocalGroup(group) for name, group in stored.items()}
        self._stored = dict(stored)
        self._written = set(stored)
        """The groups that the file may have, even after a write with an unknown outcome."""
        self._worker = worker
        self._store_lock = asyncio.Lock()

    async def open(self, name: str, streams: tuple[str, ...], start: Position) -> LocalGroup:
        """Return a group, which is created if necessary."""
        async with self.removal_lock:
            if name not in self._groups:
                stored = StoredGroup(streams, 0, ((GROUP_SLOTS, start),), self._revision())
                self._groups[name] = LocalGroup(stored)
            return self._groups[name]

    def check_exists(self, name: str, group: LocalGroup) -> None:
        """Raise UsageError if an opened group has been removed."""
        if self._groups.get(name) is not group:
            raise UsageError(f"group {name!r} has just been removed: join it again")

    async def change_inputs(self, name: str, change: InputChange, log_start: Position) -> bool:
        """See `GroupConnection.change_inputs`."""
        group = self._groups.get(name)
        if group is None or group.has_members or not is_next(group.inputs, change):
            return False
        if not set(change.streams) <= set(group.streams):
            group.revision = self._revision()
        group.change_inputs(change, log_start)
        await self.store(name)
        return True

    async def announce_purge(self) -> None:
        """Return once all members have discarded what they have read (`purge-outwaits-leases`)."""
        version = self.purge_version = self.purge_version + 1
        for wake in self.applied_versions:
            wake()
        while any(each < version for each in self.applied_versions.values()):  # noqa: ASYNC110
            await asyncio.sleep(_PURGE_POLL_S)

    def groups(self) -> list[LocalGroup]:
        """Return all groups."""
        return list(self._groups.values())

    def revision_of(self, name: str) -> int:
        """Return `StoredGroup.revision`, or 0 if there is no such group."""
        return self._groups[name].revision if name in self._groups else 0

    def reader_of(self, stream: str) -> str | None:
        """Return the first name of the groups that read a stream; None if there is none."""
        return min((n for n, each in self._groups.items() if stream in each.streams), default=None)

    def lowest_cursors(self, *, only_queues: bool) -> dict[str, Offset]:
        """Return the offset below which each stream's consumers have durably finished it."""
        found: dict[str, Offset] = {}
        for _, stream, offset in self.held_offsets(only_queues=only_queues):
            found[stream] = min(found.get(stream, OFFSET_MAX), offset)
        return found

    def held_offsets(self, *, only_queues: bool) -> list[tuple[str, str, Offset]]:
        """Return each group with each of its streams, and how far it has durably finished it."""
        found = []
        for name, group in self._groups.items():
            if name.endswith(QUEUE_GROUP_SUFFIX) or not only_queues:
                present = group.stored
                runs = (*present.cursors, *self._stored.get(name, present).cursors)
                cursor, streams = lowest(runs), group.streams
                if only_queues and group.letters is not None and cursor <= group.letters.last:
                    streams += group.letters.streams
                found += [(name, each, cursor.offset) for each in streams]
        return found

    async def hold_letters(self, name: str, hold: LetterHold) -> None:
        """See `Backend.hold_letters`."""
        if (group := self._groups.get(name)) is not None:
            group.letters = hold.merged(group.letters, lowest(group.stored.cursors))
            await self.store(name)

    async def lower_cursors(self, name: str, cursor: Position) -> None:
        """See `Backend.hold_jobs`."""
        if name in self._groups:
            self._groups[name].lower_cursors(cursor)
            await self.store(name)

    async def remove(self, name: str) -> None:
        """See `Backend.remove_group`."""
        if name in self._groups and self._groups[name].has_members:
            raise UsageError(f"cannot remove {name!r}: the group has members: stop them first")
        self._groups.pop(name, None)
        await self.store(name)

    def cursors(self, name: str) -> GroupCursors | None:
        """See `Backend.group_cursors`."""
        if (group := self._groups.get(name)) is None:
            return None
        cursors, end = [], 0
        for length, cursor in group.stored.cursors:
            cursors.append((range(end, end + length), cursor))
            end += length
        return GroupCursors(group.streams, cursors, list(group.member_ids))

    async def store_all(self) -> None:
        """Like `store`, for every group."""
        await self._store(list(self._groups), "groups")

    async def store(self, name: str) -> None:
        """Make a group's current state durable. Raises UnavailableError if that fails."""
        await self._store([name], f"group {name}")

    async def _store(self, names: list[str], title: str) -> None:
        async with self._store_lock:
            stored = dict(self._stored)
            for name in names:
                if name in self._groups:
                    stored[name] = self._groups[name].stored
                else:
                    stored.pop(name, None)
            if stored == self._stored and self._written.isdisjoint(names - stored.keys()):
                return
            if self.closed:
                raise UnavailableError(f"{title}: the folder can no longer be written")
            results: asyncio.Queue[OSError | None] = asyncio.Queue()
            operations = replace_file(GROUPS_NAME, encode_groups(stored))
            self._written.update(stored)
            self._worker.background(operations, results.put_nowait)
            if (error := await results.get()) is not None:
                why = error.strerror or error
                raise UnavailableError(f"{title}: cannot store the cursors: {why}", "unknown")
            self._stored, self._written = stored, set(stored)


class LocalGroupConnection:
    """A member's connection to a `LocalCoordinator`. See `GroupConnection`."""

    _name: str
    _group: LocalGroup
    _inputs: GroupInputs

    def __init__(
        self,
        coordinator: LocalCoordinator,
        now: Callable[[], float],
        lock: AbstractContextManager[object],
        earliest: Callable[[], Position],
        member: MemberId,
    ) -> None:
        """`earliest` returns the beginning of the log."""
        self.now = now
        self.lock = lock
        self.member = member
        self._coordinator = coordinator
        self._earliest = earliest

    @property
    def done_table(self) -> str:
        """See `GroupConnection`."""
        return f"{DONE_PREFIX}{self._name}"

    async def open_group(
        self, name: str, streams: tuple[str, ...], start: Position | None, deadline: float
    ) -> GroupInputs:
        """See `GroupConnection`. The first heartbeat stores a new group."""
        self._group = await self._coordinator.open(name, streams, start or self._earliest())
        self._name, self._inputs = name, self._group.inputs
        if self._inputs.previous:
            # The change must be durable before it is applied to the queue's table.
            await self._coordinator.store(name)
        return self._inputs

    async def read_inputs(self, deadline: float) -> GroupInputs:
        """See `GroupConnection`."""
        self._coordinator.check_exists(self._name, self._group)
        return self._group.inputs

    async def change_inputs(self, change: InputChange, deadline: float) -> bool:
        """See `GroupConnection`."""
        return await self._coordinator.change_inputs(self._name, change, self._earliest())

    async def send_heartbeats(self, source: HeartbeatSource, admitted: Callable[[], None]) -> None:
        """See `GroupConnection`."""
        from corfu.groups.heartbeat import StreamsChangedError

        self._coordinator.check_exists(self._name, self._group)
        if self._group.inputs.version != self._inputs.version:
            raise StreamsChangedError(f"the streams of group {self._name!r} have just changed")
        due = ThreadSafeEvent()
        member = source.wake_heartbeat = due.notify
        applied = self._coordinator.applied_versions
        self._group.member_ids.add(self.member)
        try:
            while True:
                due.clear()
                payload, sent = source.heartbeat(), source.now()
                reply = self._group.handle_heartbeat(member, payload)
                # A fence must be durable before a record is delivered with it.
                await self._coordinator.store(self._name)
                version = applied[member] = self._coordinator.purge_version
                source.handle_reply(replace(reply, purge_version=version), sent)
                admitted()
                if payload.leaving and not reply.ranges:
                    return
                await wait_until_set(due, reply.next_heartbeat_ms / 1e3)
        finally:
            applied.pop(member, None)
            self._group.remove(member)
            self._group.member_ids.discard(self.member)

    async def list_members(self, name: str, deadline: float) -> frozenset[MemberId]:
        """See `GroupConnection`. The group must be the opened one."""
        return frozenset(self._group.member_ids)

    async def read_cursors(self, name: str, member: MemberId, deadline: float) -> list[RangeCursor]:
        """See `GroupConnection`."""
        group = self._coordinator.cursors(name)
        if group is None or member not in group.members:
            raise UnavailableError(f"group {name} has no member {member}")
        return [RangeCursor(slots.start, slots.stop, 0, cursor) for slots, cursor in group.cursors]
