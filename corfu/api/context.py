"""`LogContext`: the backend, clocks, deadlines and usage checks of one opened log."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from copy import copy
from dataclasses import dataclass
from typing import TypeVar

from corfu.api.backend import Backend
from corfu.api.function_calls import FUNCTION_CALLS, check_outside_function
from corfu.api.retries import LASTING_ERRORS, retry
from corfu.errors import CorfuError, UsageError
from corfu.places import checked_timeout
from corfu.stats import ThroughputCounter

T = TypeVar("T")

LEAVE_S = 5.0
"""Time that a member or worker has to leave after an error, or when its log is closed."""

OTHER_LOOP = (
    "this log was opened in another event loop: open one in each (each asyncio.run() makes a new "
    "one), or use corfu.sync"
)
"""The log's socket and timers belong to the other loop, so a call would wait forever."""


@dataclass(eq=False, repr=False)
class LogContext:
    """The part of `LogInternals` on which scans and tables are built.

    Attributes:
        backend: The implementation for this kind of log.
        now: The clock used for deadlines.
        wall_us: Returns Unix time in microseconds. In a cluster, that is the sequencer time.
        timeout_s: The default timeout of calls.
        pid: Returns the current process id. A forked copy of the log shares its socket or folder
            with the parent, so calls on the copy are refused.
        in_own_loop: Returns True if the caller runs in the log's event loop.
    """

    backend: Backend
    now: Callable[[], float]
    wall_us: Callable[[], int]
    timeout_s: float
    pid: Callable[[], int]
    in_own_loop: Callable[[], bool]

    def __post_init__(self) -> None:
        self.reads = ThroughputCounter()
        self.is_closed = False
        self.fatal_error: CorfuError | None = None
        """The error that every call raises after the log has ended other than by `Log.close`."""
        self.identity: object = object()
        """Equal for the log objects of this process that write to the same log."""
        self._own_pid = self.pid()

    @property
    def is_forked(self) -> bool:
        """Whether this is a copy of the log in a child of the process that opened it."""
        return self.pid() != self._own_pid

    def check(self) -> None:
        """Raise UsageError if the log is closed or belongs to another process."""
        if self.is_forked:
            raise UsageError("this log was opened before a fork: open one in each process")
        if self.is_closed and not isinstance(self.fatal_error, UsageError):
            raise UsageError("the log is closed")
        if self.fatal_error is not None:
            # Raise a copy, so that each call gets its own traceback.
            raise copy(self.fatal_error)

    def enter(self) -> None:
        """Like `check`, and also raise UsageError if called from another event loop."""
        self.check()
        if not self.in_own_loop():
            raise UsageError(OTHER_LOOP)

    def wall_time(self) -> float:
        """Return Unix time in seconds."""
        return self.wall_us() / 1e6

    def timeout_seconds(self, timeout: float | None) -> float:
        """Validate `timeout`, and return it or the default. Raises UsageError if invalid."""
        seconds = checked_timeout(timeout)
        return self.timeout_s if seconds is None else seconds

    def deadline(self, timeout: float | None, *, writes: bool = False) -> float:
        """Like `enter`, and return the deadline of a call that begins now.

        `writes` adds `check_write`, for a program's call that appends or deletes records.
        """
        # This runs for each record, so it avoids the calls that would find nothing to raise.
        is_usable = self.pid() == self._own_pid and not self.is_closed and self.fatal_error is None
        if not (is_usable and self.in_own_loop()):
            self.enter()
        if writes and FUNCTION_CALLS.get():
            check_outside_function(self.identity)
        return self.now() + (self.timeout_s if timeout is None else self.timeout_seconds(timeout))

    def check_write(self) -> None:
        """Raise UsageError if the caller is in the function of a transaction of this log."""
        if FUNCTION_CALLS.get():
            check_outside_function(self.identity)

    async def ask_until_available(
        self, ask: Callable[[float], Awaitable[T]], timeout_s: float, *, waits: bool
    ) -> T:
        """Call `ask` with a deadline. With `waits`, retry while the cluster is down."""

        async def pause(error: CorfuError) -> None:
            # The attempt has used up its timeout, so the next one may begin at once.
            if not waits or self.fatal_error:
                raise error

        return await retry(lambda: ask(self.deadline(timeout_s)), pause, ends_on=LASTING_ERRORS)
