"""The sending side: requests until they are answered, large bodies until they have arrived."""

from __future__ import annotations

import math
import random

from corfu import codec
from corfu.addresses import is_loopback
from corfu.codec import Encoded, Frame
from corfu.config import BURST_BYTES_MAX, LinkSettings
from corfu.link.control import ATTEMPT_MASK, COMPLETE, FLAG_TRANSFER, FragmentAck, gaps_in
from corfu.link.counters import LinkCounters
from corfu.link.deadlines import DeadlineHeap
from corfu.link.outbox import FrameOutbox, MessageKey
from corfu.link.peers import Peer
from corfu.link.transfer import BodyTransfer, PendingRequest
from corfu.link.transfer_quota import TransferQuota
from corfu.messages import KIND_OF, Copy, Message, Read, ReadDelayed, ReadFiltered
from corfu.types import Address, RequestId

PEERS_MAX = 4096
"""Peers remembered; beyond it, those with nothing under way are forgotten."""

DELAY_S_MAX = 30.0
"""A Read times out after this long even if its unit keeps reporting it as queued."""

_READ_KINDS = {KIND_OF[Read], KIND_OF[ReadFiltered], KIND_OF[Copy]}
"""What is answered with entries, of up to 1 MiB together."""


class Sender:
    """Asks and transfers, their timers, and what is known of each peer."""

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
        # While a body is on its way, the same message sent again changes nothing.
        self._transfers: dict[MessageKey, BodyTransfer] = {}
        self._peers: dict[Address, Peer] = {}
        self.timers: DeadlineHeap[PendingRequest | BodyTransfer] = DeadlineHeap()
        self.quota = TransferQuota(settings.transfers_bytes_max)
        """What large one-way messages take."""

    @property
    def pending_count(self) -> int:
        """How many requests wait for their answer."""
        return len(self._pending)

    def pending_to(self, to: Address) -> list[RequestId]:
        """Return the requests to a peer that wait for their answer."""
        return [request for request, pending in self._pending.items() if pending.to == to]

    def peer(self, to: Address, now: float) -> Peer:
        """Return what is known of a peer."""
        peer = self._peers.get(to)
        if peer is None:
            if len(self._peers) >= PEERS_MAX:
                self._evict_idle_peer()
            peer = self._peers[to] = Peer(self._settings, self._rng, now, local=is_loopback(to))
        return peer

    def send(self, to: Address, wire: Encoded, now: float) -> None:
        """Send a message once; see `Link.send`."""
        if wire.size <= BURST_BYTES_MAX:
            self._outbox.put_burst(to, wire, self._outbox.burst(wire))
            return
        key = MessageKey(to, wire.kind, wire.request, wire.epoch, wire.offset)
        if key in self._transfers:
            return
        if self.quota.has_room(to, wire):
            self.quota.add(to, wire)
            self._begin_transfer(key, wire, now, self._settings.transfer_s_max)
        else:
            self._counters.abandoned += 1

    def ask(self, to: Address, message: Message, now: float, budget_s: float) -> bool:
        """See `Link.ask`."""
        request = message.request
        assert request not in self._pending
        if len(self._pending) >= self._settings.asks_max:
            self._counters.refused += 1
            return False
        wire = codec.encode(message)
        # A parked read is rightly silent for so long; to ask again sooner would be a waste, and
        # its round trip says nothing about the network.
        park_s = message.wait_ms / 1000 if isinstance(message, Read) else 0.0
        large = wire.size > BURST_BYTES_MAX
        frames = [] if large else self._outbox.burst(wire)
        pending = self._pending[request] = PendingRequest(to, wire, budget_s, park_s, frames)
        pending.expires = now + budget_s
        peer = self.peer(to, now)
        peer.earn_retry()
        if large:
            self._begin_request_transfer(pending, now)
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
        # Karn: the answer to a repeated request measures nothing. Nor does that to a large body,
        # whose transfer has measured already. Who answers does not matter: a chain's tail unit
        # answers what its head was asked, and that is the time to wait for.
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
        """Repeat and probe what is due; returns the requests whose time is over."""
        expired: list[RequestId] = []
        while (item := self.timers.pop(now)) is not None:
            peer = self.peer(item.to, now)
            if isinstance(item, BodyTransfer):
                self._on_transfer_timer(item, peer, now)
            elif now < item.expires:
                self._retransmit(item, peer, now)
            elif item.queued and peer.replied_within(item.budget_s, now):
                # The peer answers others that were first: the time of this one has not begun.
                item.expires = peer.heard_at + item.budget_s
                self.timers.set(item, item.expires)
            elif item.wire.kind in _READ_KINDS and now < peer.large_reply_at + item.budget_s:
                # Its answer is on its way, or waits behind others that are long. Who gave it up
                # would ask anew: a slow path would carry all of it again and again.
                item.expires = peer.large_reply_at + item.budget_s
                self._retransmit(item, peer, now)
            else:
                if not item.queued:
                    peer.timed_out(item.size, now)
                self._counters.expired += 1
                expired.append(item.wire.request)
                self._finish(item, peer, now, answered=False)
        return expired

    def on_reply_fragment(self, request: RequestId, sender: Address, now: float) -> None:
        """Note that a part of a long answer has come."""
        peer = self.peer(sender, now)
        peer.large_reply_at = now
        pending = self._pending.get(request)
        if pending is not None and not pending.queued:
            self.timers.set(pending, min(pending.expires, now + peer.interval(pending.retries)))

    def on_read_delayed(self, notice: ReadDelayed, sender: Address, now: float) -> None:
        """See `Link.on_read_delayed`."""
        pending = self._pending.get(notice.request)
        if (
            pending is None
            or pending.to != sender
            or pending.queued
            or pending.wire.kind not in _READ_KINDS
        ):
            return
        self.peer(sender, now).heard_at = now
        wait_s = min(notice.wait_ms / 1000, self._settings.retransmit_s_max)
        until = min(now + wait_s, pending.sent_at + DELAY_S_MAX)
        pending.expires = max(pending.expires, until + pending.budget_s)
        # The unit has it, so earlier retransmissions indicate no loss. And as for a parked Read,
        # the time until the reply is no sample of the round trip.
        pending.retries, pending.delayed = 0, True
        self.timers.set(pending, min(pending.expires, now + wait_s))

    def on_ack(self, ack: FragmentAck, frame: Frame, sender: Address, now: float) -> None:
        """Take what a receiver says about a transfer; late and foreign acks change nothing."""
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
            peer.release(acked, answered=True)
            transfer.retries = 0
            if acked:
                transfer.expires = now + transfer.budget_s
            self._requeue_lost(transfer, lost, peer, now)
            self._schedule_probe(transfer, peer, now)
        self._send_queued(peer, now)

    def _send_missing(self, key: MessageKey, ack: FragmentAck, now: float) -> None:
        """Send again what was lost of a burst; if it is a request, its answer takes longer."""
        size = self._outbox.put_missing(key, gaps_in(ack))
        if not size:
            return
        peer = self.peer(key.to, now)
        peer.on_nack(size, now)
        pending = self._pending.get(key.request)
        if pending is not None and (pending.to, pending.wire.kind) == (key.to, key.kind):
            # The answer needs what was missing, and cannot come before.
            pending.sent_at = now
            wait = pending.park_s + peer.interval(pending.retries)
            self.timers.set(pending, min(pending.expires, now + wait))

    # Requests.

    def _retransmit(self, pending: PendingRequest, peer: Peer, now: float) -> None:
        """The answer is overdue: send the request again, if the budget allows."""
        if peer.is_behind(pending.send_number, now) and not pending.delayed:
            self.timers.set(pending, min(pending.expires, now + peer.interval(0)))
            return
        # The first repetition is waited for no longer than the request was: that one datagram was
        # lost says nothing of the next.
        wait = peer.interval(pending.retries)
        if pending.retries:
            # Its own waits grow already.
            peer.on_loss(pending.size, now)
        elif not pending.delayed:
            peer.timed_out(pending.size, now)
        if not peer.spend_retry(now):
            self._counters.deferred += 1
        elif pending.frames:
            pending.retries += 1
            wait += pending.park_s
            self._counters.retransmits += len(pending.frames)
            self._outbox.put_burst(pending.to, pending.wire, pending.frames)
        else:
            # The receiver had it all, so the answer was lost or is late: only the whole request,
            # as a new attempt, makes it answer again.
            pending.retries += 1
            self._begin_request_transfer(pending, now)
            return
        self.timers.set(pending, min(pending.expires, now + wait))

    def _await_reply(
        self, pending: PendingRequest, peer: Peer, transfer_s: float, now: float
    ) -> None:
        """A large body has arrived: wait for the answer.

        What took so long to get there takes as long again at each further unit of the chain.
        """
        pending.transfer = None
        pending.expires = now + pending.budget_s
        wait = peer.interval(pending.retries) + 4 * transfer_s
        self.timers.set(pending, min(pending.expires, now + wait))

    def _finish(self, pending: PendingRequest, peer: Peer, now: float, *, answered: bool) -> None:
        pending.done = True
        del self._pending[pending.wire.request]
        if pending.transfer is not None:
            self._end_transfer(pending.transfer, peer, answered=answered)
        if not pending.queued:
            peer.release(pending.size, answered=answered)
        self._send_queued(peer, now)

    # Transfers.

    def _begin_request_transfer(self, pending: PendingRequest, now: float) -> None:
        wire = pending.wire
        key = MessageKey(pending.to, wire.kind, wire.request, wire.epoch, wire.offset)
        pending.queued = False
        # The transfer has its own timer; until it is done nothing else is to be repeated.
        pending.expires = math.inf
        self.timers.set(pending, pending.expires)
        pending.transfer = self._begin_transfer(key, wire, now, pending.budget_s, pending)

    def _begin_transfer(
        self,
        key: MessageKey,
        wire: Encoded,
        now: float,
        budget_s: float,
        pending: PendingRequest | None = None,
    ) -> BodyTransfer:
        self._attempts = self._attempts + 1 & ATTEMPT_MASK
        transfer = BodyTransfer(
            key.to,
            wire,
            flags=FLAG_TRANSFER | self._attempts,
            datagram_bytes_max=self._settings.datagram_bytes_max,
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
        peer.release(transfer.in_flight, answered=answered)
        wire = transfer.wire
        key = MessageKey(transfer.to, wire.kind, wire.request, wire.epoch, wire.offset)
        del self._transfers[key]
        if transfer.pending is None:
            self.quota.remove(transfer.to, wire)

    def _on_transfer_timer(self, transfer: BodyTransfer, peer: Peer, now: float) -> None:
        """Give up a transfer, or send again what is lost, or ask what has arrived."""
        blocked = transfer.queued and not transfer.in_flight
        if now >= transfer.expires and blocked and peer.replied_within(transfer.budget_s, now):
            # As with a request: what waits for the window has time while the peer answers others.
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
        if now >= transfer.loss_check_at:
            self._requeue_lost(transfer, transfer.detect_losses(now), peer, now)
            self._send_queued(peer, now)
        if now < transfer.probe_at:
            self._set_timer(transfer)
            return
        retries = transfer.retries
        if not transfer.queued or transfer.in_flight:
            # Not from the retry budget: a probe is small, and what it makes us send again is
            # known to be missing.
            peer.timed_out(0, now)
            transfer.retries += 1
            self._counters.probes += 1
            self._outbox.put(transfer.to, transfer.probe(self._outbox.cluster, now))
        transfer.probe_at = now + peer.interval(retries)
        self._set_timer(transfer)

    def _requeue_lost(self, transfer: BodyTransfer, lost: int, peer: Peer, now: float) -> None:
        """Queue what is to be sent again, `lost` bytes of which were still counted as in flight."""
        if lost:
            peer.release(lost, answered=False)
            peer.on_loss(lost, now)
        if transfer.next_size and not transfer.queued:
            transfer.queued = True
            # Before what others wait to send: most of it is there already.
            peer.send_queue.appendleft(transfer)

    def _schedule_probe(self, transfer: BodyTransfer, peer: Peer, now: float) -> None:
        """Ask what has arrived, should nothing be heard for a while from now on."""
        transfer.probe_at = now + peer.interval(transfer.retries)
        self._set_timer(transfer)

    def _set_timer(self, transfer: BodyTransfer) -> None:
        due = min(transfer.probe_at, transfer.loss_check_at, transfer.expires)
        self.timers.set(transfer, due)

    # The window.

    def _send_queued(self, peer: Peer, now: float) -> None:
        """Send what the window has room for, in the order in which it was asked for."""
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
                if peer.replied_within(item.budget_s, now):
                    item.expires = now + item.budget_s
                peer.send_count += 1
                item.send_number = peer.send_count
                peer.on_send(item.size)
                self._outbox.put_burst(item.to, item.wire, item.frames)
                wait = item.park_s + peer.interval(0)
                self.timers.set(item, min(item.expires, now + wait))
            queue.popleft()

    def _send_fragments(self, transfer: BodyTransfer, peer: Peer, now: float) -> bool:
        """Send fragments as the window allows; False if some have to wait for it."""
        sent, sent_new, has_room = False, False, True
        while transfer.probe_sent_at is None and has_room and (size := transfer.next_size):
            has_room = peer.fits(size)
            if has_room:
                frame, resent = transfer.next_frame(self._outbox.cluster, now)
                peer.on_send(size)
                self._counters.retransmits += resent
                self._outbox.put(transfer.to, frame)
                sent, sent_new = True, sent_new or not resent
        if sent:
            # Repeating gains no time: a path may carry the probes and lose every fragment.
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
