"""Datagrams that may leave in one system call: runs of equal length to one address.

Linux cuts one buffer into datagrams of a length that is told with it (UDP_SEGMENT), and joins
what arrives (UDP_GRO). Frames tell their own length, so what was joined is read as it is. Never
is a length told to the socket itself: what waits there would be cut by it, too.
"""

from __future__ import annotations

import errno
import socket
import struct
from collections.abc import Iterator, Sequence
from typing import NamedTuple, Protocol

from corfu.types import Address

UDP_SEGMENT = 103
UDP_GRO = 104
"""From linux/udp.h; the socket module does not name them before Python 3.12 or so."""

GSO_DATAGRAMS_MAX = 64
"""What every kernel with UDP_SEGMENT takes (UDP_MAX_SEGMENTS before Linux 6.9)."""

GSO_BYTES_MAX = 65_000

GSO_FAILURE_ERRNOS = frozenset({errno.EINVAL, errno.EIO, errno.EMSGSIZE})
"""What the system says where it does not cut: mostly, a path is narrower than the datagrams."""

_BACKOFF_DATAGRAMS = 10_000
_BACKOFF_ADDRESSES_MAX = 1024
_LENGTH = struct.Struct("=H")


class GsoBatch(NamedTuple):
    """One send: `data` is cut every `segment` bytes; 0: it is one datagram. so many datagrams."""

    data: bytes
    to: Address
    segment: int
    datagrams: int

    @property
    def payloads(self) -> list[bytes]:
        """The datagrams."""
        step = self.segment or max(1, len(self.data))
        return [self.data[at : at + step] for at in range(0, len(self.data), step)] or [b""]


class SocketOptions(Protocol):
    """A socket of which options are set and read."""

    def setsockopt(self, level: int, option: int, value: int, /) -> None:
        """Set an option; raises OSError if there is none of that kind."""
        ...

    def getsockopt(self, level: int, option: int, /) -> int:
        """Return an option; raises OSError if there is none of that kind."""
        ...


class GsoBackoff:
    """Addresses to which each datagram leaves alone for a while, for the system has not cut a run.

    A path may become wider again, and others are as wide as they were.
    """

    __slots__ = ("_remaining",)

    def __init__(self) -> None:
        self._remaining: dict[Address, int] = {}

    def start(self, to: Address) -> None:
        """Send the next datagrams to this address alone."""
        if len(self._remaining) >= _BACKOFF_ADDRESSES_MAX:
            self._remaining.clear()
        self._remaining[to] = _BACKOFF_DATAGRAMS

    def applies(self, to: Address, datagrams: int) -> bool:
        """Tell whether these datagrams are to leave alone."""
        remaining = self._remaining.get(to)
        if remaining is None:
            return False
        if remaining > datagrams:
            self._remaining[to] = remaining - datagrams
        else:
            del self._remaining[to]
        return True


def gso_batches(datagrams: Sequence[tuple[bytes, Address]]) -> Iterator[GsoBatch]:
    """Yield all datagrams in their order, neighbours that may leave together as one run.

    All of a run but the last one have the same length, and the last one is no longer.
    """
    group: list[bytes] = []
    to: Address | None = None
    segment = total = 0
    extendable = False
    for data, target in datagrams:
        size = len(data)
        joins = (
            extendable
            and target == to
            and 0 < size <= segment
            and total + size <= GSO_BYTES_MAX
            and len(group) < GSO_DATAGRAMS_MAX
        )
        if not joins:
            if to is not None:
                yield _make_batch(group, to, segment)
            group, to, segment, total = [], target, size, 0
        group.append(data)
        total += size
        # A shorter one ends its run: the kernel cuts at equal distances.
        extendable = size == segment
    if to is not None:
        yield _make_batch(group, to, segment)


def _make_batch(group: list[bytes], to: Address, segment: int) -> GsoBatch:
    if len(group) == 1:
        return GsoBatch(group[0], to, 0, 1)
    return GsoBatch(b"".join(group), to, segment, len(group))


def supports_gso(sock: SocketOptions) -> bool:
    """Tell whether the system cuts what a socket sends.

    Some systems accept the option and ignore it (gVisor), so it is read back.
    """
    try:
        sock.setsockopt(socket.IPPROTO_UDP, UDP_SEGMENT, 1200)
    except OSError:
        return False
    try:
        return sock.getsockopt(socket.IPPROTO_UDP, UDP_SEGMENT) == 1200
    except OSError:
        return False
    finally:
        sock.setsockopt(socket.IPPROTO_UDP, UDP_SEGMENT, 0)


def gso_control_message(segment: int) -> tuple[int, int, bytes]:
    """Return what tells the system, with one buffer, to cut it every `segment` bytes."""
    return socket.IPPROTO_UDP, UDP_SEGMENT, _LENGTH.pack(segment)


def enable_gro(sock: SocketOptions) -> bool:
    """Let the system join what this socket receives; tells whether it does."""
    try:
        sock.setsockopt(socket.IPPROTO_UDP, UDP_GRO, 1)
    except OSError:
        return False
    return True
