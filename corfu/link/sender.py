"""The sending side of a link: retransmission of requests and of large bodies."""

from __future__ import annotations

import math
import random
from typing import TYPE_CHECKING

from corfu import codec
from corfu.cluster.addresses import is_loopback
from corfu.codec import HEADER_BYTES, Encoded, Frame
from corfu.config import BURST_BYTES_MAX, LinkSettings
from corfu.core.scheduler import REPLICA_INSPECTIONS
from corfu.link.control import ATTEMPT_MASK, COMPLETE, FLAG_TRANSFER, FragmentAck, gaps_in
from corfu.link.counters import LinkCounters
from corfu.link.deadlines import DeadlineHeap
from corfu.link.native_transfers import NativeTransfers
from corfu.link.outbox import FrameOutbox, MessageKey
from corfu.link.peers import QUEUE_S_MAX, Peer
from corfu.link.read_window import PARKED_HOLD_S, uncounted_max
from corfu.link.receive_buffers import SMALL_BUFFER_BURST_BYTES_MAX, ReceiveBuffers
from corfu.link.transfer import BodyTransfer, PendingRequest
from corfu.link.transfer_quota import TransferQuota
from corfu.messages import (
    KIND_OF,
    REPLY_KINDS,
    Copy,
    FindGuarded,
    Inspect,
    Message,
    Read,
    ReadArchive,
    ReadDelayed,
    SeekArchive,
    Write,
)
from corfu.messages.kinds import EXTENDED_KINDS
from corfu.types import Address, RequestId

if TYPE_CHECKING:
    from corfu.fastpath._native import Endpoint

PEERS_MAX = 4096
"""The number of tracked peers above which idle ones are evicted."""

DELAY_S_MAX = 30.0
"""A Read times out after this long even if its unit keeps reporting it as queued."""

_REPEATED_BURST_BYTES_MAX = 16 << 10
"""A longer burst may overflow the queue of a slow link each time that it is sent."""

_READ_KINDS = {kind for message, kind in KIND_OF.items() if issubclass(message, Read | Copy)}
"""Requests whose reply contains entries, up to 1 MiB in total."""

_WINDOWED_KINDS = _READ_KINDS | {
    kind
    for message, kind in KIND_OF.items()
    if message in (FindGuarded, Inspect, ReadArchive, SeekArchive, *REPLICA_INSPECTIONS)
}
"""Reads of entries and of metadata, which pass through a `ReadWindow`."""

assert _WINDOWED_KINDS.isdisjoint(EXTENDED_KINDS), "a windowed read needs a kind of its own"


