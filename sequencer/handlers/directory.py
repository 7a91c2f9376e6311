"""Handling of requests that read or change the directory.

No I/O. The handler is part of `ReplicaCore` and puts its effects into the core's outbox.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import islice

from corfu.cluster.features import ClusterFeature
from corfu.messages import (
    ARCHIVE_IS_OFF,
    COMMANDS_STREAM,
    NAMES_PER_MESSAGE_MAX,
    SHAPES_PER_COMMAND_MAX,
    CellsAre,
    CreateKey,
    EnableFeatures,
    FindLogins,
    FindStreams,
    GetCells,
    GetRetention,
    GetShapes,
    GetSigningKeys,
    ListAllKeys,
    ListStreams,
    Message,
    NamedStream,
    RaiseArchiveCell,
    RaiseCell,
    Rejection,
    RemoveStreams,
    RequireKeys,
    RevokeKey,
    SetRetention,
    ShapedStream,
    ShapesAre,
    ShapeStreams,
    StreamsAre,
    name_problem,
)
from corfu.messages.overloads import EnableGateways, EnableRemoval, LookUpShapes
from corfu.sequencer.events import (
    ArchiveRequested,
    KeysRequested,
    PendingEffects,
    RetentionRequested,
)
from corfu.sequencer.paxos.proposer import ProposalCallback
from corfu.sequencer.state.directory import CreateStreams, DirectoryCommand, Kind
from corfu.sequencer.state.gateways import (
    OLD_FIRST_GATEWAY,
    ChangeCell,
    ChangeShapes,
    cell_of,
    is_old_first_pointer,
    reshaped,
    shape_of,
)
from corfu.sequencer.state.history_bounds import CreateStreamsAt
from corfu.sequencer.state.model import ApplyResult
from corfu.sequencer.state.policies import is_hidden
from corfu.sequencer.state.removal import DeleteStreams, StartRemoval
from corfu.types import Address, RequestId

from .context import Handler, HandlerContext
from .features import FeatureHandler

PROPOSALS_MAX = 16
"""Maximum directory commands in flight. The leader's other open slots are kept for tokens."""


