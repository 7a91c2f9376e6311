"""Journal records of a storage unit: their kinds, and the meaning of their header fields.

All kinds except DATA, LAYOUT and STATE fit in the record header, which has its own digest. Such a
record is therefore either intact or absent, never partly readable.

| kind | offset | epoch | entry id | body |
|---|---|---|---|---|
| DATA | of the entry | when stored | of the entry | the entry; flag 1: tentative |
| JUNK | first | when stored | end u64, step u64 | |
| LOST | first | sealed | end u64, 0 | |
| SEAL | previously sealed epoch | sealed | 0 | |
| LAYOUT | 0 | of the layout | 0 | the layout |
| TRIM | trim mark | 0 | 0 | |
| CLOSED | closed_until | 0 | 0 | |
| FROZEN | 0 | sealed | 0 | |
| STATE | trim mark | sealed | 0 | the persistent fields of `UnitState` |
| CONFIRMED | first | sealed | end u64, step u64 | |
"""

from __future__ import annotations

import enum
import struct

from corfu.cluster.layout import Layout
from corfu.formats import schema
from corfu.journal.format import JournalRecord, RecordHeader
from corfu.types import (
    Digest,
    EntryId,
    Epoch,
    Offset,
    Range,
)

_ZERO_ID = bytes(16)
_END_AND_STEP = struct.Struct("<QQ")


class RecordKind(enum.IntEnum):
    """Kinds of record in a unit's journal. The numbers are stored and must never change."""

    DATA = 1
    JUNK = 2
    LOST = 3
    SEAL = 4
    LAYOUT = 5
    TRIM = 6
    CLOSED = 7
    FROZEN = 8
    STATE = 9
    CONFIRMED = 10


OFFSET_KINDS = frozenset(
    {
        RecordKind.DATA.value,
        RecordKind.JUNK.value,
        RecordKind.LOST.value,
        RecordKind.CONFIRMED.value,
    }
)
"""Record kinds whose offset field is a log offset."""

FLAG_TENTATIVE = 1
"""Flag of a DATA record that was stored before the entry was known to be durable upstream."""


def data_record(
    offset: Offset,
    epoch: Epoch,
    entry_id: EntryId,
    entry: bytes,
    digest: Digest | None = None,
    *,
    tentative: bool = False,
) -> JournalRecord:
    """Return the record of an entry. `digest` is the digest of its bytes, if already known."""
    flags = FLAG_TENTATIVE if tentative else 0
    return JournalRecord(RecordKind.DATA, flags, offset, epoch, entry_id, entry, digest)


def confirmed_record(offsets: Range, step: int, epoch: Epoch) -> JournalRecord:
    """Return a record that confirms the tentative entry at every `step`-th of `offsets`."""
    fields = _END_AND_STEP.pack(offsets.end, step)
    return JournalRecord(RecordKind.CONFIRMED, 0, offsets.start, epoch, fields, b"")


def junk_record(offsets: Range, step: int, epoch: Epoch) -> JournalRecord:
    """Return a record that stores junk at every `step`-th of `offsets`, from the first."""
    fields = _END_AND_STEP.pack(offsets.end, step)
    return JournalRecord(RecordKind.JUNK, 0, offsets.start, epoch, fields, b"")


def lost_record(lost: Range, epoch: Epoch) -> JournalRecord:
    """Return the record of a range that the sequencer declared lost."""
    return JournalRecord(
        RecordKind.LOST, 0, lost.start, epoch, _END_AND_STEP.pack(lost.end, 0), b""
    )


def range_of(header: RecordHeader) -> tuple[Range, int]:
    """Return the range and the step in the header of a JUNK, LOST or CONFIRMED record."""
    end, step = _END_AND_STEP.unpack(header.entry_id)
    return Range(Offset(header.offset), Offset(end)), step


def seal_record(epoch: Epoch, before: Epoch) -> JournalRecord:
    """Return the record of a seal."""
    return JournalRecord(RecordKind.SEAL, 0, before, epoch, _ZERO_ID, b"")


def clip_range(header: RecordHeader, bound: int) -> RecordHeader:
    """Clip a JUNK or CONFIRMED range of an earlier incarnation to the offsets below `bound`."""
    if header.kind not in (RecordKind.JUNK, RecordKind.CONFIRMED):
        return header
    offsets, step = range_of(header)
    return header._replace(entry_id=_END_AND_STEP.pack(min(offsets.end, bound), step))


def layout_record(layout: Layout) -> JournalRecord:
    """Return the record of an installed layout."""
    return JournalRecord(RecordKind.LAYOUT, 0, 0, layout.epoch, _ZERO_ID, schema.pack(layout))


def trim_record(mark: Offset) -> JournalRecord:
    """Return the record of a trim mark."""
    return JournalRecord(RecordKind.TRIM, 0, mark, 0, _ZERO_ID, b"")


def closed_record(closed_until: Offset) -> JournalRecord:
    """Return the record of `closed_until`. It only saves work at the next restart."""
    return JournalRecord(RecordKind.CLOSED, 0, closed_until, 0, _ZERO_ID, b"")


def frozen_record(epoch: Epoch) -> JournalRecord:
    """Return the record of a conflict, after which the unit accepts no new values."""
    return JournalRecord(RecordKind.FROZEN, 0, 0, epoch, _ZERO_ID, b"")
