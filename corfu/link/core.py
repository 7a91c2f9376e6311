"""`Link`: the interface through which a driver sends and receives messages.

A request sent with `ask` is retransmitted until it is answered, is cancelled or expires. A message
sent with `send` is transmitted once. If its body is larger than one burst, it becomes a transfer,
whose missing fragments are retransmitted for a bounded time. Any message may arrive twice, late or
out of order. Every delivered message has passed its digest check.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, NamedTuple

from corfu import codec
from corfu.codec import HEADER_BYTES, NO_CLUSTER, Encoded, Frame
from corfu.config import LinkSettings
from corfu.errors import WireError
from corfu.keys import KeyName, Role
from corfu.link.access import Denial, DenialReason, denial
from corfu.link.address_validation import UNVALIDATED_BYTES_MAX, AddressValidator
from corfu.link.control import (
    ACK_BYTES_MIN,
    FRAGMENT_ACK,
    FRAGMENT_PROBE,
    KEEPALIVE_PROBE,
    LINK_KINDS,
    REFUSAL,
    ROUTE_SEQUENCE,
    VALIDATION_PROBE,
    FragmentAck,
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
from corfu.link.path_mtu import PathProber
from corfu.link.path_sizes import PathSizes
from corfu.link.reassembly import Reassembly, ReassemblyKey
from corfu.link.reply_routes import ROUTED_REPLIES, ReplyRoutes, source_digest
from corfu.link.sender import Sender
from corfu.messages import REPLIES, REPLY_KINDS, ROLE_OF_KIND, Message, ReadDelayed
from corfu.types import Address, ClusterId, Incarnation, RequestId

if TYPE_CHECKING:
    from corfu.fastpath._native import Endpoint

_DISCOVERY_KINDS = codec.OPEN_KINDS | LINK_KINDS

_PEER_PROBES = (KEEPALIVE_PROBE, VALIDATION_PROBE)
"""The probes whose acks advertise the size of the receive buffer."""


def _is_discovery(frame: Frame) -> bool:
    """Return True if this is a frame that a sender may use before it knows the cluster id."""
    return frame.cluster == NO_CLUSTER and (
        frame.kind in _DISCOVERY_KINDS or codec.is_clock_request(frame)
    )


class Delivery(NamedTuple):
    """A received message and its sender's address."""

    message: Message
    sender: Address


