"""Host name resolution that does not block the event loop."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
from collections.abc import Callable

from corfu.types import Address

Resolver = Callable[[Address, Callable[[tuple[Address, ...]], None]], None]
"""Resolves the host of an address, then passes the results to a callback on the event loop."""


def system_resolver(loop: asyncio.AbstractEventLoop, family: int = socket.AF_UNSPEC) -> Resolver:
    """Return a resolver that uses `getaddrinfo` and returns only addresses of `family`."""

    def resolve(to: Address, found: Callable[[tuple[Address, ...]], None]) -> None:
        def work() -> None:
            addresses = _addresses_of(to, family)
            # If the loop has closed in the meantime, nothing is waiting for the result.
            with contextlib.suppress(RuntimeError):
                loop.call_soon_threadsafe(found, addresses)

        # Use a daemon thread: an exiting process waits for the loop's executor, and an unresponsive
        # name server would delay it.
        threading.Thread(target=work, name=f"look up {to.host}", daemon=True).start()

    return resolve


async def resolve_host(to: Address, timeout_s: float) -> tuple[Address, ...]:
    """Return the numeric addresses of a host, or () if it was not resolved in time."""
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
        # The name does not exist, or no name server responded. The lookup will be retried.
        return ()
    return tuple(dict.fromkeys(Address(str(each[4][0]), int(each[4][1])) for each in found))
