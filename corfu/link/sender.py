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
from corfu.link.deadlines import DueTimes
from corfu.link.outbox import FrameOutbox, MessageKey
from corfu.link.peers import Peer
from corfu.link.transfer import Ask, BodyTransfer
from corfu.link.transfer_quota import HeldBytes
from corfu.messages import KIND_OF, Copy, Message, Read, ReadDelayed, ReadFiltered
from corfu.types import Address, RequestId

PEERS_MAX = 4096
"""Peers remembered; beyond it, those with nothing under way are forgotten."""

DELAY_S_MAX = 30.0
"""A Read times out after this long even if its unit keeps reporting it as queued."""

_READS = {KIND_OF[Read], KIND_OF[ReadFiltered], KIND_OF[Copy]}
"""What is answered with entries, of up to 1 MiB together."""


class Sending:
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
        self._asks: dict[RequestId, Ask] = {}
        # While a body is on its way, the same message sent again changes nothing.
        self._transfers: dict[MessageKey, BodyTransfer] = {}
        self._peers: dict[Address, Peer] = {}
        self.timers: DueTimes[Ask | BodyTransfer] = DueTimes()
        self.held = HeldBytes(settings.transfers_bytes_max)
        """What large one-way messages take."""

    @property
    def asks(self) -> int:
        """How many requests wait for their answer."""
        return len(self._asks)

    def asked_of(self, to: Address) -> list[RequestId]:
        """Return the requests to a peer that wait for their answer."""
        return [request for request, ask in self._asks.items() if ask.to == to]

    def peer(self, to: Address, now: float) -> Peer:
        """Return what is known of a peer."""
        peer = self._peers.get(to)
        if peer is None:
            if len(self._peers) >= PEERS_MAX:
                self._forget_a_peer()
            peer = self._peers[to] = Peer(self._settings, self._rng, now, here=is_loopback(to))
        return peer

    def send(self, to: Address, wire: Encoded, now: float) -> None:
        """Send a message once; see `Link.send`."""
        if wire.size <= BURST_BYTES_MAX:
            self._outbox.put_burst(to, wire, self._outbox.burst(wire))
            return
        key = MessageKey(to, wire.kind, wire.request, wire.epoch, wire.offset)
        if key in self._transfers:
            return
        if self.held.has_room(to, wire):
            self.held.add(to, wire)
            self._begin_transfer(key, wire, now, self._settings.transfer_s_max)
        else:
            self._counters.abandoned += 1

    def ask(self, to: Address, message: Message, now: float, budget_s: float) -> bool:
        """See `Link.ask`."""
        request = message.request
        assert request not in self._asks
        if len(self._asks) >= self._settings.asks_max:
            self._counters.refused += 1
            return False
        wire = codec.encode(message)
        # A parked read is rightly silent for so long; to ask again sooner would be a waste, and
        # its round trip says nothing about the network.
        patience = message.wait_ms / 1000 if isinstance(message, Read) else 0.0
        large = wire.size > BURST_BYTES_MAX
        frames = [] if large else self._outbox.burst(wire)
        ask = self._asks[request] = Ask(to, wire, budget_s, patience, frames)
        ask.expires = now + budget_s
        peer = self.peer(to, now)
        peer.earn_retry()
        if large:
            self._begin_ask_transfer(ask, now)
        else:
            peer.waiting.append(ask)
            self._pump(peer, now)
            if ask.waiting:
                self.timers.set(ask, ask.expires)
        return True

    def complete(self, request: RequestId, now: float) -> bool:
        """See `Link.complete`."""
        ask = self._asks.get(request)
        if ask is None:
            return False
        peer = self.peer(ask.to, now)
        peer.heard_at = now
        # Karn: the answer to a repeated request measures nothing. Nor does that to a large body,
        # whose transfer has measured already. Who answers does not matter: a chain's tail unit
        # answers what its head was asked, and that is the time to wait for.
        if ask.frames and not (ask.waiting or ask.repetitions or ask.patience or ask.delayed):
            peer.sample(now - ask.sent_at, now)
        if ask.number:
            peer.answered(ask.number, now)
        self._forget(ask, peer, now, answered=True)
        return True

    def cancel(self, request: RequestId, now: float) -> None:
        """See `Link.cancel`."""
        ask = self._asks.get(request)
        if ask is not None:
            self._forget(ask, self.peer(ask.to, now), now, answered=False)

    def tick(self, now: float) -> list[RequestId]:
        """Repeat and probe what is due; returns the requests whose time is over."""
        expired: list[RequestId] = []
        while (item := self.timers.pop(now)) is not None:
            peer = self.peer(item.to, now)
            if isinstance(item, BodyTransfer):
                self._transfer_due(item, peer, now)
            elif now < item.expires:
                self._repeat(item, peer, now)
            elif item.waiting and peer.answers_within(item.budget_s, now):
                # The peer answers others that were first: the time of this one has not begun.
                item.expires = peer.heard_at + item.budget_s
                self.timers.set(item, item.expires)
            elif item.wire.kind in _READS and now < peer.long_at + item.budget_s:
                # Its answer is on its way, or waits behind others that are long. Who gave it up
                # would ask anew: a slow path would carry all of it again and again.
                item.expires = peer.long_at + item.budget_s
                self._repeat(item, peer, now)
            else:
                if not item.waiting:
                    peer.timed_out(item.size, now)
                self._counters.expired += 1
                expired.append(item.wire.request)
                self._forget(item, peer, now, answered=False)
        return expired

    def arrives(self, request: RequestId, sender: Address, now: float) -> None:
        """Note that a part of a long answer has come."""
        peer = self.peer(sender, now)
        peer.long_at = now
        ask = self._asks.get(request)
        if ask is not None and not ask.waiting:
            self.timers.set(ask, min(ask.expires, now + peer.interval(ask.repetitions)))

    def delayed(self, notice: ReadDelayed, sender: Address, now: float) -> None:
        """See `Link.delayed`."""
        ask = self._asks.get(notice.request)
        if ask is None or ask.to != sender or ask.waiting or ask.wire.kind not in _READS:
            return
        self.peer(sender, now).heard_at = now
        wait_s = min(notice.wait_ms / 1000, self._settings.retransmit_s_max)
        until = min(now + wait_s, ask.sent_at + DELAY_S_MAX)
        ask.expires = max(ask.expires, until + ask.budget_s)
        # The unit has it, so earlier retransmissions indicate no loss. And as for a parked Read,
        # the time until the reply is no sample of the round trip.
        ask.repetitions, ask.delayed = 0, True
        self.timers.set(ask, min(ask.expires, now + wait_s))

    def acknowledged(self, ack: FragmentAck, frame: Frame, sender: Address, now: float) -> None:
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
            if transfer.ask is not None:
                self._await_reply(transfer.ask, peer, now - transfer.started, now)
        else:
            landed, lost = transfer.acknowledge(ack, now)
            peer.landed(landed, answered=True)
            transfer.repetitions = 0
            if landed:
                transfer.expires = now + transfer.budget_s
            self._send_lost(transfer, lost, peer, now)
            self._watch(transfer, peer, now)
        self._pump(peer, now)

    def _send_missing(self, key: MessageKey, ack: FragmentAck, now: float) -> None:
        """Send again what was lost of a burst; if it is a request, its answer takes longer."""
        size = self._outbox.put_missing(key, gaps_in(ack))
        if not size:
            return
        peer = self.peer(key.to, now)
        peer.lacked(size, now)
        ask = self._asks.get(key.request)
        if ask is not None and (ask.to, ask.wire.kind) == (key.to, key.kind):
            # The answer needs what was missing, and cannot come before.
            ask.sent_at = now
            wait = ask.patience + peer.interval(ask.repetitions)
            self.timers.set(ask, min(ask.expires, now + wait))

    # Requests.

    def _repeat(self, ask: Ask, peer: Peer, now: float) -> None:
        """The answer is overdue: send the request again, if the budget allows."""
        if peer.is_behind(ask.number, now) and not ask.delayed:
            self.timers.set(ask, min(ask.expires, now + peer.interval(0)))
            return
        # The first repetition is waited for no longer than the request was: that one datagram was
        # lost says nothing of the next.
        wait = peer.interval(ask.repetitions)
        if ask.repetitions:
            # Its own waits grow already.
            peer.lost(ask.size, now)
        elif not ask.delayed:
            peer.timed_out(ask.size, now)
        if not peer.spend_retry(now):
            self._counters.deferred += 1
        elif ask.frames:
            ask.repetitions += 1
            wait += ask.patience
            self._counters.retransmits += len(ask.frames)
            self._outbox.put_burst(ask.to, ask.wire, ask.frames)
        else:
            # The receiver had it all, so the answer was lost or is late: only the whole request,
            # as a new attempt, makes it answer again.
            ask.repetitions += 1
            self._begin_ask_transfer(ask, now)
            return
        self.timers.set(ask, min(ask.expires, now + wait))

    def _await_reply(self, ask: Ask, peer: Peer, took_s: float, now: float) -> None:
        """A large body has arrived: wait for the answer.

        What took so long to get there takes as long again at each further unit of the chain.
        """
        ask.transfer = None
        ask.expires = now + ask.budget_s
        wait = peer.interval(ask.repetitions) + 4 * took_s
        self.timers.set(ask, min(ask.expires, now + wait))

    def _forget(self, ask: Ask, peer: Peer, now: float, *, answered: bool) -> None:
        ask.done = True
        del self._asks[ask.wire.request]
        if ask.transfer is not None:
            self._end_transfer(ask.transfer, peer, answered=answered)
        if not ask.waiting:
            peer.landed(ask.size, answered=answered)
        self._pump(peer, now)

    # Transfers.

    def _begin_ask_transfer(self, ask: Ask, now: float) -> None:
        wire = ask.wire
        key = MessageKey(ask.to, wire.kind, wire.request, wire.epoch, wire.offset)
        ask.waiting = False
        # The transfer has its own timer; until it is done nothing else is to be repeated.
        ask.expires = math.inf
        self.timers.set(ask, ask.expires)
        ask.transfer = self._begin_transfer(key, wire, now, ask.budget_s, ask)

    def _begin_transfer(
        self, key: MessageKey, wire: Encoded, now: float, budget_s: float, ask: Ask | None = None
    ) -> BodyTransfer:
        self._attempts = self._attempts + 1 & ATTEMPT_MASK
        transfer = BodyTransfer(
            key.to,
            wire,
            flags=FLAG_TRANSFER | self._attempts,
            datagram_bytes_max=self._settings.datagram_bytes_max,
            budget_s=budget_s,
            ask=ask,
        )
        transfer.started, transfer.expires = now, now + budget_s
        self._transfers[key] = transfer
        peer = self.peer(key.to, now)
        transfer.queued = True
        peer.waiting.append(transfer)
        self._watch(transfer, peer, now)
        self._pump(peer, now)
        return transfer

    def _end_transfer(self, transfer: BodyTransfer, peer: Peer, *, answered: bool) -> None:
        transfer.done = True
        peer.landed(transfer.in_flight, answered=answered)
        wire = transfer.wire
        key = MessageKey(transfer.to, wire.kind, wire.request, wire.epoch, wire.offset)
        del self._transfers[key]
        if transfer.ask is None:
            self.held.remove(transfer.to, wire)

    def _transfer_due(self, transfer: BodyTransfer, peer: Peer, now: float) -> None:
        """Give up a transfer, or send again what is lost, or ask what has arrived."""
        waits = transfer.queued and not transfer.in_flight
        if now >= transfer.expires and waits and peer.answers_within(transfer.budget_s, now):
            # As with a request: what waits for the window has time while the peer answers others.
            transfer.expires = peer.heard_at + transfer.budget_s
        if now >= transfer.expires:
            ask = transfer.ask
            if ask is None:
                self._counters.abandoned += 1
            else:
                ask.transfer, ask.expires = None, now
                self.timers.set(ask, now)
            self._end_transfer(transfer, peer, answered=False)
            self._pump(peer, now)
            return
        if now >= transfer.overtaken_at:
            self._send_lost(transfer, transfer.take_overtaken(now), peer, now)
            self._pump(peer, now)
        if now < transfer.probe_at:
            self._set_timer(transfer)
            return
        repetitions = transfer.repetitions
        if not transfer.queued or transfer.in_flight:
            # Not from the retry budget: a probe is small, and what it makes us send again is
            # known to be missing.
            peer.timed_out(0, now)
            transfer.repetitions += 1
            self._counters.probes += 1
            self._outbox.put(transfer.to, transfer.probe(self._outbox.cluster, now))
        transfer.probe_at = now + peer.interval(repetitions)
        self._set_timer(transfer)

    def _send_lost(self, transfer: BodyTransfer, lost: int, peer: Peer, now: float) -> None:
        """Queue what is to be sent again, `lost` bytes of which were still counted as in flight."""
        if lost:
            peer.landed(lost, answered=False)
            peer.lost(lost, now)
        if transfer.next_size and not transfer.queued:
            transfer.queued = True
            # Before what others wait to send: most of it is there already.
            peer.waiting.appendleft(transfer)

    def _watch(self, transfer: BodyTransfer, peer: Peer, now: float) -> None:
        """Ask what has arrived, should nothing be heard for a while from now on."""
        transfer.probe_at = now + peer.interval(transfer.repetitions)
        self._set_timer(transfer)

    def _set_timer(self, transfer: BodyTransfer) -> None:
        due = min(transfer.probe_at, transfer.overtaken_at, transfer.expires)
        self.timers.set(transfer, due)

    # The window.

    def _pump(self, peer: Peer, now: float) -> None:
        """Send what the window has room for, in the order in which it was asked for."""
        waiting = peer.waiting
        while waiting:
            item = waiting[0]
            if isinstance(item, BodyTransfer):
                if not item.done and not self._send_fragments(item, peer, now):
                    return
                item.queued = False
            elif not item.done:
                if not peer.fits(item.size):
                    return
                item.waiting = False
                item.sent_at = now
                if peer.answers_within(item.budget_s, now):
                    item.expires = now + item.budget_s
                peer.sent += 1
                item.number = peer.sent
                peer.took_off(item.size)
                self._outbox.put_burst(item.to, item.wire, item.frames)
                wait = item.patience + peer.interval(0)
                self.timers.set(item, min(item.expires, now + wait))
            waiting.popleft()

    def _send_fragments(self, transfer: BodyTransfer, peer: Peer, now: float) -> bool:
        """Send fragments as the window allows; False if some have to wait for it."""
        sent, sent_new, has_room = False, False, True
        while transfer.probe_sent_at is None and has_room and (size := transfer.next_size):
            has_room = peer.fits(size)
            if has_room:
                frame, again = transfer.next_frame(self._outbox.cluster, now)
                peer.took_off(size)
                self._counters.retransmits += again
                self._outbox.put(transfer.to, frame)
                sent, sent_new = True, sent_new or not again
        if sent:
            # Repeating gains no time: a path may carry the probes and lose every fragment.
            if sent_new and peer.answers_within(transfer.budget_s, now):
                transfer.expires = now + transfer.budget_s
            self._watch(transfer, peer, now)
        return has_room

    def _forget_a_peer(self) -> None:
        for to in list(self._peers)[:64]:
            peer = self._peers.pop(to)
            if peer.idle:
                return
            self._peers[to] = peer
