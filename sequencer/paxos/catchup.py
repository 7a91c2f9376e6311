"""Learning chosen values: from the leader's heartbeats, or by catching up from a replica.

No I/O. A replica that lags too far receives a snapshot instead. Once the directory is open, that
snapshot is an *image* of state and directory, which is downloaded in parts.
"""

from __future__ import annotations

from msgspec import Struct

from corfu.config import PART_BYTES_MAX
from corfu.errors import WireError
from corfu.formats import schema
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

_NEVER = -1e9

IMAGE_S = 2.0
"""An image transfer expires, at both ends, this long after its last part."""


class _OfferedImage(Struct):
    """An immutable image that other replicas download while the directory keeps changing."""

    slot: Slot
    data: bytes
    used_at: float


class _ImageDownload(Struct):
    """An image that this replica is downloading, part by part."""

    source: Address
    offer: Chosen
    request: RequestId
    data: bytearray
    heard_at: float
    asked_at: float


class CatchupHandler:
    """Passes chosen values to the learner, and sends and serves catch-up requests."""

    def __init__(self, context: PaxosContext, node: NodeEvents) -> None:
        self._context = context
        self._node = node
        self._asked_at = _NEVER
        self._asked: RequestId | None = None
        self._offered: _OfferedImage | None = None
        self._download: _ImageDownload | None = None
        self.chosen_until = Slot(0)
        """The highest slot up to which a leader has reported all values as chosen."""

    def learn(self, slot: Slot, value: bytes, now: float) -> None:
        """Record that a value is chosen, and apply all slots that are now ready."""
        context = self._context
        vote = context.acceptor.accepted.get(slot)
        if slot > context.applied and (vote is None or vote[1] != value):
            # After a restart the journal must yield the chosen value, not a vote that lost.
            if not context.has_room(len(value)):
                return
            context.votes.append_chosen(slot, value)
            context.persisted()
        applied = context.learner.learn(slot, value)
        if applied:
            self._node.on_slots_applied(applied, now)

    def learn_from_heartbeat(self, message: Heartbeat, now: float) -> None:
        """Apply the slots that the leader's heartbeat reports as chosen."""
        context = self._context
        self.chosen_until = max(self.chosen_until, message.chosen_until)
        while context.applied < message.chosen_until:
            vote = context.acceptor.accepted.get(Slot(context.applied + 1))
            # Only a value accepted at the heartbeat's own ballot is the one that the leader chose.
            # A value from an older ballot may belong to a leader that lost.
            if vote is None or vote[0] != message.ballot:
                self.catch_up(message.replica, now)
                return
            self.learn(Slot(context.applied + 1), vote[1], now)

    def catch_up(self, source: ReplicaId, now: float) -> None:
        """Request the missing values from a replica, at most once per heartbeat interval."""
        for known in self._context.state.replicas:
            if known.id == source:
                self.catch_up_from(self._context.address_of(known), now)

    def catch_up_from(self, source: Address, now: float) -> None:
        """Request the missing values from an address, which may be an unlisted replica's."""
        context = self._context
        download = self._active_download(now)
        if download is not None:
            if now - download.asked_at >= context.settings.election_s_min:
                self._ask_for_part(download, now)
            return
        if now - self._asked_at < context.settings.heartbeat_s:
            return
        self._asked_at = now
        self._asked = context.request()
        ask = Catchup(self._asked, context.id, context.incarnation, Slot(context.applied + 1))
        context.send_to(source, context.with_hash(ask))

    def was_asked_for(self, message: Chosen) -> bool:
        """Return True if the message replies to the latest catch-up request."""
        return message.request == self._asked

    def on_catchup(self, message: Catchup, now: float) -> None:
        """Reply to a catch-up request with the first missing values, or with a snapshot."""
        context = self._context
        values = context.learner.missed(message.from_slot, context.settings.catchup_bytes_max)
        slot, state = self.offer(message.from_slot, now) if values is None else (Slot(0), b"")
        reply = Chosen(
            message.request,
            context.id,
            context.incarnation,
            slot,
            state,
            values or (),
            context.applied,
        )
        # Chosen values never change, so the reply need not wait for this replica's disk.
        context.send(message.replica, reply, ordered=False)

    def send_progress(self, to: ReplicaId, request: RequestId) -> None:
        """Send this replica's applied slot to another, so that it catches up if it lags."""
        context = self._context
        reply = Chosen(request, context.id, context.incarnation, Slot(0), b"", (), context.applied)
        context.send(to, reply, ordered=False)

    def on_chosen(self, message: Chosen, sender: Address, now: float) -> None:
        """Handle a catch-up reply."""
        context = self._context
        before = context.applied
        if message.snapshot_slot > context.applied:
            if not message.snapshot:
                self._start_download(message, sender, now)
                return
            try:
                state = schema.unpack(ReplicaState, message.snapshot)
            except WireError as error:
                context.alarm(f"replica {message.replica} sent no state: {error}")
                return
            self._install(message.snapshot_slot, state, Directory(), now)
        for chosen in message.values:
            if chosen.slot > context.applied:
                self.learn(chosen.slot, chosen.value, now)
        progress_only = not message.values and not message.snapshot_slot
        if context.applied < message.chosen_until and (progress_only or before < context.applied):
            self._asked_at = _NEVER
            self.catch_up(message.replica, now)
        self._node.on_catchup_reply(message.replica, message.chosen_until, now)

    def _install(self, slot: Slot, state: ReplicaState, directory: Directory, now: float) -> None:
        self._context.learner.install(slot, state, directory)
        self._context.installed = slot
        self._node.on_slots_applied([], now)

    def offer(self, at_least: Slot, now: float) -> tuple[Slot, bytes]:
        """Return a slot and the packed state as of it; b"" means: download the image instead."""
        learner, offered = self._context.learner, self._offered
        if not learner.directory.is_open:
            return learner.applied, schema.pack(learner.state)
        # Concurrent downloads share one image; otherwise each would invalidate the other's.
        if offered is None or offered.slot < at_least or now - offered.used_at > IMAGE_S:
            data = encode_image(learner.applied, learner.state, learner.directory)
            offered = self._offered = _OfferedImage(learner.applied, data, now)
        return offered.slot, b""

    def on_get_image(self, message: GetImage, sender: Address, now: float) -> None:
        """Send one part of the offered image."""
        context, offered, at = self._context, self._offered, message.at
        if offered is not None and offered.slot == message.slot:
            offered.used_at = now
            data = offered.data[at : at + min(context.settings.catchup_bytes_max, PART_BYTES_MAX)]
            context.send_to(sender, ImagePart(message.request, at, len(offered.data), data))

    def _active_download(self, now: float) -> _ImageDownload | None:
        """Return the download in progress, dropping it if it has timed out or is obsolete."""
        download = self._download
        if download is not None and (
            now - download.heard_at > IMAGE_S
            or download.offer.snapshot_slot <= self._context.applied
            # A diverged replica keeps the rejected hash, which it reports to the others.
            or self._context.diverged_at is not None
        ):
            self._download = None
        return self._download

    def _start_download(self, offer: Chosen, source: Address, now: float) -> None:
        if self._active_download(now) is None:
            self._download = _ImageDownload(
                source, offer, self._context.request(), bytearray(), now, now
            )
            self._ask_for_part(self._download, now)

    def _ask_for_part(self, download: _ImageDownload, now: float) -> None:
        download.asked_at = now
        ask = GetImage(download.request, download.offer.snapshot_slot, len(download.data))
        self._context.send_to(download.source, ask)

    def on_image_part(self, message: ImagePart, now: float) -> None:
        """Handle the next part of an image, and install the image once it is complete."""
        context, download = self._context, self._active_download(now)
        if download is None or (message.request, message.at) != (
            download.request,
            len(download.data),
        ):
            return
        download.data += message.data
        download.heard_at = now
        if message.data and len(download.data) < message.total:
            # The link distinguishes fragmented messages by their request ids.
            download.request = context.request()
            self._ask_for_part(download, now)
            return
        self._download, offer = None, download.offer
        try:
            slot, state, directory = decode_image(bytes(download.data))
        except WireError as error:
            context.alarm(f"replica {offer.replica} sent no directory: {error}")
            return
        if slot > context.applied:
            self._install(slot, state, directory, now)
        # Fetch the values that were chosen during the download.
        self._asked_at = _NEVER
        self.catch_up_from(download.source, now)
