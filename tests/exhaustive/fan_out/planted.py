"""Planted bugs in fan-out writes and relayed appends. Each docstring describes its bug."""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from tests.exhaustive.planting import Patch

from . import leader as leader_module
from .clients import RelayedWriter, Writer
from .leader import TokenGranter
from .messages import (
    NOTHING,
    Durable,
    Entries,
    Message,
    Offer,
    Place,
    Read,
    Rebuild,
    State,
    Stored,
    ValueReported,
)
from .unit import Unit

Patches = tuple[Patch, ...]


# Plausible alternative rules that are incorrect.


def _refusal_settles() -> Patches:
    """A writer that has sent offers treats the head's refusal as proof of failure."""

    def refused(self: Writer) -> None:
        if not self.settling:
            self.failed()

    return (Patch(Writer, "refused", refused),)


def _read_waits() -> Patches:
    """A Read of an offered entry waits for the notice from upstream."""
    read = Unit.read

    def patient(self: Unit, message: Read, source: str) -> None:
        if self.places[message.offset].state is not State.OFFERED:
            read(self, message, source)

    return (Patch(Unit, "read", patient),)


def _sent_and_forgotten() -> Patches:
    """A leader forgets a client whose entry it has sent to the units."""

    def may_forget(self: TokenGranter) -> bool:
        return self.answer is not None

    return (Patch(TokenGranter, "may_forget", may_forget),)


def _forgotten_and_sent() -> Patches:
    """A leader relays the entry of a client whose earlier grant it has forgotten."""

    def may_relay(self: TokenGranter) -> bool:
        return True

    return (Patch(TokenGranter, "may_relay", may_relay),)


def _sent_when_asked_again() -> Patches:
    """A leader that was too busy to relay an entry relays it on a retransmission."""
    sends_entry = TokenGranter.sends_entry

    def late(self: TokenGranter, *, is_first: bool) -> bool:
        return not is_first or sends_entry(self, is_first=is_first)

    return (Patch(TokenGranter, "sends_entry", late),)


def _silence_is_no_grant() -> Patches:
    """A client without a Grant treats a new epoch as proof that it was granted nothing."""

    def hasty(self: Writer) -> None:
        if not self.granted:
            self.failed()
        else:
            self.settle()

    return (Patch(Writer, "renew", hasty),)


def _relayed_is_not_offered() -> Patches:
    """A client considers only its own offers, not those that the leader may have sent."""
    begin = RelayedWriter.begin

    def forgetful(self: RelayedWriter) -> None:
        begin(self)
        self.offered = False

    return (Patch(RelayedWriter, "begin", forgetful),)


# Violations of the protocol's other rules.


def _offer_read() -> Patches:
    """A Read returns an offered entry."""

    def careless(self: Unit, message: Read, source: str) -> None:
        value = self.places[message.offset].value
        self.send(source, Entries(message.epoch, message.offset, value))

    return (Patch(Unit, "read", careless),)


def _stored_before_sync() -> Patches:
    """Stored is sent before the entry is durable."""

    def hasty(self: Unit, epoch: int, offset: int, entry: str) -> None:
        self.send(entry, Stored(epoch, offset), late=False)

    return (Patch(Unit, "stored", hasty),)


def _stored_other_entry() -> Patches:
    """A unit answers Stored to an offer where it has another entry."""
    offer = Unit.offer

    def careless(self: Unit, message: Offer) -> None:
        if self.places[message.offset].value in (NOTHING, message.entry):
            offer(self, message)
        else:
            self.stored(message.epoch, message.offset, message.entry)

    return (Patch(Unit, "offer", careless),)


def _epochs_added_up() -> Patches:
    """A writer counts Stored replies from one epoch against the layout of another."""

    def careless(self: Writer, unit: str, offset: int) -> None:
        self._stored |= {(offset, unit)}
        if all((offset, each) in self._stored for each in self.layout.chain):
            self.tell(ValueReported(offset, self.name))

    return (Patch(Writer, "add", careless),)


def _offer_survives() -> Patches:
    """An offered entry stays where the head has decided for something else."""
    follow = Unit.follow

    def stubborn(self: Unit, offset: int, value: str, epoch: int) -> None:
        if self.places[offset].state is not State.OFFERED:
            follow(self, offset, value, epoch)

    return (Patch(Unit, "follow", stubborn),)


def _offer_is_tentative() -> Patches:
    """A unit treats an offered entry as the head's decision, and reports a Conflict."""
    put = Unit.put

    def mistaken(self: Unit, offset: int, place: Place) -> None:
        if place.state is State.OFFERED:
            place = place._replace(state=State.TENTATIVE)
        put(self, offset, place)

    return (Patch(Unit, "put", mistaken),)


def _notice_of_other_entry() -> Patches:
    """A notice makes a unit hold whatever it was offered, not the entry that it names."""
    notice = Unit.notice

    def careless(self: Unit, message: Durable) -> None:
        place = self.places[message.offset]
        notice(self, replace(message, entry=place.value) if place.unsettled else message)

    return (Patch(Unit, "notice", careless),)


