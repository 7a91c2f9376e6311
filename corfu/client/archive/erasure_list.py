"""Reads a cluster's permanent list of erasures (rule `erasures-are-listed`)."""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

from msgspec import Struct

from corfu.formats.archive_results import ListedErasures
from corfu.messages import Erasure, ReadErasures

from .client import ArchiveClient


class ErasureCursor(Struct, frozen=True):
    """How far a reader has the list.

    Attributes:
        number: It has the rows that the manifests up to this one have added.
        finished: Those include the first this many finished erasures.
    """

    number: int = 0
    finished: int = 0


class FoundErasures(NamedTuple):
    """The next finished erasures, and all unfinished ones. Erasures may repeat.

    Unless `is_complete`, further finished ones follow `cursor`.
    """

    finished: list[Erasure]
    pending: list[Erasure]
    cursor: ErasureCursor
    is_complete: bool


async def read_erasures(
    archive: ArchiveClient, cursor: ErasureCursor, deadline: float
) -> FoundErasures:
    """Return the erasures after a cursor. Raises UnavailableError and UsageError."""
    # The worker lists an erasure before it leaves the directory, so this order misses none.
    status = await archive.erasures(deadline)
    if status.finished == cursor.finished or not await archive.has_erasure_list(deadline):
        return FoundErasures([], [*status.pending], cursor, True)
    make = partial(ReadErasures, after=cursor.number)
    listed = await archive.expect(ListedErasures, make, deadline, "read the list of erasures")
    cursor = ErasureCursor(listed.number, status.finished if listed.is_last else cursor.finished)
    return FoundErasures([*listed.erasures], [*status.pending], cursor, listed.is_last)
