"""Nodes of the chain models: a writer, a filler, a reader, and the leader of the second epoch.

The production code is `Writer.append` with its settling, `ask_fill` and `ChainReader.read`. These
coroutines are stepped manually, so the search decides how each wait ends: with a reply, a timeout
or a newer layout. Only concurrent requests to several units are reimplemented, because the
production code uses tasks for them.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator, Hashable, Mapping
from types import SimpleNamespace
from typing import Any, cast

from corfu.client.appends.packing import Call, GrantedToken, OutgoingEntry, encode_calls
from corfu.client.appends.write import Inconclusive, WriteOutcome, Writer, ask_fill
from corfu.client.cluster import Cluster
from corfu.client.reads.chain_reader import ChainReader, Retry
from corfu.client.settings import ClientSettings
from corfu.cluster.chain_span import spans_of
from corfu.cluster.layout import Layout, Unit
from corfu.errors import AppendError
from corfu.formats.compression import Compression, EntryCodec
from corfu.messages import FanOutWrite, Message, NotWritten, Offer, Sealed, Stored
from corfu.ports import UnansweredError
from corfu.types import (
    Address,
    EntryId,
    Incarnation,
    Offset,
    RequestId,
    State,
    Token,
)
from tests.unit.storage_units.unit_bench import WINDOW_END

from .canonical import Canonical
from .chain_observations import (
    NAMES,
    AppendFailed,
    AppendSucceeded,
    EpochActivated,
    ReadFoundNothing,
    ReadStarted,
    Value,
    ValueReported,
)
from .chain_unit import install_message, seal_message
from .machine import Envelope, Event, InternalAction, Outcome

CODEC = EntryCodec(Compression())
SETTINGS = ClientSettings(write_look_s=0.25, write_budget_s=0.5)
"""A Write is sent twice, then its offset is settled."""

ENTRY = EntryId(b"A".ljust(16, b"\0"))
OTHER_ENTRY = EntryId(b"B".ljust(16, b"\0"))

BEGIN = "begins"
GIVE_UP = "waits no longer"
SEAL = "begins the second epoch"

_LONG = 1e9


class _Suspended:
    """An awaitable that the search resumes."""

    def __await__(self) -> Generator[_Suspended, Message | None, Message | None]:
        return (yield self)


class World:
    """Fake endpoint and cluster for a client procedure, in one object."""

    def __init__(self, name: str, layout: Layout) -> None:
        self.layout = layout
        self.settings = SETTINGS
        self.codec = CODEC
        self.trim_mark = self.archived_until = Offset(0)
        self.has_seen_loss = False
        self.endpoint = self
        self.sends: list[Envelope] = []
        self.told: list[Hashable] = []
        self.asked: frozenset[RequestId] = frozenset()
        """Requests that await a reply."""
        self.sleeping = False
        self._name = name
        self._looked_at = layout.epoch
        self._now = 0.0
        self._sequence = 0

    # Endpoint.

    def now(self) -> float:
        return self._now

    def new_request(self) -> RequestId:
        self._sequence += 1
        return RequestId(Incarnation(self._name.encode().ljust(16, b"-")), self._sequence)

    async def ask(self, to: Address, message: Message, budget_s: float) -> Message:
        (reply,) = await self.ask_all({to: message}, budget_s)
        return reply

    async def ask_all(self, messages: Mapping[Address, Message], budget_s: float) -> list[Message]:
        """Send the requests concurrently, and return the replies in order of arrival."""
        self.sends += [Envelope(self._name, NAMES[to], each) for to, each in messages.items()]
        self.asked = frozenset(message.request for message in messages.values())
        replies: list[Message] = []
        while self.asked:
            reply = await _Suspended()
            if reply is None:
                self.asked = frozenset()
                self._now += budget_s
                raise UnansweredError
            self.asked -= {reply.request}
            replies.append(reply)
        return replies

    async def sleep(self, seconds: float) -> None:
        self.sleeping = True
        await _Suspended()
        self.sleeping = False

    # Cluster.

    async def refresh(self) -> bool:
        """Return True if a newer layout has arrived since the last call."""
        before, self._looked_at = self._looked_at, self.layout.epoch
        return self.layout.epoch > before

    async def wait_for_epoch(self, epoch) -> None:
        """Do nothing: the search also delivers the layout before the reply that starts a wait."""

    def path_hint(self) -> str:
        return ""

    def saw(self, offset: Offset) -> None:
        """Do nothing: all offsets in the model are known to be granted."""

    def retried(self) -> None:
        """Do nothing: the model keeps no statistics."""

    def backoff(self) -> SimpleNamespace:
        return _BACKOFF

    def tell(self, what: Hashable) -> None:
        self.told.append(what)


_BACKOFF = SimpleNamespace(next_s=lambda: 0.0)

Procedure = Callable[[World], Coroutine[Any, Any, None]]


class ClientNode:
    """Runs one client procedure, which starts when the search chooses."""

    def __init__(self, name: str, layout: Layout, procedure: Procedure) -> None:
        self._world = World(name, layout)
        self._work: Coroutine[Any, Any, None] | None = procedure(self._world)
        self._begun = False

    def __del__(self) -> None:
        if self._work is not None:
            self._work.close()

    def apply(self, event: Event) -> Outcome:
        world = self._world
        if isinstance(event, InternalAction):
            self._begun = True
            self._resume(None)
        elif isinstance(event.message, Layout):
            if event.message.epoch > world.layout.epoch:
                world.layout = event.message
                if world.sleeping:
                    self._resume(None)
        else:
            assert isinstance(event.message, Message)
            # A late reply to an abandoned request is dropped.
            if event.message.request in world.asked:
                self._resume(event.message)
        sends, world.sends = tuple(world.sends), []
        told, world.told = tuple(world.told), []
        return Outcome(sends, told)

    def _resume(self, reply: Message | None) -> None:
        assert self._work is not None
        try:
            self._work.send(reply)
        except StopIteration:
            self._work = None

    def canonical(self) -> str:
        return _CANONICAL.text((self._begun, self._work, self._world))

    def own(self) -> tuple[InternalAction, ...]:
        if self._work is None:
            return ()
        if not self._begun:
            return (InternalAction(BEGIN),)
        return (InternalAction(GIVE_UP, "patience"),)

    def facts(self) -> bool:
        """Return True if the procedure has ended."""
        return self._work is None

    def is_idle(self) -> bool:
        return self._begun


class _Tokens:
    """Grants a fixed list of offsets, and then ends the procedure."""

    def __init__(self, world: World, offsets: tuple[Offset, ...]) -> None:
        self._world = world
        self._offsets = list(offsets)
        self._layout = world.layout
        self.statistics = SimpleNamespace(add=_no_statistics, usual_s=0.0)

    async def take(self, entry: OutgoingEntry) -> GrantedToken:
        if not self._offsets:
            raise _NoMoreTokens
        # The token has the epoch of its request, which may be stale when it is used.
        token = Token(self._layout.epoch, self._offsets.pop(0))
        return GrantedToken(token, self._layout, WINDOW_END)

    def give_back(self, granted: GrantedToken) -> None:
        pass


def _no_statistics(seconds: float, *, junked: bool) -> None:
    pass


class _NoMoreTokens(Exception):  # noqa: N818 - it ends the procedure
    pass


def _encode(calls, id_, now_us):
    return encode_calls(EntryCodec(Compression()), {}, calls, id_, now_us)


class _Waiting:
    """The future of a call that is never cancelled."""

    def done(self) -> bool:
        return False


def writer(
    offsets: tuple[Offset, ...], id_: EntryId = ENTRY, *, fan_out_first: bool = False
) -> Procedure:
    """Return a procedure that appends one entry, trying at most the given offsets.

    With `fan_out_first`, it tries a fan-out write before an ordinary Write.
    """

    async def write(world: World) -> None:
        call = Call((b"record",), _LONG, cast("Any", _Waiting()), 0.0)
        entry = OutgoingEntry([call], id_, 0, ordered=False, encode=_encode)
        tokens = _Tokens(world, offsets)
        entry.alone = fan_out_first
        own = Value(State.DATA, entry.id)

        class Watched(Writer):
            async def _attempt(
                self, entry: OutgoingEntry, granted: GrantedToken
            ) -> WriteOutcome | None:
                outcome = await super()._attempt(entry, granted)
                if outcome is WriteOutcome.OTHER:
                    world.tell(AppendFailed(granted.token.offset, own))
                return outcome

            async def _unless_epoch_changes(self, work, epoch, wait_s):  # type: ignore[no-untyped-def]
                # Run sequentially, because there is no event loop.
                found = await work
                if found is None:
                    await self._cluster.refresh()
                return found

            async def _fan_out(
                self, entry: OutgoingEntry, granted: GrantedToken, chain: tuple[Unit, ...]
            ) -> bool:
                if world.layout.epoch != granted.token.epoch:
                    return False
                offset = entry.unsettled = granted.token.offset
                fields = (granted.token.epoch, offset, entry.id, WINDOW_END, entry.body)
                kinds = (FanOutWrite, *[Offer] * (len(chain) - 1))
                messages: dict[Address, Message] = {
                    unit.address: kind(world.new_request(), *fields)
                    for unit, kind in zip(chain, kinds, strict=True)
                }
                try:
                    replies = await world.ask_all(messages, SETTINGS.write_look_s)
                except UnansweredError:
                    return False
                if all(isinstance(reply, Stored) for reply in replies):
                    # A unit's reply confirms only its own copy.
                    world.tell(ValueReported("writer", offset, own))
                    return True
                return False

        ways = SimpleNamespace(has_distant_unit=True, should_fan_out=lambda *_: True)
        try:
            writer = Watched(_cluster(world), cast("Any", tokens), _make_no_room, cast("Any", ways))
            offset = await writer.append(entry)
        except (_NoMoreTokens, AppendError):
            return
        world.tell(AppendSucceeded(offset, own))

    return write


def _make_no_room(_entry: OutgoingEntry) -> None:
    """Do nothing: no other entry waits for this one to finish."""


def filler(offset: Offset) -> Procedure:
    """Return a procedure that fills an offset, until it is settled."""

    async def fill(world: World) -> None:
        while isinstance(
            await ask_fill(_cluster(world), offset, SETTINGS.unit_budget_s), Inconclusive
        ):
            await _again(world)

    return fill


def reader(offset: Offset) -> Procedure:
    """Return a procedure that reads an offset, and finds a value or an empty head."""

    async def read(world: World) -> None:
        world.tell(ReadStarted(offset))
        while True:
            try:
                # Retry immediately: the head's partial write has been completed meanwhile.
                if await _read_once(world, offset) or await _read_once(world, offset):
                    return
            except Retry:
                pass
            await _again(world)

    return read


async def _read_once(world: World, offset: Offset) -> bool:
    cluster = _cluster(world)
    chains = ChainReader(cluster, cast("Any", None))
    span = spans_of(world.layout, world.layout.segment_of(offset))[0]
    found, _ = await chains.read(span, offset, Offset(offset + 1), bytes_max=1 << 15)
    if offset in found.values:
        return True
    budget = SETTINGS.unit_budget_s
    answer = await ask_fill(cluster, offset, budget, only_if_written=True)
    if isinstance(answer, NotWritten):
        world.tell(ReadFoundNothing(offset))
        return True
    if isinstance(answer, Inconclusive):
        raise Retry(answer.text)
    return False


async def _again(world: World) -> None:
    if not await world.refresh():
        await world.sleep(0.0)


def _cluster(world: World) -> Cluster:
    return cast("Cluster", world)


class LeaderNode:
    """Creates the second epoch in protocol order: seal, activate, install."""

    def __init__(self, new: Layout, units: tuple[int, ...], clients: tuple[str, ...]) -> None:
        self._new = new
        self._clients = clients
        self._units = units
        self._begun = False
        self._sealed: set[str] = set()

    def apply(self, event: Event) -> Outcome:
        if isinstance(event, InternalAction):
            self._begun = True
            return Outcome(
                tuple(Envelope("leader", f"u{n}", seal_message(n, self._new)) for n in self._units)
            )
        if not isinstance(event.message, Sealed) or len(self._sealed) == len(self._units):
            return Outcome()
        self._sealed.add(event.source)
        if len(self._sealed) < len(self._units):
            return Outcome()
        installs = [Envelope("leader", f"u{n}", install_message(n, self._new)) for n in self._units]
        news = [Envelope("leader", client, self._new) for client in self._clients]
        return Outcome((*installs, *news), (EpochActivated(self._new.epoch),))

    def canonical(self) -> str:
        return repr((self._begun, sorted(self._sealed)))

    def own(self) -> tuple[InternalAction, ...]:
        return () if self._begun else (InternalAction(SEAL, "epoch"),)

    def facts(self) -> None:
        return None

    def is_idle(self) -> bool:
        return True


_CANONICAL = Canonical(
    handlers={
        ClientSettings: lambda settings: None,
        EntryCodec: lambda codec: None,
        Layout: lambda layout: (layout.epoch, layout.digest()),
        SimpleNamespace: lambda namespace: None,
        type: lambda kind: kind.__qualname__,
    },
    left_out={},
)
