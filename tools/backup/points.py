"""The restore points of a backup, compressed in memory: `--follow` adds a million a year."""

from __future__ import annotations

import zlib
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import overload

from msgspec import msgpack

from .files import RestorePoint


@lru_cache(maxsize=4)
def _unpack(page: bytes) -> tuple[RestorePoint, ...]:
    return msgpack.decode(zlib.decompress(page), type=tuple[RestorePoint, ...])


class Points(Sequence[RestorePoint]):
    """Restore points, oldest first."""

    def __init__(self) -> None:
        self._pages: list[bytes] = []
        """The points of each series, newest series first."""
        self._later = [0]
        """For each page, the number of points in newer ones; and last, the total."""

    def prepend(self, points: Sequence[RestorePoint]) -> None:
        """Add the points of an older series."""
        if points:
            self._pages.append(zlib.compress(msgpack.encode(points)))
            self._later.append(len(self) + len(points))

    def __len__(self) -> int:
        return self._later[-1]

    def __iter__(self) -> Iterator[RestorePoint]:
        for page in reversed(self._pages):
            yield from _unpack(page)

    @overload
    def __getitem__(self, at: int) -> RestorePoint: ...
    @overload
    def __getitem__(self, at: slice) -> list[RestorePoint]: ...
    def __getitem__(self, at: int | slice) -> RestorePoint | list[RestorePoint]:
        numbers = range(len(self))
        if isinstance(at, slice):
            return [self[number] for number in numbers[at]]
        later = numbers[-1] - numbers[at]
        page = bisect_right(self._later, later) - 1
        return _unpack(self._pages[page])[self._later[page] - later - 1]

    def starting_at(self, number: int) -> Iterator[RestorePoint]:
        """Return the points from `number` on. A slice would decode them all at once."""
        return map(self.__getitem__, range(number, len(self)))
