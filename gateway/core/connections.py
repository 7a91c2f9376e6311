"""What the TCP connections of Kafka and Pulsar gateways share: limits, memory and warnings."""

from __future__ import annotations

import asyncio
from typing import Generic, Protocol, TypeVar

from corfu.errors import CorfuError

from .memory import STALLED_S, share_bytes, spare_bytes
from .tasks import LOG

CONNECTIONS_MAX = 10_000

SMALL_BYTES_MAX = 64 << 10
"""A connection may always have one request of this size, so heartbeats never wait for memory."""

RESERVED_BYTES_MAX = 128 << 20
"""The limit on the memory that all connections have reserved for other requests."""

TRANSFER_S = 30.0
"""The time that a client has to send the rest of a large request."""

_WARNING_INTERVAL_S = 1.0


class QueuedConnection(Protocol):
    """A connection that may wait for memory."""

    missing_bytes: int
    """The part of a large request that has not arrived yet."""

    def fail_transfer(self, reason: str) -> None:
        """Close the connection, because a large request arrives too slowly."""

    def advance_soon(self) -> None:
        """Try to start the next request in the next turn of the event loop."""


C = TypeVar("C", bound=QueuedConnection)


class ConnectionSet(Generic[C]):
    """All connections of a gateway, and the memory that they share.

    Attributes:
        unsent_bytes: The size of the responses that clients have not read.
        scratch: A shared receive buffer for small requests. Data is copied out immediately.
        awaiting_reserve: The connections that wait for memory, in order of arrival, with the size.
    """

    def __init__(self, *client_errors: type[Exception]) -> None:
        """`client_errors` are the protocol's errors for a client's misbehavior."""
        self.open: dict[C, None] = {}
        self.reserved_bytes = self.unsent_bytes = 0
        self.scratch = memoryview(bytearray(SMALL_BYTES_MAX))
        self.awaiting_reserve: dict[C, int] = {}
        self._transfers: dict[C, tuple[int, asyncio.TimerHandle]] = {}
        """The reserved size and the next check of each request that is still being received."""
        self._transfer_bytes = 0
        self._passing: dict[C, int] = {}
        """The sizes of the transfers that have passed the first queued connection."""
        self._has_passed = False
        """Whether the latest reservation has passed that connection."""
        self._expected_errors: tuple[type[Exception], ...] = (CorfuError, *client_errors)
        self._quiet_until = 0.0

    def reserve(self, connection: C, size: int) -> bool:
        """Reserve memory and return True, or queue the connection and return False.

        A queued connection is resumed when memory may be available for it. A request reserves all
        its memory at once, so partly received requests cannot deadlock.
        """
        is_next = True
        if self.awaiting_reserve or self._transfers:
            self.awaiting_reserve[connection] = size
            is_next = self._next_in_queue() is connection
        if is_next and self.reserved_bytes + size <= RESERVED_BYTES_MAX:
            self.reserved_bytes += size
            self._has_passed = next(iter(self.awaiting_reserve), connection) is not connection
            self.leave_queue(connection)
            return True
        self.awaiting_reserve[connection] = size
        return False

    def has_room(self, size: int) -> bool:
        """Return True if some bytes may be added to `reserved_bytes` without passing anyone."""
        return not self.awaiting_reserve and self.reserved_bytes + size <= RESERVED_BYTES_MAX

    def _next_in_queue(self) -> C | None:
        """Return the first queued connection that need not wait for another client's transfer.

        Those that pass the first one leave room for it, so it waits only for earlier transfers.
        """
        size_max = share_bytes(self._transfer_bytes, RESERVED_BYTES_MAX)
        if blocked := self._blocked_bytes():
            spare = spare_bytes(blocked, RESERVED_BYTES_MAX)
            size_max = min(size_max, share_bytes(sum(self._passing.values()), spare))
        for connection, size in self.awaiting_reserve.items():
            if size <= size_max:
                return connection
        return None

    def _blocked_bytes(self) -> int:
        """Return the size of the first queued request if it waits for transfers, or else 0."""
        size = next(iter(self.awaiting_reserve.values()), 0)
        return size if size > share_bytes(self._transfer_bytes, RESERVED_BYTES_MAX) else 0

    def leave_queue(self, connection: C) -> None:
        """Remove a connection from the memory queue, if it is queued."""
        if connection in self.awaiting_reserve:
            if connection is next(iter(self.awaiting_reserve)):
                self._passing.clear()
            del self.awaiting_reserve[connection]
            self.release(0)

    def release(self, size: int) -> None:
        """Release reserved memory, and resume the next queued connection."""
        self.reserved_bytes -= size
        if self.awaiting_reserve and (connection := self._next_in_queue()) is not None:
            connection.advance_soon()

    def begin_transfer(self, connection: C, size: int) -> None:
        """Limit the time for the rest of a request that has just reserved `size` bytes."""
        assert connection not in self._transfers
        self._transfer_bytes += size
        if self._has_passed:
            self._passing[connection] = size
        self._schedule_check(connection, size, STALLED_S)
        self.release(0)

    def end_transfer(self, connection: C) -> None:
        """Undo `begin_transfer`, if it was called. The memory stays reserved."""
        if connection in self._transfers:
            size, timer = self._transfers.pop(connection)
            timer.cancel()
            self._passing.pop(connection, None)
            self._transfer_bytes -= size
            self.release(0)

    def _schedule_check(self, connection: C, size: int, age_s: float) -> None:
        timer = asyncio.get_running_loop().call_later(
            STALLED_S, self._check_transfer, connection, size, age_s, connection.missing_bytes
        )
        self._transfers[connection] = size, timer

    def _check_transfer(self, connection: C, size: int, age_s: float, missing_before: int) -> None:
        if not connection.missing_bytes:
            return
        received = missing_before - connection.missing_bytes
        if age_s >= TRANSFER_S:
            connection.fail_transfer(f"it did not finish a request within {TRANSFER_S:.0f} s")
        elif received < SMALL_BYTES_MAX and self._blocked_bytes():
            connection.fail_transfer(
                f"it sent only {received:,} bytes of a large request in {STALLED_S:.0f} s, "
                "while other requests waited for its memory"
            )
        else:
            self._schedule_check(connection, size, age_s + STALLED_S)

    def log_close(self, client: str, error: BaseException) -> None:
        """Log why a connection was closed: always for bugs, otherwise at most once a second."""
        if isinstance(error, self._expected_errors):
            self.warn(f"closed a connection from {client}: {error}")
        else:
            text = f"a bug closed a connection from {client}; please report it"
            asyncio.get_running_loop().call_exception_handler({"message": text, "exception": error})

    def warn(self, text: str) -> None:
        """Log a warning about a client, at most once a second."""
        if (now := asyncio.get_running_loop().time()) >= self._quiet_until:
            self._quiet_until = now + _WARNING_INTERVAL_S
            LOG.warning("%s", text)
