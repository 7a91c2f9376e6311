"""How chosen values reach this replica: by the leader's notice, or fetched from who has them.

Pure. Applied results are handed on in slot order.
"""

from __future__ import annotations

from msgspec import Struct

from corfu import schema
from corfu.config import PART_BYTES_MAX
from corfu.errors import WireError
from corfu.messages import (
    Catchup,
    Chosen,
    GetImage,
    Heartbeat,
    ImagePart,
)
from corfu.sequencer.state.directory import Directory
from corfu.sequencer.state.model import ReplicaState, decode_image, encode_image
from corfu.types import Address, ReplicaId, RequestId, Slot

from .context import NodeEvents, PaxosContext

_LONG_AGO = -1e9

IMAGE_S = 2.0
"""An image counts as under way for so long after its last part, at both ends."""


class _OfferedImage(Struct):
    """An image that others fetch. The directory goes on changing meanwhile; this does not."""

    slot: Slot
    data: bytes
    used_at: float


class _ImageDownload(Struct):
    """An image that this replica fetches, one part after the other."""

    source: Address
    offer: Chosen
    request: RequestId
    data: bytearray
    heard_at: float
    asked_at: float


class CatchupHandler:
    """Feeds the learner."""

    def __init__(self, member: PaxosContext, group: NodeEvents) -> None:
        self._member = member
        self._group = group
        self._asked_at = _LONG_AGO
        self._asked: RequestId | None = None
        self._offered: _OfferedImage | None = None
        self._fetched: _ImageDownload | None = None
        self.chosen_until = Slot(0)
        """Highest slot up to which a leader said that all is chosen."""

    def learn(self, slot: Slot, value: bytes, now: float) -> None:
        """Note that a value is chosen; apply what can be applied."""
        member = self._member
        vote = member.acceptor.accepted.get(slot)
        if slot > member.applied and (vote is None or vote[1] != value):
            # After a restart the journal must tell the chosen value, not the vote that lost.
            if not member.has_room(len(value)):
                return
            member.votes.append_chosen(slot, value)
            member.persisted()
        applied = member.learner.learn(slot, value)
        if applied:
            self._group.applied_slots(applied, now)

    def take_notice(self, message: Heartbeat, now: float) -> None:
        """Apply what the leader says is chosen."""
        member = self._member
        self.chosen_until = max(self.chosen_until, message.chosen_until)
        while member.applied < message.chosen_until:
            vote = member.acceptor.accepted.get(Slot(member.applied + 1))
            # Only a value accepted at the notice's own ballot is the one that the leader chose;
            # one from an older ballot may be of a leader that lost.
            if vote is None or vote[0] != message.ballot:
                self.catch_up(message.replica, now)
                return
            self.learn(Slot(member.applied + 1), vote[1], now)

    def catch_up(self, source: ReplicaId, now: float) -> None:
        """Ask a member for what is missing; one question at a time."""
        for known in self._member.state.replicas:
            if known.id == source:
                self.catch_up_from(self._member.place_of(known), now)

    def catch_up_from(self, source: Address, now: float) -> None:
        """Ask the replica at an address, which need not be a member as far as is known here."""
        member = self._member
        fetched = self._fetching(now)
        if fetched is not None:
            if now - fetched.asked_at >= member.settings.election_s_min:
                self._ask_for_part(fetched, now)
            return
        if now - self._asked_at < member.settings.heartbeat_s:
            return
        self._asked_at = now
        self._asked = member.request()
        ask = Catchup(self._asked, member.id, member.incarnation, Slot(member.applied + 1))
        member.send_to(source, ask)

    def was_asked_for(self, message: Chosen) -> bool:
        """Tell if this is the answer to the last question."""
        return message.request == self._asked

    def on_catchup(self, message: Catchup, now: float) -> None:
        """Send a member what it lacks, or a first part of it."""
        member = self._member
        values = member.learner.missed(message.from_slot, member.settings.catchup_bytes_max)
        slot, state = self.offer(message.from_slot, now) if values is None else (Slot(0), b"")
        reply = Chosen(
            message.request,
            member.id,
            member.incarnation,
            slot,
            state,
            values or (),
            member.applied,
        )
        # What is chosen stays chosen: it need not wait for this replica's disk.
        member.send(message.replica, reply, ordered=False)

    def tell_applied(self, to: ReplicaId, request: RequestId) -> None:
        """Tell a member how far the log is known here, so that it fetches what it lacks."""
        member = self._member
        told = Chosen(request, member.id, member.incarnation, Slot(0), b"", (), member.applied)
        member.send(to, told, ordered=False)

    def on_chosen(self, message: Chosen, sender: Address, now: float) -> None:
        """Take in what another member sent."""
        member = self._member
        before = member.applied
        if message.snapshot_slot > member.applied:
            if not message.snapshot:
                self._fetch(message, sender, now)
                return
            try:
                state = schema.unpack(ReplicaState, message.snapshot)
            except WireError as error:
                member.alarm(f"replica {message.replica} sent no state: {error}")
                return
            self._install(message.snapshot_slot, state, Directory(), now)
        for chosen in message.values:
            if chosen.slot > member.applied:
                self.learn(chosen.slot, chosen.value, now)
        told_only = not message.values and not message.snapshot_slot
        if member.applied < message.chosen_until and (told_only or before < member.applied):
            self._asked_at = _LONG_AGO
            self.catch_up(message.replica, now)
        self._group.caught_up(message.replica, message.chosen_until, now)

    def _install(self, slot: Slot, state: ReplicaState, directory: Directory, now: float) -> None:
        self._member.learner.install(slot, state, directory)
        self._member.installed = slot
        self._group.applied_slots([], now)

    def offer(self, at_least: Slot, now: float) -> tuple[Slot, bytes]:
        """Return a slot and the packed state as of it; b"" if an image is to be fetched instead."""
        learner, offered = self._member.learner, self._offered
        if not learner.directory.is_open:
            return learner.applied, schema.pack(learner.state)
        # Who comes while another one fetches gets the same: else each would undo the other's work.
        if offered is None or offered.slot < at_least or now - offered.used_at > IMAGE_S:
            data = encode_image(learner.applied, learner.state, learner.directory)
            offered = self._offered = _OfferedImage(learner.applied, data, now)
        return offered.slot, b""

    def on_get_image(self, message: GetImage, sender: Address, now: float) -> None:
        """Send a part of the image that was offered."""
        member, offered, at = self._member, self._offered, message.at
        if offered is not None and offered.slot == message.slot:
            offered.used_at = now
            data = offered.data[at : at + min(member.settings.catchup_bytes_max, PART_BYTES_MAX)]
            member.send_to(sender, ImagePart(message.request, at, len(offered.data), data))

    def _fetching(self, now: float) -> _ImageDownload | None:
        """Return the image that is under way, unless its source is silent or it is of no use."""
        fetched = self._fetched
        if fetched is not None and (
            now - fetched.heard_at > IMAGE_S or fetched.offer.snapshot_slot <= self._member.applied
        ):
            self._fetched = None
        return self._fetched

    def _fetch(self, offer: Chosen, source: Address, now: float) -> None:
        if self._fetching(now) is None:
            self._fetched = _ImageDownload(
                source, offer, self._member.request(), bytearray(), now, now
            )
            self._ask_for_part(self._fetched, now)

    def _ask_for_part(self, fetched: _ImageDownload, now: float) -> None:
        fetched.asked_at = now
        ask = GetImage(fetched.request, fetched.offer.snapshot_slot, len(fetched.data))
        self._member.send_to(fetched.source, ask)

    def on_image_part(self, message: ImagePart, now: float) -> None:
        """Take the next part of an image; install it once it is whole."""
        member, fetched = self._member, self._fetching(now)
        if fetched is None or (message.request, message.at) != (fetched.request, len(fetched.data)):
            return
        fetched.data += message.data
        fetched.heard_at = now
        if message.data and len(fetched.data) < message.total:
            # The link tells messages in fragments apart by their request ids.
            fetched.request = member.request()
            self._ask_for_part(fetched, now)
            return
        self._fetched, offer = None, fetched.offer
        try:
            slot, state, directory = decode_image(bytes(fetched.data))
        except WireError as error:
            member.alarm(f"replica {offer.replica} sent no directory: {error}")
            return
        if slot > member.applied:
            self._install(slot, state, directory, now)
        # For what was chosen meanwhile.
        self._asked_at = _LONG_AGO
        self.catch_up_from(fetched.source, now)
