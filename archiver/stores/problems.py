"""What keeps an archiver from working, for its log and for its heartbeats."""

from __future__ import annotations

from collections.abc import Callable

from msgspec import Struct

from corfu.messages import ARCHIVE_TEXT_MAX

from .store import BadFileError

_REPORTED_FAILURES = 2
"""A single failure is not reported, since a failover or a replaced file explains it."""

_EXPIRY_S = 90.0
"""A problem of a task that no longer runs here is reported for this long."""


class _Failure(Struct):
    count: int
    text: str
    at: float
    bad_file: str | None


class Problems:
    """The consecutive failures of each task."""

    def __init__(self, now: Callable[[], float], log: Callable[[str], None]) -> None:
        self._now = now
        self._log = log
        self._failures: dict[str, _Failure] = {}
        self._warned = ""

    @property
    def current(self) -> str:
        """A persistent problem, or "" if there is none."""
        since = self._now() - _EXPIRY_S
        lasting = (
            f for f in self._failures.values() if f.count >= _REPORTED_FAILURES and f.at > since
        )
        return next((failure.text[:ARCHIVE_TEXT_MAX] for failure in lasting), "")

    def failed(self, task: str, error: Exception) -> int:
        """Record a failure, and return how many the task has had in a row."""
        before = self._failures.get(task)
        count = 1 if before is None else before.count + 1
        bad_file = error.name if isinstance(error, BadFileError) else None
        self._failures[task] = _Failure(count, f"{task}: {error}", self._now(), bad_file)
        if count >= _REPORTED_FAILURES:
            self.warn(self._failures[task].text, is_new=count == _REPORTED_FAILURES)
        return count

    def succeeded(self, task: str) -> None:
        """Record that a task works."""
        failure = self._failures.pop(task, None)
        if failure is not None and failure.count >= _REPORTED_FAILURES:
            self._log(f"{task}: works again")
        if failure is not None and (name := failure.bad_file) is not None:
            # A former worker's tasks do not run again, so they cannot notice the file's repair.
            self._failures = {k: v for k, v in self._failures.items() if v.bad_file != name}

    def forget(self, task: str) -> None:
        """Forget the failures of a task that is no longer needed."""
        self._failures.pop(task, None)

    def clear(self) -> None:
        """Forget all failures, because their tasks have ended."""
        self._failures.clear()

    def warn(self, text: str, *, is_new: bool = True) -> None:
        """Log a line, unless it repeats the previous one or a problem that goes on."""
        if is_new and text != self._warned:
            self._warned = text
            self._log(f"WARNING: {text}")
