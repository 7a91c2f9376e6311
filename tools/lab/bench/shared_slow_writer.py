"""The process of `corfu bench shared` that appends while it blocks its own event loop."""

from __future__ import annotations

import asyncio
import sys
import time

from .shared_clients import System

_BLOCKED_S, _RUNNING_S = 0.1, 0.001


def _block() -> None:
    time.sleep(_BLOCKED_S)
    asyncio.get_running_loop().call_later(_RUNNING_S, _block)


async def _append_forever(system: str, addresses: str, stream: str) -> None:
    async with System(system, addresses).connect() as client:
        await client.append(stream, "key", bytes(200))
        sys.stdout.write("ready\n")
        sys.stdout.flush()
        _block()
        while True:
            await client.append(stream, "key", bytes(200))


if __name__ == "__main__":
    asyncio.run(_append_forever(*sys.argv[1:]))
