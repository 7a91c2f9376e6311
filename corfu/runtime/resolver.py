"""Looking up the names of hosts, beside the event loop."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
from collections.abc import Callable

from corfu.types import Address

Resolver = Callable[[Address, Callable[[tuple[Address, ...]], None]], None]
"""Looks up the host of an address, and then calls back on the event loop with what was found."""


def system_resolver(loop: asyncio.AbstractEventLoop, family: int = socket.AF_UNSPEC) -> Resolver:
    """Return what asks the system for addresses that a socket of this family reaches."""

    def resolve(to: Address, found: Callable[[tuple[Address, ...]], None]) -> None:
        def work() -> None:
            addresses = _addresses_of(to, family)
            # The loop may have ended meanwhile: then nobody waits for it.
            with contextlib.suppress(RuntimeError):
                loop.call_soon_threadsafe(found, addresses)

        # Not in the loop's pool: a process that ends waits for that one, and a name server that
        # does not answer takes its time.
        threading.Thread(target=work, name=f"look up {to.host}", daemon=True).start()

    return resolve


async def resolve_host(to: Address, timeout_s: float) -> tuple[Address, ...]:
    """Return where a host is; () if its name was not found in time."""
    loop = asyncio.get_running_loop()
    result: asyncio.Future[tuple[Address, ...]] = loop.create_future()

    def found(addresses: tuple[Address, ...]) -> None:
        if not result.done():
            result.set_result(addresses)

    system_resolver(loop)(to, found)
    done, _ = await asyncio.wait({result}, timeout=timeout_s)
    return result.result() if done else ()


def _addresses_of(to: Address, family: int) -> tuple[Address, ...]:
    try:
        found = socket.getaddrinfo(to.host, to.port, family, socket.SOCK_DGRAM)
    except (OSError, UnicodeError):
        # No such name, or nobody who could tell: it is asked for again.
        return ()
    return tuple(dict.fromkeys(Address(str(each[4][0]), int(each[4][1])) for each in found))
