"""CPU time of a simulated storage unit, so that serving reads delays everything else.

The cost is derived from the bytes that the unit sends to clients, and not from the estimates of its
own scheduler. The simulator can therefore find work that the scheduler does not account for.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence

from corfu.types import Address

from .loop import ProcessTasks, VirtualLoop

FAST_PATH_SPEEDUP = 25
"""How many times faster the fast path serves an entry than the Python fallback."""

_FREE_BYTES = 256
"""A datagram of up to this size carries no entries worth charging for."""


class SimCpu:
    """Keeps a process busy after it has sent entries: it runs nothing and reads no datagram.

    Attributes:
        busy_s: Total time for which the process has been busy, including the current period.
    """

    def __init__(
        self,
        loop: VirtualLoop,
        process: ProcessTasks,
        *,
        byte_s: float,
        servers: Container[Address],
        on_wait: Callable[[float], None],
    ) -> None:
        """Create an idle CPU.

        Args:
            loop: The simulation's loop.
            process: The process that runs on it.
            byte_s: CPU time per byte that is sent to a client.
            servers: Addresses to which sending is free.
            on_wait: Called with the CPU time for which a datagram waited in the receive buffer.
        """
        self.busy_s = 0.0
        self.on_wait = on_wait
        self._loop = loop
        self._process = process
        self._byte_s = byte_s
        self._servers = servers
        self._idle_at = 0.0

    @property
    def is_busy(self) -> bool:
        """True while the process works off what it was charged."""
        return self._process.busy

    @property
    def used_s(self) -> float:
        """CPU time that has elapsed so far."""
        return self.busy_s - max(0.0, self._idle_at - self._loop.now)

    def charge(self, datagrams: Sequence[tuple[bytes, Address]]) -> float | None:
        """Charge for sent datagrams. Return when to call `finish`, or None if they were free."""
        seconds = self._byte_s * sum(
            len(data)
            for data, to in datagrams
            if len(data) > _FREE_BYTES and to not in self._servers
        )
        if not seconds:
            return None
        self.busy_s += seconds
        self._idle_at = max(self._idle_at, self._loop.now) + seconds
        self._process.set_busy(True)
        return self._idle_at

    def finish(self) -> None:
        """Let the process run again, unless it was charged more in the meantime."""
        if self._loop.now >= self._idle_at:
            self._process.set_busy(False)
