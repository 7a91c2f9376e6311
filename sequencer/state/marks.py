"""The offsets that the directory keeps for the archive. Each only increases. No I/O."""

from __future__ import annotations

from corfu.types import Offset

from .directory import Directory, Kind

LOG_START = b"log start"
ARCHIVED = b"archived"
EVICT_UNTIL = b"evict"
ERASED_UNTIL = b"erased"
UNCOUNTED_UNTIL = b"uncounted"


def mark_of(directory: Directory, name: bytes) -> Offset:
    """Return one of the marks. `ArchiveStatus` describes them."""
    return Offset(directory.number(Kind.ARCHIVE, name))


def raise_mark(directory: Directory, name: bytes, offset: Offset) -> None:
    """Raise one of the marks to at least `offset`."""
    if offset > mark_of(directory, name):
        directory.put_number(Kind.ARCHIVE, name, offset)


def log_start_of(directory: Directory, trim_mark: Offset) -> Offset:
    """Return the offset at which the log begins for clients, given the units' trim mark."""
    return mark_of(directory, LOG_START) if directory.has_archive else trim_mark
