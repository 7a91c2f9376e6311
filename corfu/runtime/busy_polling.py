"""`BusyPoller`: keeps an event loop from sleeping while a serial client waits for its reply.

On a fast network, waking an idle CPU for each datagram takes longer than handling the datagram.
"""

from __future__ import annotations

import asyncio
import math
import os
import time
from collections.abc import Callable
from typing import Any

GAP_S_MAX = 0.0005
"""A client is serial if its request follows the reply to its previous one this closely."""

POLL_S_MAX = 0.001
"""Polling for one request ends after this long, which counts as a failure."""

PAUSE_S = 0.25
"""Polling pauses for this long once its failures have used up the credit."""

_CREDIT_MAX, _FAILURE_COST = 16, 4
"""Each success adds 1. Slow disks, distant servers and busy CPUs therefore stop the polling."""


class BusyPoller:
    """Polls for one request at a time, and yields the CPU to other processes in every turn."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        """The event loop's own clock is unsuitable, because uvloop's counts whole milliseconds."""
        self._clock = clock
        self._client_id: int | None = None
        self._replied_at = self._paused_until = -math.inf
        self._credit = _CREDIT_MAX

    def on_request(self, client: object, reply: asyncio.Future[Any]) -> None:
        """Poll until `reply` is done, if the client is serial and has the server to itself."""
        previous, self._client_id = self._client_id, id(client)
        if previous != self._client_id or (now := self._clock()) < self._paused_until:
            return
        if now - self._replied_at <= GAP_S_MAX:
            reply.get_loop().call_soon(self._poll, reply, now + POLL_S_MAX)
        reply.add_done_callback(self._on_reply)

    def _on_reply(self, _reply: object) -> None:
        self._replied_at = self._clock()

    def _poll(self, reply: asyncio.Future[Any], deadline: float) -> None:
        if (now := self._clock()) >= deadline:
            self._credit -= _FAILURE_COST
            if self._credit <= 0:
                self._paused_until, self._credit = now + PAUSE_S, 2 * _FAILURE_COST
        elif reply.done():
            self._credit = min(self._credit + 1, _CREDIT_MAX)
        else:
            os.sched_yield()
            # With a callback pending, the loop checks its sockets without blocking.
            reply.get_loop().call_soon(self._poll, reply, deadline)
