"""The jobs that a worker has given up on, until their dead letters are stored. No I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from itertools import islice
from typing import NamedTuple

from corfu.client.appends.large_limits import check_large
from corfu.errors import TooLargeError, UsageError
from corfu.formats.labels import NewRecord
from corfu.groups.dead_letters import dead_letter, dead_letter_without_contents
from corfu.stream_records import StreamRecord
from corfu.types import Position

_LETTERS_MAX, _DATA_BYTES_MAX, _LABEL_BYTES_MAX = 200, 512 << 10, 16_000
"""The share of one entry that the dead letters of a write may use, unless there is only one."""


class _Letter(NamedTuple):
    record: StreamRecord
    reason: str
    copy: NewRecord
    has_contents: bool = True


class DeadLetters:
    """Dead letters in the order of their rejection."""

    def __init__(self, queue: str, dead: str) -> None:
        self._queue = queue
        self._dead = dead
        self._letters: dict[Position, _Letter] = {}

    @property
    def positions(self) -> Collection[Position]:
        """The positions of the jobs whose letters are not stored yet."""
        return self._letters

    def add(self, record: StreamRecord, reason: str) -> None:
        """Give up on a job."""
        copy = dead_letter(self._dead, self._queue, record, reason)
        self._letters[record.position] = _Letter(record, reason, copy)
        try:
            check_large([copy])
        except TooLargeError as refusal:
            self.omit_contents([record.position], refusal)

    def next_batch(self) -> list[Position]:
        """Return the positions of the oldest letters, as many as fit one write."""
        count = count_fitting(each.copy for each in self._letters.values())
        return list(islice(self._letters, count))

    def records(self, positions: Iterable[Position]) -> tuple[NewRecord, ...]:
        """Return the records to append."""
        return tuple(self._letters[each].copy for each in positions)

    def omit_contents(self, positions: Iterable[Position], refusal: UsageError) -> bool:
        """Shorten letters whose append was refused. Return False if none can be shortened."""
        whole = [each for each in positions if self._letters[each].has_contents]
        for position in whole:
            record, reason, *_ = self._letters[position]
            copy = dead_letter_without_contents(
                self._dead, self._queue, record, reason, refusal, _LABEL_BYTES_MAX
            )
            self._letters[position] = _Letter(record, reason, copy, has_contents=False)
        return bool(whole)

    def remove(self, positions: Iterable[Position]) -> None:
        """Forget some letters: they were stored, or their jobs were finished or deleted."""
        for position in positions:
            del self._letters[position]

    def clear(self) -> None:
        """Forget all letters."""
        self._letters.clear()


def count_fitting(letters: Iterable[NewRecord]) -> int:
    """Return how many of the first letters fit one write. A single letter always does."""
    count = data_bytes = label_bytes = 0
    for letter in islice(letters, _LETTERS_MAX):
        data_bytes += len(letter.data or b"")
        label_bytes += letter.label_bytes
        if count and (data_bytes > _DATA_BYTES_MAX or label_bytes > _LABEL_BYTES_MAX):
            break
        count += 1
    return count
