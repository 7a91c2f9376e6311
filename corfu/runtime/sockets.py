"""Binding, buffer sizes and counters of operating-system UDP sockets."""

from __future__ import annotations

import asyncio
import errno
import ipaddress
import select
import selectors
import socket
import struct
from asyncio.trsock import TransportSocket
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache, partial
from pathlib import Path

from msgspec import Struct

from corfu.runtime.portability import is_linux
from corfu.runtime.segmentation import GSO_FAILURE_ERRNOS, enable_gro, gso_control_message
from corfu.runtime.threads import in_background_thread, unpatched
from corfu.types import Address

BUFFER_BYTES = 4 << 20
"""Buffer size requested for each direction. The default holds 92 datagrams of 1,200 bytes."""

_BUFFER_BYTES_MIN = 1 << 16
"""Holds the largest datagram. macOS cannot send a datagram that exceeds the send buffer."""

_ICMP_WAIT_S = 0.1
"""How long to wait for a host to report a closed port."""

_IP_MTU, _IPV6_MTU = 14, 24
"""From linux/in.h and linux/in6.h."""

_IPV4_UDP_HEADER_BYTES, _IPV6_UDP_HEADER_BYTES = 28, 48

_SO_MEMINFO = 55
_MEMINFO = struct.Struct("9I")
"""Result of SO_MEMINFO (asm-generic/socket.h, linux/sock_diag.h); the last field counts drops."""


AnySocket = socket.socket | TransportSocket
"""A socket whose options can be read."""


