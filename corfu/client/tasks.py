"""The unfinished tasks of a service, with their ages and obstacles, for its heartbeats. No I/O."""

from __future__ import annotations

from collections.abc import Callable

from msgspec import Struct

from corfu.messages import ARCHIVE_TEXT_MAX, UnfinishedTask

_REPORTED_FAILURES = 2
"""A single failure is not reported, since a failover or a replaced file explains it."""

_EXPIRY_S = 90.0
"""The failure of a task that no longer runs here is reported for this long."""

_RETRY_GAP_S = 15.0
"""A client that cannot continue repeats its request within this time, including the timeout."""


class _Task(Struct):
    """A task without progress `since` a time. It is reported `until` another, unless that is 0.

    `failed_at` is set for clients' requests, whose age ends at their last failure.
    """

    since: float
    until: float = 0.0
    failures: int = 0
    obstacle: str = ""
    cause: str | None = None
    position: object = None
    failed_at: float | None = None

    def age_s(self, now: float) -> float:
        return (now if self.failed_at is None else self.failed_at) - self.since


class TaskTracker:
    """The tasks that have begun or failed, and have not succeeded since."""

    def __init__(
        self, now: Callable[[], float], log: Callable[[str], None] = lambda _: None
    ) -> None:
        """`log` receives a line when a task begins to fail repeatedly, and when it works again."""
        self._now = now
        self._log = log
        self._tasks: dict[str, _Task] = {}
        self._warned = ""

    @property
    def oldest(self) -> UnfinishedTask | None:
        """The task that has made no progress for longest."""
        if not (tasks := self._unexpired()):
            return None
        now = self._now()
        name, task = max(tasks.items(), key=lambda each: each[1].age_s(now))
        return UnfinishedTask(name, int(task.age_s(now)), task.obstacle[:ARCHIVE_TEXT_MAX])

    @property
    def current(self) -> str:
        """A task that fails repeatedly, with its obstacle, or "" if there is none."""
        failing = (e for e in self._unexpired().items() if e[1].failures >= _REPORTED_FAILURES)
        return next((f"{name}: {task.obstacle}"[:ARCHIVE_TEXT_MAX] for name, task in failing), "")

    def _unexpired(self) -> dict[str, _Task]:
        now = self._now()
        return {name: task for name, task in self._tasks.items() if not 0 < task.until <= now}

    def progressed(self, name: str) -> None:
        """Record that a task begins or advances. After a failure, only `succeeded` counts."""
        if (task := self._tasks.get(name)) is None or not task.failures:
            self._tasks[name] = _Task(self._now())

    def observe(self, name: str, position: object) -> None:
        """Record the position of a task that advances by itself; None if it has nothing to do."""
        if position is None:
            self.forget(name)
        elif name not in self._tasks or self._tasks[name].position != position:
            self._tasks[name] = _Task(self._now(), position=position)

    def failed(self, name: str, error: Exception | str, cause: str | None = None) -> int:
        """Record a failure, and return how many the task has had in a row.

        When the task succeeds, the failures of all tasks with the same `cause` are forgotten.
        """
        now = self._now()
        task = self._tasks.setdefault(name, _Task(now, until=now + _EXPIRY_S))
        if task.until:
            task.since, task.until = task.since if now < task.until else now, now + _EXPIRY_S
        task.failures += 1
        task.obstacle, task.cause = str(error), cause
        if task.failures == _REPORTED_FAILURES:
            self.warn(f"{name}: {error}")
        return task.failures

    def request_failed(self, name: str, error: Exception | str) -> None:
        """Record that a client's request has failed through no fault of that client.

        The successes of other requests prove nothing, so the task lasts while failures repeat.
        """
        now = self._now()
        before = self._tasks.get(name)
        since = before.since if before is not None and now < before.until else now
        self._tasks[name] = _Task(since, now + _RETRY_GAP_S, obstacle=str(error), failed_at=now)

    def succeeded(self, name: str) -> None:
        """Record that a task has finished."""
        if (task := self._tasks.pop(name, None)) is None:
            return
        if task.failures >= _REPORTED_FAILURES:
            self._log(f"{name}: works again")
        if task.cause is not None:
            self._tasks = {k: v for k, v in self._tasks.items() if v.cause != task.cause}

    def forget(self, name: str) -> None:
        """Forget a task that is no longer needed."""
        self._tasks.pop(name, None)

    def clear(self) -> None:
        """Forget all tasks, because they have ended."""
        self._tasks.clear()

    def warn(self, text: str) -> None:
        """Log a line, unless it repeats the previous one."""
        if text != self._warned:
            self._warned = text
            self._log(f"WARNING: {text}")
