"""UDP segmentation offload: sending equal-sized datagrams to one address in one system call.

With generic segmentation offload (GSO, `UDP_SEGMENT`), Linux splits one buffer into datagrams of a
given size. With generic receive offload (GRO, `UDP_GRO`), it coalesces received datagrams. Frames
carry their own length, so a coalesced buffer can be parsed as it is.

The segment size is passed with each send and never left set on the socket, where it would also
split other datagrams that are waiting to be sent.
"""

from __future__ import annotations

import errno
import socket
import struct
from collections.abc import Container, Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple, Protocol

from corfu.config import SMALL_DATAGRAM_BYTES_MAX
from corfu.types import Address

UDP_SEGMENT = 103
UDP_GRO = 104
"""From linux/udp.h; older versions of the socket module do not define these constants."""

GSO_DATAGRAMS_MAX = 64
"""Segment limit that every kernel with GSO supports (UDP_MAX_SEGMENTS before Linux 6.9)."""

GSO_BYTES_MAX = 65_000

GSO_FAILURE_ERRNOS = frozenset({errno.EINVAL, errno.EIO, errno.EMSGSIZE})
"""Errors of a send that could not be segmented, usually because the path MTU is too small."""

_LENGTH = struct.Struct("=H")


class GsoBatch(NamedTuple):
    """Datagrams for one send call. `data` is split every `segment` bytes, or not at all if 0."""

    data: bytes
    to: Address
    segment: int
    datagrams: int

    @property
    def payloads(self) -> list[bytes]:
        """The payloads of the individual datagrams."""
        step = self.segment or max(1, len(self.data))
        return [self.data[at : at + step] for at in range(0, len(self.data), step)] or [b""]


class SocketOptions(Protocol):
    """The part of the socket interface that sets and reads options."""

    def setsockopt(self, level: int, option: int, value: int, /) -> None:
        """Set an option; raises OSError if it is not supported."""
        ...

    def getsockopt(self, level: int, option: int, /) -> int:
        """Return an option's value; raises OSError if it is not supported."""
        ...


def gso_batches(
    datagrams: Sequence[tuple[bytes, Address]], suspended: Container[Address]
) -> Iterator[GsoBatch]:
    """Group consecutive datagrams into batches, preserving their order.

    The datagrams of a batch have the same destination and size, except that the last may be
    shorter. A small datagram, or one to a `suspended` peer, starts no batch of several.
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
        # A shorter datagram ends its batch, because the kernel splits at equal intervals.
        extendable = size == segment > SMALL_DATAGRAM_BYTES_MAX and target not in suspended
    if to is not None:
        yield _make_batch(group, to, segment)


def _make_batch(group: list[bytes], to: Address, segment: int) -> GsoBatch:
    if len(group) == 1:
        return GsoBatch(group[0], to, 0, 1)
    return GsoBatch(b"".join(group), to, segment, len(group))


def supports_gso(sock: SocketOptions) -> bool:
    """Return True if the socket supports GSO.

    Some systems, such as gVisor, accept the option but ignore it, so it is read back.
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
    """Return the `sendmsg` control message that splits a buffer every `segment` bytes."""
    return socket.IPPROTO_UDP, UDP_SEGMENT, _LENGTH.pack(segment)


def enable_gro(sock: SocketOptions) -> None:
    """Enable coalescing of received datagrams, if it is supported."""
    with suppress(OSError):
        sock.setsockopt(socket.IPPROTO_UDP, UDP_GRO, 1)
