"""Host name resolution that does not block the event loop.

Many systems map a machine's own name to a loopback address; Debian and Ubuntu use 127.0.1.1. That
result means "this machine", and is useless on any other (rule `loopback-stays-local`).
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Callable, Iterable
from functools import partial

from corfu.cluster.addresses import is_loopback, is_name, is_unspecified
from corfu.runtime.own_address import external_host, has_listener
from corfu.runtime.sockets import family_of, source_towards
from corfu.runtime.threads import BackgroundThread, unpatched
from corfu.types import Address

_Found = Callable[[tuple[Address, ...]], None]

Resolver = Callable[[Address, _Found], None]
"""Resolves the host of an address, then passes the results to a callback on the event loop."""

Servers = Callable[[], Iterable[Address]]
"""Returns the addresses of the cluster's servers, as far as one server knows them."""


def system_resolver(
    loop: asyncio.AbstractEventLoop, bound: Address, servers: Servers | None = None
) -> Resolver:
    """Return a resolver for a socket at `bound`. `servers` is None in a client."""

    def resolve(to: Address, found: _Found) -> None:
        if servers is None:
            look_up = partial(_addresses_for_client, to, family_of(bound))
        else:
            look_up = partial(_addresses_for_server, to, bound, tuple(servers()))
        _start_lookup(loop, to, look_up, found)

    return resolve


async def resolve_host(to: Address, timeout_s: float) -> tuple[Address, ...]:
    """Return the numeric addresses of a host, or () if it was not resolved in time."""
    if not is_name(to):
        return (to,)
    loop = asyncio.get_running_loop()
    result: asyncio.Future[tuple[Address, ...]] = loop.create_future()
    _start_lookup(loop, to, partial(_addresses_of, to, socket.AF_UNSPEC), result.set_result)
    done, _ = await asyncio.wait({result}, timeout=timeout_s)
    return result.result() if done else ()


def is_own_machine(addresses: tuple[Address, ...]) -> bool:
    """Return True if a name has resolved, and only to loopback addresses."""
    return bool(addresses) and all(map(is_loopback, addresses))


def _start_lookup(
    loop: asyncio.AbstractEventLoop,
    to: Address,
    look_up: Callable[[], tuple[Address, ...]],
    found: _Found,
) -> None:
    def work() -> None:
        try:
            addresses = look_up()
        except OSError:
            # For example, no file descriptor is free. The lookup will be retried.
            addresses = ()
        # If the loop has closed in the meantime, nothing is waiting for the result.
        with contextlib.suppress(RuntimeError):
            loop.call_soon_threadsafe(found, addresses)

    # Use a daemon thread: an exiting process waits for the loop's executor, and an unresponsive
    # name server would delay it.
    BackgroundThread(f"look up {to.host}", work)


def _addresses_for_client(to: Address, family: socket.AddressFamily) -> tuple[Address, ...]:
    """Resolve a name. A server on this machine may listen only on its external address."""
    found = _addresses_in_family(to, family)
    if not is_own_name_entry(found) or has_listener(found[0]):
        return found
    host = external_host(family)
    return (Address(host, to.port),) if host and has_listener(Address(host, to.port)) else found


def _addresses_for_server(
    to: Address, bound: Address, servers: tuple[Address, ...]
) -> tuple[Address, ...]:
    """Resolve a name to addresses that are also valid on the cluster's other machines."""
    family = family_of(bound)
    found = _addresses_in_family(to, family)
    if is_loopback(bound):
        return found
    if not is_own_machine(found):
        return tuple(each for each in found if not is_loopback(each))
    remote = _first_remote(servers, family)
    host = external_host(family, remote) if is_unspecified(bound) else bound.host
    if host is None:
        return () if remote else found
    external = Address(host, to.port)
    # In a cluster on one machine, a server may really listen only on loopback.
    if not remote and (
        not is_own_name_entry(found) or (not has_listener(external) and has_listener(found[0]))
    ):
        return found
    return (external,)


def is_own_name_entry(found: tuple[Address, ...]) -> bool:
    """Return True for the loopback addresses that operating systems give a machine's own name."""
    return is_own_machine(found) and found[0].host.startswith(("127.0.", "::1"))


def _first_remote(servers: tuple[Address, ...], family: int) -> tuple[Address, ...]:
    """Return the address of one server on another machine, or () if there is none."""
    for server in dict.fromkeys(servers):
        for at in _addresses_of(server, family):
            if not (is_loopback(at) or is_unspecified(at) or source_towards(at) == at.host):
                return (at,)
    return ()


def _addresses_in_family(to: Address, family: int) -> tuple[Address, ...]:
    """Resolve a name. The machine's own name may have only an IPv4 entry in an IPv6 network."""
    found = _addresses_of(to, family)
    if not found and family == socket.AF_INET6:
        return (
            (Address("::1", to.port),) if is_own_machine(_addresses_of(to, socket.AF_INET)) else ()
        )
    return found


def _addresses_of(to: Address, family: int) -> tuple[Address, ...]:
    try:
        found = unpatched(socket, "getaddrinfo")(to.host, to.port, family, socket.SOCK_DGRAM)
    except (OSError, UnicodeError):
        # The name does not exist, or no name server responded. The lookup will be retried.
        return ()
    hosts = dict.fromkeys(str(each[4][0]) for each in found)
    # A link-local IPv6 address needs an interface, which differs between machines.
    return tuple(Address(host, to.port) for host in hosts if not host.startswith("fe80:"))
