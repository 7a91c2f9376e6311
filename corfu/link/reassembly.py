"""The receiving side of a link: reassembly of fragments, with memory and time limits."""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from corfu.codec import Frame
from corfu.link.control import COMPLETE, FLAG_TRANSFER, PARTIAL, UNKNOWN, FragmentAck
from corfu.link.counters import LinkCounters
from corfu.types import Address, Epoch, Offset, RequestId

ACK_FRAGMENTS = 8
ACK_BYTES = 16 << 10
"""A transfer is acknowledged after this many fragments or bytes, whichever comes first."""

COMPLETED_MAX = 1024
"""The number of completed transfers remembered, so that late fragments cause no second delivery."""

JOINED_MAX = 16
"""The number of completed bursts remembered, to recognise late fragments of a duplicate."""

PARTIAL_BYTES_MIN = 512
"""The overhead charged for each incomplete body against the memory limit, besides its length."""


class ReassemblyKey(NamedTuple):
    """Identifies the body to which a fragment belongs.

    It never uses the entry id, because attempts to write one entry at two offsets must not mix.
    """

    sender: Address
    kind: int
    flags: int
    request: RequestId
    epoch: Epoch
    offset: Offset


class _PartialBody:
    """The reassembly buffer of one incomplete body."""

    __slots__ = (
        "buffer",
        "chunk",
        "fragments",
        "gaps_reported",
        "last_length",
        "missing",
        "received",
        "reordered",
        "unacked",
        "updated_at",
    )

    def __init__(self, fragments: int, total: int) -> None:
        self.buffer = bytearray(total)
        self.fragments = fragments
        self.missing = fragments
        self.received = 0
        """Bitmap of the received fragments."""
        self.chunk = 0
        self.last_length = 0
        self.updated_at = 0.0
        self.unacked = [0, 0]
        self.gaps_reported = False
        """True once gaps were reported to the sender. Later fragments are then out of order."""
        self.reordered = False
        """True if fragments arrived out of order, so that missing ones may still be in flight."""

    def is_replaced_by(self, frame: Frame) -> bool:
        """Return True if the sender has begun to repeat the body with another datagram size."""
        is_first = frame.fragment == 0 and not frame.flags
        return is_first and frame.total == len(self.buffer) and frame.fragments != self.fragments

    def add(self, frame: Frame) -> bool | None:
        """Store a fragment. Return False for a duplicate, and None if it is inconsistent."""
        length, total, final = len(frame.payload), len(self.buffer), self.fragments - 1
        if frame.fragments != self.fragments or frame.total != total or not length:
            return None
        chunk = self.chunk
        if frame.fragment < final:
            # All fragments have the same length, except that the last has the remainder.
            if (chunk and chunk != length) or not 0 < total - final * length <= length:
                return None
            if self.last_length and total - final * length != self.last_length:
                return None
            self.chunk = length
            position = frame.fragment * length
        else:
            if chunk and length != total - final * chunk:
                return None
            if self.last_length not in (0, length):
                return None
            self.last_length = length
            position = total - length
        bit = 1 << frame.fragment
        if self.received & bit:
            return False
        if self.received > bit and not self.gaps_reported:
            self.reordered = True
        self.received |= bit
        self.missing -= 1
        self.buffer[position : position + length] = frame.payload
        return True


