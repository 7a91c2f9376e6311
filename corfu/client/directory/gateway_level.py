"""The gateway level as native clients and tools see it: the version of the checkpoint pointer.

Replay skips large appends at level 1, so Kafka consumers would never receive their records.
"""

from __future__ import annotations

from collections.abc import Iterable
from weakref import WeakSet

from corfu.client.directory.client import DirectoryClient
from corfu.cluster.trim_holds import POINTER_CELL
from corfu.errors import UsageError
from corfu.messages import Cell

LARGE_LEVEL = 2
"""The gateway level from which gateways count the records of large appends."""

_ALLOWED: WeakSet[DirectoryClient] = WeakSet()
"""The clients that have seen `LARGE_LEVEL`. The level never decreases."""


def gateway_level(cells: Iterable[Cell]) -> int | None:
    """Return the cluster's gateway level, or None if no gateway has run."""
    return next((int.from_bytes(e.value[:2]) for e in cells if e.name == POINTER_CELL), None)


async def check_large_allowed(directory: DirectoryClient, deadline: float) -> None:
    """Check that the cluster's gateways, if it has any, count large appends.

    Raises:
        UsageError: The gateway level is too low.
        UnavailableError: The leader did not reply in time.
    """
    if directory in _ALLOWED:
        return
    level = gateway_level((await directory.cells(deadline)).values())
    if level is None:
        return
    if level < LARGE_LEVEL:
        raise UsageError(
            f"a large append needs gateway level {LARGE_LEVEL}, but this cluster has level "
            f"{level}: start a Kafka gateway, or run `corfu gateway upgrade`"
        )
    _ALLOWED.add(directory)
