"""The size of a group member's batches, and the retries of those that fail. No I/O."""

from __future__ import annotations

from typing import NamedTuple

from corfu.api.retries import RETRY_S_MAX, RETRY_S_MIN
from corfu.errors import UsageError
from corfu.places import checked_integer, checked_timeout

BATCH_SIZE, BATCH_WAIT_S = 500, 0.1
"""The defaults of `Member.batches`."""


class BatchOptions(NamedTuple):
    """The validated arguments of `Member.batches`."""

    size: int
    wait_s: float

    @classmethod
    def checked(cls, size: int, wait: float) -> BatchOptions:
        """Validate the arguments. Raises UsageError."""
        size = checked_integer(size, "size")
        if size < 1:
            raise UsageError(f"size must be 1 or more, not {size}")
        wait_s = checked_timeout(wait, at_once=True, name="wait")
        if wait_s is None or wait_s < 0:
            raise UsageError(f"wait must be 0 or more seconds, not {wait!r}")
        return cls(size, wait_s)


class BatchRetries:
    """Decides how the next batch is taken, from the outcomes of the previous ones.

    A failed batch is retried. After `tries` failures it is halved with each further failure, to
    find the record that causes them. Each success doubles the size again.

    Attributes:
        size: The maximum number of records in the next batch.
        wait_s: The time to wait for it to fill.
        pause_s: The delay before it.
    """

    def __init__(self, options: BatchOptions, tries: int) -> None:
        self.size, self.wait_s = options
        self.pause_s = 0.0
        self._options = options
        self._tries = tries
        self._failures = 0
        self._is_split = False

    @property
    def is_last_try(self) -> bool:
        """Whether the current batch is not retried as a whole if it fails."""
        return self._is_split or self._failures + 1 >= self._tries

    @property
    def attempt_text(self) -> str:
        """The current attempt, for log messages."""
        if self._is_split:
            return "part of a failed batch"
        return f"try {self._failures + 1} of {self._tries}"

    def on_failure(self, count: int) -> None:
        """Record that a batch of `count` records, at least two, has failed."""
        if self.is_last_try:
            self.size, self.pause_s, self._is_split = count // 2, 0.0, True
        else:
            self.size, self.pause_s = count, min(max(2 * self.pause_s, RETRY_S_MIN), RETRY_S_MAX)
        self._failures += 1
        self.wait_s = 0.0

    def on_success(self) -> None:
        """Record that a batch needs no further attempt."""
        full = self._options.size
        self.size = min(2 * self.size, full) if self._is_split else full
        self._is_split = self.size < full
        self.wait_s, self.pause_s, self._failures = self._options.wait_s, 0.0, 0
