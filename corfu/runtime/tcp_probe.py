"""Tests whether an address takes TCP connections."""

from __future__ import annotations

import asyncio
import errno
import os
import socket
from contextlib import suppress

from corfu.types import Address

_TIMEOUT_S = 1.5
"""Long enough for one retransmission of a lost SYN."""


async def probe_tcp(address: Address) -> str | None:
    """Connect, and close without sending. Return "", the error, or None if the host is unknown.

    Neither a slow name server nor a stall of this process counts as a failure of the address.
    """
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            found = await asyncio.get_running_loop().getaddrinfo(*address, type=socket.SOCK_STREAM)
    except (socket.gaierror, TimeoutError, ValueError, OverflowError):
        return None
    error = None
    for family, _, _, _, target in found:
        if not (error := await _connect(family, target)):
            break
    return error


async def _connect(family: int, target: tuple[object, ...]) -> str:
    try:
        with socket.socket(family) as probe:
            probe.setblocking(False)
            with suppress(TimeoutError):
                async with asyncio.timeout(_TIMEOUT_S):
                    await asyncio.get_running_loop().sock_connect(probe, target)
                return ""
            # The kernel may have connected while this process stalled. Otherwise this raises.
            probe.getpeername()
    except OSError as error:
        code = error.errno
        return "no reply" if code is None or code == errno.ENOTCONN else os.strerror(code)
    return ""
