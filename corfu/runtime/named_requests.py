"""Sends named requests, in their old form only to servers that have just reported release 0.6.

Such a server ignores the number of a named request, whereas one that no longer translates special
values would take the old form for another request. So a request is first sent under its number,
and the server's version is asked only while the reply is late. This also covers a server that is
downgraded while the request is retransmitted.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable

from corfu.cluster.version_skew import package_version
from corfu.messages import CountsAre, GetCounts, Message
from corfu.messages.overloads import NamedRequest
from corfu.ports import Network, ask_or_none
from corfu.runtime.event_loop import background_task
from corfu.types import Address
from corfu.version import release_of

_OLD_RELEASE = 0, 6

_CHECK_S_MIN, _CHECK_S_MAX = 0.05, 1.0
"""The pause before each check of a server's version doubles within these bounds."""

_OLD_FOR_S = 5.0
"""How long a server gets the old form after it has reported release 0.6."""


class NamedRequestSender:
    """Chooses the form of each named request. `ask` must send a request unchanged."""

    def __init__(
        self,
        network: Network,
        ask: Callable[[Address, Message, float], Awaitable[Message]],
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        self._network = network
        self._ask = ask
        self._loop = loop
        self._checked_at: dict[Address, float] = {}
        self._old_until: dict[Address, float] = {}

    async def ask(self, to: Address, request: NamedRequest, budget_s: float) -> Message:
        """See `Network.ask`. Both forms have the same request id, and each the whole budget."""
        if not self._is_old(to):
            waiting = asyncio.timeout(None)
            try:
                async with waiting:
                    checking = background_task(self._loop, self._interrupt_if_old(to, waiting))
                    try:
                        return await self._ask(to, request, budget_s)
                    finally:
                        if not self._loop.is_closed():
                            checking.cancel()
            except TimeoutError:
                if not waiting.expired():
                    raise
        return await self._ask(to, request.to_wire(), budget_s)

    def _is_old(self, server: Address) -> bool:
        return self._loop.time() < self._old_until.get(server, -math.inf)

    async def _interrupt_if_old(self, server: Address, waiting: asyncio.Timeout) -> None:
        pause_s = _CHECK_S_MIN
        while not self._is_old(server):
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, _CHECK_S_MAX)
            # Concurrent requests share checks, which would otherwise add to a server's overload.
            if self._loop.time() >= self._checked_at.get(server, -math.inf) + _CHECK_S_MIN:
                await self._check(server)
        waiting.reschedule(-math.inf)

    async def _check(self, server: Address) -> None:
        self._checked_at[server] = self._loop.time()
        request = GetCounts(self._network.new_request())
        reply = await ask_or_none(self._network, server, request, _CHECK_S_MAX)
        counts = reply.counts if isinstance(reply, CountsAre) else ()
        if release_of(package_version(each.name for each in counts)) == _OLD_RELEASE:
            self._old_until[server] = self._loop.time() + _OLD_FOR_S