def _new_head_drops_offer() -> Patches:
    """A unit that becomes head forgets what it was offered."""
    become_head = Unit.become_head

    def forgetful(self: Unit, offset: int, resolution: str) -> None:
        if self.places[offset].state is State.OFFERED:
            self.put(offset, Place())
        become_head(self, offset, resolution)

    return (Patch(Unit, "become_head", forgetful),)


def _doubt_takes_offer() -> Patches:
    """A head in doubt takes an offered entry where another unit holds junk."""
    resolution = leader_module.resolution

    def careless(places: tuple[Place, ...]) -> str:
        return next((place.value for place in places if place.unsettled), resolution(places))

    return (Patch(leader_module, "resolution", careless),)


def _doubt_drops_offer() -> Patches:
    """A head in doubt takes no offered entry: its damaged record counts as never acknowledged."""
    resolution = leader_module.resolution

    def careless(places: tuple[Place, ...]) -> str:
        return resolution(tuple(place for place in places if not place.unsettled))

    return (Patch(leader_module, "resolution", careless),)


def _offer_repairs() -> Patches:
    """An offer replaces a damaged record."""
    offer = Unit.offer

    def eager(self: Unit, message: Offer) -> None:
        if self.places[message.offset].state is State.DAMAGED:
            self.put(message.offset, Place())
        offer(self, message)

    return (Patch(Unit, "offer", eager),)


def _offer_replaces() -> Patches:
    """An offer replaces an earlier offer."""
    offer = Unit.offer

    def eager(self: Unit, message: Offer) -> None:
        if self.places[message.offset].state is State.OFFERED:
            self.put(message.offset, Place())
        offer(self, message)

    return (Patch(Unit, "offer", eager),)


def _offer_comes_back() -> Patches:
    """A unit that leaves and rejoins keeps its earlier offers."""
    rebuild = Unit.rebuild

    def stubborn(self: Unit, message: Rebuild) -> None:
        if self.places[message.offset].state is not State.OFFERED:
            rebuild(self, message)

    return (Patch(Unit, "rebuild", stubborn),)


def _notice_without_entry() -> Patches:
    """A unit passes a notice on before it has the entry."""
    notice = Unit.notice

    def hasty(self: Unit, message: Durable) -> None:
        if self.places[message.offset].state is State.EMPTY:
            self.pass_notice(message.epoch, message.offset, message.entry, answered=False)
        notice(self, message)

    return (Patch(Unit, "notice", hasty),)


def _notice_before_sync() -> Patches:
    """A unit passes a notice on before its own sync."""

    def hasty(self: Unit, epoch: int, offset: int, entry: str, *, answered: bool) -> None:
        if self.below is not None:
            self.send(self.below, Durable(epoch, offset, entry), late=False)

    return (Patch(Unit, "pass_notice", hasty),)


def _offer_after_seal() -> Patches:
    """A sealed unit accepts an offer of the previous epoch."""
    take = Unit.take

    def careless(self: Unit, source: str, message: Message) -> None:
        if isinstance(message, Offer) and message.epoch < self.sealed and self.chain:
            self.offer(message)
        else:
            take(self, source, message)

    return (Patch(Unit, "take", careless),)


Bugs = dict[str, tuple[str, Callable[[], Patches]]]

FAN_OUT_BUGS: Bugs = {
    "fan-out-refusal-settles": ("fan-out-dropped", _refusal_settles),
    "fan-out-read-waits": ("fan-out-dies", _read_waits),
    "relay-sent-and-forgotten": ("relay-forgotten", _sent_and_forgotten),
    "relay-forgotten-and-sent": ("relay-forgotten", _forgotten_and_sent),
    "relay-silence-settles": ("relay-dropped", _silence_is_no_grant),
    "relay-sent-when-asked-again": ("relay-filled", _sent_when_asked_again),
    "relay-is-not-offered": ("relay-filled", _relayed_is_not_offered),
    "fan-out-offer-read": ("fan-out-clients", _offer_read),
    "fan-out-stored-before-sync": ("fan-out-crash", _stored_before_sync),
    "fan-out-stored-other-entry": ("fan-out-rival", _stored_other_entry),
    "fan-out-notice-of-other-entry": ("fan-out-rival", _notice_of_other_entry),
    "fan-out-epochs-added-up": ("fan-out-dropped", _epochs_added_up),
    "fan-out-offer-survives": ("fan-out-clients", _offer_survives),
    "fan-out-offer-is-tentative": ("fan-out-clients", _offer_is_tentative),
    "fan-out-new-head-drops-offer": ("fan-out-dropped", _new_head_drops_offer),
    "fan-out-doubt-takes-offer": ("fan-out-three-damage", _doubt_takes_offer),
    "fan-out-doubt-drops-offer": ("fan-out-damage", _doubt_drops_offer),
    "fan-out-offer-repairs": ("fan-out-damage", _offer_repairs),
    "fan-out-offer-replaces": ("fan-out-rival", _offer_replaces),
    "fan-out-offer-comes-back": ("fan-out-back", _offer_comes_back),
    "fan-out-notice-without-entry": ("fan-out-clients", _notice_without_entry),
    "fan-out-notice-before-sync": ("fan-out-crash", _notice_before_sync),
    "fan-out-offer-after-seal": ("fan-out-damage", _offer_after_seal),
}
