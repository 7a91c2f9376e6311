"""What a replica answers about the directory, and how a leader comes to change it.

Pure; a part of `ReplicaCore`, whose outbox takes its effects.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from itertools import islice
from typing import TYPE_CHECKING

from corfu.messages import (
    DIRECTORY_VERSION,
    NAMES_PER_MESSAGE_MAX,
    CreateKey,
    DirectoryIs,
    FindStreams,
    GetDirectory,
    GetKeyStatus,
    GetKeyUses,
    GetRetention,
    ListKeys,
    ListStreams,
    Message,
    NamedStream,
    Rejection,
    RequireKeys,
    RevokeKey,
    SetRetention,
    StreamsAre,
    TakeRules,
    name_problem,
)
from corfu.types import Address, Incarnation, RequestId

from .directory import CreateStreams, DirectoryCommand, Kind, OpenDirectory
from .member import KeysAsked, PendingEffects, RetentionAsked
from .roles import Done
from .state import Applied

if TYPE_CHECKING:
    from .replica import Handler, ReplicaCore

PROPOSALS_MAX = 16
"""Most of its commands that are under way: the rest of a leader's open slots is for tokens."""

SHOWN_S = 2.0
"""So long it counts that a replica knows the directory: it may be taken back to an old version."""


class DirectoryDesk:
    """Takes the requests about streams, and serves the other desks that keep rows."""

    def __init__(self, core: ReplicaCore, outbox: PendingEffects, waiting_max: int) -> None:
        self._core = core
        self._out = outbox
        self._waiting_max = waiting_max
        self._confirming: deque[tuple[int, Callable[[bool], None]]] = deque()
        self._proposed = 0
        self._creating: set[RequestId] = set()
        self._asked: RequestId | None = None
        self._shown_at: dict[Incarnation, float] = {}
        self.handlers: dict[type[Message], Handler] = {
            GetDirectory: self._on_get_directory,
            DirectoryIs: self._on_directory_is,
            FindStreams: self._on_find_streams,
            ListStreams: self._on_list_streams,
            GetRetention: self._on_retention,
            SetRetention: self._on_retention,
            **dict.fromkeys((TakeRules, GetKeyUses, GetKeyStatus), self._on_keys),
            **dict.fromkeys((ListKeys, CreateKey, RequireKeys, RevokeKey), self._on_keys_as_leader),
        }

    # For all that keep something in the directory.

    def admits(self, message: Message, sender: Address, *, changes: bool = True) -> bool:
        """Tell if a request can be taken now; if not, its sender has been told."""
        core = self._core
        if core.leads and (core.directory.is_open or not changes):
            return True
        if core.leads:
            self._ask_replicas()
        self.come_back(message, sender)
        return False

    def propose(self, command: DirectoryCommand, done: Done, now: float) -> None:
        """Propose a command; `done` hears its outcome, None if that stays unknown."""
        may = self._core.directory.is_open or isinstance(command, OpenDirectory)
        if not may or self._proposed >= PROPOSALS_MAX or self._core.group.is_nearly_full:
            done(None)
            return

        def finished(outcome: Applied | None) -> None:
            self._proposed -= 1
            done(outcome)

        self._proposed += 1
        self._core.group.propose(command, finished, now)
        self._core.group_changed()

    def confirm(self, done: Callable[[bool], None], now: float) -> None:
        """Tell `done` whether a majority follows this leader, in a round begun from now on."""
        group = self._core.group
        if not group.leads or len(self._confirming) >= self._waiting_max:
            done(False)
            return
        self._confirming.append((group.heartbeat_round + 1, done))
        self.confirmed(now)
        self._core.group_changed()

    def send(self, to: Address, message: Message) -> None:
        """Send what rests on chosen commands alone, and so waits for no disk."""
        self._out.send(to, message, ordered=False)

    def refuse(self, message: Message, sender: Address, text: str) -> None:
        """Answer that a request is wrong, and why."""
        self._core.reject(message.request, sender, Rejection.MALFORMED, text)

    def come_back(self, message: Message, sender: Address) -> None:
        """Answer that a request is to be made again, here or at another leader."""
        core = self._core
        if not core.leads:
            core.not_leader(message.request, sender)
            return
        why = "too many wait" if core.directory.is_open else "not every replica has answered it"
        core.reject(message.request, sender, Rejection.BUSY, why)

    # What the core tells.

    def confirmed(self, now: float) -> None:
        """Go on with what a majority has confirmed; begin a round for the rest."""
        group = self._core.group
        while self._confirming and self._confirming[0][0] <= group.confirmed_round:
            self._confirming.popleft()[1](True)
        if self._confirming and group.heartbeat_round == group.confirmed_round:
            group.send_heartbeat(now)

    def deposed(self) -> None:
        """Confirm nothing any more."""
        self._asked = None
        while self._confirming:
            self._confirming.popleft()[1](False)

    # Opening. An old replica drops a command that it does not know, and applies nothing behind it.

    def _ask_replicas(self) -> None:
        group = self._core.group
        self._asked = self._asked or group.new_request()
        for member in group.state.replicas:
            self.send(group.place_of(member), GetDirectory(self._asked))

    def _on_get_directory(self, message: GetDirectory, sender: Address, _now: float) -> None:
        own, is_open = self._core.identity.incarnation, self._core.directory.is_open
        self.send(sender, DirectoryIs(message.request, own, DIRECTORY_VERSION, is_open))

    def _on_directory_is(self, message: DirectoryIs, _sender: Address, now: float) -> None:
        if message.request != self._asked or message.version < DIRECTORY_VERSION:
            return
        members = {member.incarnation for member in self._core.state.replicas}
        self._shown_at = {
            who: at
            for who, at in (*self._shown_at.items(), (message.incarnation, now))
            if who in members and now - at < SHOWN_S
        }
        if len(self._shown_at) == len(members) and not self._core.directory.is_open:
            self._asked, self._shown_at = None, {}
            # Who waits for it asks again, whatever the outcome.
            self.propose(OpenDirectory(DIRECTORY_VERSION), lambda _: None, now)

    # Retention, which `retaining` sees to.

    def _on_retention(
        self, message: GetRetention | SetRetention, sender: Address, now: float
    ) -> None:
        def go_on(leads: bool) -> None:
            if leads:
                self._out.notify(RetentionAsked(message, sender))
            else:
                self.come_back(message, sender)

        if self.admits(message, sender, changes=isinstance(message, SetRetention)):
            self.confirm(go_on, now)

    # Keys, which `key_desk` sees to.

    def _on_keys(self, message: Message, sender: Address, _now: float) -> None:
        self._out.notify(KeysAsked(message, sender))

    def _on_keys_as_leader(self, message: Message, sender: Address, now: float) -> None:
        def go_on(leads: bool) -> None:
            if leads:
                self._on_keys(message, sender, now)
            else:
                self._core.not_leader(message.request, sender)

        self.confirm(go_on, now)

    # Streams.

    def _on_find_streams(self, message: FindStreams, sender: Address, now: float) -> None:
        names, directory = message.names, self._core.directory
        if len(names) > NAMES_PER_MESSAGE_MAX:
            self.refuse(message, sender, f"more than {NAMES_PER_MESSAGE_MAX} names")
            return
        if problem := next(filter(None, map(name_problem, names)), None):
            self.refuse(message, sender, problem)
            return
        if not self.admits(message, sender, changes=message.create and bool(names)):
            return

        def answer(is_newest: bool) -> None:
            self._creating.discard(message.request)
            self._tell_streams(message, sender, names, is_newest=is_newest)

        new = tuple(name for name in names if directory.stream_id(name) is None)
        if not new:
            # A stream keeps its id for ever.
            answer(True)
        elif not message.create:
            # A successor that this leader has not heard of may have made it.
            self.confirm(answer, now)
        elif message.request not in self._creating:
            self._creating.add(message.request)
            self.propose(CreateStreams(new), lambda outcome: answer(outcome is not None), now)

    def _on_list_streams(self, message: ListStreams, sender: Address, now: float) -> None:
        def answer(is_newest: bool) -> None:
            names = self._core.directory.entries(Kind.STREAM)
            skip = min(message.skip, len(names))
            page = islice(names, skip, skip + NAMES_PER_MESSAGE_MAX)
            self._tell_streams(message, sender, map(bytes.decode, page), is_newest=is_newest)

        self.confirm(answer, now)

    def _tell_streams(
        self, message: Message, sender: Address, names: Iterable[str], *, is_newest: bool
    ) -> None:
        if not is_newest:
            self.come_back(message, sender)
            return
        directory = self._core.directory
        found = tuple(
            NamedStream(name, id_) for name in names if (id_ := directory.stream_id(name))
        )
        self.send(sender, StreamsAre(message.request, found, len(directory.entries(Kind.STREAM))))
