"""Model of a storage unit that accepts offers, at any position in its chain."""

from __future__ import annotations

from collections.abc import Hashable
from typing import NamedTuple

from tests.exhaustive.machine import Envelope, Event, InternalAction, Outcome
from tests.exhaustive.model import DISK_DONE

from .messages import (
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
    ValueReported,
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
    """One unit. Its appends are durable before it sends any later message, except a Forward."""

    def __init__(
        self, name: str, chain: tuple[str, ...], holds: str, *, offsets: int, syncs: bool
    ) -> None:
        """Create a unit that serves epoch 1.

        Args:
            name: The unit's name.
            chain: The chain of epoch 1.
            holds: Its value at the first offset.
            offsets: Number of offsets.
            syncs: Model each sync as a separate step. Without restarts this would only delay
                messages, which the network does anyway.
        """
        self.name = name
        self._syncs = syncs
        self.sealed = 1
        self.chain = chain
        self.restarted_in = 0
        first = Place(State.HELD, holds, 1) if holds else Place()
        self.places = (first, *(Place(),) * (offsets - 1))
        self.announced: dict[int, str] = {}
        """Notices that arrived before their entries, by offset."""
        self._durable = (self.places, self.sealed, self.chain)
        self._held_back: tuple[Envelope, ...] = ()
        self._dirty = False
        self._sends: list[Envelope] = []
        self._wrong = ""

    # Checks that apply to every message.

    def serves(self, epoch: int) -> bool:
        """Return True if the epoch is installed, and began after the last restart."""
        return epoch == self.sealed > self.restarted_in and self.name in self.chain

    @property
    def above(self) -> str | None:
        """The upstream unit."""
        at = self.chain.index(self.name)
        return self.chain[at - 1] if at else None

    @property
    def below(self) -> str | None:
        """The downstream unit."""
        return next(iter(self.chain[self.chain.index(self.name) + 1 :]), None)

    def take(self, source: str, message: Message) -> None:
        """Handle a message about an offset. Refusals settle nothing, so the model omits them."""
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
        """Store the entry if the offset is empty."""
        epoch, offset, entry = message.epoch, message.offset, message.entry
        place = self.places[offset]
        if place.state is State.DAMAGED:
            return
        if place.state is State.EMPTY:
            self.put(offset, Place(State.HELD, entry, epoch))
            if not message.fan_out and self.below is not None:
                forward = Forward(epoch, offset, entry, durable_above=False)
                self.send(self.below, forward, late=False)
            self.pass_notice(epoch, offset, entry, answered=not message.fan_out)
        elif place.value != entry:
            self.send(entry, AlreadyWritten(epoch, offset))
            return
        elif message.fan_out:
            self.pass_notice(epoch, offset, entry, answered=False)
        else:
            self.pass_entry(epoch, offset, entry)
        if message.fan_out:
            self.stored(epoch, offset, entry)

    def fill(self, message: Fill, source: str) -> None:
        """Store junk if the offset is empty, and pass the value down the chain."""
        epoch, offset = message.epoch, message.offset
        if self.places[offset].state is State.EMPTY:
            if message.only_if_written:
                self.send(source, NotWritten(epoch, offset))
                return
            self.put(offset, Place(State.HELD, JUNK, epoch))
        if self.places[offset].held:
            self.pass_list(FillList(epoch, offset, self.places[offset].value, source))

    # Downstream units.

    def offer(self, message: Offer) -> None:
        """Store a client's entry if the offset is empty, and reply Stored if it is here."""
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
        """Store an entry from the upstream unit, replacing any offer."""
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
        """Hold the named entry, which is durable upstream."""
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
        """Hold the head's value, replacing an offer or a forwarded entry that it lost."""
        self.hold(offset, value, epoch)

    def read(self, message: Read, source: str) -> None:
        """Reply with the held value, or else with EMPTY, which is a hint."""
        value = self.places[message.offset].held
        self.send(source, Entries(message.epoch, message.offset, value))

    # Reconfiguration.

    def seal(self, message: Seal) -> None:
        """Refuse all older epochs, and report the contents once they are durable."""
        if message.epoch > self.sealed:
            self.sealed, self.chain, self.announced = message.epoch, (), {}
            self._dirty = True
        if message.epoch == self.sealed:
            self.send("leader", Sealed(self.sealed, _journalled(self.places)))

    def install(self, message: Install) -> None:
        """Install the layout of the sealed epoch."""
        if message.epoch != self.sealed or self.chain:
            return
        self.chain = message.chain
        self._dirty = True
        if self.serves(self.sealed) and self.above is None:
            for offset, resolution in enumerate(message.resolutions):
                self.become_head(offset, resolution)

    def become_head(self, offset: int, resolution: str) -> None:
        """Hold an offered or tentative entry, since no upstream unit can hold another value."""
        place = self.places[offset]
        if place.unsettled:
            self.hold(offset, place.value, self.sealed)
        elif place.state is State.DAMAGED:
            state = State.HELD if resolution else State.EMPTY
            self.put(offset, Place(state, resolution, self.sealed))

    def rebuild(self, message: Rebuild) -> None:
        """Store the chain's value, replacing any from the unit's earlier incarnation."""
        self.put(message.offset, Place(State.HELD, message.value, message.epoch))

    # Storing and sending.

    def put(self, offset: int, place: Place) -> None:
        """Append a record."""
        self._note(offset, place)
        self._dirty = True

    def hold(self, offset: int, value: str, epoch: int) -> None:
        """Hold a value. If it is already stored, the state change is journalled with the next."""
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
        """Notify the downstream unit that the entry is durable here and upstream."""
        if self.below is not None:
            self.send(self.below, Durable(epoch, offset, entry))
        elif answered:
            self.send(entry, Written(epoch, offset))

    def pass_entry(self, epoch: int, offset: int, entry: str) -> None:
        """Forward the entry, flagged as durable here and upstream."""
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
        """Send a message; with `late`, only after all earlier appends are durable."""
        envelope = Envelope(self.name, to, message)
        if late and self._dirty and self._syncs:
            self._held_back = (*self._held_back, envelope)
        else:
            self._sends.append(envelope)

    # The `Node` interface.

    def apply(self, event: Event) -> Outcome:
        if isinstance(event, InternalAction):
            self._perform(event.name)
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

    def _perform(self, what: str) -> None:
        if what == DAMAGE:
            self._note(0, Place(State.DAMAGED))
        elif what != DISK_DONE:
            self.places, self.sealed, self.chain = self._durable
            self.restarted_in = self.sealed
            self.announced, self._held_back = {}, ()
            # A torn record cannot be identified, so every empty offset is in doubt.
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

    def own(self) -> tuple[InternalAction, ...]:
        if self._dirty:
            return (
                InternalAction(RESTART, "crash"),
                InternalAction(TORN, "crash"),
                InternalAction(DISK_DONE),
            )
        damage = (InternalAction(DAMAGE, "damage"),) if self.places[0].value else ()
        return (InternalAction(RESTART, "crash"), *damage)

    def facts(self) -> Facts:
        return Facts(self.places, self._durable[0])

    def is_idle(self) -> bool:
        return not self._dirty


def _journalled(places: tuple[Place, ...]) -> tuple[Place, ...]:
    """Return the state as the journal and Sealed report it, with offered entries as tentative.

    The two differ only in the entry's own epoch, which is no longer served afterwards.
    """
    tentative = State.TENTATIVE
    return tuple(place._replace(state=tentative) if place.unsettled else place for place in places)


def _told(send: Envelope) -> list[Hashable]:
    match send.message:
        case Written(offset=offset):
            return [ValueReported(offset, send.to)]
        case Filled(offset=offset, value=value) | Entries(offset=offset, value=value) if value:
            return [ValueReported(offset, value)]
        case _:
            return []
