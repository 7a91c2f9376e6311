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
    Rejection,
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
from corfu.sequencer.state.model import ApplyResult
from corfu.sequencer.state.policies import ChangeStarts, state_of
from corfu.types import Address, Offset, RequestId, StreamId

from .context import Handler, HandlerContext
from .directory import DirectoryHandler


class GuardedHandler:
    """Handles `CreateGuarded`, `FindGuarded`, `AllowMixedWriters` and `DropTable`."""

    def __init__(
        self,
        core: HandlerContext,
        directory: DirectoryHandler,
        is_remapping: Callable[[GroupId, float], bool],
        tail: Callable[[], Offset | None],
    ) -> None:
        """`is_remapping` returns True if a group's slot mapping is about to change.

        `tail` returns None unless this replica grants tokens.
        """
        self._tail = tail
        self._core = core
        self._directory = directory
        self._is_remapping = is_remapping
        self._proposed: set[RequestId] = set()
        self.handlers: dict[type[Message], Handler] = {
            CreateGuarded: self._on_create,
            FindGuarded: self._on_find,
            AllowMixedWriters: self._on_allow,
            EnableConditions: self._on_enable_conditions,
            ListInternalStreams: self._on_list_internal,
            DropTable: self._on_drop,
        }

    def _on_create(self, message: CreateGuarded, sender: Address, now: float) -> None:
        if problem := guarded_name_problem(message.name):
            self._directory.refuse(message, sender, problem)
        elif not self._directory.admits(message, sender):
            return
        elif (found := find_guarded(self._core.directory, message.name)) is not None:
            state = state_of(self._core.directory, found.id)
            if state.is_hidden and found.kind is message.kind:
                # The new revision prevents a pending removal (rule `guarded-id-expires`).
                restore = ChangeStarts(StreamUpdates(written=((found.id, state.start),)))
                self._propose(restore, message, sender, now)
            else:
                self._directory.send(sender, self._named(message, (message.name,)))
        elif (group := group_of_done_table(message.name)) and self._is_remapping(group, now):
            # The table fixes the group's mapping, so a pending change comes first.
            self._core.reject(message.request, sender, Rejection.BUSY, "the slots are changing")
        else:
            command = AddGuarded(message.name, message.kind, self._core.new_stream_start())
            self._propose(command, message, sender, now)

    def _on_enable_conditions(
        self, message: EnableConditions, sender: Address, _now: float
    ) -> None:
        if self._admits_while_granting(message, sender):
            self._directory.send(sender, self._named(message, ()))

    def _admits_while_granting(self, message: Message, sender: Address) -> bool:
        if not self._directory.admits(message, sender):
            return False
        if self._tail() is None:
            # Until the units are sealed, the previous leader can still grant tokens.
            self._core.reject(message.request, sender, Rejection.BUSY, "its epoch has not begun")
            return False
        return True

    def _on_allow(self, message: AllowMixedWriters, sender: Address, now: float) -> None:
        if not self._admits_while_granting(message, sender):
            return
        name, directory = message.name, self._core.directory
        stream = find_guarded(directory, name)
        if stream is not None and not is_removable(stream):
            self._directory.refuse(message, sender, guarded_refusal(name))
        elif stream is None or has_plain_writers(directory, stream.id):
            self._directory.send(sender, self._named(message, (name,)))
        elif message.request not in self._proposed:

            def done(outcome: ApplyResult | None) -> None:
                self._proposed.discard(message.request)
                if outcome is not None and has_plain_writers(self._core.directory, stream.id):
                    self._directory.send(sender, GuardedAre(message.request, (stream,)))
                else:
                    self._directory.ask_to_retry(message, sender)

            self._proposed.add(message.request)
            self._directory.propose(RecordPlainWriters(name), done, now)

    def _on_drop(self, message: DropTable, sender: Address, now: float) -> None:
        if not self._directory.admits(message, sender):
            return
        command = RemoveTable(message.name, message.id, message.marker or Offset(0))
        if problem := guarded_name_problem(message.name) or command.problem(self._core.directory):
            self._directory.refuse(message, sender, problem)
        elif message.marker is None or message.marker < self._core.log_start:
            # A reader may have missed a trimmed marker. The client then appends another one.
            self._directory.send(sender, self._named(message, (message.name,)))
        elif self._tail() is None:
            # Until the units are sealed, the previous leader can still grant tokens for the table.
            self._core.reject(message.request, sender, Rejection.BUSY, "its epoch has not begun")
        else:
            self._propose(command, message, sender, now)

    def _propose(
        self,
        command: AddGuarded | RemoveTable | ChangeStarts,
        message: CreateGuarded | DropTable,
        sender: Address,
        now: float,
    ) -> None:
        def done(outcome: ApplyResult | None) -> None:
            self._proposed.discard(message.request)
            if outcome is None:
                self._directory.ask_to_retry(message, sender)
            elif outcome.accepted:
                self._directory.send(sender, self._named(message, (message.name,)))
            elif self._core.directory.has_policies and has_code(RetentionSetError, outcome.reason):
                self._directory.activate_archive(message, sender)
            else:
                self._directory.refuse(message, sender, outcome.reason)

        if message.request not in self._proposed:
            self._proposed.add(message.request)
            self._directory.propose(command, done, now)

    def _on_find(self, message: FindGuarded, sender: Address, now: float) -> None:
        def answer(leads: bool) -> None:
            if not leads:
                self._directory.ask_to_retry(message, sender)
            elif message.names:
                self._directory.send(sender, self._named(message, message.names))
            else:
                later = (e for e in all_guarded(self._core.directory) if e.id > message.after)
                page = tuple(islice(later, NAMES_PER_MESSAGE_MAX))
                more = next(later, None) is not None
                self._directory.send(sender, GuardedAre(message.request, page, more))

        if len(message.names) > NAMES_PER_MESSAGE_MAX:
            self._directory.refuse(message, sender, f"more than {NAMES_PER_MESSAGE_MAX} names")
        else:
            self._directory.confirm(answer, now)

    def _on_list_internal(self, message: ListInternalStreams, sender: Address, now: float) -> None:
        def reply() -> InternalStreamsAre:
            ids = internal_ids(self._core.directory, message.after)
            page = tuple(ids[:INTERNAL_IDS_PER_MESSAGE])
            more = len(page) < len(ids)
            until = page[-1] if more else StreamId(self._core.directory.last_id)
            return InternalStreamsAre(message.request, page, until, more)

        if message.needed <= self._core.directory.last_id:
            # A stream is internal from its creation on, so a stale directory is right too.
            self._directory.send(sender, reply())
        else:
            self._directory.confirm_and_reply(message, sender, reply, now)

    def _named(self, message: Message, names: tuple[str, ...]) -> GuardedAre:
        directory = self._core.directory
        found = tuple(filter(None, (find_guarded(directory, name) for name in names)))
        has_deleted = any(state_of(directory, e.id).is_hidden for e in found if is_removable(e))
        return guarded_found(message.request, found, has_deleted=has_deleted)
