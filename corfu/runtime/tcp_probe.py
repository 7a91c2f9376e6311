"""Tests whether an address takes TCP connections."""

from __future__ import annotations

import asyncio
import os
import socket

from corfu.types import Address

_TIMEOUT_S = 1.5
"""Long enough for one retransmission of a lost SYN."""


async def probe_tcp(address: Address) -> str | None:
    """Connect, and close without sending. Return "", the error, or None if the host is unknown."""
    loop = asyncio.get_running_loop()
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            transport, _ = await loop.create_connection(asyncio.Protocol, *address)
    except (socket.gaierror, ValueError, OverflowError):
        return None
    except TimeoutError:
        return "no reply"
    except OSError as error:
        return os.strerror(error.errno) if error.errno else str(error)
    transport.close()
    return ""
