"""Model clients that append, fill and read. The search decides when each wait ends."""

from __future__ import annotations

from collections.abc import Hashable

from tests.exhaustive.machine import Envelope, Event, InternalAction, Outcome

from .messages import (
    AlreadyWritten,
    AppendFailed,
    Entries,
    Fill,
    Filled,
    GetToken,
    Grant,
    Layout,
    NotWritten,
    Offer,
    Read,
    ReadFoundNothing,
    ReadStarted,
    Stored,
    ValueReported,
    Write,
    Written,
)

BEGIN = "begins"
AGAIN = "sends again"
SETTLE = "settles the offset"
ASK_AGAIN = "asks again for its token"

FAN_OUT, CHAIN, DIES = "fan-out", "chain", "dies"
"""Ways to send an entry. With `DIES`, the client sends the offers and dies before the Write."""


class Client:
    """Base class of the clients: tracks the layout, sends requests and terminates."""

    def __init__(self, name: str, chain: tuple[str, ...]) -> None:
        self.name = name
        self.layout = Layout(1, chain)
        self.begun = False
        self.ended = False
        self._sends: list[Envelope] = []
        self._told: list[Hashable] = []

    def begin(self) -> None:
        """Send the first message."""
        raise NotImplementedError

    def hear(self, source: str, message: Hashable) -> None:
        """Handle a reply."""
        raise NotImplementedError

    def renew(self) -> None:
        """Send the request again after a layout change."""
        raise NotImplementedError

    def state(self) -> Hashable:
        """Return the fields that distinguish this client's states."""
        return None

    def ask(self, to: str, message: Hashable) -> None:
        """Send a message."""
        self._sends.append(Envelope(self.name, to, message))

    def fill(self, offset: int, *, only_if_written: bool = False) -> None:
        """Ask the head to settle an offset."""
        epoch = self.layout.epoch
        self.ask(self.layout.chain[0], Fill(epoch, offset, only_if_written))

    def tell(self, *told: Hashable) -> None:
        """Report observations, and terminate."""
        self._told += told
        self.ended = True

    # The `Node` interface.

    def apply(self, event: Event) -> Outcome:
        if isinstance(event, InternalAction):
            self.perform(event.name)
        elif isinstance(event.message, Layout):
            if event.message.epoch > self.layout.epoch:
                self.layout = event.message
                if self.begun and not self.ended:
                    self.renew()
        elif not self.ended:
            self.hear(event.source, event.message)
        sends, self._sends = tuple(self._sends), []
        told, self._told = tuple(self._told), []
        return Outcome(sends, told)

    def perform(self, what: str) -> None:
        """Perform one of the internal actions that `own` returns."""
        assert what == BEGIN
        self.begun = True
        self.begin()

    def canonical(self) -> str:
        if self.ended:
            return "ended"
        return repr((self.layout.epoch, self.begun, self.state()))

    def own(self) -> tuple[InternalAction, ...]:
        return () if self.begun or self.ended else (InternalAction(BEGIN),)

    def facts(self) -> bool:
        return self.ended

    def is_idle(self) -> bool:
        """Return True if the client has no internal action left, and only awaits replies."""
        return not self.own()


