"""Handles the requests that create and find guarded streams. No I/O."""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice

from corfu.messages import (
    GUARDED_VERSION,
    NAMES_PER_MESSAGE_MAX,
    CreateGuarded,
    FindGuarded,
    GroupId,
    GuardedAre,
    Message,
    Rejection,
    guarded_name_problem,
)
from corfu.sequencer.state.guarded import AddGuarded, OpenGuarded, group_of_done_table
from corfu.sequencer.state.guarded_rows import all_guarded, find_guarded
from corfu.sequencer.state.model import ApplyResult
from corfu.types import Address, RequestId

from .context import Handler, HandlerContext
from .directory import DirectoryHandler


class GuardedHandler:
    """Handles `CreateGuarded` and `FindGuarded`."""

    def __init__(
        self,
        core: HandlerContext,
        directory: DirectoryHandler,
        is_remapping: Callable[[GroupId, float], bool],
    ) -> None:
        """`is_remapping` returns True if a group's slot mapping is about to change."""
        self._core = core
        self._directory = directory
        self._is_remapping = is_remapping
        self._creating: set[RequestId] = set()
        self.handlers: dict[type[Message], Handler] = {
            CreateGuarded: self._on_create,
            FindGuarded: self._on_find,
        }

    def _on_create(self, message: CreateGuarded, sender: Address, now: float) -> None:
        def done(outcome: ApplyResult | None) -> None:
            self._creating.discard(message.request)
            if outcome is None:
                self._directory.ask_to_retry(message, sender)
            elif outcome.accepted:
                self._directory.send(sender, self._named(message, (message.name,)))
            else:
                self._directory.refuse(message, sender, outcome.reason)

        if problem := guarded_name_problem(message.name):
            self._directory.refuse(message, sender, problem)
        elif not self._directory.admits(message, sender):
            return
        elif find_guarded(self._core.directory, message.name) is not None:
            self._directory.send(sender, self._named(message, (message.name,)))
        elif not self._core.directory.supports_guarded:
            self._directory.poll_replicas(OpenGuarded(GUARDED_VERSION))
            self._directory.ask_to_retry(message, sender)
        elif (group := group_of_done_table(message.name)) and self._is_remapping(group, now):
            # The table fixes the group's mapping, so a pending change comes first.
            self._core.reject(message.request, sender, Rejection.BUSY, "the slots are changing")
        elif message.request not in self._creating:
            self._creating.add(message.request)
            self._directory.propose(AddGuarded(message.name, message.kind), done, now)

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

    def _named(self, message: Message, names: tuple[str, ...]) -> GuardedAre:
        found = (find_guarded(self._core.directory, name) for name in names)
        return GuardedAre(message.request, tuple(filter(None, found)))
