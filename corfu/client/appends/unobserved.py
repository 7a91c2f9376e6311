"""The failures of submitted records that the program has not observed.

A program observes a failure by awaiting the record, or by calling `result` or `exception`. Nothing
here runs for a record that is appended.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from corfu.errors import AppendError, AppendUnknownError, CorfuError, NotAppendedError
from corfu.runtime.exit_handlers import is_exiting
from corfu.runtime.loggers import warn_always
from corfu.runtime.threads import new_reentrant_lock
from corfu.types import Position

_REPORT_INTERVAL_S = 60.0
"""An open log warns at most this often, because one outage fails many calls."""


@dataclass
class _Count:
    """The number of unobserved failures with one outcome, and the message of the first."""

    records: int = 0
    cause: str = ""


class UnobservedFailures:
    """Counts the failed records of one log until they are observed. Any thread may use it."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._lock = new_reentrant_lock()
        self._not_appended, self._unknown = _Count(), _Count()
        self._reported = ""
        self._report_at = -math.inf
        self.on_change: Callable[[bool], None] = lambda _: None
        """Called with whether any failure is unobserved."""

    def new_future(self, loop: asyncio.AbstractEventLoop) -> SubmitFuture:
        """Return the future of a call of submitted records."""
        future = SubmitFuture(loop=loop)
        future.failures = self
        return future

    def add(self, error: BaseException, records: int) -> FailedCall:
        """Count the records of a failed call."""
        is_certain = isinstance(error, CorfuError) and error.outcome == "not_applied"
        with self._lock:
            count = self._not_appended if is_certain else self._unknown
            if not count.records:
                count.cause = str(error)
            self._change(count, records)
        return FailedCall(self, count, records)

    def error(self) -> AppendError | None:
        """Return an error that describes all unobserved failures, or None if there are none."""
        with self._lock:
            lost, unknown = self._not_appended.records, self._unknown.records
            cause = (self._unknown if unknown else self._not_appended).cause
        if not lost + unknown:
            return None
        records = "record is" if lost + unknown == 1 else "records are"
        text = (
            f"{lost + unknown:,} submitted {records} not confirmed ({lost:,} not appended, "
            f"{unknown:,} possibly appended), and the program has not checked the results: {cause}"
        )
        return AppendUnknownError(text) if unknown else NotAppendedError(text)

    def _take_error(self) -> AppendError | None:
        with self._lock:
            error = self.error()
            self._not_appended, self._unknown = _Count(), _Count()
            self.on_change(False)
        return error

    def report(self) -> None:
        """Warn of the unobserved failures, unless that would repeat the last warning."""
        error = self.error()
        if error is not None and str(error) != self._reported:
            self._reported = str(error)
            warn_always("corfu: %s", self._reported)

    @contextmanager
    def closing(self, leaving: BaseException | None) -> Iterator[None]:
        """Enclose the closing of the log, and then raise `error` if there is one.

        It replaces no other exception: neither one of the block, nor the one that is `leaving` the
        program's `with` block. The failures are then logged, and usually remain unobserved.
        """
        self._report_at = math.inf
        try:
            yield
        except BaseException as interruption:
            self._report_beside(interruption)
            raise
        if leaving is not None:
            self._report_beside(leaving)
        elif is_exiting():
            # Python ignores the exception of an exit handler, and would exit with status 0.
            # The failures therefore remain unobserved.
            self.report()
            if (error := self.error()) is not None:
                raise error
        elif (error := self._take_error()) is not None:
            raise error

    def _report_beside(self, other: BaseException) -> None:
        self.report()
        # The handler of an AppendError would also have caught the error of `close`, and a program
        # that exits with an error keeps its own status.
        is_failed_exit = isinstance(other, SystemExit) and other.code not in (None, 0)
        if is_failed_exit or isinstance(other, AppendError):
            self._take_error()

    def _on_discarded(self, failed_at: float) -> None:
        if failed_at >= self._report_at:
            self._report_at = failed_at + _REPORT_INTERVAL_S
            self.report()

    def _change(self, count: _Count, records: int) -> None:
        count.records += records
        assert count.records >= 0
        self.on_change(bool(self._not_appended.records or self._unknown.records))


class FailedCall:
    """The records that have failed together. Discarding unobserved ones logs a warning."""

    __slots__ = ("_count", "_failed_at", "_failures", "_observed", "_records")

    def __init__(self, failures: UnobservedFailures, count: _Count, records: int) -> None:
        self._failures = failures
        self._failed_at = failures._now()
        self._count = count
        self._records = records
        self._observed: set[int] = set()

    def observe(self, index: int) -> None:
        """Record that the program has seen the failure of the record at `index`."""
        with self._failures._lock:
            if index not in self._observed and len(self._observed) < self._records:
                self._observed.add(index)
                self._failures._change(self._count, -1)

    def __del__(self) -> None:
        if len(self._observed) < self._records:
            self._failures._on_discarded(self._failed_at)


class SubmitFuture(asyncio.Future[Position]):
    """The future of a call of submitted records. Created by `UnobservedFailures.new_future`."""

    failures: UnobservedFailures
    records = 1
    """The number of the call's records. It is set before the call fails."""
    failed: FailedCall | None = None

    def set_exception(self, exception: type | BaseException, /) -> None:
        """Fail the call, and count its records as unobserved."""
        super().set_exception(exception)
        # Retrieving the error also keeps asyncio from logging it.
        error = self.exception()
        assert error is not None
        self.failed = self.failures.add(error, self.records)

    def copy_outcome(self, append: asyncio.Future[Position]) -> None:
        """Complete with the outcome of another future, which is done and not cancelled."""
        if (error := append.exception()) is None:
            self.set_result(append.result())
        else:
            self.set_exception(error)