class Link:
    """Message delivery and request retransmission over datagrams, for any number of peers.

    The link does no I/O and reads no clock. After any call, `outgoing()` returns the datagrams to
    send, and `deadline` is the time at which to call `tick`.

    Attributes:
        counters: Traffic statistics.
        foreign_peers: Processes of other clusters from which frames have arrived.
        denials: Access denials from servers, kept until `take_denials` is called.
        reply_routes: The addresses of clients behind NAT.
        paths: The prober of datagram sizes, which the driver schedules.
        receive_buffers: The sizes of the peers' buffers. The driver sets that of its socket.
    """

    def __init__(
        self,
        *,
        cluster: ClusterId | None,
        session: Incarnation,
        settings: LinkSettings,
        rng: random.Random,
        overhead_bytes: int = 0,
    ) -> None:
        """Create a link.

        Args:
            cluster: The cluster id, or None if it is not yet known. Until `cluster` is set, frames
                of any cluster are accepted, and servers answer only `codec.OPEN_KINDS` and
                `GetWallClock`.
            session: A new incarnation, which is the prefix of all request ids of this link.
            settings: Size limits, window sizes and timeouts.
            rng: The source of jitter and of the address validation secret. In a server it must be
                unpredictable.
            overhead_bytes: What encryption adds to a datagram, beyond the size in `settings`.
        """
        self.counters = LinkCounters()
        self.foreign_peers = ForeignPeers()
        self.denials: list[Denial] = []
        self.reply_routes = ReplyRoutes()
        self._routes = self.reply_routes.by_client
        self._cluster = cluster
        self._session = session
        self._sequence = 0
        sizes = PathSizes(settings.datagram_bytes_max, overhead_bytes)
        self._outbox = FrameOutbox(cluster, sizes, self.counters)
        self.outgoing: Callable[[], list[tuple[bytes, Address]]] = self._outbox.take
        """Returns the datagrams to send, and removes them from the outbox."""
        self._sender = Sender(settings, rng, self._outbox, self.counters)
        self.receive_buffers = self._sender.receive_buffers
        self.paths = PathProber(
            self._outbox,
            self._admit_path_probe,
            self._sender.servers,
            RequestId(session, 0),
            raises=settings.raises_datagram_size,
        )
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
        """The id of this link's cluster, or None if it is not yet known."""
        return self._cluster

    @cluster.setter
    def cluster(self, cluster: ClusterId) -> None:
        self._cluster = cluster
        self._outbox.cluster = cluster

    @property
    def pending_count(self) -> int:
        """The number of requests that are waiting for a reply."""
        return self._sender.pending_count

    @property
    def deferred_bytes(self) -> int:
        """The bytes of replies that are waiting for address validation."""
        return self._validator.deferred_bytes

    def use_fast_path(self, endpoint: Endpoint) -> None:
        """Leave the transfers to a Rust endpoint, through which all datagrams must pass."""
        self._sender.use_fast_path(endpoint)

    def schedule_fast_path(self, due: float) -> None:
        """Set the time at which `tick` runs the timers of that endpoint's transfers."""
        self._sender.schedule_fast_path(due)

    def window_usage(self, to: Address, now: float) -> tuple[int, int]:
        """Return the bytes in flight to a peer, and its congestion window in bytes."""
        return self._sender.peer(to, now).in_flight, self._sender.window(to, now)

    def round_trip(self, to: Address, now: float) -> float | None:
        """Return the smoothed round-trip time to a peer in seconds, or None without a sample."""
        return self._sender.peer(to, now).mean

    def reply_fragment_at(self, sender: Address, request: RequestId, now: float) -> float:
        """Return when a fragment of a request's reply, or of one ahead of it, last arrived.

        Only a transfer can be ahead, because bursts do not wait for each other.
        """
        self._sender.collect_reply_progress()
        peer = self._sender.peer(sender, now)
        return peer.large_reply_at if peer.burst_request == request else peer.transfer_at

    def new_request(self, count: int = 1) -> RequestId:
        """Allocate `count` consecutive unused request ids, and return the first."""
        first = self._sequence + 1
        self._sequence += count
        return RequestId(self._session, first)

    def send(self, to: Address, message: Message, now: float) -> None:
        """Send a message once, without waiting for a reply.

        A body above `BURST_BYTES_MAX` becomes a transfer, which is abandoned after `transfer_s_max`
        without progress. While a message (identified by peer, kind, request id, epoch and offset)
        is being transferred, sending it again has no effect. A long reply is deferred until its
        destination is validated; see `corfu.link.address_validation`. A message that was
        recently sent as a burst becomes a transfer.

        Raises:
            ValueError: The message exceeds the maximum message size.
        """
        wire = codec.encode(message)
        if self._routes and type(message) in ROUTED_REPLIES:
            to = self._routes.get(message.request.client, to)
        if type(message) not in REPLIES or self._validator.admit(to, wire, now):
            self._sender.send(to, wire, now)

    def send_request(self, to: Address, wire: Encoded, now: float) -> None:
        """Send a request that is already encoded; see `send`."""
        self._sender.send(to, wire, now)

    def send_reply(self, to: Address, wire: Encoded, now: float) -> None:
        """Send a reply that is already encoded; see `send`."""
        if self._validator.admit(to, wire, now):
            self._sender.send(to, wire, now)

    def on_read_delayed(self, notice: ReadDelayed, sender: Address, now: float) -> None:
        """Postpone the retransmission and the timeout of a Read that its unit has queued."""
        self._sender.on_read_delayed(notice, sender, now)

    def ask(self, to: Address, message: Message, now: float, budget_s: float) -> bool:
        """Send a request, and retransmit it until `complete`, `cancel` or its timeout.

        The request is queued while the peer's congestion window or read window is full. The timeout
        of `budget_s` seconds starts when the request is transmitted. For a large request it
        restarts whenever more fragments are acknowledged, and for a read whenever a fragment of any
        large reply arrives from that peer. A queued request expires only if the peer answers no
        request for `budget_s` seconds.

        Returns False, and sends nothing, if `asks_max` requests are already pending.

        Raises:
            ValueError: The message exceeds the maximum message size.
        """
        return self._sender.ask(to, message, now, budget_s)

    def complete(self, request: RequestId, now: float) -> bool:
        """Record the reply to a request. Return False if the request is not pending."""
        return self._sender.complete(request, now)

    def cancel(self, request: RequestId, now: float) -> None:
        """Stop retransmitting a request. Does nothing if the request is not pending."""
        self._sender.cancel(request, now)

    def free_buffers(self) -> None:
        """Drop the partly received messages, and the sent ones that are kept for resending."""
        self._reassembly.clear()
        self._outbox.clear()

    def keep_alive(self, addresses: Iterable[Address], now: float) -> None:
        """Send periodic keepalives to these addresses, replacing the previous set.

        New addresses get one immediately. Stateful firewalls then admit replies from servers that
        did not receive the request themselves, such as a chain's tail unit.
        """
        self._keepalives.set_targets(addresses, now)
        self._send_keepalives(now)

    def unreached(self) -> list[Address]:
        """Return the addresses of `keep_alive` that have never acknowledged a keepalive."""
        return self._keepalives.unreached()

    def key_of_request(self, request: RequestId) -> KeyName | None:
        """Return the name of a request's access key; None for plaintext or a server's request."""
        return self._outbox.key_of_request(request)

    def set_key_lookup(self, lookup: Callable[[RequestId], KeyName | None]) -> None:
        """Set the function that implements `key_of_request`. The handshaker provides it."""
        self._outbox.key_of_request = lookup

    def take_denials(self) -> list[tuple[Denial, list[RequestId]]]:
        """Return and clear the denials, each with the pending requests that it applies to."""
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
        """Call `callback(address, renew_at, now)` whenever an address is validated."""
        self._validator.on_validated = callback

    @property
    def has_outgoing(self) -> bool:
        """True if there are datagrams to send."""
        return not self._outbox.is_empty

    @property
    def deadline(self) -> float | None:
        """The time at which `tick` must next be called, or None if no timer is set."""
        deadline = self._keepalives.deadline
        if self.paths.deadline < deadline:
            deadline = self.paths.deadline
        sender_deadline = self._sender.timers.deadline
        if sender_deadline is not None and sender_deadline < deadline:
            deadline = sender_deadline
        if self._reassembly.bytes_held:
            deadline = min(deadline, self._reassembly.deadline)
        return None if deadline == math.inf else deadline

    def tick(self, now: float) -> list[RequestId]:
        """Run the timers that are due. Return the expired requests, which are no longer pending."""
        self._reassembly.expire(now)
        self._send_keepalives(now)
        if self.paths.deadline <= now:
            self.paths.tick(now)
        expired = self._sender.tick(now)
        if expired:
            self._keepalives.on_timeout(now)
        return expired

    def receive(self, datagram: bytes, sender: Address, now: float) -> list[Delivery]:
        """Process a datagram, and return the messages it completes. Invalid bytes are dropped."""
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
                # Drop the datagram's remaining frames too: they have the same sender.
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
        """Process a frame, and return the message that it completes, if any."""
        gap_report = self._reassembly.report_gaps(frame, sender)
        if gap_report is not None:
            key, gaps = gap_report
            header = frame._replace(
                flags=0, request=key.request, epoch=key.epoch, offset=key.offset
            )
            self._outbox.put_control(sender, FRAGMENT_ACK, header, encode_ack(gaps))
        if frame.kind in LINK_KINDS:
            self._handle_control(frame, sender, now)
            return None
        if frame.kind not in ROLE_OF_KIND or (frame.flags and not is_transfer(frame.flags)):
            self.counters.drops["kind"] += 1
            return None
        body: memoryview | bytes | None = frame.payload
        if frame.fragments > 1:
            if frame.kind in REPLY_KINDS:
                self._sender.on_reply_fragment(
                    frame.request, sender, now, is_transfer=bool(frame.flags)
                )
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

    def _admit_path_probe(self, to: Address, prefix: bytes, now: float) -> RequestId | None:
        """Return a request id with the access key of a sent datagram; None forbids the probe."""
        kind, request = codec.peek_request(prefix)
        message_kind = prefix[HEADER_BYTES] if kind in LINK_KINDS else kind
        if message_kind in ROLE_OF_KIND and message_kind not in REPLY_KINDS:
            if kind != FRAGMENT_ACK:
                return RequestId(self._session, 0)
            if ROLE_OF_KIND[message_kind] is Role.SERVER:
                # A Forward has its client's request id, but its sender is a server.
                request = RequestId(self._session, 0)
        # Short replies to a forged address can add up to a large datagram.
        return request if self._validator.is_validated(to, now) else None

    def _send_keepalives(self, now: float) -> None:
        for to in self._keepalives.take_due(now):
            probe = FragmentProbe(KEEPALIVE_PROBE, 1)
            if self._keepalives.needs_routes:
                self._outbox.put_route_request(to, probe, self._session)
            else:
                self._outbox.put_probe(to, probe, RequestId(self._session, 0))

    def _answer_keepalive(self, frame: Frame, ack: bytes, sender: Address, now: float) -> None:
        wants_route = frame.request.sequence == ROUTE_SEQUENCE
        if wants_route and not self._validator.is_validated(sender, now):
            # Without an ack, the client repeats its request, in case the validation is lost.
            self.reply_routes.set_when_validated(frame.request.client, sender)
        else:
            if wants_route:
                self.reply_routes.set(frame.request.client, sender)
            header = frame._replace(offset=source_digest(sender))
            self._outbox.put_control(sender, FRAGMENT_ACK, header, ack)
        self._validator.challenge(sender, frame.request, now)

    def _handle_ack(self, ack: FragmentAck, frame: Frame, sender: Address, now: float) -> None:
        if ack.serial and ack.kind in _PEER_PROBES:
            self.receive_buffers.on_advertised(sender, ack.trigger)
        if ack.kind == KEEPALIVE_PROBE:
            has_route = frame.request.sequence == ROUTE_SEQUENCE
            self._keepalives.on_ack(sender, frame.offset, now, has_route=has_route)
            if self._keepalives.needs_routes:
                self._send_keepalives(now)
        elif ack.kind == VALIDATION_PROBE and frame.offset:
            self.paths.on_ack(sender, ack.serial, frame.offset, now)
        elif ack.kind == VALIDATION_PROBE:
            for reply in self._validator.on_response(sender, ack.serial, now):
                self._sender.send(sender, reply, now)
            if self._validator.is_validated(sender, now):
                self.reply_routes.on_validated(sender)
        else:
            self._sender.on_ack(ack, frame, sender, now)

    def _handle_control(self, frame: Frame, sender: Address, now: float) -> None:
        try:
            if frame.kind == REFUSAL and frame.request.client == self._session:
                self.denials.append(denial(sender, DenialReason.NO_KEY))
            elif frame.fragments > 1 or frame.kind not in (FRAGMENT_ACK, FRAGMENT_PROBE):
                self.counters.drops["kind"] += 1
            elif frame.kind == FRAGMENT_ACK:
                self._handle_ack(decode_ack(frame.payload), frame, sender, now)
            else:
                kind, serial = decode_probe(frame.payload)
                key = ReassemblyKey(
                    sender, kind, frame.flags, frame.request, frame.epoch, frame.offset
                )
                ack = self._reassembly.ack_probe(key, kind, serial)
                if kind in _PEER_PROBES:
                    ack = ack._replace(trigger=self.receive_buffers.own_kib)
                payload = encode_ack(ack)
                if kind == KEEPALIVE_PROBE:
                    self._answer_keepalive(frame, payload, sender, now)
                else:
                    self._outbox.put_control(sender, FRAGMENT_ACK, frame, payload)
        except WireError:
            self.counters.drops["body"] += 1
