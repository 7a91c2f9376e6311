"""Construction of endpoints, each of which combines a link, a socket and a driver.

Clients, tools, both servers and the simulator all open their endpoints here.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import os
import random
import weakref
from collections.abc import AsyncIterator, Callable
from functools import partial
from types import ModuleType
from typing import TYPE_CHECKING, Any, NamedTuple

from msgspec import structs

from corfu.cluster.address_map import ADDRESS_MAP_VARIABLE, AddressMap, GivenAddressMap
from corfu.config import CIPHER_OVERHEAD_BYTES, LinkSettings
from corfu.errors import UsageError
from corfu.fastpath import native as compiled
from corfu.keys import AccessKey
from corfu.link import KeyPolicy, Link
from corfu.ports import Datagrams, DiskWorker
from corfu.runtime.binding import choose_client_host
from corfu.runtime.cores import Core
from corfu.runtime.driver import Driver
from corfu.runtime.portability import is_linux
from corfu.runtime.resolver import Resolver, Servers
from corfu.runtime.udp import BoundDatagrams, bind_udp
from corfu.types import Address, ClusterId, Incarnation

if TYPE_CHECKING:
    from corfu.fastpath._native import DiskThread, Endpoint
    from corfu.link.handshake import Handshaker
    from corfu.runtime.socket_filter import SocketFilter

_handshakers: weakref.WeakSet[Handshaker] = weakref.WeakSet()


def _close_ciphers_after_fork() -> None:
    """Stop a forked child from encrypting with its parent's sessions and nonce counters."""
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
    servers: Servers | None = None,
    log: Callable[[str], None] | None = None,
    on_event: Callable[[Any], None] | None = None,
    key: AccessKey | KeyPolicy | None = None,
) -> Driver:
    """Create a link and a driver on a socket, start listening, and return the driver.

    Args:
        datagrams: The socket, which the driver closes.
        cluster: The cluster id. If None, set it on the driver's link once it is known.
        settings: The link's sizes, windows and timeouts.
        rng: The source of jitter.
        entropy: Returns the given number of unpredictable bytes.
        loop: The event loop.
        core: Creates the core that handles messages. If None, only replies are handled.
        worker: Executes the core's disk operations. The caller closes it.
        on_fatal: See `Driver`.
        native: The Rust module, which enables the fast path. If None, Python handles everything.
        disk_thread: See `Driver`.
        resolver: See `Driver`.
        servers: See `Driver`.
        log: See `Driver`.
        on_event: See `Driver`.
        key: A client's access key or a server's key policy. If None, traffic is unencrypted.
    """
    name = key.name if isinstance(key, AccessKey) else b""
    session = Incarnation(name + entropy(16 - len(name)))
    if key is not None:
        # Subtract the cipher's overhead, so that encrypted datagrams keep the configured size. The
        # result may be below the minimum that the settings validate.
        settings, payload_bytes = (
            copy.copy(settings),
            settings.datagram_bytes_max - CIPHER_OVERHEAD_BYTES,
        )
        structs.force_setattr(settings, "datagram_bytes_max", payload_bytes)
    overhead = 0 if key is None else CIPHER_OVERHEAD_BYTES
    link = Link(
        cluster=cluster, session=session, settings=settings, rng=rng, overhead_bytes=overhead
    )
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
        servers=servers,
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
    # Imported here so that only processes with keys load the cipher.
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
    """Attach a filter if this is the real socket of a server with keys, on Linux.

    Elsewhere the server drops invalid datagrams itself, which costs it more time.
    """
    if not is_linux():
        return None
    if handshaker is None or handshaker.policy is None or not isinstance(datagrams, BoundDatagrams):
        return None
    from corfu.runtime.socket_filter import SocketFilter

    attached = SocketFilter(datagrams.sock, handshaker.policy, handshaker.cipher.drops, log)
    handshaker.on_cookie_issued = attached.on_cookie_issued
    return attached


def fast_path_endpoint(
    native: ModuleType | None, cluster: ClusterId | None, settings: LinkSettings
) -> Endpoint | None:
    """Create the Rust endpoint, or return None if the fast path is unavailable."""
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
    """The driver and socket of a process that is not a server."""

    driver: Driver
    datagrams: BoundDatagrams

    async def close(self) -> None:
        """Stop the driver, and wait until the socket is closed. This frees the buffers."""
        self.driver.stop()
        self.driver.free_buffers()
        await self.datagrams.wait_closed()


async def open_client_endpoint(
    peers: tuple[Address, ...],
    cluster: ClusterId | None = None,
    *,
    settings: LinkSettings | None = None,
    core: Callable[[Link], Core] | None = None,
    on_fatal: Callable[[Exception], None] | None = None,
    key: AccessKey | None = None,
    address_map: AddressMap | None = None,
) -> ClientEndpoint:
    """Open an endpoint on a free port for requests to `peers`; see `open_endpoint`.

    Raises:
        OSError: No socket could be bound.
        UsageError: The environment's address map, which is the default, is invalid.
    """
    native = compiled()
    if address_map is None:
        address_map = address_map_of(None)
    host = await choose_client_host(tuple(address_map.apply(peer) or peer for peer in peers))
    datagrams = await bind_udp(host, 0, native=native)
    driver = open_endpoint(
        datagrams,
        cluster=cluster,
        settings=settings or LinkSettings(raises_datagram_size=True),
        rng=random.Random(os.urandom(16)),  # noqa: S311 - jitter
        entropy=os.urandom,
        loop=asyncio.get_running_loop(),
        core=core,
        on_fatal=on_fatal,
        native=native,
        key=key,
    )
    driver.addresses.address_map = address_map
    driver.addresses.fallback = partial(driver.look_up_at, peers)
    return ClientEndpoint(driver, datagrams)


def address_map_of(given: GivenAddressMap | None) -> AddressMap:
    """Parse an address map, by default that of the environment. Raises UsageError."""
    if given is not None:
        return AddressMap(given)
    try:
        return AddressMap(os.environ.get(ADDRESS_MAP_VARIABLE, ""))
    except UsageError as error:
        raise UsageError(f"{ADDRESS_MAP_VARIABLE}: {error}") from None


@contextlib.asynccontextmanager
async def client_driver(
    peers: tuple[Address, ...], cluster: ClusterId | None = None, *, key: AccessKey | None = None
) -> AsyncIterator[Driver]:
    """Yield a driver for a tool's requests to `peers`. Its cluster id may be set later."""
    endpoint = await open_client_endpoint(peers, cluster, key=key)
    try:
        yield endpoint.driver
    finally:
        await endpoint.close()
