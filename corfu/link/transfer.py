"""A request that waits for its answer, and the sending side of a body too large for one burst."""

from __future__ import annotations

import heapq
import math
import struct
from collections import Counter, deque
from collections.abc import Iterator
from typing import Generic, NamedTuple, TypeVar

from msgspec import Struct, field

from corfu.codec import HEADER_BYTES, Encoded, Frame, encode_frame
from corfu.errors import WireError
from corfu.types import Address, ClusterId, Epoch, Offset, RequestId

# What links say to each other about the fragments of a transfer.
#
# Both frames carry the request id, epoch, offset and flags of the transfer they speak of in their
# headers, so nothing is looked up by anything a sender could choose freely.

FRAGMENT_ACK = 240
FRAGMENT_PROBE = 241
LINK_KINDS_MIN = 240

REFUSAL = 242
"""A plain frame without payload: a server takes nothing of this sender. Its epoch says why."""

FLAG_TRANSFER = 0x8000
"""The receiver acknowledges the fragments. The low byte of the flags numbers the attempt."""

ATTEMPT_MASK = 0x00FF

UNKNOWN, PARTIAL, COMPLETE = 0, 1, 2

GREETING = 0
"""Stands for the kind in a probe about no transfer at all, which is answered as any other."""

QUESTION = 254
"""Stands for the kind in a plain probe that asks why a key gets no answer."""

PASS = 255
"""Stands for the kind in a probe whose serial proves that whoever returns it was reached."""

_PROBE = struct.Struct(">BI")
PROBE_BYTES = _PROBE.size
_ACK = struct.Struct(">BBIHHH")
ACK_BYTES_MIN = _ACK.size


class FragmentProbe(NamedTuple):
    """Sender: which fragments have you? `serial` (from 1) is repeated in the answer."""

    kind: int
    serial: int


class FragmentAck(NamedTuple):
    """Receiver: of the transfer of a `kind`, these fragments are here.

    All below `base` are; of the `covered` from `base` on, those whose bit is set in `bits`
    (bit 0 is `base`); of those above nothing is said. `serial` is that of the probe it
    answers, or 0; then `trigger` is the fragment whose arrival caused it.
    """

    kind: int
    state: int
    serial: int
    base: int
    covered: int
    trigger: int
    bits: int


def gaps_in(ack: FragmentAck) -> list[int]:
    """Return the fragments that are missing below others that have arrived."""
    return [ack.base + bit for bit in range(ack.covered) if not ack.bits >> bit & 1]


def encode_probe(probe: FragmentProbe) -> bytes:
    """Encode a probe's payload."""
    return _PROBE.pack(*probe)


def decode_probe(payload: bytes | memoryview) -> FragmentProbe:
    """Decode a probe's payload; raises WireError."""
    if len(payload) != _PROBE.size:
        raise WireError("no probe")
    probe = FragmentProbe(*_PROBE.unpack(payload))
    if not probe.serial:
        raise WireError("a probe without a serial")
    return probe


