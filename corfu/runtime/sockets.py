"""UDP sockets as the system has them: bound, with large buffers, and what is counted of them."""

from __future__ import annotations

import asyncio
import errno
import select
import socket
import struct
from asyncio.trsock import TransportSocket
from collections.abc import Callable
from pathlib import Path

from msgspec import Struct

from corfu.runtime.segmentation import enable_gro
from corfu.types import Address

BUFFER_BYTES = 4 << 20
"""Asked of the kernel for each direction. The default holds 92 datagrams of 1,200 bytes."""

_ICMP_WAIT_S = 0.1
"""How long to wait for a host to report a closed port."""

_SO_MEMINFO = 55
_MEMINFO = struct.Struct("9I")
"""What Linux (asm-generic/socket.h, linux/sock_diag.h) tells of a socket's memory; drops are last.
"""


AnySocket = socket.socket | TransportSocket
"""A socket of which options are read."""


class UdpCounters(Struct):
    """What happened to datagrams at the socket. Attributes count since it was bound.

    Attributes:
        sent: Datagrams handed to the kernel.
        calls: System calls that took.
        received: Buffers received; the kernel may have joined several datagrams in one.
        errors_in: Errors the socket reported while receiving (an ICMP refusal, mostly).
        errors_out: Errors it reported while sending; perhaps about an earlier datagram.
        oversize: Not sent: longer than a UDP payload may be.
        no_address: Not sent: to a host that is not numeric, or of the other address family.
        blocked: Not sent: the kernel took no more.
    """

    sent: int = 0
    calls: int = 0
    received: int = 0
    errors_in: int = 0
    errors_out: int = 0
    oversize: int = 0
    no_address: int = 0
    blocked: int = 0


async def bound_socket(
    host: str, port: int, *, warn: Callable[[str], None] | None = None
) -> tuple[socket.socket, Address]:
    """Bind a socket that never blocks; returns it and its address. See `corfu.runtime.udp`."""
    loop = asyncio.get_running_loop()
    found = await loop.getaddrinfo(host, port, type=socket.SOCK_DGRAM)
    family, _, _, _, target = found[0]
    sock = socket.socket(family, socket.SOCK_DGRAM)
    try:
        sock.setblocking(False)
        if family == socket.AF_INET6:
            # Else IPv4 peers would have two spellings.
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        for option in (socket.SO_RCVBUF, socket.SO_SNDBUF):
            sock.setsockopt(socket.SOL_SOCKET, option, BUFFER_BYTES)
        enable_gro(sock)
        try:
            sock.bind(target)
        except OSError as error:
            raise OSError(error.errno, _bind_error_text(error, Address(host, port))) from error
    except BaseException:
        sock.close()
        raise
    # The kernel reports twice what it gives, the half for its own book-keeping.
    if warn is not None and recv_buffer_bytes(sock) < BUFFER_BYTES:
        warn(
            f"the receive buffer has {recv_buffer_bytes(sock) // 2} bytes where {BUFFER_BYTES} "
            "were asked for: bursts will be lost; raise net.core.rmem_max"
        )
    return sock, Address(*sock.getsockname()[:2])


def family_of(address: Address) -> socket.AddressFamily:
    """Return the family of the socket that is bound to an address: it reaches no other."""
    return socket.AF_INET6 if ":" in address.host else socket.AF_INET


def source_towards(to: Address) -> str | None:
    """Return the host number from which this machine sends to a numeric address; sends nothing.

    None: there is no way to it.
    """
    with socket.socket(family_of(to), socket.SOCK_DGRAM) as sock:
        if sock.connect_ex((to.host, to.port)):
            return None
        host: str = sock.getsockname()[0]
        return host


def recv_buffer_bytes(sock: AnySocket) -> int:
    """Return what the kernel gave as receive buffer; Linux says twice what was asked for."""
    return sock.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF)


def drops(sock: AnySocket) -> int:
    """Return how many datagrams the kernel has dropped so far: no room, or filtered."""
    meminfo = sock.getsockopt(socket.SOL_SOCKET, _SO_MEMINFO, _MEMINFO.size)
    return int(_MEMINFO.unpack(meminfo)[-1])


def is_readable(sock: socket.socket) -> bool:
    """Return True if the socket has unread datagrams."""
    # Not `select`, which fails for descriptors above 1,023.
    poll = select.poll()
    poll.register(sock, select.POLLIN)
    return bool(poll.poll(0))


async def probe_closed_port(to: Address) -> bool:
    """Send an empty datagram from a connected socket, to which ICMP errors are reported."""
    try:
        with socket.socket(family_of(to), socket.SOCK_DGRAM) as sock:
            sock.setblocking(False)
            sock.connect((to.host, to.port))
            sock.send(b"")
            await asyncio.sleep(_ICMP_WAIT_S)
            return sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == errno.ECONNREFUSED
    except OSError as error:
        # No route, or no descriptor left: that proves nothing about the process.
        return error.errno == errno.ECONNREFUSED


def overflows() -> int | None:
    """Return how many datagrams found a buffer full, at any UDP socket here; None: not told."""
    try:
        lines = Path("/proc/net/snmp").read_text().splitlines()
        names, values = (line.split() for line in lines if line.startswith("Udp:"))
        count = int(values[names.index("RcvbufErrors")])
        if (ipv6 := Path("/proc/net/snmp6")).exists():
            fields = ipv6.read_text().split()
            count += int(fields[fields.index("Udp6RcvbufErrors") + 1])
    except (OSError, ValueError):
        return None
    return count


def _bind_error_text(error: OSError, address: Address) -> str:
    if error.errno == errno.EADDRINUSE:
        return f"UDP port {address.port} of {address.host} is in use by another process"
    return f"cannot bind UDP {address}: {error.strerror}"
