"""The link core: what a driver hands datagrams, messages and the time to.

Two promises. A request that is asked is repeated until it is answered, cancelled or expired. A
message that is sent leaves once; only if its body is larger than one burst it is moved fragment by
fragment, resending what is missing, for a bounded time. Everything may arrive twice, late or out
of order; what arrives was checked by digest.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Iterable
from typing import NamedTuple

from corfu import codec
from corfu.codec import HEADER_BYTES, NO_CLUSTER, Encoded, Frame
from corfu.config import LinkSettings
from corfu.errors import WireError
from corfu.keys import KeyName
from corfu.link.access import Denial, DenialReason, denial
from corfu.link.address_validation import UNVALIDATED_BYTES_MAX, AddressValidator
from corfu.link.control import (
    ACK_BYTES_MIN,
    FRAGMENT_ACK,
    FRAGMENT_PROBE,
    KEEPALIVE_PROBE,
    LINK_KINDS_MIN,
    REFUSAL,
    VALIDATION_PROBE,
    FragmentProbe,
    decode_ack,
    decode_probe,
    encode_ack,
    is_transfer,
)
from corfu.link.counters import LinkCounters
from corfu.link.foreign_clusters import ForeignPeers
from corfu.link.keepalive import Keepalives
from corfu.link.outbox import FrameOutbox
from corfu.link.reassembly import Reassembly, ReassemblyKey
from corfu.link.sender import Sender
from corfu.messages import KINDS, REPLIES, Message, ReadDelayed
from corfu.types import Address, ClusterId, Incarnation, RequestId

_DISCOVERY_KINDS = codec.OPEN_KINDS | {FRAGMENT_ACK, FRAGMENT_PROBE, REFUSAL}


def _is_discovery(frame: Frame) -> bool:
    """Tell whether this may be asked by who does not know the cluster yet."""
    return frame.cluster == NO_CLUSTER and frame.kind in _DISCOVERY_KINDS


class Delivery(NamedTuple):
    """A received message and where it came from."""

    message: Message
    sender: Address


class Link:
    """Requests and messages to any number of peers.

    After any call, `outgoing()` has what is to leave, and `deadline` says when to call `tick`.

    Attributes:
        counters: Totals.
        foreign_peers: Who of another cluster spoke to this process.
        denials: Servers that have refused this process, until `take_denials`.
    """

    def __init__(
        self,
        *,
        cluster: ClusterId | None,
        session: Incarnation,
        settings: LinkSettings,
        rng: random.Random,
    ) -> None:
        """Make a link.

        Args:
            cluster: The cluster id. None: to be learned; until `cluster` is set, frames of any
                cluster are taken, and servers answer only what `codec.OPEN_KINDS` lists.
            session: A fresh incarnation: all request ids of this link start with it.
            settings: Sizes, windows and times.
            rng: For jitter, and for what proves that a peer hears us: in a server nobody may be
                able to guess it.
        """
        self.counters = LinkCounters()
        self.foreign_peers = ForeignPeers()
        self.denials: list[Denial] = []
        self._cluster = cluster
        self._session = session
        self._sequence = 0
        self._outbox = FrameOutbox(cluster, settings.datagram_bytes_max, self.counters)
        self.outgoing: Callable[[], list[tuple[bytes, Address]]] = self._outbox.take
        """Returns and forgets the datagrams to send."""
        self._sender = Sender(settings, rng, self._outbox, self.counters)
        self._keepalives = Keepalives()
        self._validator = AddressValidator(rng, self._outbox)
        self._reassembly = Reassembly(
            bytes_max=settings.reassembly_bytes_max,
            s_max=settings.reassembly_s_max,
            ack_room=min(settings.datagram_bytes_max, UNVALIDATED_BYTES_MAX)
            - HEADER_BYTES
            - ACK_BYTES_MIN,
            counters=self.counters,
        )

    @property
    def cluster(self) -> ClusterId | None:
        """The cluster this link belongs to; None: not known yet."""
        return self._cluster

    @cluster.setter
    def cluster(self, cluster: ClusterId) -> None:
        self._cluster = cluster
        self._outbox.cluster = cluster

    @property
    def pending_count(self) -> int:
        """How many requests wait for their answer."""
        return self._sender.pending_count

    @property
    def reassembly_bytes(self) -> int:
        """Bytes held for bodies that are not complete."""
        return self._reassembly.bytes_held

    @property
    def transfer_bytes(self) -> int:
        """Bytes held of large messages that were sent, until they have arrived."""
        return self._sender.quota.bytes_used

    @property
    def deferred_bytes(self) -> int:
        """Bytes of answers that wait until their receivers have shown that they hear us."""
        return self._validator.deferred_bytes

    def window_usage(self, to: Address, now: float) -> tuple[int, int]:
        """Return (bytes in flight, window in bytes) towards a peer."""
        peer = self._sender.peer(to, now)
        return peer.in_flight, peer.window

    def round_trip(self, to: Address, now: float) -> float | None:
        """Return the smoothed round trip to a peer in seconds; None if none was measured."""
        return self._sender.peer(to, now).mean

    def large_reply_at(self, sender: Address, now: float) -> float:
        """Return when a part of a long answer came from a peer last; -inf: never."""
        return self._sender.peer(sender, now).large_reply_at

    def new_request(self, count: int = 1) -> RequestId:
        """Return a request id never used before, or the first of so many in a row."""
        first = self._sequence + 1
        self._sequence += count
        return RequestId(self._session, first)

    def send(self, to: Address, message: Message, now: float) -> None:
        """Send once. A body above `BURST_BYTES_MAX` becomes a transfer, given up after a time.

        While the same message (peer, kind, request id, epoch and offset) is being transferred,
        sending it again does nothing. A long answer waits until its receiver has shown that it
        hears us; see `corfu.link.peers`.

        Raises:
            ValueError: The message is larger than any may be.
        """
        wire = codec.encode(message)
        if type(message) not in REPLIES or self._validator.admit(to, wire, now):
            self._sender.send(to, wire, now)

    def send_reply(self, to: Address, wire: Encoded, now: float) -> None:
        """Send a reply that is already encoded; see `send`."""
        if self._validator.admit(to, wire, now):
            self._sender.send(to, wire, now)

    def on_read_delayed(self, notice: ReadDelayed, sender: Address, now: float) -> None:
        """Postpone the retransmission and the timeout of a Read that its unit has queued."""
        self._sender.on_read_delayed(notice, sender, now)

    def ask(self, to: Address, message: Message, now: float, budget_s: float) -> bool:
        """Send a request and repeat it until `complete` or `cancel`, or for `budget_s` seconds.

        It waits its turn if the peer's window is full. Its time runs from when it leaves; that of a
        large one begins again with all that arrives of it, and that of a read with all that comes
        of long answers from there. Before, it is given up if the peer answers nothing to anybody
        for so long. Returns False, and does nothing, if too many
        requests wait already.

        Raises:
            ValueError: The message is larger than any may be.
        """
        return self._sender.ask(to, message, now, budget_s)

    def complete(self, request: RequestId, now: float) -> bool:
        """Note that a request was answered; False if it is not waiting (any more)."""
        return self._sender.complete(request, now)

    def cancel(self, request: RequestId, now: float) -> None:
        """Stop repeating a request; nothing happens if it is not waiting."""
        self._sender.cancel(request, now)

    def keep_alive(self, addresses: Iterable[Address], now: float) -> None:
        """Send a small datagram to each of these now, and again before firewalls forget it.

        So from now on, and to no others than these. What they answer without being asked, as a
        chain's tail unit does, then comes through.
        """
        self._keepalives.set_targets(addresses, now)
        self._send_keepalives(now)

    def key_of_request(self, request: RequestId) -> KeyName | None:
        """Return under which key a program's request came; None: plainly, or from a server."""
        return self._outbox.key_of_request(request)

    def set_key_lookup(self, lookup: Callable[[RequestId], KeyName | None]) -> None:
        """Have `key_of_request` answered by who checks the keys."""
        self._outbox.key_of_request = lookup

    def take_denials(self) -> list[tuple[Denial, list[RequestId]]]:
        """Return and forget the denials, each with the waiting requests that it is about."""
        denials, self.denials = self.denials, []
        pending_to = self._sender.pending_to
        return [
            (
                each,
                [request for request in pending_to(each.server) if each.request in (None, request)],
            )
            for each in denials
        ]

    def watch_validations(self, callback: Callable[[Address, float, float], None]) -> None:
        """Have `callback` called with who hears us, until when that is certain, and the time."""
        self._validator.on_validated = callback

    @property
    def has_outgoing(self) -> bool:
        """Something is to leave."""
        return not self._outbox.is_empty

    @property
    def deadline(self) -> float | None:
        """When `tick` has something to do; None: never."""
        deadline = self._keepalives.deadline
        sender_deadline = self._sender.timers.deadline
        if sender_deadline is not None and sender_deadline < deadline:
            deadline = sender_deadline
        if self._reassembly.bytes_held:
            deadline = min(deadline, self._reassembly.deadline)
        return None if deadline == math.inf else deadline

    def tick(self, now: float) -> list[RequestId]:
        """Do what is due; returns the requests whose time is over. They are forgotten."""
        self._reassembly.expire(now)
        self._send_keepalives(now)
        return self._sender.tick(now)

    def receive(self, datagram: bytes, sender: Address, now: float) -> list[Delivery]:
        """Take a datagram; returns the messages that are whole now. Never raises for its bytes."""
        counters = self.counters
        counters.datagrams_in += 1
        counters.bytes_in += len(datagram)
        deliveries: list[Delivery] = []
        frames, fault = codec.decode_untrusted(datagram)
        for frame in frames:
            counters.frames_in += 1
            if (
                self._cluster is not None
                and frame.cluster != self._cluster
                and not _is_discovery(frame)
            ):
                # The rest came in the same datagram, so from the same stranger.
                counters.drops["cluster"] += 1
                rejection = self.foreign_peers.on_frame(frame, sender, now)
                if rejection is not None:
                    self.send(sender, rejection, now)
                return deliveries
            message = self._handle_frame(frame, sender, now)
            if message is not None:
                counters.messages_in += 1
                deliveries.append(Delivery(message, sender))
        if fault:
            counters.drops[fault] += 1
        return deliveries

    def _handle_frame(self, frame: Frame, sender: Address, now: float) -> Message | None:
        """Return the message that a frame completes, if it does."""
        gap_report = self._reassembly.report_gaps(frame, sender)
        if gap_report is not None:
            key, gaps = gap_report
            header = frame._replace(
                flags=0, request=key.request, epoch=key.epoch, offset=key.offset
            )
            self._outbox.put_control(sender, FRAGMENT_ACK, header, encode_ack(gaps))
        if frame.kind >= LINK_KINDS_MIN:
            self._handle_control(frame, sender, now)
            return None
        if frame.kind not in KINDS or (frame.flags and not is_transfer(frame.flags)):
            self.counters.drops["kind"] += 1
            return None
        body: memoryview | bytes | None = frame.payload
        if frame.fragments > 1:
            if is_transfer(frame.flags) and KINDS[frame.kind] in REPLIES:
                self._sender.on_reply_fragment(frame.request, sender, now)
            assembled, ack = self._reassembly.add(frame, sender, now)
            body = None if assembled is None else memoryview(assembled)
            if ack is not None:
                self._outbox.put_control(sender, FRAGMENT_ACK, frame, encode_ack(ack))
        if body is None:
            return None
        try:
            return codec.decode_body(frame.kind, frame.request, frame.epoch, frame.offset, body)
        except WireError:
            self.counters.drops["body"] += 1
            return None

    def _send_keepalives(self, now: float) -> None:
        for to in self._keepalives.take_due(now):
            self._outbox.put_probe(
                to, FragmentProbe(KEEPALIVE_PROBE, 1), RequestId(self._session, 0)
            )

    def _handle_control(self, frame: Frame, sender: Address, now: float) -> None:
        try:
            if frame.kind == REFUSAL and frame.request.client == self._session:
                self.denials.append(denial(sender, DenialReason.NO_KEY))
            elif frame.fragments > 1 or frame.kind not in (FRAGMENT_ACK, FRAGMENT_PROBE):
                self.counters.drops["kind"] += 1
            elif frame.kind == FRAGMENT_ACK:
                ack = decode_ack(frame.payload)
                if ack.kind == KEEPALIVE_PROBE:
                    self._keepalives.on_ack(sender)
                elif ack.kind == VALIDATION_PROBE:
                    for reply in self._validator.on_response(sender, ack.serial, now):
                        self._sender.send(sender, reply, now)
                else:
                    self._sender.on_ack(ack, frame, sender, now)
            else:
                kind, serial = decode_probe(frame.payload)
                key = ReassemblyKey(
                    sender, kind, frame.flags, frame.request, frame.epoch, frame.offset
                )
                payload = encode_ack(self._reassembly.ack_probe(key, kind, serial))
                self._outbox.put_control(sender, FRAGMENT_ACK, frame, payload)
                if kind == KEEPALIVE_PROBE:
                    self._validator.challenge(sender, frame.request, now)
        except WireError:
            self.counters.drops["body"] += 1
