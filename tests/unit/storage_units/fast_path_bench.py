"""Test harness: the fast-path endpoint of a unit, connected as the driver connects it."""

from __future__ import annotations

import math
from collections.abc import Sequence
from types import ModuleType
from typing import TYPE_CHECKING

from corfu import codec
from corfu.core.effects import Send
from corfu.messages import Entries, Message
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
        for datagram, to in self._endpoint.outgoing():
            frames, fault = codec.decode_untrusted(datagram)
            assert not fault
            for frame in frames:
                assert frame.cluster == self._cluster
                assert (frame.flags, frame.fragment, frame.fragments) == (0, 0, 1)
                message = codec.decode_body(
                    frame.kind, frame.request, frame.epoch, frame.offset, frame.payload
                )
                # The encoding must equal that of the Python handlers, byte for byte.
                assert codec.encode(message).body == frame.payload
                sends.append(Send(to, message, ordered=ordered))
        return sends