class DirectoryHandler:
    """Handles requests about streams and cells, and directory access for other handlers."""

    def __init__(
        self,
        core: HandlerContext,
        outbox: PendingEffects,
        features: FeatureHandler,
        waiting_max: int,
    ) -> None:
        self._core = core
        self._out = outbox
        self._waiting_max = waiting_max
        self._confirming: deque[tuple[int, Callable[[bool], None]]] = deque()
        self._proposed = 0
        self._changing: set[RequestId] = set()
        self.features = features
        self.handlers: dict[type[Message], Handler] = {
            EnableFeatures: self._on_enable_features,
            FindStreams: self._on_find_streams,
            ListStreams: self._on_list_streams,
            EnableGateways: self._on_enable_gateways,
            ShapeStreams: self._on_shape_streams,
            EnableRemoval: self._on_remove_streams,
            RemoveStreams: self._on_remove_streams,
            GetShapes: self._on_get_shapes,
            LookUpShapes: self._on_look_up_shapes,
            RaiseCell: self._on_raise_cell,
            RaiseArchiveCell: self._on_raise_cell,
            GetCells: self._on_get_cells,
            **dict.fromkeys((FindLogins, ListAllKeys), self._on_keys),
            GetSigningKeys: self._on_keys,
            GetRetention: self._on_retention,
            SetRetention: self._on_retention,
            **dict.fromkeys((CreateKey, RequireKeys, RevokeKey), self._on_keys),
        }

    # Helpers for all handlers that keep data in the directory.

    def admits(self, message: Message, sender: Address) -> bool:
        """Return True if this replica leads; otherwise redirect the sender."""
        if not self._core.leads:
            self._core.not_leader(message.request, sender)
        return self._core.leads

    def activate_archive(self, message: Message, sender: Address) -> None:
        """Have the idle archive activated for a request, whose sender is then told to retry."""
        if self.admits(message, sender):
            self._out.notify(ArchiveRequested(message, sender))

    def propose(self, command: DirectoryCommand, done: ProposalCallback, now: float) -> None:
        """Propose a command. `done` gets its result, or None if the result is unknown."""
        if self._proposed >= PROPOSALS_MAX or self._core.paxos.is_nearly_full:
            done(None)
            return

        def finished(outcome: ApplyResult | None) -> None:
            self._proposed -= 1
            done(outcome)

        self._proposed += 1
        self._core.paxos.propose(command, finished, now)
        self._core.paxos_changed()

    def confirm(self, done: Callable[[bool], None], now: float) -> None:
        """Call `done` with whether a majority confirms this leader in a new heartbeat round."""
        paxos = self._core.paxos
        if not paxos.leads or len(self._confirming) >= self._waiting_max:
            done(False)
            return
        self._confirming.append((paxos.heartbeat_round + 1, done))
        self.on_confirmed(now)
        self._core.paxos_changed()

    def confirm_and_reply(
        self, message: Message, sender: Address, answer: Callable[[], Message], now: float
    ) -> None:
        """Send `answer()` once a majority has confirmed this leader, or else ask to retry."""

        def proceed(leads: bool) -> None:
            if leads:
                self.send(sender, answer())
            else:
                self.ask_to_retry(message, sender)

        self.confirm(proceed, now)

    def send(self, to: Address, message: Message) -> None:
        """Send a reply that depends only on chosen commands, without waiting for the disk."""
        self._out.send(to, message, ordered=False)

    def refuse(self, message: Message, sender: Address, text: str) -> None:
        """Reject a request as invalid, with the reason."""
        self._core.reject(message.request, sender, Rejection.MALFORMED, text)

    def ask_to_retry(self, message: Message, sender: Address) -> None:
        """Tell the sender to retry, here or at another leader."""
        core = self._core
        if not core.leads:
            core.not_leader(message.request, sender)
            return
        core.reject(message.request, sender, Rejection.BUSY, "too many wait")

    # Events from the replica core.

    def on_confirmed(self, now: float) -> None:
        """Run the callbacks whose round is confirmed, and start a round for the others."""
        paxos = self._core.paxos
        while self._confirming and self._confirming[0][0] <= paxos.confirmed_round:
            self._confirming.popleft()[1](True)
        if self._confirming and paxos.heartbeat_round == paxos.confirmed_round:
            paxos.send_heartbeat(now)

    def on_deposed(self) -> None:
        """Fail all pending confirmations."""
        while self._confirming:
            self._confirming.popleft()[1](False)

    # Retention requests, which are forwarded to `leader/retention.py`.

    def _on_retention(
        self, message: GetRetention | SetRetention, sender: Address, now: float
    ) -> None:
        def proceed(leads: bool) -> None:
            if not leads:
                self.ask_to_retry(message, sender)
            else:
                self._out.notify(RetentionRequested(message, sender))

        if self.admits(message, sender):
            self.confirm(proceed, now)

    # Key requests, which are forwarded to `leader/credentials.py`.

    def _on_keys(self, message: Message, sender: Address, now: float) -> None:
        def proceed(leads: bool) -> None:
            if leads:
                self._out.notify(KeysRequested(message, sender))
            else:
                self._core.not_leader(message.request, sender)

        self.confirm(proceed, now)

    # Streams.

    def _on_enable_features(self, message: EnableFeatures, sender: Address, now: float) -> None:
        if self.admits(message, sender):
            self.features.upgrade(message, sender, now)

    def _on_find_streams(self, message: FindStreams, sender: Address, now: float) -> None:
        names, directory = message.names, self._core.directory
        if len(names) > NAMES_PER_MESSAGE_MAX:
            self.refuse(message, sender, f"more than {NAMES_PER_MESSAGE_MAX} names")
            return
        # A follower may not know yet that gateways, and thus internal names, are enabled.
        if self._core.leads and (problem := directory.names_problem(names)):
            self.refuse(message, sender, problem)
            return
        if not self.admits(message, sender):
            return

        def answer(is_newest: bool) -> None:
            self._changing.discard(message.request)
            self._send_streams(message, sender, (*names, COMMANDS_STREAM), is_newest=is_newest)

        def created(outcome: ApplyResult | None) -> None:
            if outcome is None or outcome.accepted or not directory.has_removal:
                answer(outcome is not None)
                return
            # The directory is full. Report only the streams that the sender may append to.
            self._changing.discard(message.request)
            usable = filter(self._core.directory.is_permanent, (*names, COMMANDS_STREAM))
            self._send_streams(message, sender, usable, is_newest=True)

        # Rule `used-streams-stay`: the sender will append with these ids for its lifetime.
        if message.create and directory.has_removal:
            new = tuple(name for name in names if not directory.is_permanent(name))
        else:
            new = tuple(name for name in names if directory.stream_id(name) is None)
        if message.create:
            new += tuple(name for name in names if name not in new and is_hidden(directory, name))
        if not new:
            # No confirmation is needed: a permanent stream's id never changes, and readers refresh
            # the others.
            answer(True)
        elif not message.create:
            # A successor that this leader does not know of may have created the stream.
            self.confirm(answer, now)
        elif message.request not in self._changing:
            self._changing.add(message.request)
            start = self._core.new_stream_start()
            self.propose(CreateStreamsAt(new, start) if start else CreateStreams(new), created, now)

    def _on_list_streams(self, message: ListStreams, sender: Address, now: float) -> None:
        def answer(is_newest: bool) -> None:
            names = self._core.directory.entries(Kind.STREAM)
            skip = min(message.skip, len(names))
            page = islice(names, skip, skip + NAMES_PER_MESSAGE_MAX)
            self._send_streams(message, sender, map(bytes.decode, page), is_newest=is_newest)

        self.confirm(answer, now)

    def _send_streams(
        self, message: Message, sender: Address, names: Iterable[str], *, is_newest: bool
    ) -> None:
        if not is_newest:
            self.ask_to_retry(message, sender)
            return
        total = len(self._core.directory.entries(Kind.STREAM))
        self.send(sender, StreamsAre(message.request, self._named(names), total))

    def _named(self, names: Iterable[str]) -> tuple[NamedStream, ...]:
        id_of = self._core.directory.stream_id
        return tuple(NamedStream(name, id_) for name in names if (id_ := id_of(name)))

    # Data kept for gateways: stream shapes and cells.

    def _on_enable_gateways(self, message: EnableGateways, sender: Address, now: float) -> None:
        self._change(ChangeShapes(()), message, sender, lambda: self._shapes(message, ()), now)

    def _on_shape_streams(self, message: ShapeStreams, sender: Address, now: float) -> None:
        names = [each.name for each in message.streams]
        if len(names) > SHAPES_PER_COMMAND_MAX:
            self.refuse(message, sender, f"more than {SHAPES_PER_COMMAND_MAX} shapes")
        else:
            command = ChangeShapes(message.streams)
            self._change(command, message, sender, lambda: self._shapes(message, names), now)

    def _on_remove_streams(
        self, message: RemoveStreams | EnableRemoval, sender: Address, now: float
    ) -> None:
        streams = message.streams if isinstance(message, RemoveStreams) else ()

        def done(outcome: ApplyResult | None) -> None:
            self._changing.discard(message.request)
            names = (each.name for each in streams)
            self._send_streams(message, sender, names, is_newest=outcome is not None)

        if not self.admits(message, sender):
            return
        if len(streams) > NAMES_PER_MESSAGE_MAX:
            self.refuse(message, sender, f"more than {NAMES_PER_MESSAGE_MAX} names")
        elif problem := next(filter(None, (name_problem(e.name) for e in streams)), None):
            self.refuse(message, sender, problem)
        elif not self._core.directory.has_gateways:
            self.refuse(message, sender, "no gateway has run in this cluster")
        elif not self.features.require(ClusterFeature.REMOVAL, message, sender, now):
            return
        elif message.request not in self._changing:
            self._changing.add(message.request)
            is_removing = self._core.directory.is_removing
            command = DeleteStreams(streams) if is_removing else StartRemoval()
            self.propose(command, done, now)

    def _on_get_shapes(self, message: GetShapes, sender: Address, _now: float) -> None:
        # Rule `used-streams-stay`: this sender would append with an id that it has only read.
        self.refuse(message, sender, "this client is too old for the cluster: upgrade corfu-log")

    def _on_look_up_shapes(self, message: LookUpShapes, sender: Address, now: float) -> None:
        def proceed(leads: bool) -> None:
            if leads:
                self.send(sender, self._shapes(message, message.names))
            else:
                self.ask_to_retry(message, sender)

        if len(message.names) > NAMES_PER_MESSAGE_MAX:
            self.refuse(message, sender, f"more than {NAMES_PER_MESSAGE_MAX} names")
        else:
            self.confirm(proceed, now)

    def _shapes(self, message: Message, names: Sequence[str]) -> ShapesAre:
        directory = self._core.directory
        shapes = tuple(ShapedStream(n, shape) for n in names if (shape := shape_of(directory, n)))
        streams = self._named((*names, COMMANDS_STREAM))
        return ShapesAre(message.request, streams, shapes, reshaped(directory))

    def _on_raise_cell(self, message: RaiseCell, sender: Address, now: float) -> None:
        if is_old_first_pointer(self._core.directory, message.cell):
            self.refuse(message, sender, OLD_FIRST_GATEWAY)
            return
        command = ChangeCell(message.cell)
        names = [command.stored_name(self._core.directory)]
        self._change(command, message, sender, lambda: self._cells(message, names), now)

    def _on_get_cells(self, message: GetCells, sender: Address, now: float) -> None:
        def proceed(leads: bool) -> None:
            if leads:
                names = map(bytes.decode, self._core.directory.entries(Kind.CELL))
                self.send(sender, self._cells(message, names))
            else:
                self.ask_to_retry(message, sender)

        self.confirm(proceed, now)

    def _cells(self, message: Message, names: Iterable[str]) -> CellsAre:
        cells = (cell_of(self._core.directory, name) for name in names)
        return CellsAre(message.request, tuple(filter(None, cells)))

    def _change(
        self,
        command: ChangeShapes | ChangeCell,
        message: Message,
        sender: Address,
        answer: Callable[[], Message],
        now: float,
    ) -> None:
        def done(outcome: ApplyResult | None) -> None:
            self._changing.discard(message.request)
            if outcome is None:
                self.ask_to_retry(message, sender)
            elif outcome.accepted:
                self.send(sender, answer())
            else:
                self.refuse(message, sender, outcome.reason)

        if not self.admits(message, sender):
            return
        if problem := command.problem():
            self.refuse(message, sender, problem)
        elif isinstance(message, RaiseArchiveCell) and not self._core.directory.has_archive:
            self.refuse(message, sender, ARCHIVE_IS_OFF)
        elif not (
            isinstance(message, RaiseArchiveCell)
            or self.features.require(ClusterFeature.GATEWAYS, message, sender, now)
        ):
            return
        elif message.request not in self._changing:
            self._changing.add(message.request)
            self.propose(command, done, now)
