"""Reads of single entries, which leave all failures to the ordinary reader.

They use callbacks. Each task would delay a read by turns of the event loop, and a gateway serves
an entry of its read-ahead in every turn.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress

from corfu.client.cluster import Cluster
from corfu.client.reads.chain_reader import EvictedError, ReadResult, Retry
from corfu.client.reads.read import Reader
from corfu.cluster.chain_span import ChainSpan
from corfu.codec import encode
from corfu.config import ENTRY_BYTES_MAX
from corfu.errors import ConflictError
from corfu.formats.value import Value
from corfu.messages import Entries, Read
from corfu.types import Offset, State

_TIMEOUT_S = 0.2
"""Time without a reply, or a part of any large reply, after which a request is considered lost."""

_EXTENSIONS_MAX = 50
"""The most times that a timeout restarts because large replies are arriving."""

_IN_FLIGHT_MAX = 7
"""A unit buffers this many of the largest entries for one address (rule `held-answers-bounded`)."""

OnValue = Callable[[Value | None], None]
"""Receives an entry, or None if it needs an ordinary read, which reports errors."""


class SingleEntryReader:
    """Requests each entry once, and only a few at a time."""

    def __init__(self, cluster: Cluster, reader: Reader) -> None:
        self._cluster = cluster
        self._reader = reader
        # `ahead_bytes` is at most half of the socket's receive buffer.
        buffered = 2 * cluster.settings.ahead_bytes // ENTRY_BYTES_MAX
        self._in_flight_max = min(buffered, _IN_FLIGHT_MAX)
        self._in_flight = 0
        self._waiting: deque[tuple[Offset, OnValue]] = deque()

    async def read(self, offset: Offset) -> Value | None:
        """Like `begin`, but wait until the request can be sent, and return the result."""
        if not self._in_flight_max or self._reachable_span(offset) is None:
            return None
        result: asyncio.Future[Value | None] = asyncio.get_running_loop().create_future()

        def on_value(value: Value | None) -> None:
            if not result.cancelled():
                result.set_result(value)

        self._waiting.append((offset, on_value))
        self._begin_waiting()
        return await result

    def begin(self, offset: Offset, on_value: OnValue) -> bool:
        """Request an entry now and call `on_value` in a later turn, or return False."""
        has_room = self._in_flight < self._in_flight_max and not self._waiting
        return has_room and self._send(offset, on_value)

    def _send(self, offset: Offset, on_value: OnValue) -> bool:
        if (span := self._reachable_span(offset)) is None:
            return False
        endpoint = self._cluster.endpoint
        request = endpoint.new_request()
        limits = offset, Offset(offset + 1), 1, int(_TIMEOUT_S * 1000)
        message = Read(request, span.layout.epoch, *limits)
        reply = endpoint.ask_once(span.tail_unit.address, encode(message))
        self._in_flight += 1
        timer: asyncio.TimerHandle

        def on_timeout(extensions: int) -> None:
            nonlocal timer
            if extensions and endpoint.is_receiving(span.tail_unit.address, request, _TIMEOUT_S):
                # The request may have been lost. Otherwise its transfer just continues.
                endpoint.send(span.tail_unit.address, message)
                timer = reply.get_loop().call_later(_TIMEOUT_S, on_timeout, extensions - 1)
            else:
                reply.cancel()

        timer = reply.get_loop().call_later(_TIMEOUT_S, on_timeout, _EXTENSIONS_MAX)

        def on_reply(_: object) -> None:
            timer.cancel()
            endpoint.abandon(request)
            self._in_flight -= 1
            self._begin_waiting()
            on_value(None if reply.cancelled() else self._decode(span, offset, reply.result()))

        reply.add_done_callback(on_reply)
        return True

    def _begin_waiting(self) -> None:
        while self._waiting and self._in_flight < self._in_flight_max:
            offset, on_value = self._waiting.popleft()
            if not self._send(offset, on_value):
                on_value(None)

    def _reachable_span(self, offset: Offset) -> ChainSpan | None:
        span = self._reader.span_of(offset)
        if span is None or not span.units or self._reader.chains.router.is_unreachable(span):
            return None
        return span

    def _decode(self, span: ChainSpan, offset: Offset, reply: object) -> Value | None:
        found = ReadResult()
        if isinstance(reply, Entries) and reply.epoch == span.layout.epoch:
            # The ordinary read repeats the request, and then handles or raises these errors.
            with suppress(Retry, EvictedError, ConflictError):
                self._reader.chains.add_entries(reply, found)
        value = found.values.get(offset)
        return value if value is not None and value.state is State.DATA else None
