"""The sizes of the peers' receive buffers: rule `small-buffer-limits-window`. No I/O."""

from __future__ import annotations

from collections.abc import Callable

from corfu.config import BURST_BYTES_MAX, RECEIVE_BUFFER_BYTES_MIN
from corfu.link.path_sizes import PATHS_MAX
from corfu.types import Address

SMALL_BUFFER_BURST_BYTES_MAX = 8 << 10
"""Longer requests to a peer with a small buffer are sent as transfers."""


def _clamped(size_kib: int) -> int:
    # A smaller window might hold too few fragments to cause an ack. All large sizes are alike.
    return min(max(size_kib << 10, BURST_BYTES_MAX), RECEIVE_BUFFER_BYTES_MIN)


class ReceiveBuffers:
    """The sizes that peers have advertised. Any other peer is assumed to have this process's size.

    Attributes:
        own_kib: The size to advertise, or 0 if the socket has no such limit.
        on_change: Called with a peer and its size, or None if it has the default size again.
            Without a peer, it sets that default.
    """

    def __init__(self) -> None:
        self.own_kib = 0
        self.on_change: Callable[[Address | None, int | None], None] = lambda _to, _size: None
        self._default = RECEIVE_BUFFER_BYTES_MIN
        self._sizes: dict[Address, int] = {}

    def set_own(self, size: int) -> None:
        """Set the bytes of datagrams that this process's socket holds."""
        self._default = _clamped(size >> 10)
        self.own_kib = min(size >> 10, 0xFFFF)
        self.on_change(None, self._default)

    def small_size(self, to: Address) -> int | None:
        """Return the size of a peer's buffer, or None unless it is small."""
        size = self._sizes.get(to, self._default)
        return size if size < RECEIVE_BUFFER_BYTES_MIN else None

    def on_advertised(self, peer: Address, size_kib: int) -> None:
        """Record the size in a peer's ack. Older releases send 0."""
        size = _clamped(size_kib) if size_kib else self._default
        if size == self._sizes.get(peer, self._default):
            return
        if len(self._sizes) >= PATHS_MAX:
            del self._sizes[oldest := next(iter(self._sizes))]
            self.on_change(oldest, None)
        self._sizes[peer] = size
        self.on_change(peer, size)