class Reassembly:
    """Reassembles fragmented bodies from all senders, and produces their acknowledgements."""

    def __init__(
        self, *, bytes_max: int, s_max: float, ack_room: int, counters: LinkCounters
    ) -> None:
        """Set the limits.

        Args:
            bytes_max: The limit on buffered bytes. The least recently updated body is evicted
                first.
            s_max: Seconds without a new fragment after which a body is evicted.
            ack_room: The maximum size of an ack's bitmap, in bytes.
            counters: The statistics in which drops are counted.
        """
        self._bytes_max = bytes_max
        self._s_max = s_max
        self._ack_bits = 8 * ack_room
        self._counters = counters
        self.bytes_held = 0
        """The bytes buffered for incomplete bodies, including overhead."""
        # Ordered by the time of the last new fragment, so the first is the next to be evicted.
        self._partials: dict[ReassemblyKey, _PartialBody] = {}
        self._unreported_burst: dict[Address, ReassemblyKey] = {}
        """For each sender, the burst of its last fragment, if that burst has unreported gaps."""
        self._completed: dict[ReassemblyKey, None] = {}
        self._joined: deque[ReassemblyKey] = deque(maxlen=JOINED_MAX)

    @property
    def deadline(self) -> float:
        """The time at which the oldest incomplete body expires. At least one must exist."""
        return next(iter(self._partials.values())).updated_at + self._s_max

    def clear(self) -> None:
        """Drop all partly received messages."""
        self._partials.clear()
        self._unreported_burst.clear()
        self.bytes_held = 0

    def expire(self, now: float) -> None:
        """Evict the bodies that have received no new fragment for `s_max` seconds."""
        while self._partials and self.deadline <= now:
            self._evict()

    def add(
        self, frame: Frame, sender: Address, now: float
    ) -> tuple[bytearray | None, FragmentAck | None]:
        """Store a fragment. Return the body if it is now complete, and the ack to send, if any."""
        key = ReassemblyKey(
            sender, frame.kind, frame.flags, frame.request, frame.epoch, frame.offset
        )
        transfer = bool(frame.flags & FLAG_TRANSFER)
        if transfer and key in self._completed:
            self._counters.drops["late"] += 1
            return None, self._ack_complete(frame.kind, 0)
        partial = self._partials.get(key)
        if partial is None:
            partial = self._begin(key, frame)
        is_new = partial.add(frame)
        if is_new is None and partial.is_replaced_by(frame):
            self._remove(key)
            return self.add(frame, sender, now)
        if is_new is None:
            self._counters.drops["fragment"] += 1
            if partial.missing == partial.fragments:
                self._remove(key)
            return None, None
        if is_new:
            # Only a new fragment postpones eviction; a duplicate does not.
            del self._partials[key]
            self._partials[key] = partial
            partial.updated_at = now
        if partial.missing:
            if transfer:
                return None, self._delayed_ack(partial, frame)
            return None, self._ack_gaps(partial, frame, key, fresh=is_new)
        self._remove(key)
        if not transfer:
            self._joined.append(key)
            return partial.buffer, None
        self._mark_completed(key)
        return partial.buffer, self._ack_complete(frame.kind, 0)

    def report_gaps(
        self, frame: Frame, sender: Address
    ) -> tuple[ReassemblyKey, FragmentAck] | None:
        """Return a gap report for the sender's last burst, if `frame` is of another message.

        That message was sent after the burst, so fragments that are still missing are probably
        lost.
        """
        key = self._unreported_burst.get(sender)
        if key is None or key[1:] == (
            frame.kind,
            frame.flags,
            frame.request,
            frame.epoch,
            frame.offset,
        ):
            return None
        del self._unreported_burst[sender]
        partial = self._partials[key]
        if partial.reordered:
            return None
        partial.gaps_reported = True
        # The whole burst was sent, so report missing fragments up to its end.
        ack = self._ack_partial(partial, key.kind, 0, 0)
        covered = min(partial.fragments - ack.base, self._ack_bits)
        return key, ack._replace(covered=covered)

    def ack_probe(self, key: ReassemblyKey, kind: int, serial: int) -> FragmentAck:
        """Return the ack that answers a probe about the transfer `key`."""
        if key in self._completed:
            return self._ack_complete(kind, serial)
        partial = self._partials.get(key)
        if partial is None:
            return FragmentAck(kind, UNKNOWN, serial, 0, 0, 0, 0)
        return self._ack_partial(partial, kind, serial, 0)

    def _begin(self, key: ReassemblyKey, frame: Frame) -> _PartialBody:
        self.bytes_held += frame.total + PARTIAL_BYTES_MIN
        while self._partials and self.bytes_held > self._bytes_max:
            self._evict()
        partial = self._partials[key] = _PartialBody(frame.fragments, frame.total)
        # This is a late fragment of a burst that was already delivered, so report no gaps. A full
        # retransmission would begin with fragment 0.
        partial.reordered = frame.fragment > 0 and key in self._joined
        return partial

    def _evict(self) -> None:
        self._remove(next(iter(self._partials)))
        self._counters.drops["evicted"] += 1

    def _remove(self, key: ReassemblyKey) -> None:
        if self._unreported_burst.get(key.sender) == key:
            del self._unreported_burst[key.sender]
        self.bytes_held -= len(self._partials.pop(key).buffer) + PARTIAL_BYTES_MIN

    def _mark_completed(self, key: ReassemblyKey) -> None:
        self._completed[key] = None
        if len(self._completed) > COMPLETED_MAX:
            del self._completed[next(iter(self._completed))]

    def _delayed_ack(self, partial: _PartialBody, frame: Frame) -> FragmentAck | None:
        unacked = partial.unacked
        unacked[0] += 1
        unacked[1] += len(frame.payload)
        # Acknowledge the last fragment, or one that fills a gap, immediately: no further fragment
        # may arrive to trigger an ack that shows what is missing (RFC 5681, section 4.2).
        more_expected = frame.fragment + 1 == partial.received.bit_length() < partial.fragments
        if more_expected and unacked[0] < ACK_FRAGMENTS and unacked[1] < ACK_BYTES:
            return None
        unacked[0] = unacked[1] = 0
        return self._ack_partial(partial, frame.kind, 0, frame.fragment)

    def _ack_gaps(
        self, partial: _PartialBody, frame: Frame, key: ReassemblyKey, *, fresh: bool
    ) -> FragmentAck | None:
        """Return a gap report for a burst, once no further fragment is expected."""
        self._unreported_burst.pop(key.sender, None)
        if partial.reordered:
            return None
        rest = frame.fragments - frame.fragment
        # A duplicate means that the whole burst is being resent, so more fragments follow.
        more_expected = not fresh and rest > 1
        if more_expected or partial.received >> frame.fragment != (1 << rest) - 1:
            self._unreported_burst[key.sender] = key
            return None
        partial.gaps_reported = True
        return self._ack_partial(partial, frame.kind, 0, frame.fragment)

    def _ack_partial(
        self, partial: _PartialBody, kind: int, serial: int, trigger: int
    ) -> FragmentAck:
        received = partial.received
        # The lowest clear bit: all fragments below it have arrived.
        base = ((received + 1) & ~received).bit_length() - 1
        covered = min(partial.fragments - base, self._ack_bits)
        if not serial:
            # Only the answer to a probe reports fragments beyond the highest one received.
            covered = min(covered, (received >> base).bit_length())
        bits = (received >> base) & ((1 << covered) - 1)
        return FragmentAck(kind, PARTIAL, serial, base, covered, trigger, bits)

    @staticmethod
    def _ack_complete(kind: int, serial: int) -> FragmentAck:
        return FragmentAck(kind, COMPLETE, serial, 0xFFFF, 0, 0xFFFF, 0)
