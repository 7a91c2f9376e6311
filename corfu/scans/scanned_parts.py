"""Takes the parts of large appends from a scan of all offsets, which receives them anyway."""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncGenerator, Callable, Collection
from contextlib import aclosing

from corfu.api.backend import ScanRules
from corfu.api.retries import LASTING_ERRORS
from corfu.errors import CorfuError, UnavailableError
from corfu.formats.large import LARGE_BYTES_MAX
from corfu.formats.value import Value, total_size
from corfu.types import Offset, State

_HELD_BYTES_MAX = LARGE_BYTES_MAX + (4 << 20)
"""The scan is advanced no further while it holds this many bytes that were not yielded yet."""


class ScannedParts:
    """Passes on the lists of a scan unchanged, and lets its reader look ahead between two lists."""

    def __init__(
        self, open_scan: Callable[[ScanRules], AsyncGenerator[list[Value], None]], rules: ScanRules
    ) -> None:
        if (deliver := rules.deliver) is not None:
            # Rule `direct-keeps-order`: while `take` waits, the reader still has earlier values.
            rules = rules._replace(deliver=lambda value: not self._looks_ahead and deliver(value))
        self._scan = open_scan(rules)
        self._looks_ahead = False
        """Whether the scan was last advanced by `take`."""
        self._yielded: list[Value] = []
        self._held: deque[list[Value]] = deque()
        self._reached: Offset | None = None
        """The offset after the last value of the scan so far."""
        self._error: CorfuError | None = None
        """An error of the scan, which is raised after the held lists."""

    async def lists(self) -> AsyncGenerator[list[Value], None]:
        """Yield the scan's lists, and raise its error in its turn."""
        async with aclosing(self._scan):
            while self._held or await self._advance(looks_ahead=False):
                self._yielded = self._held.popleft()
                yield self._yielded
        if self._error is not None:
            raise self._error

    async def take(self, offsets: Collection[Offset], tail: Offset) -> dict[Offset, Value]:
        """Return the DATA values that the scan has at `offsets`, while `lists` is suspended.

        The scan advances only while its next offset is one of these and is below `tail`, so it
        never waits for an offset that was not granted. A later hole in the same window delays the
        parts as it delays any other value.
        """
        wanted = set(offsets)
        while (
            self._reached is not None
            and self._reached in wanted
            and self._reached < tail
            and sum(map(total_size, self._held)) < _HELD_BYTES_MAX
        ):
            if not await self._advance(looks_ahead=True):
                break
        return {
            value.offset: value
            for values in (self._yielded, *self._held)
            for value in values
            if value.offset in wanted and value.state is State.DATA
        }

    async def _advance(self, *, looks_ahead: bool) -> bool:
        """Hold the scan's next list. Return False if the scan has ended or failed."""
        self._looks_ahead = looks_ahead
        try:
            values = await anext(self._scan, None)
        except CorfuError as error:
            if isinstance(error, UnavailableError) and not isinstance(error, LASTING_ERRORS):
                # Reading the parts in another way would only wait for a second timeout.
                raise
            self._error = error
            return False
        if values is None:
            return False
        if values:
            self._reached = Offset(values[-1].offset + 1)
        self._held.append(values)
        return True
