"""A request that waits for its answer, and the sending side of a body too large for one burst."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator

from corfu.codec import HEADER_BYTES, Encoded, Frame, encode_frame
from corfu.link.control import FRAGMENT_PROBE, UNKNOWN, FragmentAck, FragmentProbe, encode_probe
from corfu.link.deadlines import Scheduled
from corfu.types import Address, ClusterId


class PendingRequest(Scheduled):
    """A request and how often it was sent. `transfer` is set while its body is on the way."""

    __slots__ = (
        "budget_s",
        "delayed",
        "expires",
        "frames",
        "park_s",
        "queued",
        "retries",
        "send_number",
        "sent_at",
        "size",
        "to",
        "transfer",
        "wire",
    )

    def __init__(
        self, to: Address, wire: Encoded, budget_s: float, park_s: float, frames: list[bytes]
    ) -> None:
        super().__init__()
        self.to = to
        self.wire = wire
        self.budget_s = budget_s
        """How long it may be unanswered, from when it has left."""
        self.expires = 0.0
        self.park_s = park_s
        """Seconds for which the peer may rightly be silent (a parked read)."""
        self.delayed = False
        """True once the peer has reported that it queued the request."""
        self.frames = frames
        """The whole request; empty if its body goes by transfers."""
        self.size = sum(map(len, frames))
        self.sent_at = 0.0
        self.send_number = 0
        """Its place among those that have left to this peer; 0: it has not, or by transfers."""
        self.retries = 0
        self.queued = True
        self.transfer: BodyTransfer | None = None


def fragments_of(size: int, datagram_bytes_max: int) -> tuple[int, int]:
    """Return how many fragments a body of `size` bytes is cut into, and their length."""
    chunk = datagram_bytes_max - HEADER_BYTES
    return max(1, -(-size // chunk)), chunk


def fragment_frame(
    wire: Encoded,
    body: memoryview,
    cluster: ClusterId,
    flags: int,
    number: int,
    layout: tuple[int, int],
) -> bytes:
    """Return the frame of one fragment of `body`; `layout` is (fragments, their length)."""
    fragments, chunk = layout
    payload = body[number * chunk : (number + 1) * chunk]
    frame = Frame(
        wire.kind,
        flags,
        number,
        fragments,
        len(body),
        cluster,
        wire.request,
        wire.epoch,
        wire.offset,
        payload,
    )
    return encode_frame(frame)


REORDER_S_MIN = 0.001
"""A fragment that later ones have overtaken may still be on its way for so long, at least."""


class BodyTransfer(Scheduled):
    """Which fragments of a body have been sent, and which the receiver holds."""

    __slots__ = (
        "_acked",
        "_body",
        "_latest_acked",
        "_latest_round_trip",
        "_layout",
        "_loss_candidates",
        "_outstanding",
        "_probed_at",
        "_queued",
        "_resent",
        "_send_count",
        "_send_numbers",
        "_sent",
        "_sent_at",
        "_unsent",
        "budget_s",
        "expires",
        "flags",
        "in_flight",
        "loss_check_at",
        "pending",
        "probe_at",
        "probe_sent_at",
        "queued",
        "retries",
        "started",
        "to",
        "wire",
    )

    def __init__(
        self,
        to: Address,
        wire: Encoded,
        *,
        flags: int,
        datagram_bytes_max: int,
        budget_s: float,
        pending: PendingRequest | None,
    ) -> None:
        super().__init__()
        self.to = to
        self.wire = wire
        self.pending = pending
        self.flags = flags
        """Flags of its frames: that it is a transfer, and which attempt."""
        self.started = 0.0
        self.budget_s = budget_s
        """How long it may go on without anything new arriving."""
        self.expires = 0.0
        self.retries = 0
        """Probes since anything was heard of the receiver."""
        self.probe_at = 0.0
        """When to ask what has arrived, if nothing is heard before."""
        self.loss_check_at = math.inf
        """When something that has been overtaken counts as lost."""
        self.queued = False
        self.in_flight = 0
        """Bytes sent and not acknowledged."""
        self.probe_sent_at: float | None = None
        """When the probe left whose answer is awaited; meanwhile no fragment is sent."""
        self._body = memoryview(wire.body)
        self._layout = fragments_of(len(self._body), datagram_bytes_max)
        fragments = self._layout[0]
        self._sent_at = [0.0] * fragments
        self._send_numbers = [0] * fragments
        self._send_count = 0
        """Fragments sent so far, each as often as it was; `_send_numbers` has the last one of each."""
        # The last sending that has arrived, how long it took, and what may have left before it.
        self._latest_acked = 0
        self._latest_round_trip = math.inf
        self._loss_candidates = 0
        self._probed_at: list[float] = []
        # In the order of sending; those that turn out to have arrived are skipped.
        self._unsent = deque(range(fragments))
        # Sets of fragments, as bits of integers. `queued` is what `unsent` names.
        self._queued = (1 << fragments) - 1
        self._sent = self._resent = self._outstanding = self._acked = 0

    @property
    def next_size(self) -> int:
        """Length of the next frame to send; 0 if all that is known to be missing is under way."""
        unsent = self._unsent
        while unsent and self._acked >> unsent[0] & 1:
            self._queued ^= 1 << unsent.popleft()
        return self._size(unsent[0]) if unsent else 0

    def next_frame(self, cluster: ClusterId, now: float) -> tuple[bytes, bool]:
        """Return the next frame to send, and whether it was sent before. `next_size` is not 0."""
        number = self._unsent.popleft()
        bit = 1 << number
        self._queued ^= bit
        resent = bool(self._sent & bit)
        self._resent |= self._sent & bit
        self._sent |= bit
        self._outstanding |= bit
        self._sent_at[number] = now
        self._send_count += 1
        self._send_numbers[number] = self._send_count
        self.in_flight += self._size(number)
        frame = fragment_frame(self.wire, self._body, cluster, self.flags, number, self._layout)
        return frame, resent

    def probe(self, cluster: ClusterId, now: float) -> bytes:
        """Return a frame that asks what has arrived."""
        self._probed_at.append(now)
        self.probe_sent_at = now
        wire = self.wire
        payload = encode_probe(FragmentProbe(wire.kind, len(self._probed_at)))
        head = (FRAGMENT_PROBE, self.flags, 0, 1, len(payload), cluster)
        return encode_frame(Frame(*head, wire.request, wire.epoch, wire.offset, payload))

    def answers_probe(self, ack: FragmentAck) -> bool:
        """Tell whether `ack` answers the newest probe, for the first time."""
        return self.probe_sent_at is not None and ack.serial == len(self._probed_at)

    def round_trip(self, ack: FragmentAck, now: float) -> float | None:
        """Return the round trip that `ack` measures; None if it measures none (Karn)."""
        if ack.serial:
            # Serials are never repeated, so a probe's answer is always its own. Not only the newest
            # one's counts: after round trips have grown, no other would ever come in time.
            known = ack.serial <= len(self._probed_at)
            return now - self._probed_at[ack.serial - 1] if known else None
        if self._sent & ~self._resent & self._outstanding & (1 << ack.trigger):
            return now - self._sent_at[ack.trigger]
        return None

    def acknowledge(self, ack: FragmentAck, now: float) -> tuple[int, int]:
        """Take over what the receiver says; returns how many bytes have arrived, and are lost.

        Any ack proves what arrived. Only the answer to the newest probe proves what is missing:
        nothing was sent after that probe. It also takes back older acks, for the receiver may
        have evicted what it had.
        """
        before = self.in_flight
        all_fragments = (1 << self._layout[0]) - 1
        if ack.state == UNKNOWN:
            arrived, reported = 0, all_fragments
        else:
            arrived = ((1 << ack.base) - 1 | ack.bits << ack.base) & all_fragments
            reported = (1 << ack.base + ack.covered) - 1 & all_fragments
        self._acked |= arrived
        self._update_latest_acked(self._outstanding & arrived, now)
        self._remove_from_flight(arrived)
        acked = before - self.in_flight
        if not self.answers_probe(ack):
            return acked, self.detect_losses(now)
        self.probe_sent_at = None
        self.loss_check_at = math.inf
        # All was sent a timeout ago or more. What the ack has no room for will be settled by a
        # later one; in flight it is not, and must not keep what is known to be missing out of
        # the window.
        lost = self.in_flight
        self._remove_from_flight(self._outstanding)
        missing = reported & ~arrived
        self._acked &= ~missing
        self._requeue(missing)
        return acked, lost

    def detect_losses(self, now: float) -> int:
        """Send again what has not arrived though something sent later has; returns its bytes.

        It may take a quarter longer than that took: networks change the order a little (RFC 8985,
        section 6.2). Until then, `loss_check_at` says when to look again.
        """
        if now < self.loss_check_at < math.inf:
            return 0
        loss_delay = self._latest_round_trip + max(REORDER_S_MIN, self._latest_round_trip / 4)
        lost, self.loss_check_at = 0, math.inf
        for number in _set_bits(self._outstanding & self._loss_candidates):
            if self._send_numbers[number] < self._latest_acked:
                due = self._sent_at[number] + loss_delay
                if due <= now:
                    lost |= 1 << number
                else:
                    self.loss_check_at = min(self.loss_check_at, due)
        before = self.in_flight
        self._remove_from_flight(lost)
        self._requeue(lost)
        return before - self.in_flight

    def _update_latest_acked(self, acked: int, now: float) -> None:
        for number in _set_bits(acked):
            elapsed, resent = now - self._sent_at[number], self._resent >> number & 1
            # What was sent twice and is here sooner than anything can be was late, not lost.
            if self._send_numbers[number] > self._latest_acked and not (
                resent and elapsed < self._latest_round_trip / 2
            ):
                self._latest_acked, self._latest_round_trip = self._send_numbers[number], elapsed
                # First sendings are in the order of the numbers.
                self._loss_candidates = self._sent if resent else (1 << number) - 1 | self._resent

    def _requeue(self, numbers: int) -> None:
        """Send these before all that waits: the whole body waits for them."""
        added = numbers & ~self._queued
        self._queued |= added
        self._unsent.extendleft(reversed(list(_set_bits(added))))

    def _remove_from_flight(self, numbers: int) -> None:
        removed = self._outstanding & numbers
        self._outstanding ^= removed
        for number in _set_bits(removed):
            self.in_flight -= self._size(number)

    def _size(self, number: int) -> int:
        fragments, chunk = self._layout
        if number < fragments - 1:
            return HEADER_BYTES + chunk
        return HEADER_BYTES + len(self._body) - (fragments - 1) * chunk


def _set_bits(bits: int) -> Iterator[int]:
    """Yield the numbers of the set bits, ascending."""
    while bits:
        low = bits & -bits
        yield low.bit_length() - 1
        bits ^= low
