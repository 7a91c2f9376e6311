"""A request that waits for its answer, and the sending side of a body too large for one burst."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator

from corfu.codec import HEADER_BYTES, Encoded, Frame, encode_frame
from corfu.link.control import FRAGMENT_PROBE, UNKNOWN, FragmentAck, FragmentProbe, encode_probe
from corfu.link.deadlines import Timed
from corfu.types import Address, ClusterId


class Ask(Timed):
    """A request and how often it was sent. `transfer` is set while its body is on the way."""

    __slots__ = (
        "budget_s",
        "delayed",
        "expires",
        "frames",
        "number",
        "patience",
        "repetitions",
        "sent_at",
        "size",
        "to",
        "transfer",
        "waiting",
        "wire",
    )

    def __init__(
        self, to: Address, wire: Encoded, budget_s: float, patience: float, frames: list[bytes]
    ) -> None:
        super().__init__()
        self.to = to
        self.wire = wire
        self.budget_s = budget_s
        """How long it may be unanswered, from when it has left."""
        self.expires = 0.0
        self.patience = patience
        """Seconds for which the peer may rightly be silent (a parked read)."""
        self.delayed = False
        """True once the peer has reported that it queued the request."""
        self.frames = frames
        """The whole request; empty if its body goes by transfers."""
        self.size = sum(map(len, frames))
        self.sent_at = 0.0
        self.number = 0
        """Its place among those that have left to this peer; 0: it has not, or by transfers."""
        self.repetitions = 0
        self.waiting = True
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


class BodyTransfer(Timed):
    """Which fragments of a body have been sent, and which the receiver holds."""

    __slots__ = (
        "_body",
        "_flying",
        "_held",
        "_layout",
        "_newest",
        "_passed",
        "_probed_at",
        "_queued",
        "_sendings",
        "_sent",
        "_sent_at",
        "_trip",
        "_turns",
        "_twice",
        "_unsent",
        "ask",
        "budget_s",
        "expires",
        "flags",
        "in_flight",
        "overtaken_at",
        "probe_at",
        "probe_sent_at",
        "queued",
        "repetitions",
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
        ask: Ask | None,
    ) -> None:
        super().__init__()
        self.to = to
        self.wire = wire
        self.ask = ask
        self.flags = flags
        """Flags of its frames: that it is a transfer, and which attempt."""
        self.started = 0.0
        self.budget_s = budget_s
        """How long it may go on without anything new arriving."""
        self.expires = 0.0
        self.repetitions = 0
        """Probes since anything was heard of the receiver."""
        self.probe_at = 0.0
        """When to ask what has arrived, if nothing is heard before."""
        self.overtaken_at = math.inf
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
        self._turns = [0] * fragments
        self._sendings = 0
        """Fragments sent so far, each as often as it was; `_turns` has the last one of each."""
        # The last sending that has arrived, how long it took, and what may have left before it.
        self._newest = 0
        self._trip = math.inf
        self._passed = 0
        self._probed_at: list[float] = []
        # In the order of sending; those that turn out to have arrived are skipped.
        self._unsent = deque(range(fragments))
        # Sets of fragments, as bits of integers. `queued` is what `unsent` names.
        self._queued = (1 << fragments) - 1
        self._sent = self._twice = self._flying = self._held = 0

    @property
    def next_size(self) -> int:
        """Length of the next frame to send; 0 if all that is known to be missing is under way."""
        unsent = self._unsent
        while unsent and self._held >> unsent[0] & 1:
            self._queued ^= 1 << unsent.popleft()
        return self._size(unsent[0]) if unsent else 0

    def next_frame(self, cluster: ClusterId, now: float) -> tuple[bytes, bool]:
        """Return the next frame to send, and whether it was sent before. `next_size` is not 0."""
        number = self._unsent.popleft()
        bit = 1 << number
        self._queued ^= bit
        again = bool(self._sent & bit)
        self._twice |= self._sent & bit
        self._sent |= bit
        self._flying |= bit
        self._sent_at[number] = now
        self._sendings += 1
        self._turns[number] = self._sendings
        self.in_flight += self._size(number)
        frame = fragment_frame(self.wire, self._body, cluster, self.flags, number, self._layout)
        return frame, again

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
        if self._sent & ~self._twice & self._flying & (1 << ack.trigger):
            return now - self._sent_at[ack.trigger]
        return None

    def acknowledge(self, ack: FragmentAck, now: float) -> tuple[int, int]:
        """Take over what the receiver says; returns how many bytes have arrived, and are lost.

        Any ack proves what arrived. Only the answer to the newest probe proves what is missing:
        nothing was sent after that probe. It also takes back older acks, for the receiver may
        have evicted what it had.
        """
        before = self.in_flight
        everything = (1 << self._layout[0]) - 1
        if ack.state == UNKNOWN:
            arrived, spoken_of = 0, everything
        else:
            arrived = ((1 << ack.base) - 1 | ack.bits << ack.base) & everything
            spoken_of = (1 << ack.base + ack.covered) - 1 & everything
        self._held |= arrived
        self._note_newest(self._flying & arrived, now)
        self._land(arrived)
        landed = before - self.in_flight
        if not self.answers_probe(ack):
            return landed, self.take_overtaken(now)
        self.probe_sent_at = None
        self.overtaken_at = math.inf
        # All was sent a timeout ago or more. What the ack has no room for will be settled by a
        # later one; in flight it is not, and must not keep what is known to be missing out of
        # the window.
        lost = self.in_flight
        self._land(self._flying)
        missing = spoken_of & ~arrived
        self._held &= ~missing
        self._send_again(missing)
        return landed, lost

    def take_overtaken(self, now: float) -> int:
        """Send again what has not arrived though something sent later has; returns its bytes.

        It may take a quarter longer than that took: networks change the order a little (RFC 8985,
        section 6.2). Until then, `overtaken_at` says when to look again.
        """
        if now < self.overtaken_at < math.inf:
            return 0
        patience = self._trip + max(REORDER_S_MIN, self._trip / 4)
        lost, self.overtaken_at = 0, math.inf
        for number in _numbers(self._flying & self._passed):
            if self._turns[number] < self._newest:
                due = self._sent_at[number] + patience
                if due <= now:
                    lost |= 1 << number
                else:
                    self.overtaken_at = min(self.overtaken_at, due)
        before = self.in_flight
        self._land(lost)
        self._send_again(lost)
        return before - self.in_flight

    def _note_newest(self, landed: int, now: float) -> None:
        for number in _numbers(landed):
            took, twice = now - self._sent_at[number], self._twice >> number & 1
            # What was sent twice and is here sooner than anything can be was late, not lost.
            if self._turns[number] > self._newest and not (twice and took < self._trip / 2):
                self._newest, self._trip = self._turns[number], took
                # First sendings are in the order of the numbers.
                self._passed = self._sent if twice else (1 << number) - 1 | self._twice

    def _send_again(self, numbers: int) -> None:
        """Send these before all that waits: the whole body waits for them."""
        again = numbers & ~self._queued
        self._queued |= again
        self._unsent.extendleft(reversed(list(_numbers(again))))

    def _land(self, numbers: int) -> None:
        landed = self._flying & numbers
        self._flying ^= landed
        for number in _numbers(landed):
            self.in_flight -= self._size(number)

    def _size(self, number: int) -> int:
        fragments, chunk = self._layout
        if number < fragments - 1:
            return HEADER_BYTES + chunk
        return HEADER_BYTES + len(self._body) - (fragments - 1) * chunk


def _numbers(bits: int) -> Iterator[int]:
    """Yield the numbers of the set bits, ascending."""
    while bits:
        low = bits & -bits
        yield low.bit_length() - 1
        bits ^= low
