"""Test harness: the fast-path endpoint of a unit, connected as the driver connects it."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from types import ModuleType
from typing import TYPE_CHECKING

from corfu import codec
from corfu.config import LinkSettings
from corfu.core.effects import Send
from corfu.link import LinkCounters
from corfu.link.control import FRAGMENT_ACK, encode_ack, is_transfer
from corfu.link.reassembly import Reassembly
from corfu.messages import REPLY_KINDS, Entries, Message
from corfu.storage_units.unit import StorageUnit
from corfu.types import Address, ClusterId

if TYPE_CHECKING:
    from corfu.fastpath._native import FastPathHandler


class FastPathBench:
    """Offers messages to a unit's fast path."""

    def __init__(
        self, native: ModuleType, cluster: ClusterId, validated: Sequence[Address]
    ) -> None:
        """Create an endpoint that treats the addresses in `validated` as validated."""
        self._endpoint = native.Endpoint(
            cluster, datagram_bytes_max=65_000, reassembly_bytes_max=1 << 20, reassembly_s_max=1.0
        )
        # No fragment is lost, so transfers need no timer.
        self._endpoint.enable_transfers(LinkSettings(), bytes(sorted(REPLY_KINDS)), 0)
        self._endpoint.clock, self._endpoint.on_deadline = lambda: 0.0, lambda _: None
        self._reassembly = Reassembly(
            bytes_max=64 << 20, s_max=1.0, ack_room=100, counters=LinkCounters()
        )
        for address in validated:
            self._endpoint.proven(address, math.inf, 0.0)
        self._cluster = cluster
        self._fast_handler: FastPathHandler | None = None
        self.offered = 0
        self.taken = 0
        """Number of messages that the fast path handled without Python."""

    def offer(self, unit: StorageUnit, message: Message, sender: Address, now: float) -> bool:
        """Offer a message, and return True if the fast path handled it."""
        datagram = codec.encode_whole(codec.encode(message), self._cluster)
        if len(datagram) > 60_000:
            return False
        unhandled = self.arrive(unit, datagram, sender, now)
        assert unhandled in ([], [(datagram, sender)], [(message, sender)])
        self.offered += 1
        self.taken += not unhandled
        return not unhandled

    def arrive(
        self, unit: StorageUnit, datagram: bytes, sender: Address, now: float
    ) -> list[tuple[bytes | Entries, Address]]:
        """Deliver a datagram, and return what the fast path leaves to Python."""
        self._endpoint.receive(datagram, sender)
        self._endpoint.handler = unit.active_handler
        self._fast_handler = unit.fast_handler
        unhandled: list[tuple[bytes | Entries, Address]] = []

        def leave(rest: bytes | Entries, sender: Address, _now: float) -> bool:
            unhandled.append((rest, sender))
            return True

        self._endpoint.process(now, leave)
        return unhandled

    def turn(self, unit, now):
        """Run an event-loop turn without input, and return what the fast path sends."""
        self._endpoint.handler = unit.active_handler
        self._endpoint.process(now, lambda *_: True)
        return self.left(ordered=False)

    def release(self, now: float) -> None:
        """Notify the fast path that a commit has finished."""
        if self._fast_handler is not None:
            self._endpoint.release(self._fast_handler, now)

    def left(self, *, ordered: bool) -> list[Send]:
        """Return the messages sent since the last call."""
        sends = []
        for frame, to in self._outgoing_frames():
            assert frame.cluster == self._cluster
            if not is_transfer(frame.flags):
                assert (frame.flags, frame.fragment, frame.fragments) == (0, 0, 1)
                body = frame.payload
            elif (body := self._receive_fragment(frame, to)) is None:
                continue
            message = codec.decode_body(frame.kind, frame.request, frame.epoch, frame.offset, body)
            # The encoding must equal that of the Python handlers, byte for byte.
            assert codec.encode(message).body == body
            sends.append(Send(to, message, ordered=ordered))
        return sends

    def _outgoing_frames(self) -> Iterator[tuple[codec.Frame, Address]]:
        while datagrams := self._endpoint.outgoing():
            for datagram, to in datagrams:
                frames, fault = codec.decode_untrusted(datagram)
                assert not fault
                yield from ((frame, to) for frame in frames)

    def _receive_fragment(self, frame: codec.Frame, to: Address) -> memoryview | None:
        """Acknowledge a fragment of a transfer, and return the body if it is complete."""
        body, ack = self._reassembly.add(frame, to, 0.0)
        if ack is not None:
            payload = encode_ack(ack)
            reply = frame._replace(
                kind=FRAGMENT_ACK, fragment=0, fragments=1, total=len(payload), payload=payload
            )
            self._endpoint.receive(codec.encode_frame(reply), to)
            assert self._endpoint.next(None, 0.0) is None
        return None if body is None else memoryview(body)
