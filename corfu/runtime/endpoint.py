"""The one place that puts an endpoint together: a link over a socket, and the driver of both.

Clients, tools and both servers open theirs here, and so does the simulator.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import os
import random
import weakref
from collections.abc import AsyncIterator, Callable
from types import ModuleType
from typing import TYPE_CHECKING, Any, NamedTuple

from msgspec import structs

from corfu.addresses import is_loopback, is_name
from corfu.config import CIPHER_OVERHEAD_BYTES, LinkSettings
from corfu.fastpath import native as compiled
from corfu.keys import AccessKey
from corfu.link import KeyPolicy, Link
from corfu.ports import Datagrams, DiskWorker
from corfu.runtime.cores import Core
from corfu.runtime.driver import Driver
from corfu.runtime.resolver import Resolver, resolve_host
from corfu.runtime.udp import BoundDatagrams, bind_udp
from corfu.types import Address, ClusterId, Incarnation

if TYPE_CHECKING:
    from corfu.fastpath._native import DiskThread, Endpoint
    from corfu.link.handshake import Handshaker
    from corfu.runtime.socket_filter import SocketFilter

_RESOLVE_TIMEOUT_S = 2.0
"""So long a name is waited for that tells whether to speak IPv4 or IPv6; else it is IPv4."""

_handshakers: weakref.WeakSet[Handshaker] = weakref.WeakSet()


def _close_ciphers_after_fork() -> None:
    """A child would seal with the sessions and counters of its parent."""
    for handshaker in _handshakers:
        handshaker.cipher.close()


os.register_at_fork(after_in_child=_close_ciphers_after_fork)


def open_endpoint(
    datagrams: Datagrams,
    *,
    cluster: ClusterId | None,
    settings: LinkSettings,
    rng: random.Random,
    entropy: Callable[[int], bytes],
    loop: asyncio.AbstractEventLoop,
    core: Callable[[Link], Core] | None = None,
    worker: DiskWorker | None = None,
    on_fatal: Callable[[Exception], None] | None = None,
    native: ModuleType | None = None,
    disk_thread: DiskThread | None = None,
    resolver: Resolver | None = None,
    log: Callable[[str], None] | None = None,
    on_event: Callable[[Any], None] | None = None,
    key: AccessKey | KeyPolicy | None = None,
) -> Driver:
    """Begin to listen on a socket; returns what runs there.

    Args:
        datagrams: The socket; the driver closes it.
        cluster: The cluster id; None: to be learned, then set it on the driver's link.
        settings: Sizes, windows and times of the link.
        rng: For jitter.
        entropy: Returns so many bytes that nobody else has.
        loop: Where everything runs.
        core: Makes what takes the messages; None: only answers are taken.
        worker: Works on the core's disk; the caller closes it.
        on_fatal: See `Driver`.
        native: The compiled module, which then does the plain case; None: all is Python's.
        disk_thread: See `Driver`.
        resolver: See `Driver`.
        log: See `Driver`.
        on_event: See `Driver`.
        key: A program's key, or a server's keys; None: all is plain.
    """
    name = key.name if isinstance(key, AccessKey) else b""
    session = Incarnation(name + entropy(16 - len(name)))
    if key is not None:
        # Datagrams stay as long as they are, also the shortest that settings allow.
        settings, payload_bytes = (
            copy.copy(settings),
            settings.datagram_bytes_max - CIPHER_OVERHEAD_BYTES,
        )
        structs.force_setattr(settings, "datagram_bytes_max", payload_bytes)
    link = Link(cluster=cluster, session=session, settings=settings, rng=rng)
    handshaker = None if key is None else _create_handshaker(key, link, entropy, native)
    driver = Driver(
        core=None if core is None else core(link),
        link=link,
        datagrams=datagrams,
        worker=worker,
        loop=loop,
        on_fatal=on_fatal,
        fast_path=fast_path_endpoint(native, cluster, settings),
        disk_thread=disk_thread,
        resolver=resolver,
        log=log,
        on_event=on_event,
        handshaker=handshaker,
        socket_filter=_attach_filter(handshaker, datagrams, log),
    )
    driver.start()
    return driver


def _create_handshaker(
    key: AccessKey | KeyPolicy,
    link: Link,
    entropy: Callable[[int], bytes],
    native: ModuleType | None,
) -> Handshaker:
    # Here: only those who use keys load the cipher.
    from corfu.link.cipher import DatagramCipher
    from corfu.link.handshake import Handshaker

    handshaker = Handshaker(
        key, link, entropy, DatagramCipher if native is None else native.DatagramCipher
    )
    _handshakers.add(handshaker)
    return handshaker


def _attach_filter(
    handshaker: Handshaker | None, datagrams: Datagrams, log: Callable[[str], None] | None
) -> SocketFilter | None:
    """Attach a filter if this is the real socket of a server with keys."""
    if handshaker is None or handshaker.policy is None or not isinstance(datagrams, BoundDatagrams):
        return None
    from corfu.runtime.socket_filter import SocketFilter

    attached = SocketFilter(datagrams.sock, handshaker.policy, handshaker.cipher.drops, log)
    handshaker.on_cookie_issued = attached.on_cookie_issued
    return attached


def fast_path_endpoint(
    native: ModuleType | None, cluster: ClusterId | None, settings: LinkSettings
) -> Endpoint | None:
    """Return the compiled way in and out of an endpoint; None: there is none."""
    if native is None:
        return None
    endpoint: Endpoint = native.Endpoint(
        cluster,
        datagram_bytes_max=settings.datagram_bytes_max,
        reassembly_bytes_max=settings.reassembly_bytes_max,
        reassembly_s_max=settings.reassembly_s_max,
    )
    return endpoint


class ClientEndpoint(NamedTuple):
    """An endpoint of a program that is no server, and its socket."""

    driver: Driver
    datagrams: BoundDatagrams

    async def close(self) -> None:
        """Stop, and wait until the socket is free."""
        self.driver.stop()
        await self.datagrams.wait_closed()


async def open_client_endpoint(
    peers: tuple[Address, ...],
    cluster: ClusterId | None = None,
    *,
    settings: LinkSettings | None = None,
    core: Callable[[Link], Core] | None = None,
    on_fatal: Callable[[Exception], None] | None = None,
    key: AccessKey | None = None,
) -> ClientEndpoint:
    """Open an endpoint on any free port, from which `peers` can be asked; see `open_endpoint`.

    Raises:
        OSError: There is no socket to be had.
    """
    native = compiled()
    datagrams = await bind_udp(await choose_bind_host(peers), 0, native=native)
    driver = open_endpoint(
        datagrams,
        cluster=cluster,
        settings=settings or LinkSettings(),
        rng=random.Random(os.urandom(16)),  # noqa: S311 - jitter
        entropy=os.urandom,
        loop=asyncio.get_running_loop(),
        core=core,
        on_fatal=on_fatal,
        native=native,
        key=key,
    )
    return ClientEndpoint(driver, datagrams)


async def choose_bind_host(peers: tuple[Address, ...]) -> str:
    """Return where to listen for answers: on loopback alone if all peers are there.

    Elsewhere the kernel knows best which interface reaches whom.
    """
    numeric = next((peer for peer in peers if not is_name(peer)), None)
    if numeric is None:
        # One socket reaches only addresses of one kind, and a name does not tell of which.
        found = await resolve_host(peers[0], _RESOLVE_TIMEOUT_S)
        ipv6 = bool(found) and all(":" in address.host for address in found)
    else:
        ipv6 = ":" in numeric.host
    if all(map(is_loopback, peers)):
        return "::1" if ipv6 else "127.0.0.1"
    return "::" if ipv6 else "0.0.0.0"  # noqa: S104 - only answers are taken


# A socket to ask from, for a program that is neither client nor server: tools, and `format`.


@contextlib.asynccontextmanager
async def client_driver(
    peers: tuple[Address, ...], cluster: ClusterId | None = None, *, key: AccessKey | None = None
) -> AsyncIterator[Driver]:
    """Open a socket from which these processes can be asked; `cluster` may be set later."""
    endpoint = await open_client_endpoint(peers, cluster, key=key)
    try:
        yield endpoint.driver
    finally:
        await endpoint.close()