class Writer(Client):
    """Appends one entry with the token (epoch 1, offset 0)."""

    def __init__(self, name: str, chain: tuple[str, ...], ways: tuple[str, ...]) -> None:
        """Create a writer that uses the next of `ways` for each transmission."""
        super().__init__(name, chain)
        self.chain = chain
        self.ways = ways
        self.offsets: tuple[int, ...] = (0,)
        """Offsets at which the entry may be written; only one once the token is known."""
        self.granted = True
        self.offered = False
        self.settling = False
        self._stored: frozenset[tuple[int, str]] = frozenset()
        self._others: frozenset[int] = frozenset()

    def begin(self) -> None:
        if self.layout.epoch > 1:
            # A token is used in its own epoch only.
            self.ended = True
        else:
            self.send_entry()

    def send_entry(self) -> None:
        """Send the entry in the next way."""
        way, self.ways = self.ways[0], self.ways[1:]
        (offset,) = self.offsets
        if way != DIES:
            self.ask(self.chain[0], Write(1, offset, self.name, fan_out=way == FAN_OUT))
        if way != CHAIN:
            self.offered = True
            for unit in self.chain[1:]:
                self.ask(unit, Offer(1, offset, self.name))
        self.ended = way == DIES

    def perform(self, what: str) -> None:
        if what == SETTLE:
            self.settle()
        elif what == AGAIN:
            self.send_entry()
        else:
            super().perform(what)

    def settle(self) -> None:
        """Stop sending Writes, and learn the offset's value by filling it."""
        self.settling = True
        for offset in self.offsets:
            self.fill(offset)

    renew = settle

    def hear(self, source: str, message: Hashable) -> None:
        match message:
            case Stored(offset=offset):
                self.learn(offset)
                self.add(source, offset)
            case AlreadyWritten(offset=offset):
                self.learn(offset)
                self.refused()
            case Written():
                self.ended = True
            case Filled(value=value) if value == self.name:
                self.ended = True
            case Filled(offset=offset):
                self._others |= {offset}
            case _:
                pass
        if self._others >= set(self.offsets) and not self.ended:
            self.failed()

    def learn(self, offset: int) -> None:
        """Record the token's offset."""
        self.offsets, self.granted = (offset,), True

    def add(self, unit: str, offset: int) -> None:
        """Record a unit's Stored. The append is complete once all units of its epoch replied."""
        self._stored |= {(offset, unit)}
        if all((offset, each) in self._stored for each in self.chain):
            self.tell(ValueReported(offset, self.name))

    def refused(self) -> None:
        """Handle the head's refusal. An offered entry may still win at a unit that becomes head."""
        if self.settling:
            return
        if self.offered:
            self.settle()
        else:
            self.failed()

    def failed(self) -> None:
        """Conclude that the entry was not written, and never will be."""
        self.tell(*(AppendFailed(offset, self.name) for offset in self.offsets))

    def state(self) -> Hashable:
        known = (self.offsets, sorted(self._stored), sorted(self._others))
        return (*known, self.granted, self.ways, self.offered, self.settling)

    def own(self) -> tuple[InternalAction, ...]:
        if not self.begun or self.ended:
            return super().own()
        if self.settling or not self.granted:
            return ()
        return (
            (InternalAction(AGAIN), InternalAction(SETTLE))
            if self.ways
            else (InternalAction(SETTLE),)
        )


class RelayedWriter(Writer):
    """A writer that sends its entry with the token request, for the leader to relay."""

    def __init__(
        self, name: str, chain: tuple[str, ...], ways: tuple[str, ...], offsets: int
    ) -> None:
        super().__init__(name, chain, ways)
        self.offsets = tuple(range(offsets))
        self._asked_again = False

    def begin(self) -> None:
        if self.layout.epoch > 1:
            self.ended = True
        else:
            # Until a Grant says otherwise the leader may have offered it.
            self.granted, self.offered = False, True
            self.ask("granter", GetToken(1))

    def perform(self, what: str) -> None:
        if what == ASK_AGAIN:
            self._asked_again = True
            self.ask("granter", GetToken(1))
        else:
            super().perform(what)

    def hear(self, source: str, message: Hashable) -> None:
        if isinstance(message, Grant) and not self.granted:
            self.learn(message.offset)
            self.offered = message.relayed
            if not (message.relayed or self.settling) and self.ways:
                self.send_entry()
        super().hear(source, message)

    def state(self) -> Hashable:
        return (super().state(), self._asked_again)

    def own(self) -> tuple[InternalAction, ...]:
        asks = self.begun and not (self.ended or self.settling or self._asked_again)
        return (*super().own(), InternalAction(ASK_AGAIN)) if asks else super().own()


class Filler(Client):
    """Settles the offset, whoever holds its token."""

    def begin(self) -> None:
        self.fill(0)

    renew = begin

    def hear(self, source: str, message: Hashable) -> None:
        self.ended = isinstance(message, Filled)


class Reader(Client):
    """Reads the offset from the tail unit, and from the head if the tail unit reports EMPTY."""

    def begin(self) -> None:
        self._told.append(ReadStarted(0))
        self.renew()

    def renew(self) -> None:
        self.ask(self.layout.chain[-1], Read(self.layout.epoch, 0))

    def hear(self, source: str, message: Hashable) -> None:
        match message:
            case Entries(epoch=epoch) | NotWritten(epoch=epoch) if epoch != self.layout.epoch:
                pass
            case Entries(value=""):
                self.fill(0, only_if_written=True)
            case NotWritten():
                self.tell(ReadFoundNothing(0))
            case _:
                self.ended = True
