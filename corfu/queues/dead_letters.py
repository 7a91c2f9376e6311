"""The jobs that a worker has given up on, until their dead letters are stored. No I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import NamedTuple

from corfu.errors import UsageError
from corfu.formats.labels import NewRecord
from corfu.groups.dead_letters import dead_letter, dead_letter_without_contents
from corfu.runtime.loggers import LOG
from corfu.stream_records import StreamRecord
from corfu.types import Position

_LETTERS_MAX, _DATA_BYTES_MAX, _LABEL_BYTES_MAX = 200, 512 << 10, 16_000
"""The share of one entry that the dead letters of a write may use, unless there is only one."""


class _Letter(NamedTuple):
    number: int
    record: StreamRecord
    reason: str
    copy: NewRecord


class DeadLetters:
    """Dead letters in the order of their rejection.

    Attributes:
        added: How many were ever added.
    """

    def __init__(self, queue: str, dead: str | None) -> None:
        """Without a stream `dead`, the jobs are finished with only a warning."""
        self.added = 0
        self._queue = queue
        self._dead = dead
        self._letters: dict[Position, _Letter] = {}

    @property
    def positions(self) -> Collection[Position]:
        """The positions of the jobs whose letters are not stored yet."""
        return self._letters

    @property
    def stored(self) -> int:
        """The number of leading letters that are stored."""
        return next((each.number for each in self._letters.values()), self.added)

    def add(self, record: StreamRecord, reason: str) -> None:
        """Give up on a job."""
        copy = dead_letter(self._dead or "", self._queue, record, reason)
        self._letters[record.position] = _Letter(self.added, record, reason, copy)
        self.added += 1

    def next_batch(self) -> list[Position]:
        """Return the positions of the oldest letters, as many as fit one write."""
        batch: list[Position] = []
        data_bytes = label_bytes = 0
        for position, letter in self._letters.items():
            data_bytes += len(letter.copy.data or b"")
            label_bytes += letter.copy.label_bytes
            fits = data_bytes <= _DATA_BYTES_MAX and label_bytes <= _LABEL_BYTES_MAX
            if batch and not (fits and len(batch) < _LETTERS_MAX):
                break
            batch.append(position)
        return batch

    def records(
        self, positions: Iterable[Position], refusal: UsageError | None = None
    ) -> list[NewRecord]:
        """Return the records to append. After a `refusal`, they omit the jobs' contents."""
        dead, queue, letters = self._dead, self._queue, map(self._letters.__getitem__, positions)
        if dead is None:
            return []
        if refusal is None:
            return [each.copy for each in letters]
        return [
            dead_letter_without_contents(
                dead, queue, each.record, each.reason, refusal, _LABEL_BYTES_MAX
            )
            for each in letters
        ]

    def remove(self, positions: Iterable[Position]) -> None:
        """Forget the letters that were stored."""
        for position in positions:
            reason = self._letters.pop(position).reason
            if self._dead is None:
                text = "queue %s has no dead-letter stream, and discards job %s: %s"
                LOG.warning(text, self._queue, position, reason)