class Sender:
    """Sends requests and transfers within each peer's congestion window, and retransmits them."""

    def __init__(
        self,
        settings: LinkSettings,
        rng: random.Random,
        outbox: FrameOutbox,
        counters: LinkCounters,
    ) -> None:
        self._settings = settings
        self._rng = rng
        self._outbox = outbox
        self._counters = counters
        self._attempts = rng.randrange(ATTEMPT_MASK + 1)
        self._pending: dict[RequestId, PendingRequest] = {}
        # Keyed by message, so that a message is never transferred twice concurrently.
        self._transfers: dict[MessageKey, BodyTransfer] = {}
        self._peers: dict[Address, Peer] = {}
        self._native: NativeTransfers | None = None
        self.timers: DeadlineHeap[PendingRequest | BodyTransfer | NativeTransfers] = DeadlineHeap()
        self.receive_buffers = ReceiveBuffers()
        self.quota = TransferQuota(settings.transfers_bytes_max)
        """The memory used by large one-way messages."""

    def use_fast_path(self, endpoint: Endpoint) -> None:
        """See `Link.use_fast_path`."""
        endpoint.enable_transfers(self._settings, bytes(sorted(REPLY_KINDS)), self._attempts)
        self.receive_buffers.on_change = endpoint.set_receive_buffer
        if self._native is None:
            self._native = NativeTransfers(endpoint, self._outbox)
        else:
            self._native.endpoint = endpoint

    def schedule_fast_path(self, due: float) -> None:
        """See `Link.schedule_fast_path`."""
        assert self._native is not None
        self.timers.set(self._native, due)

    def window(self, to: Address, now: float) -> int:
        """Return the congestion window that applied to the latest Write to a peer."""
        peer = self.peer(to, now)
        window = peer.window
        if self._native is not None and peer.has_long_writes:
            window = self._native.endpoint.transfer_window(to) or window
        if peer.mean:
            # A receive window prevents the losses that would reveal a slow link. The result is
            # therefore at most what it lets pass in `QUEUE_S_MAX`.
            receive_window = peer.receive_window(self.receive_buffers.small_size(to))
            window = int(min(window, receive_window * QUEUE_S_MAX / peer.mean))
        return window

    def collect_reply_progress(self) -> None:
        """Record the fragments of large replies that the fast path has received."""
        if self._native is not None:
            for request, sender, at, is_transfer in self._native.endpoint.take_reply_progress():
                self.on_reply_fragment(request, sender, at, is_transfer=is_transfer)

    @property
    def pending_count(self) -> int:
        """The number of requests that are waiting for a reply."""
        return len(self._pending)

    def pending_to(self, to: Address) -> list[RequestId]:
        """Return the ids of the pending requests to a peer."""
        return [request for request, pending in self._pending.items() if pending.to == to]

    def peer(self, to: Address, now: float) -> Peer:
        """Return the state of a peer, creating it if necessary."""
        peer = self._peers.get(to)
        if peer is None:
            if len(self._peers) >= PEERS_MAX:
                self._evict_idle_peer()
            peer = self._peers[to] = Peer(self._settings, self._rng, now, local=is_loopback(to))
        return peer

    def send(self, to: Address, wire: Encoded, now: float) -> None:
        """Send a message once; see `Link.send`."""
        large = wire.size > SMALL_BUFFER_BURST_BYTES_MAX and self._is_transfer(to, wire)
        frames = [] if large else self._outbox.burst(to, wire)
        if len(frames) == 1:
            self._outbox.put_burst(to, wire, frames)
            return
        key = MessageKey(to, wire.kind, wire.request, wire.epoch, wire.offset)
        # Rule `repeated-burst-is-transfer`.
        if frames and not self._outbox.has_sent_burst(key):
            self._outbox.put_burst(to, wire, frames)
            return
        if key in self._transfers or (self._native and self._native.begin(to, wire, None, now)):
            return
        if self.quota.has_room(to, wire):
            self.quota.add(to, wire)
            self._begin_transfer(key, wire, now, self._settings.transfer_s_max)
        else:
            self._counters.abandoned += 1

    def servers(self) -> list[Address]:
        """Return the peers that have been sent a request."""
        return [to for to, peer in self._peers.items() if peer.is_server]

    def ask(self, to: Address, message: Message, now: float, budget_s: float) -> bool:
        """See `Link.ask`."""
        request = message.request
        assert request not in self._pending
        if len(self._pending) >= self._settings.asks_max:
            self._counters.refused += 1
            return False
        wire = codec.encode(message)
        # The unit may hold a parked Read for `wait_ms`. Retransmitting it sooner would be wasteful,
        # and its reply time is not a round-trip sample.
        park_s = message.wait_ms / 1000 if isinstance(message, Read) else 0.0
        peer = self.peer(to, now)
        peer.is_server = True
        large = wire.size > SMALL_BUFFER_BURST_BYTES_MAX and self._is_transfer(to, wire)
        if type(message) is Write:
            peer.has_long_writes = large
        frames = [] if large else self._outbox.burst(to, wire)
        pending = self._pending[request] = PendingRequest(to, wire, budget_s, park_s, frames)
        pending.expires = now + budget_s
        peer.earn_retry()
        if large:
            self._begin_request_transfer(pending, now)
        else:
            # A few followers bypass the window, which saves a timer for each of their Reads.
            is_uncounted = park_s > PARKED_HOLD_S and len(self._pending) <= uncounted_max()
            if wire.kind in _WINDOWED_KINDS and not is_uncounted:
                pending.in_read_window = True
                peer.reads.add(pending)
                peer.admit_reads(now)
            else:
                peer.send_queue.append(pending)
            self._send_queued(peer, now)
            if pending.queued:
                self.timers.set(pending, pending.expires)
        return True

    def complete(self, request: RequestId, now: float) -> bool:
        """See `Link.complete`."""
        pending = self._pending.get(request)
        if pending is None:
            return False
        peer = self.peer(pending.to, now)
        peer.heard_at = now
        # Karn's algorithm: the reply to a retransmitted request is not a round-trip sample. Nor is
        # the reply to a large body, whose transfer has already taken samples. The reply may come
        # from any address: a chain's tail unit answers requests sent to the head, and the timeout
        # must cover that whole path.
        if pending.frames and not (
            pending.queued or pending.retries or pending.park_s or pending.delayed
        ):
            peer.sample(now - pending.sent_at, now)
        if pending.send_number:
            peer.on_reply(pending.send_number, now)
        self._finish(pending, peer, now, answered=True)
        return True

    def cancel(self, request: RequestId, now: float) -> None:
        """See `Link.cancel`."""
        pending = self._pending.get(request)
        if pending is not None:
            self._finish(pending, self.peer(pending.to, now), now, answered=False)

    def tick(self, now: float) -> list[RequestId]:
        """Send the retransmissions and probes that are due, and return the expired requests."""
        expired: list[RequestId] = []
        self.collect_reply_progress()
        while (item := self.timers.pop(now)) is not None:
            if isinstance(item, NativeTransfers):
                self._tick_native(item, now)
                continue
            peer = self.peer(item.to, now)
            if isinstance(item, BodyTransfer):
                self._on_transfer_timer(item, peer, now)
            elif now < item.expires and _is_held(item):
                self._end_hold(item, peer, now)
            elif now < item.expires:
                self._retransmit(item, peer, now)
            elif item.queued and now < (until := _active_at(peer, item) + item.budget_s):
                # The peer is answering earlier requests, so this one's timeout has not started.
                item.expires = until
                self.timers.set(item, item.expires)
            elif item.wire.kind in _READ_KINDS and now < (until := _reply_due_at(peer, item)):
                # The reply is in flight, or queued behind other large replies. After a timeout the
                # caller would request it again, and a slow path would carry the same data
                # repeatedly.
                item.expires = until
                self._retransmit(item, peer, now)
            else:
                if not item.queued:
                    peer.timed_out(item.size, now)
                self._counters.expired += 1
                expired.append(item.wire.request)
                self._finish(item, peer, now, answered=False)
        return expired

    def on_reply_fragment(
        self, request: RequestId, sender: Address, now: float, *, is_transfer: bool
    ) -> None:
        """Record a fragment of a large reply, and postpone the request's retransmission.

        `now` is its arrival, which may precede a follower's next Read with the same id.
        """
        peer = self.peer(sender, now)
        if is_transfer:
            peer.transfer_at = now
        else:
            peer.burst_at, peer.burst_request = now, request
        pending = self._pending.get(request)
        if pending is not None and not pending.queued and now >= pending.sent_at:
            peer.on_reply(pending.send_number, now)
            self.timers.set(pending, min(pending.expires, now + peer.interval(pending.retries)))

    def on_read_delayed(self, notice: ReadDelayed, sender: Address, now: float) -> None:
        """See `Link.on_read_delayed`."""
        pending = self._pending.get(notice.request)
        if pending is not None and pending.wire.kind == KIND_OF[Write]:
            self._on_write_delayed(pending, notice, now)
            return
        if (
            pending is None
            or pending.to != sender
            or pending.queued
            or pending.wire.kind not in _READ_KINDS
        ):
            return
        peer = self.peer(sender, now)
        peer.heard_at = now
        wait_s = min(notice.wait_ms / 1000, self._settings.retransmit_s_max)
        until = min(now + wait_s, pending.sent_at + DELAY_S_MAX)
        peer.reads.busy_until = max(peer.reads.busy_until, until)
        pending.expires = max(pending.expires, until + pending.budget_s)
        # The unit has it, so earlier retransmissions indicate no loss. And as for a parked Read,
        # the time until the reply is no sample of the round trip.
        pending.retries, pending.delayed = 0, True
        self.timers.set(pending, min(pending.expires, now + wait_s))

    def _on_write_delayed(self, pending: PendingRequest, notice: ReadDelayed, now: float) -> None:
        """Rule `waiting-write-is-reported`. Any unit of the chain may send the notice."""
        if pending.queued or pending.transfer is not None:
            return
        peer = self.peer(pending.to, now)
        peer.on_reply(pending.send_number, now)
        pending.retries, pending.delayed = 0, True
        self.timers.set(pending, min(pending.expires, now + notice.wait_ms / 1000))

    def on_ack(self, ack: FragmentAck, frame: Frame, sender: Address, now: float) -> None:
        """Handle a fragment ack. Late acks and acks of unknown transfers are ignored."""
        key = MessageKey(sender, ack.kind, frame.request, frame.epoch, frame.offset)
        if not frame.flags:
            self._send_missing(key, ack, now)
            return
        transfer = self._transfers.get(key)
        if transfer is None or transfer.flags != frame.flags:
            return
        peer = self.peer(sender, now)
        peer.heard_at = now
        round_trip = transfer.round_trip(ack, now)
        if round_trip is not None:
            peer.sample(round_trip, now)
        if ack.state == COMPLETE:
            self._end_transfer(transfer, peer, answered=True)
            if transfer.pending is not None:
                self._await_reply(transfer.pending, peer, now - transfer.started, now)
        else:
            acked, lost = transfer.acknowledge(ack, now)
            peer.release(acked, answered=True, is_transfer=True)
            transfer.retries = 0
            if acked:
                transfer.expires = now + transfer.budget_s
            self._requeue_lost(transfer, lost, peer, now)
            self._schedule_probe(transfer, peer, now)
        self._send_queued(peer, now)

    def _send_missing(self, key: MessageKey, ack: FragmentAck, now: float) -> None:
        """Resend the missing fragments of a burst. For a request, also restart its timer."""
        size = self._outbox.put_missing(key, gaps_in(ack))
        if not size:
            return
        peer = self.peer(key.to, now)
        peer.on_nack(size, now)
        pending = self._pending.get(key.request)
        if pending is None or pending.queued:
            # The report is about an earlier request with this id.
            return
        # Without frames, the request has become a transfer, which has its own timer.
        if pending.frames and (pending.to, pending.wire.kind) == (key.to, key.kind):
            # The peer cannot reply before the resent fragments arrive.
            pending.sent_at = now
            wait = pending.park_s + peer.interval(pending.retries)
            self.timers.set(pending, min(pending.expires, now + wait))

    # Requests.

    def _end_hold(self, pending: PendingRequest, peer: Peer, now: float) -> None:
        """Assume that the unit has parked a Read, and give its place in the window to another."""
        due = now if pending.delayed else pending.sent_at + pending.park_s + peer.interval(0)
        self.timers.set(pending, min(pending.expires, due))
        _leave_read_window(pending, peer, now, answered=False)
        self._send_queued(peer, now)

    def _retransmit(self, pending: PendingRequest, peer: Peer, now: float) -> None:
        """Retransmit a request whose reply is overdue, if the retry budget allows."""
        if pending.expires == math.inf:
            # Its transfer has its own timer. A fragment of a late reply set this one.
            return
        if pending.queued:
            self.timers.set(pending, pending.expires)
            return
        if peer.is_behind(pending.send_number, now) and not pending.delayed:
            self.timers.set(pending, min(pending.expires, now + peer.interval(0)))
            return
        if pending.frames and len(pending.frames[0]) > self._outbox.sizes.limit(pending.to):
            # Repeating this burst would exceed the path's size again.
            self._replace_by_transfer(pending, peer, now)
            return
        # The first retransmission uses the same timeout as the original, because one lost datagram
        # does not predict the loss of the next.
        wait = peer.interval(pending.retries)
        if pending.retries:
            # This request already backs off by its own retry count.
            peer.on_loss(pending.size, now)
        elif not pending.delayed:
            peer.timed_out(pending.size, now)
        # The read window bounds these retries, and would fill with lost reads without them.
        is_free = pending.in_read_window and peer.heard_at >= pending.sent_at
        if not (is_free or peer.spend_retry(now)):
            self._counters.deferred += 1
        elif peer.is_far and pending.size > _REPEATED_BURST_BYTES_MAX:
            # Rule `repeated-burst-is-transfer`.
            pending.retries += 1
            self._replace_by_transfer(pending, peer, now)
            return
        elif pending.frames:
            pending.retries += 1
            wait += pending.park_s
            self._counters.retransmits += len(pending.frames)
            self._outbox.put_burst(pending.to, pending.wire, pending.frames)
        else:
            # The receiver acknowledged the whole body, so the reply is lost or late. Only a new
            # attempt of the whole request makes the receiver reply again.
            pending.retries += 1
            self._begin_request_transfer(pending, now)
            return
        self.timers.set(pending, min(pending.expires, now + wait))

    def _replace_by_transfer(self, pending: PendingRequest, peer: Peer, now: float) -> None:
        """Send a request again as a transfer, instead of its burst."""
        assert not pending.queued
        peer.release(pending.size, answered=False)
        pending.frames, pending.size, pending.send_number = [], 0, 0
        self._begin_request_transfer(pending, now)

    def _await_reply(
        self, pending: PendingRequest, peer: Peer, transfer_s: float, now: float
    ) -> None:
        """Start the reply timer of a request whose large body is fully acknowledged.

        The timer allows for the transfer time again at each further unit of the chain. A repeated
        transfer only pauses the timeout, since a peer may acknowledge all and never reply.
        """
        pending.transfer = None
        if pending.reply_by is None:
            pending.reply_by = now + pending.budget_s
        else:
            pending.reply_by += transfer_s
        pending.expires = pending.reply_by
        wait = peer.interval(pending.retries) + 4 * transfer_s
        self.timers.set(pending, min(pending.expires, now + wait))

    def _finish(self, pending: PendingRequest, peer: Peer, now: float, *, answered: bool) -> None:
        pending.done = True
        del self._pending[pending.wire.request]
        if pending.transfer is not None:
            self._end_transfer(pending.transfer, peer, answered=answered)
        elif not pending.frames and self._native is not None:
            self._native.endpoint.cancel_transfer(pending.wire.request)
        if not pending.queued:
            peer.release(pending.size, answered=answered)
        if pending.in_read_window:
            _leave_read_window(pending, peer, now, answered=answered)
        self._send_queued(peer, now)

    # Transfers.

    def _is_transfer(self, to: Address, wire: Encoded) -> bool:
        """Return True if a message that is not small is too long for a burst to this peer.

        A reader requests only the replies that it has room for, and reads have their own window.
        """
        has_own_limit = wire.kind in REPLY_KINDS or wire.kind in _WINDOWED_KINDS
        is_buffer_small = self.receive_buffers.small_size(to) is not None
        return wire.size > BURST_BYTES_MAX or (is_buffer_small and not has_own_limit)

    def _begin_request_transfer(self, pending: PendingRequest, now: float) -> None:
        wire = pending.wire
        key = MessageKey(pending.to, wire.kind, wire.request, wire.epoch, wire.offset)
        pending.queued = False
        # The transfer has its own timer, so suspend the request's timer until it ends.
        pending.expires = math.inf
        self.timers.set(pending, pending.expires)
        if not (self._native and self._native.begin(pending.to, wire, pending.budget_s, now)):
            pending.transfer = self._begin_transfer(key, wire, now, pending.budget_s, pending)

    def _tick_native(self, native: NativeTransfers, now: float) -> None:
        """Run the fast path's timers, and continue the requests whose transfer has ended."""
        for request, transfer_s in native.endpoint.tick_transfers(now):
            pending = self._pending[request]
            if transfer_s is None:
                pending.expires = now
                self.timers.set(pending, now)
            else:
                peer = self.peer(pending.to, now)
                peer.heard_at = now
                if (round_trip := native.endpoint.transfer_round_trip(pending.to)) is not None:
                    peer.sample(round_trip, now)
                self._await_reply(pending, peer, transfer_s, now)

    def _begin_transfer(
        self,
        key: MessageKey,
        wire: Encoded,
        now: float,
        budget_s: float,
        pending: PendingRequest | None = None,
    ) -> BodyTransfer:
        self._attempts = self._attempts + 1 & ATTEMPT_MASK
        limit = self._outbox.sizes.limit(key.to)
        if HEADER_BYTES + wire.size <= limit:
            # A transfer has at least two fragments.
            limit = HEADER_BYTES + -(-wire.size // 2)
        transfer = BodyTransfer(
            key.to,
            wire,
            flags=FLAG_TRANSFER | self._attempts,
            datagram_bytes_max=limit,
            budget_s=budget_s,
            pending=pending,
        )
        transfer.started, transfer.expires = now, now + budget_s
        self._transfers[key] = transfer
        peer = self.peer(key.to, now)
        transfer.queued = True
        peer.send_queue.append(transfer)
        self._schedule_probe(transfer, peer, now)
        self._send_queued(peer, now)
        return transfer

    def _end_transfer(self, transfer: BodyTransfer, peer: Peer, *, answered: bool) -> None:
        transfer.done = True
        peer.release(transfer.in_flight, answered=answered, is_transfer=True)
        wire = transfer.wire
        key = MessageKey(transfer.to, wire.kind, wire.request, wire.epoch, wire.offset)
        del self._transfers[key]
        if transfer.pending is None:
            self.quota.remove(transfer.to, wire)

    def _restart_transfer(self, transfer: BodyTransfer, peer: Peer, now: float) -> None:
        """Replace a transfer by a new attempt with the path's current datagram size."""
        self._end_transfer(transfer, peer, answered=False)
        if transfer.pending is None:
            self.send(transfer.to, transfer.wire, now)
        else:
            self._begin_request_transfer(transfer.pending, now)
        self._send_queued(peer, now)

    def _on_transfer_timer(self, transfer: BodyTransfer, peer: Peer, now: float) -> None:
        """Expire a transfer, resend its lost fragments or probe the receiver, whichever is due."""
        blocked = transfer.queued and not transfer.in_flight
        if now >= transfer.expires and blocked and peer.replied_within(transfer.budget_s, now):
            # Like a request, a queued transfer does not expire while the peer answers others.
            transfer.expires = peer.heard_at + transfer.budget_s
        if now >= transfer.expires:
            pending = transfer.pending
            if pending is None:
                self._counters.abandoned += 1
            else:
                pending.transfer, pending.expires = None, now
                self.timers.set(pending, now)
            self._end_transfer(transfer, peer, answered=False)
            self._send_queued(peer, now)
            return
        if transfer.frame_bytes_max > self._outbox.sizes.limit(transfer.to):
            self._restart_transfer(transfer, peer, now)
            return
        if now >= transfer.loss_check_at:
            self._requeue_lost(transfer, transfer.detect_losses(now), peer, now)
            self._send_queued(peer, now)
        if now < transfer.probe_at:
            self._set_timer(transfer)
            return
        retries = transfer.retries
        if not transfer.queued or transfer.in_flight:
            # Probes are not charged to the retry budget. They are small, and cause only the
            # retransmission of fragments that are known to be missing.
            peer.timed_out(0, now)
            transfer.retries += 1
            self._counters.probes += 1
            self._outbox.put(transfer.to, transfer.probe(self._outbox.cluster, now))
        transfer.probe_at = now + peer.interval(retries)
        self._set_timer(transfer)

    def _requeue_lost(self, transfer: BodyTransfer, lost: int, peer: Peer, now: float) -> None:
        """Queue a transfer's retransmissions, and release `lost` bytes from the window."""
        if lost:
            peer.release(lost, answered=False)
            peer.on_loss(lost, now)
        if transfer.next_size and not transfer.queued:
            transfer.queued = True
            # Put it first in the queue, because most of its body has already arrived.
            peer.send_queue.appendleft(transfer)

    def _schedule_probe(self, transfer: BodyTransfer, peer: Peer, now: float) -> None:
        """Schedule a probe in case no acknowledgement arrives within the timeout."""
        transfer.probe_at = now + peer.interval(transfer.retries)
        self._set_timer(transfer)

    def _set_timer(self, transfer: BodyTransfer) -> None:
        due = min(transfer.probe_at, transfer.loss_check_at, transfer.expires)
        self.timers.set(transfer, due)

    # The congestion window.

    def _send_queued(self, peer: Peer, now: float) -> None:
        """Send queued requests and fragments in order, until the congestion window is full."""
        queue = peer.send_queue
        while queue:
            item = queue[0]
            if isinstance(item, BodyTransfer):
                if not item.done and not self._send_fragments(item, peer, now):
                    return
                item.queued = False
            elif not item.done:
                if not peer.fits(item.size):
                    return
                item.queued = False
                item.sent_at = now
                is_read = item.in_read_window
                if now < (_active_at(peer, item) if is_read else peer.heard_at) + item.budget_s:
                    item.expires = now + item.budget_s
                peer.send_count += 1
                item.send_number = peer.send_count
                peer.on_send(item.size)
                self._outbox.put_burst(item.to, item.wire, item.frames)
                is_held = is_read and _is_held(item)
                wait = PARKED_HOLD_S if is_held else item.park_s + peer.interval(0)
                self.timers.set(item, min(item.expires, now + wait))
            queue.popleft()

    def _send_fragments(self, transfer: BodyTransfer, peer: Peer, now: float) -> bool:
        """Send fragments while the window has room. Return False if the window stopped any."""
        sent, sent_new, has_room = False, False, True
        receive_window = peer.receive_window(self.receive_buffers.small_size(transfer.to))
        while transfer.probe_sent_at is None and has_room and (size := transfer.next_size):
            has_room = peer.fits(size, receive_window)
            if has_room:
                frame, resent = transfer.next_frame(self._outbox.cluster, now)
                peer.on_send(size)
                self._counters.retransmits += resent
                self._outbox.put(transfer.to, frame)
                sent, sent_new = True, sent_new or not resent
        if sent:
            # Retransmissions do not extend the deadline, because a path may deliver the probes but
            # lose every fragment.
            if sent_new and peer.replied_within(transfer.budget_s, now):
                transfer.expires = now + transfer.budget_s
            self._schedule_probe(transfer, peer, now)
        return has_room

    def _evict_idle_peer(self) -> None:
        for to in list(self._peers)[:64]:
            peer = self._peers.pop(to)
            if peer.idle:
                return
            self._peers[to] = peer


def _is_held(pending: PendingRequest) -> bool:
    """Return True if a request leaves the read window after `PARKED_HOLD_S`, without a reply."""
    return pending.in_read_window and pending.park_s > PARKED_HOLD_S


def _leave_read_window(pending: PendingRequest, peer: Peer, now: float, *, answered: bool) -> None:
    pending.in_read_window = False
    peer.reads.remove(pending, now if answered else None)
    peer.admit_reads(now)


def _reply_due_at(peer: Peer, read: PendingRequest) -> float:
    """Return the time at which a read expires, given the fragments that its peer has sent."""
    # The bursts may be those of a follower, which never end.
    burst_at = min(peer.burst_at, read.sent_at + DELAY_S_MAX)
    return max(peer.transfer_at, burst_at) + read.budget_s


def _active_at(peer: Peer, queued: PendingRequest) -> float:
    """Return the latest time at which a peer is known to serve the requests before a queued one."""
    if queued.in_read_window:
        return max(peer.heard_at, peer.large_reply_at, peer.reads.busy_until)
    return peer.heard_at