class UdpCounters(Struct):
    """Counters of a UDP socket since it was bound.

    Attributes:
        sent: Datagrams passed to the kernel, or queued for it.
        calls: System calls used to send them.
        received: Buffers received. The kernel may have coalesced several datagrams into one.
        errors_in: Errors reported while receiving, mostly ICMP port-unreachable.
        errors_out: Errors reported while sending, possibly about an earlier datagram.
        oversize: Datagrams not sent because they exceed the maximum UDP payload.
        no_address: Datagrams not sent because the host is not numeric or has another address
            family.
        blocked: Datagrams not sent because the send buffer and the backlog were full.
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
    """Bind a non-blocking socket, and return it with its address. See `udp.bind_udp`."""
    look_up = partial(unpatched(socket, "getaddrinfo"), host, port, type=socket.SOCK_DGRAM)
    found = await in_background_thread("corfu-lookup", look_up)
    family, _, _, _, target = found[0]
    sock = socket.socket(family, socket.SOCK_DGRAM)
    try:
        sock.setblocking(False)
        if family == socket.AF_INET6:
            # Otherwise an IPv4 peer would also have an IPv4-mapped address.
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        for option in (socket.SO_RCVBUF, socket.SO_SNDBUF):
            _enlarge_buffer(sock, option)
        enable_gro(sock)
        try:
            sock.bind(target)
        except OSError as error:
            raise OSError(error.errno, _bind_error_text(error, Address(host, port))) from error
    except BaseException:
        sock.close()
        raise
    granted = granted_bytes(recv_buffer_bytes(sock))
    if warn is not None and granted < BUFFER_BYTES // 2:
        limit = "net.core.rmem_max" if is_linux() else "kern.ipc.maxsockbuf"
        warn(
            f"the receive buffer has {granted} bytes where {BUFFER_BYTES} were asked for: "
            f"that limits the rate on fast networks; raise {limit}"
        )
    return sock, Address(*sock.getsockname()[:2])


def _enlarge_buffer(sock: socket.socket, option: int) -> None:
    """Request `BUFFER_BYTES`. Linux reduces a size above its limit, but macOS refuses it."""
    size = BUFFER_BYTES
    while True:
        try:
            return sock.setsockopt(socket.SOL_SOCKET, option, size)
        except OSError as error:
            if error.errno != errno.ENOBUFS or size <= _BUFFER_BYTES_MIN:
                raise
            size //= 2


def family_of(address: Address) -> socket.AddressFamily:
    """Return the address family of a socket bound to `address`. It can reach no other family."""
    return socket.AF_INET6 if ":" in address.host else socket.AF_INET


@lru_cache(maxsize=65_536)
def is_destination(to: Address, family: socket.AddressFamily) -> bool:
    """Return True if a socket of this family can send to an address, which a peer may have chosen.

    Host names are rejected because the send call would resolve them and block the event loop.
    """
    try:
        ipaddress.ip_address(to.host)
    except ValueError:
        return False
    return family_of(to) == family and 0 < to.port < 65_536


def send_probes(sock: socket.socket, to: Address, segments: list[bytes], single: bytes) -> None:
    """See `Datagrams`. An error loses the probes, which is what the prober must observe."""
    if not is_destination(to, sock.family):
        return
    # A data-path thread makes its socket block.
    flags, address = socket.MSG_DONTWAIT, (to.host, to.port)
    try:
        sock.sendmsg(segments, [gso_control_message(len(segments[0]))], flags, address)
    except OSError as error:
        if error.errno not in GSO_FAILURE_ERRNOS:
            # A full buffer is no evidence about segmentation, so the whole round is left out.
            return
    with suppress(OSError):
        sock.sendto(single, flags, address)


def source_towards(to: Address) -> str | None:
    """Return the local IP address that routes to a numeric address, or None without a route.

    No datagram is sent.
    """
    with socket.socket(family_of(to), socket.SOCK_DGRAM) as sock:
        if sock.connect_ex((to.host, to.port)):
            return None
        host: str = sock.getsockname()[0]
        return host


def unfragmented_bytes_max(source: Address, to: Address) -> int:
    """See `Datagrams`. Only Linux reports the MTU, for a connected socket. No datagram is sent."""
    if not is_linux():
        return 0
    try:
        with socket.socket(family_of(to), socket.SOCK_DGRAM) as sock:
            # The route may depend on the source address.
            sock.bind((source.host, 0))
            sock.connect((to.host, to.port))
            if sock.family == socket.AF_INET6:
                return sock.getsockopt(socket.IPPROTO_IPV6, _IPV6_MTU) - _IPV6_UDP_HEADER_BYTES
            return sock.getsockopt(socket.IPPROTO_IP, _IP_MTU) - _IPV4_UDP_HEADER_BYTES
    except OSError:
        return 0


def granted_bytes(reported: int) -> int:
    """Return the granted size of a buffer. Linux reports twice as much, to cover its overhead."""
    return reported // (2 if is_linux() else 1)


def recv_buffer_bytes(sock: AnySocket) -> int:
    """Return the size of the receive buffer. Linux reports twice the size that it granted."""
    return sock.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF)


def drops(sock: AnySocket) -> int:
    """Return the number of datagrams that the kernel dropped: buffer full, or filtered.

    Only Linux counts them per socket. Elsewhere the result is 0.
    """
    if not is_linux():
        return 0
    meminfo = sock.getsockopt(socket.SOL_SOCKET, _SO_MEMINFO, _MEMINFO.size)
    return int(_MEMINFO.unpack(meminfo)[-1])


def is_readable(sock: socket.socket | int) -> bool:
    """Return True if a socket or a descriptor has unread data."""
    if not hasattr(select, "poll"):  # some builds of Python for macOS
        with selectors.DefaultSelector() as selector:
            selector.register(sock, selectors.EVENT_READ)
            return bool(selector.select(0))
    # Not `select`, which fails for descriptors above 1,023.
    poll = unpatched(select, "poll")()
    poll.register(sock, select.POLLIN)
    return bool(poll.poll(0))


async def probe_closed_port(to: Address) -> bool:
    """Return True if the host responds to an empty datagram with ICMP port-unreachable.

    The probe uses a connected socket, because only those receive ICMP errors.
    """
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
    """Return the host-wide count of UDP receive buffer overflows, or None if unavailable."""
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
