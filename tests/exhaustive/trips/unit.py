"""A storage unit that takes offers: head, middle or tail unit, as its layout says."""

from __future__ import annotations

from collections.abc import Hashable
from typing import NamedTuple

from tests.exhaustive.machine import Envelope, Event, Outcome, Own
from tests.exhaustive.model import DISK_DONE

from .words import (
    JUNK,
    NOTHING,
    AlreadyWritten,
    Durable,
    Entries,
    Fill,
    Filled,
    FillList,
    Forward,
    Install,
    Message,
    NotWritten,
    Offer,
    Place,
    Read,
    Rebuild,
    RebuildDone,
    Seal,
    Sealed,
    State,
    Stored,
    Told,
    Write,
    Written,
)

RESTART = "restarts, what it had not synced lost"
TORN = "restarts, what it had not synced torn"
DAMAGE = "finds its record damaged"


class Facts(NamedTuple):
    """What the invariants see of a unit."""

    memory: tuple[Place, ...]
    durable: tuple[Place, ...]


class Unit:
    """One unit. What it appends is durable before a later message leaves, but for a Forward."""

    def __init__(
        self, name: str, chain: tuple[str, ...], holds: str, *, offsets: int, syncs: bool
    ) -> None:
        """Make one that serves epoch 1.

        Args:
            name: Its name.
            chain: Of epoch 1.
            holds: What it holds at the first offset.
            offsets: How many there are.
            syncs: A sync takes a while. Without restarts only the messages are late then, and
                those are late anyway.
        """
        self.name = name
        self._syncs = syncs
        self.sealed = 1
        self.chain = chain
        self.restarted_in = 0
        first = Place(State.HELD, holds, 1) if holds else Place()
        self.places = (first, *(Place(),) * (offsets - 1))
        self.announced: dict[int, str] = {}
        """By offset the notices that came before their entries."""
        self._durable = (self.places, self.sealed, self.chain)
        self._held_back: tuple[Envelope, ...] = ()
        self._dirty = False
        self._sends: list[Envelope] = []
        self._wrong = ""

    # What every message has to pass.

    def serves(self, epoch: int) -> bool:
        """Tell if this epoch is served: installed, and not begun by the process before this one."""
        return epoch == self.sealed > self.restarted_in and self.name in self.chain

    @property
    def above(self) -> str | None:
        """The unit before this one."""
        at = self.chain.index(self.name)
        return self.chain[at - 1] if at else None

    @property
    def below(self) -> str | None:
        """The next unit."""
        return next(iter(self.chain[self.chain.index(self.name) + 1 :]), None)

    def take(self, source: str, message: Message) -> None:
        """Handle what is said of an offset. Refusals settle nothing: here they are silence."""
        if not self.serves(message.epoch):
            return
        match message:
            case Write() if self.above is None:
                self.write(message)
            case Offer() if self.above is not None:
                self.offer(message)
            case Forward() if self.above == source:
                self.forward(message)
            case Durable() if self.above == source:
                self.notice(message)
            case Fill() if self.above is None:
                self.fill(message, source)
            case FillList() if self.above == source:
                self.fill_list(message)
            case Read() if self.below is None:
                self.read(message, source)
            case _:
                pass

    # The head.

    def write(self, message: Write) -> None:
        """Decide for the entry if nothing is here."""
        epoch, offset, entry = message.epoch, message.offset, message.entry
        place = self.places[offset]
        if place.state is State.DAMAGED:
            return
        if place.state is State.EMPTY:
            self.put(offset, Place(State.HELD, entry, epoch))
            if not message.spread and self.below is not None:
                forward = Forward(epoch, offset, entry, durable_above=False)
                self.send(self.below, forward, late=False)
            self.pass_notice(epoch, offset, entry, answered=not message.spread)
        elif place.value != entry:
            self.send(entry, AlreadyWritten(epoch, offset))
            return
        elif message.spread:
            self.pass_notice(epoch, offset, entry, answered=False)
        else:
            self.pass_entry(epoch, offset, entry)
        if message.spread:
            self.stored(epoch, offset, entry)

    def fill(self, message: Fill, source: str) -> None:
        """Decide for junk if nothing is here, and have the chain follow."""
        epoch, offset = message.epoch, message.offset
        if self.places[offset].state is State.EMPTY:
            if message.only_if_written:
                self.send(source, NotWritten(epoch, offset))
                return
            self.put(offset, Place(State.HELD, JUNK, epoch))
        if self.places[offset].held:
            self.pass_list(FillList(epoch, offset, self.places[offset].value, source))

    # The units after it.

    def offer(self, message: Offer) -> None:
        """Take an entry from its client, where nothing is; say so if it is here."""
        epoch, offset, entry = message.epoch, message.offset, message.entry
        if self.places[offset].state is State.EMPTY:
            if self.announced.get(offset) == entry:
                self.put(offset, Place(State.HELD, entry, epoch))
                self.pass_notice(epoch, offset, entry, answered=False)
            else:
                self.put(offset, Place(State.OFFERED, entry, epoch))
        if self.places[offset].value == entry:
            self.stored(epoch, offset, entry)

    def forward(self, message: Forward) -> None:
        """Take an entry from the unit above, whatever was offered."""
        epoch, offset, entry = message.epoch, message.offset, message.entry
        place = self.places[offset]
        if place.state is State.TENTATIVE and place.value != entry and place.epoch == epoch:
            self._wrong = f"{self.name} was forwarded two entries in one epoch"
        elif message.durable_above or self.announced.get(offset) == entry or place.held == entry:
            if place.held not in (NOTHING, entry):
                self._wrong = f"{self.name} holds {place.value}, forwarded was {entry}"
                return
            self.hold(offset, entry, epoch)
            self.pass_entry(epoch, offset, entry)
        elif place.unsettled or place.state is State.EMPTY:
            if place != (State.TENTATIVE, entry, epoch):
                self.put(offset, Place(State.TENTATIVE, entry, epoch))
            if self.below is not None:
                forward = Forward(epoch, offset, entry, durable_above=False)
                self.send(self.below, forward, late=False)

    def notice(self, message: Durable) -> None:
        """Hold the entry that is named: it is durable above."""
        epoch, offset, entry = message.epoch, message.offset, message.entry
        place = self.places[offset]
        if place.unsettled and place.value == entry:
            self.hold(offset, entry, epoch)
            self.pass_notice(epoch, offset, entry, answered=place.state is State.TENTATIVE)
        elif place.state is State.EMPTY:
            self.announced[offset] = entry

    def fill_list(self, message: FillList) -> None:
        """Apply what the head has decided."""
        epoch, offset, value = message.epoch, message.offset, message.value
        place = self.places[offset]
        if place.held not in (NOTHING, value):
            self._wrong = f"{self.name} holds {place.value}, the head {value}"
        elif place.state is State.TENTATIVE and place.value != value and place.epoch == epoch:
            self._wrong = f"{self.name} was forwarded in this epoch what is now {value}"
        else:
            self.follow(offset, value, epoch)
            if place.state is State.TENTATIVE and place.value == value:
                self.pass_notice(epoch, offset, value, answered=True)
            self.pass_list(message)

    def follow(self, offset: int, value: str, epoch: int) -> None:
        """Hold what the head does: what was offered gives way, and what it forwarded and lost."""
        self.hold(offset, value, epoch)

    def read(self, message: Read, source: str) -> None:
        """Show what is held; all else is EMPTY, which is a hint."""
        value = self.places[message.offset].held
        self.send(source, Entries(message.epoch, message.offset, value))

    # From epoch to epoch.

    def seal(self, message: Seal) -> None:
        """Refuse every older epoch; say what is here, once it is durable."""
        if message.epoch > self.sealed:
            self.sealed, self.chain, self.announced = message.epoch, (), {}
            self._dirty = True
        if message.epoch == self.sealed:
            self.send("leader", Sealed(self.sealed, _journalled(self.places)))

    def install(self, message: Install) -> None:
        """Take the layout of the sealed epoch."""
        if message.epoch != self.sealed or self.chain:
            return
        self.chain = message.chain
        self._dirty = True
        if self.serves(self.sealed) and self.above is None:
            for offset, verdict in enumerate(message.verdicts):
                self.become_head(offset, verdict)

    def become_head(self, offset: int, verdict: str) -> None:
        """Hold what was offered or tentative: nobody is above who could hold something else."""
        place = self.places[offset]
        if place.unsettled:
            self.hold(offset, place.value, self.sealed)
        elif place.state is State.DAMAGED:
            state = State.HELD if verdict else State.EMPTY
            self.put(offset, Place(state, verdict, self.sealed))

    def rebuild(self, message: Rebuild) -> None:
        """Have what the chain has: what was here before, in the earlier life, counts no more."""
        self.put(message.offset, Place(State.HELD, message.value, message.epoch))

    # What is stored, and what leaves.

    def put(self, offset: int, place: Place) -> None:
        """Append a record."""
        self._note(offset, place)
        self._dirty = True

    def hold(self, offset: int, value: str, epoch: int) -> None:
        """Hold a value. That one is held that was here goes into the journal with the next."""
        held = Place(State.HELD, value, epoch)
        if self.places[offset].value != value:
            self.put(offset, held)
        elif self.places[offset].state is not State.HELD:
            self._note(offset, held)

    def _note(self, offset: int, place: Place) -> None:
        self.places = (*self.places[:offset], place, *self.places[offset + 1 :])

    def stored(self, epoch: int, offset: int, entry: str) -> None:
        """Tell the client that its entry is durable here."""
        self.send(entry, Stored(epoch, offset))

    def pass_notice(self, epoch: int, offset: int, entry: str, *, answered: bool) -> None:
        """Say further down that the entry is durable here and above."""
        if self.below is not None:
            self.send(self.below, Durable(epoch, offset, entry))
        elif answered:
            self.send(entry, Written(epoch, offset))

    def pass_entry(self, epoch: int, offset: int, entry: str) -> None:
        """Say the same with the entry."""
        if self.below is not None:
            self.send(self.below, Forward(epoch, offset, entry, durable_above=True))
        else:
            self.send(entry, Written(epoch, offset))

    def pass_list(self, message: FillList) -> None:
        """Pass the head's decision on."""
        if self.below is not None:
            self.send(self.below, message)
        else:
            self.send(message.client, Filled(message.epoch, message.offset, message.value))

    def send(self, to: str, message: Hashable, *, late: bool = True) -> None:
        """Send a message; `late`: once all that was appended is durable."""
        envelope = Envelope(self.name, to, message)
        if late and self._dirty and self._syncs:
            self._held_back = (*self._held_back, envelope)
        else:
            self._sends.append(envelope)

    # Node.

    def apply(self, event: Event) -> Outcome:
        if isinstance(event, Own):
            self._by_itself(event.name)
        else:
            match event.message:
                case Rebuild() as message:
                    self.rebuild(message)
                    self.send("leader", RebuildDone(message.epoch, message.offset))
                case Message() as message:
                    self.take(event.source, message)
                case Seal() as message:
                    self.seal(message)
                case Install() as message:
                    self.install(message)
        if not self._syncs:
            self._sync()
        sends, self._sends = tuple(self._sends), []
        told = tuple(each for send in sends for each in _told(send))
        return Outcome(sends, told, self._wrong)

    def _by_itself(self, what: str) -> None:
        if what == DAMAGE:
            self._note(0, Place(State.DAMAGED))
        elif what != DISK_DONE:
            self.places, self.sealed, self.chain = self._durable
            self.restarted_in = self.sealed
            self.announced, self._held_back = {}, ()
            # It cannot tell what a torn record was: all that it would call EMPTY is in doubt.
            for offset, place in enumerate(self.places):
                if what == TORN and not place.value:
                    self._note(offset, Place(State.DAMAGED))
        self._sync()

    def _sync(self) -> None:
        self._durable = (_journalled(self.places), self.sealed, self.chain)
        self._dirty = False
        self._sends += self._held_back
        self._held_back = ()

    def canonical(self) -> str:
        unit_state = (self.sealed, self.chain, self.restarted_in, self.announced)
        disk = (self._durable, self._dirty, self._held_back) if self._syncs else ()
        return repr((self.places, unit_state, disk))

    def own(self) -> tuple[Own, ...]:
        if self._dirty:
            return (Own(RESTART, "crash"), Own(TORN, "crash"), Own(DISK_DONE))
        damage = (Own(DAMAGE, "damage"),) if self.places[0].value else ()
        return (Own(RESTART, "crash"), *damage)

    def facts(self) -> Facts:
        return Facts(self.places, self._durable[0])

    def calm(self) -> bool:
        return not self._dirty


def _journalled(places: tuple[Place, ...]) -> tuple[Place, ...]:
    """Return what the journal, and a Sealed, says: no difference between offered and tentative.

    Only in its own epoch does a tentative entry not give way, and in that nothing more is served.
    """
    tentative = State.TENTATIVE
    return tuple(place._replace(state=tentative) if place.unsettled else place for place in places)


def _told(send: Envelope) -> list[Hashable]:
    match send.message:
        case Written(offset=offset):
            return [Told(offset, send.to)]
        case Filled(offset=offset, value=value) | Entries(offset=offset, value=value) if value:
            return [Told(offset, value)]
        case _:
            return []
