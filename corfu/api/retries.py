"""The loop that repeats a call through outages and conflicts."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

from corfu.errors import (
    AppendError,
    ArchiveFileError,
    ChangedError,
    CorfuError,
    OldReplicaError,
    UnavailableError,
)
from corfu.runtime.loggers import LOG

T = TypeVar("T")

RETRY_S_MIN, RETRY_S_MAX = 0.1, 5.0
"""Bounds of a consumer's pause between two failing attempts. It doubles with each attempt."""

LASTING_ERRORS = (OldReplicaError, ArchiveFileError)
"""The kinds of UnavailableError that last until an operator acts."""


async def retry(
    attempt: Callable[[], Awaitable[T]],
    pause: Callable[[CorfuError], Awaitable[None]],
    *,
    ends_on: tuple[type[CorfuError], ...],
) -> T:
    """Repeat `attempt` while it raises UnavailableError or AppendError, and return its result.

    Args:
        attempt: The call. It must be safe to repeat after an unknown outcome.
        pause: Gets each error, and waits until the next attempt. It may raise to end the loop.
        ends_on: The errors that are raised instead of retried.
    """
    while True:
        try:
            return await attempt()
        except ends_on:
            raise
        except (AppendError, UnavailableError) as error:
            await pause(error)


class ConsumerBackoff:
    """The pauses between the attempts of a group's member or a queue's worker."""

    def __init__(self, name: str, next_conflict_s: Callable[[], float]) -> None:
        """`name` begins each warning. `next_conflict_s` is a result of `Backend.new_backoff`."""
        self._name = name
        self._next_conflict_s = next_conflict_s
        self._outage_s = RETRY_S_MIN

    def on_error(self, error: CorfuError) -> float:
        """Log the error unless it is a conflict, and return the pause in seconds."""
        if isinstance(error, ChangedError):
            return self._next_conflict_s()
        LOG.warning("%s: %s", self._name, error)
        pause_s, self._outage_s = self._outage_s, min(2 * self._outage_s, RETRY_S_MAX)
        return pause_s
