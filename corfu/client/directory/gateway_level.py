"""The gateway level as native clients and tools see it: the version of the checkpoint pointer.

Replay skips large appends at level 1, and extended ones below level 4, so Kafka consumers would
never receive their records.
"""

from __future__ import annotations

from collections.abc import Iterable
from weakref import WeakKeyDictionary

from corfu.client.directory.client import DirectoryClient
from corfu.cluster.trim_holds import POINTER_CELL
from corfu.errors import TooLargeError, UsageError
from corfu.formats.labels import RUNS_MAX
from corfu.formats.large import BASIC_RECORDS_MAX
from corfu.messages import EXTENDED_LEVEL, Cell

LARGE_LEVEL = 2
"""The gateway level from which gateways count the records of large appends."""

SUBMIT_REMEDY = "append less at a time, or use `submit` if the records need not be atomic"

_KNOWN_LEVELS: WeakKeyDictionary[DirectoryClient, int] = WeakKeyDictionary()
"""For each client, a level below which its cluster will never have a gateway."""


def gateway_level(cells: Iterable[Cell]) -> int | None:
    """Return the cluster's gateway level, or None if no gateway has run."""
    return next((int.from_bytes(e.value[:2]) for e in cells if e.name == POINTER_CELL), None)


async def check_large_allowed(
    directory: DirectoryClient, deadline: float, *, is_extended: bool = False
) -> None:
    """Check that all servers and gateways of the cluster can read a large append.

    Raises:
        TooLargeError: The append is extended, and the cluster's upgrade is unfinished.
        UsageError: The gateway level is too low for any large append.
        UnavailableError: The leader did not reply in time.
    """
    if _KNOWN_LEVELS.get(directory, 0) >= (EXTENDED_LEVEL if is_extended else LARGE_LEVEL):
        return
    # This comes first: from then on, the leader refuses a first gateway below `EXTENDED_LEVEL`.
    is_upgraded = await directory.is_upgraded(deadline)
    level = gateway_level((await directory.cells(deadline)).values())
    if is_upgraded:
        _KNOWN_LEVELS[directory] = EXTENDED_LEVEL if level is None else level
    elif level is not None:
        _KNOWN_LEVELS[directory] = min(level, LARGE_LEVEL)
    if level is not None and level < LARGE_LEVEL:
        raise UsageError(
            f"a large append needs gateway level {LARGE_LEVEL}, but this cluster has level "
            f"{level}: start a Kafka gateway, or run `corfu gateway upgrade`"
        )
    if is_extended and _KNOWN_LEVELS.get(directory, 0) < EXTENDED_LEVEL:
        raise TooLargeError(
            "until `corfu sequencer upgrade` has completed the cluster's upgrade, an atomic append "
            f"that exceeds one entry has at most {BASIC_RECORDS_MAX:,} records, 1 MiB of keys and "
            f"headers, and {RUNS_MAX} runs of adjacent records of one stream: {SUBMIT_REMEDY}"
        )
