"""The address at which other machines reach this one, and checks of servers' ports."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import ipaddress
import socket
from collections.abc import Iterable, Iterator
from pathlib import Path

from corfu.cluster.addresses import is_loopback
from corfu.codec import NO_CLUSTER, Frame, encode_frame
from corfu.link.control import FRAGMENT_PROBE, KEEPALIVE_PROBE, FragmentProbe, encode_probe
from corfu.runtime.portability import is_linux
from corfu.runtime.sockets import family_of, source_towards
from corfu.types import Address, Epoch, Incarnation, Offset, RequestId

_ANY_REMOTE = {socket.AF_INET: Address("192.0.2.1", 9), socket.AF_INET6: Address("2001:db8::1", 9)}
"""Documentation addresses (RFC 5737 and 3849), which select the default route. Nothing is sent."""

_SIOCGIFADDR = 0x8915
_LOCAL_ICMP_WAIT_S = 0.01
_PROBE_INTERVAL_S = 0.1


def external_host(family: socket.AddressFamily, peers: Iterable[Address] = ()) -> str | None:
    """Return this machine's IP address as others see it, or None if it has only loopback.

    That is the source of its route to one of the numeric `peers`, or else of its default route, or
    else the address of its first network interface.
    """
    for to in (*peers, _ANY_REMOTE[family]):
        host = source_towards(to)
        if host is not None and _is_external(host):
            return host
    return next(filter(_is_external, _interface_hosts(family)), None)


def _is_external(host: str) -> bool:
    return not is_loopback(Address(host, 0)) and not ipaddress.ip_address(host).is_link_local


def _interface_hosts(family: socket.AddressFamily) -> Iterator[str]:
    """Yield the addresses of the network interfaces, on Linux."""
    if not is_linux():
        return
    if family == socket.AF_INET6:
        for line in Path("/proc/self/net/if_inet6").read_text().splitlines():
            yield str(ipaddress.ip_address(bytes.fromhex(line.split()[0])))
        return
    # `socket.if_nameindex` needs a netlink socket, which a service's sandbox may forbid.
    lines = Path("/proc/self/net/dev").read_bytes().splitlines()[2:]
    with socket.socket(family, socket.SOCK_DGRAM) as sock:
        for name in (each.partition(b":")[0].strip() for each in lines):
            # The call fails for an interface without an address.
            with contextlib.suppress(OSError):
                found = fcntl.ioctl(sock, _SIOCGIFADDR, name.ljust(40, b"\0"))
                yield socket.inet_ntoa(found[20:24])


def _probe() -> bytes:
    """Return a datagram that every server answers, whatever its cluster and its keys."""
    payload = encode_probe(FragmentProbe(KEEPALIVE_PROBE, 1))
    head = (FRAGMENT_PROBE, 0, 0, 1, len(payload), NO_CLUSTER)
    request = RequestId(Incarnation(bytes(16)), 0)
    return encode_frame(Frame(*head, request, Epoch(0), Offset(0), payload))


def has_listener(local: Address) -> bool:
    """Return True if a process listens at an address of this machine. Blocks for up to 10 ms."""
    with socket.socket(family_of(local), socket.SOCK_DGRAM) as sock:
        sock.settimeout(_LOCAL_ICMP_WAIT_S)
        try:
            sock.connect(local)
            sock.send(_probe())
            sock.recv(1)
        except TimeoutError:
            # A closed port would have been reported at once.
            return True
        except OSError:
            return False
        return True


async def first_to_reply(servers: Iterable[Address], timeout_s: float) -> Address | None:
    """Probe numeric addresses of any family. Return the first that replies in time, if any."""
    loop = asyncio.get_running_loop()
    replied: asyncio.Future[Address] = loop.create_future()

    def on_reply(server: Address) -> None:
        if not replied.done():
            replied.set_result(server)

    with contextlib.ExitStack() as stack:
        sockets: dict[Address, socket.socket] = {}
        for server in servers:
            # An address family that this machine lacks, or has no route for, gets no reply.
            with contextlib.suppress(OSError):
                sock = stack.enter_context(socket.socket(family_of(server), socket.SOCK_DGRAM))
                loop.add_reader(sock, on_reply, server)
                stack.callback(loop.remove_reader, sock)
                sockets[server] = sock
        until = loop.time() + timeout_s
        while not replied.done() and loop.time() < until:
            for server, sock in sockets.items():
                with contextlib.suppress(OSError):
                    sock.sendto(_probe(), socket.MSG_DONTWAIT, server)
            await asyncio.wait({replied}, timeout=_PROBE_INTERVAL_S)
    return replied.result() if replied.done() else None
