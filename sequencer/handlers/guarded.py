"""Handles the requests that create and find guarded streams, and drop tables. No I/O."""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice

from corfu.messages import (
    INTERNAL_IDS_PER_MESSAGE,
    NAMES_PER_MESSAGE_MAX,
    AllowMixedWriters,
    CreateGuarded,
    DropTable,
    FindGuarded,
    GroupId,
    GuardedAre,
    InternalStreamsAre,
    ListInternalStreams,
    Message,
    StreamUpdates,
    guarded_name_problem,
    guarded_refusal,
    is_removable,
)
from corfu.messages.overloads import EnableConditions, guarded_found
from corfu.refusals import RetentionSetError, has_code
from corfu.sequencer.state.dropped_tables import RemoveTable
from corfu.sequencer.state.guarded import AddGuarded, group_of_done_table
from corfu.sequencer.state.guarded_rows import all_guarded, find_guarded, internal_ids
from corfu.sequencer.state.mixed_writers import RecordPlainWriters, has_plain_writers
from corfu.sequencer.state.policies import ChangeStarts, state_of
from corfu.types import Address, Offset, StreamId

from .context import Handler, HandlerContext
from .group_keys import done_table_problem
from .requests import (
    BusyError,
    LeaderRequests,
    RejectedError,
    RequestHandler,
    check_count,
)


class GuardedHandler:
    """Handles `CreateGuarded`, `FindGuarded`, `AllowMixedWriters` and `DropTable`."""

    def __init__(
        self,
        core: HandlerContext,
        leader: LeaderRequests,
        is_remapping: Callable[[GroupId, float], bool],
        tail: Callable[[], Offset | None],
    ) -> None:
        """`is_remapping` returns True if a group's slot mapping is about to change.

        `tail` returns None unless this replica grants tokens.
        """
        self._tail = tail
        self._core = core
        self._leader = leader
        self._is_remapping = is_remapping
        self.requests: dict[type[Message], RequestHandler] = {
            CreateGuarded: self._on_create,
            FindGuarded: self._on_find,
            AllowMixedWriters: self._on_allow,
            EnableConditions: self._on_enable_conditions,
            DropTable: self._on_drop,
        }
        self.handlers: dict[type[Message], Handler] = {ListInternalStreams: self._on_list_internal}

    async def _on_create(self, message: CreateGuarded) -> Message:
        name, now = message.name, self._leader.now
        if problem := guarded_name_problem(name):
            raise RejectedError(problem)
        if (found := find_guarded(self._core.directory, name)) is not None:
            state = state_of(self._core.directory, found.id)
            if not (state.is_hidden and found.kind is message.kind):
                return self._named(message, (name,))
            # The new revision prevents a pending removal (rule `guarded-id-expires`).
            restore = ChangeStarts(StreamUpdates(written=((found.id, state.start),)))
            return await self._change(restore, message)
        group = group_of_done_table(name)
        if group and (problem := done_table_problem(self._core.directory, group)):
            raise RejectedError(problem)
        if group and self._is_remapping(group, now):
            # The table fixes the group's mapping, so a pending change comes first.
            raise BusyError("the slots are changing")
        command = AddGuarded(name, message.kind, self._core.new_stream_start())
        return await self._change(command, message)

    async def _on_enable_conditions(self, message: EnableConditions) -> Message:
        self._require_epoch()
        return self._named(message, ())

    def _require_epoch(self) -> None:
        if self._tail() is None:
            # Until the units are sealed, the previous leader can still grant tokens.
            raise BusyError("its epoch has not begun")

    async def _on_allow(self, message: AllowMixedWriters) -> Message:
        self._require_epoch()
        name, directory = message.name, self._core.directory
        stream = find_guarded(directory, name)
        if stream is not None and not is_removable(stream):
            raise RejectedError(guarded_refusal(name))
        if stream is None or has_plain_writers(directory, stream.id):
            return self._named(message, (name,))
        await self._leader.propose(RecordPlainWriters(name))
        if not has_plain_writers(self._core.directory, stream.id):
            raise BusyError("the stream has changed")
        return GuardedAre(message.request, (stream,))

    async def _on_drop(self, message: DropTable) -> Message:
        command = RemoveTable(message.name, message.id, message.marker or Offset(0))
        if problem := guarded_name_problem(message.name) or command.problem(self._core.directory):
            raise RejectedError(problem)
        if message.marker is None or message.marker < self._core.log_start:
            # A reader may have missed a trimmed marker. The client then appends another one.
            return self._named(message, (message.name,))
        self._require_epoch()
        return await self._change(command, message)

    async def _change(
        self, command: AddGuarded | RemoveTable | ChangeStarts, message: CreateGuarded | DropTable
    ) -> Message:
        if (result := await self._leader.propose(command)).accepted:
            return self._named(message, (message.name,))
        if self._core.directory.has_policies and has_code(RetentionSetError, result.reason):
            # The term activates the archive, and asks the sender to retry.
            return await self._leader.in_term(message)
        raise RejectedError(result.reason)

    async def _on_find(self, message: FindGuarded) -> Message:
        check_count(message.names, NAMES_PER_MESSAGE_MAX, "names")
        await self._leader.confirm()
        if message.names:
            return self._named(message, message.names)
        later = (e for e in all_guarded(self._core.directory) if e.id > message.after)
        page = tuple(islice(later, NAMES_PER_MESSAGE_MAX))
        return GuardedAre(message.request, page, next(later, None) is not None)

    def _on_list_internal(self, message: ListInternalStreams, sender: Address, now: float) -> None:
        if message.needed <= self._core.directory.last_id:
            # A stream is internal from its creation on, so a stale directory is right too.
            self._leader.send(sender, self._internal_streams(message))
        else:
            self._leader.confirm_and_reply(self._internal_streams, message, sender, now)

    def _internal_streams(self, message: ListInternalStreams) -> InternalStreamsAre:
        ids = internal_ids(self._core.directory, message.after)
        page = tuple(ids[:INTERNAL_IDS_PER_MESSAGE])
        more = len(page) < len(ids)
        until = page[-1] if more else StreamId(self._core.directory.last_id)
        return InternalStreamsAre(message.request, page, until, more)

    def _named(self, message: Message, names: tuple[str, ...]) -> GuardedAre:
        directory = self._core.directory
        found = tuple(filter(None, (find_guarded(directory, name) for name in names)))
        has_deleted = any(state_of(directory, e.id).is_hidden for e in found if is_removable(e))
        return guarded_found(message.request, found, has_deleted=has_deleted)
