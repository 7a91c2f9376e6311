"""Tracking of the records that a unit may have held but cannot read."""

from __future__ import annotations

from msgspec import Struct, field

from corfu.types import Offset

from .index import EntryName

_LOG_LINES_MAX = 50
"""Maximum number of log lines about damage that are buffered at a time."""


class DamageTracker(Struct):
    """The damaged and doubtful records of a unit, found by recovery, reads or a scrub.

    Attributes:
        offsets: Offsets known to have had a record, each with the entry's name if it is known.
        doubtful: The subset of `offsets` that comes only from the journal's doubt.
        unknown: True if unidentified damage may affect any seemingly EMPTY offset below `bound`.
        bound: T of the first epoch installed after that damage was found. Until then it is None,
            and any offset may be affected.
        serials: Journal files that must not be freed or indexed while `unknown` is set.
        missing: Serials of the journal files that are missing.
        found: Number of damaged or doubtful offsets that this process has found.
        repaired: Number of those for which a record has been stored again.
        log_lines: Lines that locate the damage for an operator, and have not been logged yet.
    """

    offsets: dict[Offset, EntryName | None] = field(default_factory=dict)
    doubtful: set[Offset] = field(default_factory=set)
    unknown: bool = False
    bound: Offset | None = None
    serials: set[int] = field(default_factory=set)
    missing: tuple[int, ...] = ()
    found: int = 0
    repaired: int = 0
    log_lines: list[str] = field(default_factory=list)

    def add(self, offset: Offset, name: EntryName | None) -> None:
        """Mark an offset that is known to have had a record as damaged."""
        if offset not in self.offsets:
            self.found += 1
        self.offsets[offset] = name

    def log(self, line: str) -> None:
        """Buffer a line for the server log. Lines beyond the limit are dropped."""
        if len(self.log_lines) < _LOG_LINES_MAX:
            self.log_lines.append(line)
        elif len(self.log_lines) == _LOG_LINES_MAX:
            self.log_lines.append("... and more damage than is listed here")

    def may_be_at(self, offset: Offset) -> bool:
        """Return True if an unidentified damaged record may belong to this EMPTY offset."""
        return self.unknown and (self.bound is None or offset < self.bound)

    def drop(self, offset: Offset) -> bool:
        """Remove a settled offset. Return False if it was not marked as damaged."""
        if offset not in self.offsets:
            return False
        del self.offsets[offset]
        self.doubtful.discard(offset)
        return True

    def drop_range(self, start: Offset, end: Offset) -> bool:
        """Remove the offsets in `[start, end)`. Return False if none was marked as damaged."""
        dropped = [offset for offset in self.offsets if start <= offset < end]
        for offset in dropped:
            self.drop(offset)
        return bool(dropped)

    def unknown_is_closed(self, closed_until: Offset) -> bool:
        """Return True if all offsets that unidentified damage may affect are closed.

        Such damage can then be forgotten, because no closed offset is ever reported as EMPTY.
        """
        return self.unknown and self.bound is not None and self.bound <= closed_until

    def pins_file(self, serial: int) -> bool:
        """Return True if a journal file must be kept unchanged until the doubt is settled."""
        return serial in self.serials or serial in self.missing
