"""Checks that cached ids still belong to their names (rule `release-outwaits-reads`).

A deleted stream has no records, so a reader of its id would never notice that a table has taken
its name. The check costs one request per `NAME_VALID_S` while the client reads, for all streams.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from corfu.api.shared_calls import SharedCalls
from corfu.client.cluster import Endpoint
from corfu.client.directory.client import DirectoryClient
from corfu.client.directory.guarded import GuardedDirectory
from corfu.messages import is_internal, is_removable

NAME_VALID_S = 1.0
"""Time for which a reader relies on a check, and for which a table waits after freeing its name."""


class NameCheck:
    """A lease on the leader's `ShapesAre.reshaped`, which rises whenever a name is freed."""

    def __init__(
        self, directory: DirectoryClient, guarded: GuardedDirectory, endpoint: Endpoint
    ) -> None:
        self._directory = directory
        self._guarded = guarded
        self._now = endpoint.now
        self._calls = SharedCalls(endpoint.now)
        self._valid_until = -math.inf
        self._reshaped = 0
        self._checked: set[str] = set()
        """The names that were looked up since the counter last rose."""

    def is_due(self, name: str) -> bool:
        """Return True if a user's stream is cached, and may have lost its name."""
        if self._now() < self._valid_until and self._is_checked(name):
            return False
        guarded = self._directory.guarded.get(name)
        is_stream = guarded is None or is_removable(guarded)
        return is_stream and name in self._directory.known and not is_internal(name)

    def _is_checked(self, name: str) -> bool:
        return not self._reshaped or name in self._checked

    async def check(self, names: Iterable[str], deadline: float) -> None:
        """Forget the streams that have lost these names. Raises as `DirectoryClient.ask` does."""
        began, due = self._now(), list(filter(self.is_due, names))
        while due and self._valid_until <= began:
            await self._calls.call(None, self._renew, deadline)
        if unchecked := [name for name in due if not self._is_checked(name)]:
            # If the counter rises meanwhile, this set is discarded.
            checked, directory = self._checked, self._directory
            await directory.refresh_shapes(deadline, unchecked)
            await self._guarded.refresh([e for e in unchecked if e in directory.guarded], deadline)
            checked.update(unchecked)

    async def _renew(self, deadline: float) -> float:
        valid_until = self._now() + NAME_VALID_S
        if (reshaped := await self._directory.count_reshapes(deadline)) != self._reshaped:
            self._reshaped, self._checked = reshaped, set()
        self._valid_until = max(self._valid_until, valid_until)
        return valid_until
