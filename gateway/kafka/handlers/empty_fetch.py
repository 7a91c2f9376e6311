"""Empty Fetches: the fast path for incremental requests that have nothing to return yet.

A consumer keeps a Fetch waiting at every gateway that leads one of its partitions, so more gateways
mean more requests that end without records. Such a request waits here, before it is dispatched. If
anything changes meanwhile, `FetchHandler`, the Python fallback, gets it with the rest of its wait.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Protocol

from corfu.gateway.kafka.broker.broker import Broker
from corfu.gateway.kafka.broker.read_cache import LedPartition
from corfu.gateway.kafka.messages import ClientSession, FetchRequest, FetchResponse
from corfu.gateway.kafka.state.errors import Code
from corfu.gateway.kafka.wire import RequestHeader

from .delayed_fetch import DelayedFetch, FetchTimers
from .fetch_sessions import FetchSession, FetchSessionCache

_TICK_MS, _ROUNDED_WAIT_MS_MIN = 100, 500
"""Waits of at least this length end at the previous tick. Responses are cheaper in batches."""


class FetchConnection(Protocol):
    """The connection of an empty Fetch. Unless it is lost, one method is called in a later turn."""

    session: ClientSession

    def send_empty_fetch(self, header: RequestHeader, response: FetchResponse) -> None:
        """Send a response without topics."""

    def dispatch_waiting(self, header: RequestHeader, request: FetchRequest) -> None:
        """Handle the request as if it had just arrived."""


class EmptyFetchHandler:
    """Delays the requests of consumers that are at the end of all their partitions.

    The caller checks the client's role, and excludes clients with rules or quotas.
    """

    def __init__(
        self,
        broker: Broker,
        sessions: FetchSessionCache,
        timers: FetchTimers,
        offsets: Callable[[LedPartition], tuple[int, int, int]],
    ) -> None:
        """`offsets` returns a partition's current value for `CachedPartition.reported`."""
        self.broker, self.timers, self.loop = broker, timers, asyncio.get_running_loop()
        self._sessions, self._offsets = sessions, offsets

    def start(
        self, connection: FetchConnection, header: RequestHeader, request: FetchRequest
    ) -> bool:
        """Let a request wait, or return False if it needs `FetchHandler` now."""
        session = self._sessions.by_client.get(connection.session)
        if (
            session is None
            or not 0 < session.id == request.session_id
            or session.epoch != request.session_epoch
            or session.version != header.version
            or session.conditions != (request.isolation_level, self.broker.trim_mark, None)
            or min(request.max_wait_ms, request.min_bytes, request.max_bytes) <= 0
            or request.forgotten_topics_data
            or (request.topics and not self._move_to_ends(session, request))
            or session.changed
        ):
            return False
        assert session.fetch is None
        request.topics = ()
        session.fetch = _EmptyFetch(self, connection, header, request, session)
        return True

    def _move_to_ends(self, session: FetchSession, request: FetchRequest) -> bool:
        """Apply the new fetch offsets. Return False at the first partition that needs a response.

        `FetchHandler` then applies all of them again.
        """
        for topic in request.topics:
            reference = topic.topic or topic.topic_id
            for requested in topic.partitions:
                cached = session.partitions.get((reference, requested.partition))
                if (
                    cached is None
                    or cached.led is None
                    or requested.fetch_offset != cached.led.partition.end
                    or cached.reported != self._offsets(cached.led)
                ):
                    return False
                cached.requested = requested
                session.changed.pop(cached, None)
        return True


class _EmptyFetch:
    """A `WaitingFetch` that has not been dispatched. Its session's epoch has not advanced yet."""

    def __init__(
        self,
        handler: EmptyFetchHandler,
        connection: FetchConnection,
        header: RequestHeader,
        request: FetchRequest,
        session: FetchSession,
    ) -> None:
        self._handler, self._connection, self._session = handler, connection, session
        self._header, self._request = header, request
        self.is_expired = self._is_woken = False
        self._end_ms = handler.broker.now() * 1000 + request.max_wait_ms
        early_ms = self._end_ms % _TICK_MS if request.max_wait_ms >= _ROUNDED_WAIT_MS_MIN else 0
        self._deadline = (self._end_ms - early_ms) / 1000
        handler.timers.start(self, self._deadline)

    def wake(self) -> None:
        if self._is_woken:
            return
        self._is_woken = True
        if self.is_expired:
            self._admit()
        else:
            # The caller is still applying an entry, or changing the gateway's slots.
            self._handler.timers.stop(self, self._deadline)
            self._handler.loop.call_soon(self._admit)

    def cancel(self) -> None:
        self._handler.timers.stop(self, self._deadline)
        self._session.fetch = None

    def _admit(self) -> None:
        if self._handler.broker.scheduler.admit(DelayedFetch, self._finish):
            self._finish()

    def _finish(self) -> None:
        session, broker, request = self._session, self._handler.broker, self._request
        if session.fetch is not self:
            return
        session.fetch = None
        if session.changed or broker.is_disconnected:
            request.max_wait_ms = max(0, int(self._end_ms - broker.now() * 1000))
            self._connection.dispatch_waiting(self._header, request)
        else:
            session.advance_epoch()
            self._connection.send_empty_fetch(self._header, FetchResponse(Code.NONE, session.id))
