"""The receiving side: fragments put together, within bounds of bytes and time."""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from corfu.codec import Frame
from corfu.link.control import COMPLETE, FLAG_TRANSFER, PARTIAL, UNKNOWN, FragmentAck
from corfu.link.counters import LinkCounters
from corfu.types import Address, Epoch, Offset, RequestId

ACK_FRAGMENTS = 8
ACK_BYTES = 16 << 10
"""A transfer is acknowledged after so many fragments or bytes, whichever comes first."""

COMPLETED_MAX = 1024
"""Completed transfers remembered, so that late fragments deliver nothing a second time."""

JOINED_MAX = 16
"""Bursts remembered that were whole lately: of one that was sent twice a rest comes later."""

PARTIAL_BYTES_MIN = 512
"""What an incomplete body costs beside its bytes, for the bound on all of them."""


class ReassemblyKey(NamedTuple):
    """What a fragment belongs to. Never an entry id: attempts at two offsets must not mix."""

    sender: Address
    kind: int
    flags: int
    request: RequestId
    epoch: Epoch
    offset: Offset


class _PartialBody:
    """A body of which not all fragments are here."""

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
        """The fragments that are here, as bits."""
        self.chunk = 0
        self.last_length = 0
        self.updated_at = 0.0
        self.unacked = [0, 0]
        self.gaps_reported = False
        """Its sender was told what it lacks: what comes from now on is not in order."""
        self.reordered = False
        """It came out of order before: what it lacks may still be on its way."""

    def add(self, frame: Frame) -> bool | None:
        """Store a fragment; False if it is here already, None if it contradicts the others."""
        length, total, final = len(frame.payload), len(self.buffer), self.fragments - 1
        if frame.fragments != self.fragments or frame.total != total or not length:
            return None
        chunk = self.chunk
        if frame.fragment < final:
            # Every fragment but the last has one length; the last has what is left.
            if (chunk and chunk != length) or not 0 < total - final * length <= length:
                return None
            if self.last_length and total - final * length != self.last_length:
                return None
            self.chunk = length
            position = frame.fragment * length
        else:
            if chunk and length != total - final * chunk:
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
        self._partials: dict[ReassemblyKey, _PartialBody] = {}
        self._unreported_burst: dict[Address, ReassemblyKey] = {}
        """The burst of each sender's last fragment, if it lacks something and nobody was told."""
        self._completed: dict[ReassemblyKey, None] = {}
        self._joined: deque[ReassemblyKey] = deque(maxlen=JOINED_MAX)

    @property
    def deadline(self) -> float:
        """When the oldest incomplete body is dropped; there is one."""
        return next(iter(self._partials.values())).updated_at + self._s_max

    def expire(self, now: float) -> None:
        """Drop what has had no new fragment for too long."""
        while self._partials and self.deadline <= now:
            self._evict()

    def add(
        self, frame: Frame, sender: Address, now: float
    ) -> tuple[bytearray | None, FragmentAck | None]:
        """Take a fragment; returns the whole body if it was the last one, and an ack to send."""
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
        if is_new is None:
            self._counters.drops["fragment"] += 1
            if partial.missing == partial.fragments:
                self._remove(key)
            return None, None
        if is_new:
            # Only what is new keeps a body alive.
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
        """Return what the sender's last burst lacks, if this frame is of another message.

        It was sent later: what has not arrived by now is lost, most likely.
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
        # All of it was sent, so all that is not here is missing, up to the end.
        ack = self._ack_partial(partial, key.kind, 0, 0)
        covered = min(partial.fragments - ack.base, self._ack_bits)
        return key, ack._replace(covered=covered)

    def ack_probe(self, key: ReassemblyKey, kind: int, serial: int) -> FragmentAck:
        """Return the answer to a probe about the transfer `key`."""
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
        # Nobody waits for more of it. What is sent again as a whole begins with its first fragment.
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
        # The last one, and one that fills a gap, are acknowledged at once: nothing may follow that
        # would tell the sender what is missing (RFC 5681, section 4.2).
        more_expected = frame.fragment + 1 == partial.received.bit_length() < partial.fragments
        if more_expected and unacked[0] < ACK_FRAGMENTS and unacked[1] < ACK_BYTES:
            return None
        unacked[0] = unacked[1] = 0
        return self._ack_partial(partial, frame.kind, 0, frame.fragment)

    def _ack_gaps(
        self, partial: _PartialBody, frame: Frame, key: ReassemblyKey, *, fresh: bool
    ) -> FragmentAck | None:
        """Say what a burst lacks, once nothing is to follow that would fill the gaps."""
        self._unreported_burst.pop(key.sender, None)
        if partial.reordered:
            return None
        rest = frame.fragments - frame.fragment
        # What is here already comes again with all of the burst, and the others follow.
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
