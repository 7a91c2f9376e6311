"""Sender-side state of a pending request, and of the transfer of a body larger than one burst."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator

from corfu.codec import HEADER_BYTES, Encoded, Frame, encode_frame
from corfu.link.control import FRAGMENT_PROBE, UNKNOWN, FragmentAck, FragmentProbe, encode_probe
from corfu.link.deadlines import Scheduled
from corfu.types import Address, ClusterId


class PendingRequest(Scheduled):
    """A request that is waiting for its reply, with its retransmission state.

    `queued` is True while it waits for room in the congestion window. `transfer` is set while its
    body is being transferred.
    """

    __slots__ = (
        "budget_s",
        "delayed",
        "expires",
        "frames",
        "in_read_window",
        "park_s",
        "queued",
        "reply_by",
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
        """The timeout in seconds, counted from the first transmission."""
        self.expires = 0.0
        self.reply_by: float | None = None
        """The value of `expires` between its transfers, once one of them has completed."""
        self.park_s = park_s
        """Seconds for which the peer may hold the request before it replies (a parked Read)."""
        self.delayed = False
        """True once the peer has reported that it queued the request."""
        self.in_read_window = False
        """True while the peer's `ReadWindow` has the request."""
        self.frames = frames
        """The encoded frames of the request; empty if its body is sent as a transfer."""
        self.size = sum(map(len, frames))
        self.sent_at = 0.0
        self.send_number = 0
        """Its position in the order of sends to this peer; 0 if it is unsent or a transfer."""
        self.retries = 0
        self.queued = True
        self.transfer: BodyTransfer | None = None


def fragments_of(size: int, datagram_bytes_max: int) -> tuple[int, int]:
    """Return the number of fragments for a body of `size` bytes, and the fragment length."""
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
    """Encode fragment `number` of `body`. `layout` is the result of `fragments_of`."""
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
"""The minimum reordering window: the extra time before an overtaken fragment counts as lost."""


class BodyTransfer(Scheduled):
    """Sender-side state of one transfer: the fragments that are sent, acknowledged and lost."""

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
        """The flags of its frames: `FLAG_TRANSFER` and the attempt number."""
        self.started = 0.0
        self.budget_s = budget_s
        """Seconds without progress after which the transfer expires."""
        self.expires = 0.0
        self.retries = 0
        """The number of probes sent since the last acknowledgement."""
        self.probe_at = 0.0
        """The time at which to probe the receiver, unless an acknowledgement arrives first."""
        self.loss_check_at = math.inf
        """The time at which the next overtaken fragment counts as lost."""
        self.queued = False
        self.in_flight = 0
        """Bytes sent and not acknowledged."""
        self.probe_sent_at: float | None = None
        """The send time of the unanswered probe, if any. No fragment is sent until its answer."""
        self._body = memoryview(wire.body)
        self._layout = fragments_of(len(self._body), datagram_bytes_max)
        fragments = self._layout[0]
        self._sent_at = [0.0] * fragments
        self._send_numbers = [0] * fragments
        self._send_count = 0
        """Transmissions so far, including repeats. `_send_numbers` has each fragment's latest."""
        # The send number of the latest acknowledged transmission, its round-trip time, and the
        # fragments that may have been sent before it.
        self._latest_acked = 0
        self._latest_round_trip = math.inf
        self._loss_candidates = 0
        self._probed_at: list[float] = []
        # The send queue. Fragments that are acknowledged while queued are skipped.
        self._unsent = deque(range(fragments))
        # Sets of fragments, as bitmaps. `_queued` has the fragments that are in `_unsent`.
        self._queued = (1 << fragments) - 1
        self._sent = self._resent = self._outstanding = self._acked = 0

    @property
    def frame_bytes_max(self) -> int:
        """The length of its longest frame."""
        return self._size(0)

    @property
    def next_size(self) -> int:
        """The length of the next frame to send, or 0 if no fragment is waiting to be sent."""
        unsent = self._unsent
        while unsent and self._acked >> unsent[0] & 1:
            self._queued ^= 1 << unsent.popleft()
        return self._size(unsent[0]) if unsent else 0

    def next_frame(self, cluster: ClusterId, now: float) -> tuple[bytes, bool]:
        """Return the next frame, and whether it is a retransmission. Requires `next_size > 0`."""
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
        """Return a probe frame, which asks the receiver which fragments have arrived."""
        self._probed_at.append(now)
        self.probe_sent_at = now
        wire = self.wire
        payload = encode_probe(FragmentProbe(wire.kind, len(self._probed_at)))
        head = (FRAGMENT_PROBE, self.flags, 0, 1, len(payload), cluster)
        return encode_frame(Frame(*head, wire.request, wire.epoch, wire.offset, payload))

    def answers_probe(self, ack: FragmentAck) -> bool:
        """Return True if `ack` is the first answer to the latest probe."""
        return self.probe_sent_at is not None and ack.serial == len(self._probed_at)

    def round_trip(self, ack: FragmentAck, now: float) -> float | None:
        """Return the round-trip sample from `ack`, or None if there is none (Karn's algorithm)."""
        if ack.serial:
            # Serials are unique, so the answer to a probe is unambiguous. Answers to older probes
            # count too: after round trips have grown, no answer would arrive before the next probe.
            known = ack.serial <= len(self._probed_at)
            return now - self._probed_at[ack.serial - 1] if known else None
        if self._sent & ~self._resent & self._outstanding & (1 << ack.trigger):
            return now - self._sent_at[ack.trigger]
        return None

    def acknowledge(self, ack: FragmentAck, now: float) -> tuple[int, int]:
        """Apply an ack, and return the bytes newly acknowledged and the bytes declared lost.

        Any ack proves which fragments arrived. Only the answer to the latest probe proves which are
        missing, because nothing was sent after that probe. It also overrides older acks, because
        the receiver may have evicted its fragments.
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
        # Every outstanding fragment was sent at least one timeout ago, so none is still in flight.
        # A later ack reports those beyond this ack's bitmap. Until then they must not occupy the
        # window, which the fragments known to be missing need.
        lost = self.in_flight
        self._remove_from_flight(self._outstanding)
        missing = reported & ~arrived
        self._acked &= ~missing
        self._requeue(missing)
        return acked, lost

    def detect_losses(self, now: float) -> int:
        """Requeue the fragments that later ones have overtaken, and return their bytes.

        Networks reorder packets slightly, so a fragment counts as lost only after 1.25 times the
        round trip of the later one (RFC 8985, section 6.2). `loss_check_at` is set to the time of
        the next check.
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
            # If a resent fragment is acknowledged in under half a round trip, the ack is for the
            # original, which was late rather than lost.
            if self._send_numbers[number] > self._latest_acked and not (
                resent and elapsed < self._latest_round_trip / 2
            ):
                self._latest_acked, self._latest_round_trip = self._send_numbers[number], elapsed
                # First transmissions are in the order of the fragment numbers.
                self._loss_candidates = self._sent if resent else (1 << number) - 1 | self._resent

    def _requeue(self, numbers: int) -> None:
        """Put these fragments at the front of the send queue, since they delay the whole body."""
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
    """Yield the positions of the set bits, in ascending order."""
    while bits:
        low = bits & -bits
        yield low.bit_length() - 1
        bits ^= low