def encode_ack(ack: FragmentAck) -> bytes:
    """Encode an ack's payload."""
    assert ack.bits >> ack.covered == 0
    head = _ACK.pack(ack.kind, ack.state, ack.serial, ack.base, ack.covered, ack.trigger)
    return head + ack.bits.to_bytes((ack.covered + 7) // 8, "little")


def decode_ack(payload: bytes | memoryview) -> FragmentAck:
    """Decode an ack's payload; raises WireError."""
    if len(payload) < _ACK.size:
        raise WireError("no ack")
    kind, state, serial, base, covered, trigger = _ACK.unpack_from(payload)
    if len(payload) != _ACK.size + (covered + 7) // 8 or state > COMPLETE:
        raise WireError("an ack whose length or state is wrong")
    bits = int.from_bytes(payload[_ACK.size :], "little")
    if bits >> covered:
        raise WireError("an ack with bits beyond its end")
    return FragmentAck(kind, state, serial, base, covered, trigger, bits)


# A heap of things that are due some time, cheap where most of them are done before.


class Timed:
    """Something with a time at which it is looked at.

    `scheduled` is the time under which it stands in the heap, if it does; `due` may have moved
    further since. What is `done` is dropped when its time comes.
    """

    __slots__ = ("done", "due", "scheduled")

    def __init__(self) -> None:
        self.done = False
        self.due = 0.0
        self.scheduled: float | None = None


T = TypeVar("T", bound=Timed)


class DueTimes(Generic[T]):
    """Each item has at most one time; a later one replaces it without touching the heap."""

    __slots__ = ("_heap", "_pushes")

    def __init__(self) -> None:
        self._heap: list[tuple[float, int, T]] = []
        self._pushes = 0

    def set(self, item: T, due: float) -> None:
        """Look at `item` at `due`, and no earlier."""
        item.due = due
        if item.scheduled is None or due < item.scheduled:
            item.scheduled = due
            # The number keeps ties in the order in which they were made.
            self._pushes += 1
            heapq.heappush(self._heap, (due, self._pushes, item))

    @property
    def deadline(self) -> float | None:
        """When the next item is due; None if there is none."""
        heap = self._heap
        while heap:
            when, _, item = heap[0]
            if not item.done and item.scheduled == when and item.due <= when:
                return when
            heapq.heappop(heap)
            if not item.done and item.scheduled == when:
                item.scheduled = None
                self.set(item, item.due)
        return None

    def pop(self, now: float) -> T | None:
        """Take the next item that is due at `now`; None if there is none."""
        deadline = self.deadline
        if deadline is None or deadline > now:
            return None
        item = heapq.heappop(self._heap)[2]
        item.scheduled = None
        return item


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


# What a link counts: for operators and for tests, never for a decision.


class LinkCounters(Struct):
    """Totals since the link was made.

    Attributes:
        retransmits: Requests and fragments sent again.
        probes: Questions about what of a transfer has arrived.
        deferred: Repetitions put off because the retry budget was used up.
        expired: Requests that ended without a reply.
        refused: Requests not taken because the table was full.
        abandoned: One-way transfers given up, or not begun for want of room.
        drops: Received bytes that were no use, by reason: short, foreign, malformed, digest,
            cluster, kind, body, fragment, evicted, late.
    """

    datagrams_in: int = 0
    datagrams_out: int = 0
    bytes_in: int = 0
    bytes_out: int = 0
    frames_in: int = 0
    frames_out: int = 0
    messages_in: int = 0
    retransmits: int = 0
    probes: int = 0
    deferred: int = 0
    expired: int = 0
    refused: int = 0
    abandoned: int = 0
    drops: Counter[str] = field(default_factory=Counter)


# The receiving side: fragments put together, within bounds of bytes and time.

ACK_FRAGMENTS = 8
ACK_BYTES = 16 << 10
"""A transfer is acknowledged after so many fragments or bytes, whichever comes first."""

COMPLETED_MAX = 1024
"""Completed transfers remembered, so that late fragments deliver nothing a second time."""

JOINED_MAX = 16
"""Bursts remembered that were whole lately: of one that was sent twice a rest comes later."""

PARTIAL_BYTES_MIN = 512
"""What an incomplete body costs beside its bytes, for the bound on all of them."""


class Key(NamedTuple):
    """What a fragment belongs to. Never an entry id: attempts at two offsets must not mix."""

    sender: Address
    kind: int
    flags: int
    request: RequestId
    epoch: Epoch
    offset: Offset


class _Partial:
    """A body of which not all fragments are here."""

    __slots__ = (
        "asked",
        "buffer",
        "chunk",
        "disordered",
        "fragments",
        "last",
        "missing",
        "received",
        "touched",
        "unacked",
    )

    def __init__(self, fragments: int, total: int) -> None:
        self.buffer = bytearray(total)
        self.fragments = fragments
        self.missing = fragments
        self.received = 0
        """The fragments that are here, as bits."""
        self.chunk = 0
        self.last = 0
        self.touched = 0.0
        self.unacked = [0, 0]
        self.asked = False
        """Its sender was told what it lacks: what comes from now on is not in order."""
        self.disordered = False
        """It came out of order before: what it lacks may still be on its way."""

    def take(self, frame: Frame) -> bool | None:
        """Store a fragment; False if it is here already, None if it contradicts the others."""
        length, total, final = len(frame.payload), len(self.buffer), self.fragments - 1
        if frame.fragments != self.fragments or frame.total != total or not length:
            return None
        chunk = self.chunk
        if frame.fragment < final:
            # Every fragment but the last has one length; the last has what is left.
            if (chunk and chunk != length) or not 0 < total - final * length <= length:
                return None
            if self.last and total - final * length != self.last:
                return None
            self.chunk = length
            position = frame.fragment * length
        else:
            if chunk and length != total - final * chunk:
                return None
            self.last = length
            position = total - length
        bit = 1 << frame.fragment
        if self.received & bit:
            return False
        if self.received > bit and not self.asked:
            self.disordered = True
        self.received |= bit
        self.missing -= 1
        self.buffer[position : position + length] = frame.payload
        return True


class Reassembly:
    """Bodies under way from all senders."""

    def __init__(
        self, *, bytes_max: int, s_max: float, ack_room: int, counters: LinkCounters
    ) -> None:
        """Start empty.

        Args:
            bytes_max: Bound on the bodies held; the one untouched for longest goes first.
            s_max: How long a body may go without a new fragment.
            ack_room: Bytes of bitmap that fit an ack.
            counters: Where drops are counted.
        """
        self._bytes_max = bytes_max
        self._s_max = s_max
        self._ack_bits = 8 * ack_room
        self._counters = counters
        self.bytes_held = 0
        """Bytes of bodies that are not complete."""
        # In the order of their last fragment: the first one is the next to go.
        self._partials: dict[Key, _Partial] = {}
        self._newest: dict[Address, Key] = {}
        """The burst of each sender's last fragment, if it lacks something and nobody was told."""
        self._completed: dict[Key, None] = {}
        self._joined: deque[Key] = deque(maxlen=JOINED_MAX)

    @property
    def deadline(self) -> float:
        """When the oldest incomplete body is dropped; there is one."""
        return next(iter(self._partials.values())).touched + self._s_max

    def expire(self, now: float) -> None:
        """Drop what has had no new fragment for too long."""
        while self._partials and self.deadline <= now:
            self._evict()

    def add(
        self, frame: Frame, sender: Address, now: float
    ) -> tuple[bytearray | None, FragmentAck | None]:
        """Take a fragment; returns the whole body if it was the last one, and an ack to send."""
        key = Key(sender, frame.kind, frame.flags, frame.request, frame.epoch, frame.offset)
        transfer = bool(frame.flags & FLAG_TRANSFER)
        if transfer and key in self._completed:
            self._counters.drops["late"] += 1
            return None, self._ack_complete(frame.kind, 0)
        partial = self._partials.get(key)
        if partial is None:
            partial = self._begin(key, frame)
        taken = partial.take(frame)
        if taken is None:
            self._counters.drops["fragment"] += 1
            if partial.missing == partial.fragments:
                self._remove(key)
            return None, None
        if taken:
            # Only what is new keeps a body alive.
            del self._partials[key]
            self._partials[key] = partial
            partial.touched = now
        if partial.missing:
            if transfer:
                return None, self._ack_now_and_then(partial, frame)
            return None, self._ack_gaps(partial, frame, key, fresh=taken)
        self._remove(key)
        if not transfer:
            self._joined.append(key)
            return partial.buffer, None
        self._remember(key)
        return partial.buffer, self._ack_complete(frame.kind, 0)

    def overtaken(self, frame: Frame, sender: Address) -> tuple[Key, FragmentAck] | None:
        """Return what the sender's last burst lacks, if this frame is of another message.

        It was sent later: what has not arrived by now is lost, most likely.
        """
        key = self._newest.get(sender)
        if key is None or key[1:] == (
            frame.kind,
            frame.flags,
            frame.request,
            frame.epoch,
            frame.offset,
        ):
            return None
        del self._newest[sender]
        partial = self._partials[key]
        if partial.disordered:
            return None
        partial.asked = True
        # All of it was sent, so all that is not here is missing, up to the end.
        ack = self._ack_partial(partial, key.kind, 0, 0)
        covered = min(partial.fragments - ack.base, self._ack_bits)
        return key, ack._replace(covered=covered)

    def answer(self, key: Key, kind: int, serial: int) -> FragmentAck:
        """Return the answer to a probe about the transfer `key`."""
        if key in self._completed:
            return self._ack_complete(kind, serial)
        partial = self._partials.get(key)
        if partial is None:
            return FragmentAck(kind, UNKNOWN, serial, 0, 0, 0, 0)
        return self._ack_partial(partial, kind, serial, 0)

    def _begin(self, key: Key, frame: Frame) -> _Partial:
        self.bytes_held += frame.total + PARTIAL_BYTES_MIN
        while self._partials and self.bytes_held > self._bytes_max:
            self._evict()
        partial = self._partials[key] = _Partial(frame.fragments, frame.total)
        # Nobody waits for more of it. What is sent again as a whole begins with its first fragment.
        partial.disordered = frame.fragment > 0 and key in self._joined
        return partial

    def _evict(self) -> None:
        self._remove(next(iter(self._partials)))
        self._counters.drops["evicted"] += 1

    def _remove(self, key: Key) -> None:
        if self._newest.get(key.sender) == key:
            del self._newest[key.sender]
        self.bytes_held -= len(self._partials.pop(key).buffer) + PARTIAL_BYTES_MIN

    def _remember(self, key: Key) -> None:
        self._completed[key] = None
        if len(self._completed) > COMPLETED_MAX:
            del self._completed[next(iter(self._completed))]

    def _ack_now_and_then(self, partial: _Partial, frame: Frame) -> FragmentAck | None:
        unacked = partial.unacked
        unacked[0] += 1
        unacked[1] += len(frame.payload)
        # The last one, and one that fills a gap, are acknowledged at once: nothing may follow that
        # would tell the sender what is missing (RFC 5681, section 4.2).
        follows = frame.fragment + 1 == partial.received.bit_length() < partial.fragments
        if follows and unacked[0] < ACK_FRAGMENTS and unacked[1] < ACK_BYTES:
            return None
        unacked[0] = unacked[1] = 0
        return self._ack_partial(partial, frame.kind, 0, frame.fragment)

    def _ack_gaps(
        self, partial: _Partial, frame: Frame, key: Key, *, fresh: bool
    ) -> FragmentAck | None:
        """Say what a burst lacks, once nothing is to follow that would fill the gaps."""
        self._newest.pop(key.sender, None)
        if partial.disordered:
            return None
        rest = frame.fragments - frame.fragment
        # What is here already comes again with all of the burst, and the others follow.
        follows = not fresh and rest > 1
        if follows or partial.received >> frame.fragment != (1 << rest) - 1:
            self._newest[key.sender] = key
            return None
        partial.asked = True
        return self._ack_partial(partial, frame.kind, 0, frame.fragment)

    def _ack_partial(self, partial: _Partial, kind: int, serial: int, trigger: int) -> FragmentAck:
        received = partial.received
        # The lowest clear bit: all fragments below it are here.
        base = ((received + 1) & ~received).bit_length() - 1
        covered = min(partial.fragments - base, self._ack_bits)
        if not serial:
            # Only the answer to a probe speaks of what has not arrived.
            covered = min(covered, (received >> base).bit_length())
        bits = (received >> base) & ((1 << covered) - 1)
        return FragmentAck(kind, PARTIAL, serial, base, covered, trigger, bits)

    @staticmethod
    def _ack_complete(kind: int, serial: int) -> FragmentAck:
        return FragmentAck(kind, COMPLETE, serial, 0xFFFF, 0, 0xFFFF, 0)


def is_transfer(flags: int) -> bool:
    """Tell whether these are flags of a transfer that we know how to acknowledge."""
    return bool(flags & FLAG_TRANSFER) and not flags & ~(FLAG_TRANSFER | ATTEMPT_MASK)
