"""Reads the parts of large appends from the units, in ranges or singly.

Ranges take a third of the CPU time. Single reads recover sooner from lost datagrams, so they are
faster on a slow or lossy link, where the CPU time matters less.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from corfu.api.backend import Backend
from corfu.api.shared_calls import SharedCalls
from corfu.errors import UnavailableError
from corfu.formats.value import Value
from corfu.scans.large_reader import ReadOffset, read_all
from corfu.types import Offset

_FAST_BYTES_PER_S = 40e6
"""A group of parts is read in ranges if the last measured group arrived at least at this rate."""

_MEASURED_PARTS_MIN = 16
"""The time of a smaller group is mostly the round trip, so it does not show the link's rate."""

_PAUSE_S = 5.0
"""How long parts are read singly after ranges have omitted one."""


class PartReader:
    """Reads parts for all the readers of a client, whose equal requests share one call."""

    def __init__(self, backend: Backend, now: Callable[[], float]) -> None:
        self._backend = backend
        self._now = now
        self._calls = SharedCalls(now)
        self._is_link_fast = False
        self._paused_until = -math.inf

    async def read(self, offset: Offset, deadline: float) -> Value:
        """Return the value that the units have at an offset."""
        return await self._calls.call(offset, partial(self._backend.read_stored, offset), deadline)

    async def read_group(
        self, offsets: tuple[Offset, ...], part_bytes: int, deadline: float, read: ReadOffset
    ) -> list[Value]:
        """Return the values of parts in order. `read` is called for those that no range returns."""
        began, found = self._now(), dict[Offset, Value]()
        if self._is_link_fast and began >= self._paused_until:
            read_ranges = partial(self._backend.read_written, offsets, part_bytes)
            # The wait for another reader's call may time out, and `read` decides whether to retry.
            with suppress(UnavailableError):
                found |= await self._calls.call(offsets, read_ranges, deadline)
            if len(found) < len(offsets):
                self._paused_until = self._now() + _PAUSE_S
        omitted = [each for each in offsets if each not in found]
        found.update(zip(omitted, await read_all(omitted, read), strict=True))
        if len(offsets) >= _MEASURED_PARTS_MIN:
            seconds = self._now() - began
            self._is_link_fast = len(offsets) * part_bytes >= _FAST_BYTES_PER_S * seconds
        return [found[each] for each in offsets]
