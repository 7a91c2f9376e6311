"""The journal's own records: which files are live, where they end, and what is in doubt.

They are ordinary records with reserved kinds, so they are committed and recovered like any other. A
state record supersedes all earlier ones.

A *full* state record lists the end of every live file. A *compact* one lists only the last few ends
of each run of consecutive serials. Any other live file is followed by that many live files, and the
first record of each of them lists its end (rule `successors-record-the-end`).
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence

from msgspec import Struct, field

from corfu.journal.format import SECTOR_BYTES, JournalRecord, RecordHeader

KIND_STATE = 0xFF
"""Holds a `JournalState`. In a file started by recovery, the first one completes it."""

KIND_STATE_COPY = 0xFE
"""A second copy of the state, written apart so that one bad sector cannot destroy both."""

KIND_DOUBT = 0xFD
"""Identifies one record in doubt, and carries that record's offset, epoch and entry id."""

KIND_COMPACT_STATE = 0xFC
KIND_COMPACT_STATE_COPY = 0xFB

FULL_KINDS = (KIND_STATE_COPY, KIND_STATE)
COMPACT_KINDS = (KIND_COMPACT_STATE_COPY, KIND_COMPACT_STATE)
"""The two records of a state, in the order in which they are written."""

STATE_KINDS = FULL_KINDS + COMPACT_KINDS

RUN_ENDS = 4
"""Number of ends that a compact record lists for a run, at most."""

_NO_ID = bytes(16)
_HEAD = struct.Struct("<B7xQQI")
_RUN = struct.Struct("<QI")
_END = struct.Struct("<I")
_END_UNKNOWN = 2**32 - 1
_DOUBT = struct.Struct("<BBIQ")


class InDoubtTail(Struct, frozen=True):
    """Damage after the last mark: records that may or may not have been acknowledged.

    Attributes:
        named: Headers of the records whose header is intact but whose body is not.
        unknown: Whether there may be other records, of which not even the offset is known.
    """

    named: tuple[RecordHeader, ...] = ()
    unknown: bool = False

    def __bool__(self) -> bool:
        return self.unknown or bool(self.named)


class JournalState(Struct, frozen=True):
    """The live journal files, other than the one that holds this state.

    Attributes:
        runs: The serials of the live files, ascending. Other files were freed.
        ends: Maps a serial to the file's end. The bytes `[512, end)` are valid and must be intact.
            None means that the file ends with its last batch. A compact record omits most files.
        doubt_unknown: See `InDoubtTail.unknown`.
        doubt_serials: First and last serial of the files that hold unsettled doubt records.
    """

    runs: Sequence[range] = field(default_factory=list)
    ends: dict[int, int | None] = field(default_factory=dict)
    doubt_unknown: bool = False
    doubt_serials: tuple[int, int] | None = None


def runs_of(serials: Iterable[int]) -> list[range]:
    """Return the runs of consecutive serials, ascending."""
    runs: list[range] = []
    for serial in sorted(serials):
        start = runs.pop().start if runs and runs[-1].stop == serial else serial
        runs.append(range(start, serial + 1))
    return runs


def _with_end(run: range, kind: int) -> range:
    """Return those files of a run whose ends a record of this kind lists."""
    return run[-RUN_ENDS:] if kind in COMPACT_KINDS else run


def encode_state(state: JournalState, kind: int) -> JournalRecord:
    """Encode the state as a record of one of `STATE_KINDS`."""
    first, last = state.doubt_serials or (0, 0)
    parts = [_HEAD.pack(state.doubt_unknown, first, last, len(state.runs))]
    for run in state.runs:
        parts.append(_RUN.pack(run.start, len(run)))
        for serial in _with_end(run, kind):
            end = state.ends[serial]
            parts.append(_END.pack(_END_UNKNOWN if end is None else end // SECTOR_BYTES))
    return JournalRecord(kind, 0, 0, 0, _NO_ID, b"".join(parts))


def state_bytes(runs: int, ends: int) -> int:
    """Return the body size of a state record with that many runs and ends."""
    return _HEAD.size + runs * _RUN.size + ends * _END.size


def decode_state(body: bytes, kind: int = KIND_STATE) -> JournalState:
    """Decode the body of a state record whose digest has been verified."""
    unknown, first, last, run_count = _HEAD.unpack_from(body)
    at = _HEAD.size
    runs: list[range] = []
    ends: dict[int, int | None] = {}
    for _ in range(run_count):
        start, count = _RUN.unpack_from(body, at)
        at += _RUN.size
        runs.append(range(start, start + count))
        for serial in _with_end(runs[-1], kind):
            (end,) = _END.unpack_from(body, at)
            at += _END.size
            ends[serial] = None if end == _END_UNKNOWN else end * SECTOR_BYTES
    return JournalState(runs, ends, bool(unknown), (first, last) if first else None)


def encode_doubt(header: RecordHeader) -> JournalRecord:
    """Return a doubt record for the record with this header."""
    body = _DOUBT.pack(header.kind, header.flags, header.body_bytes, header.body_digest)
    return JournalRecord(KIND_DOUBT, 0, header.offset, header.epoch, header.entry_id, body)


def decode_doubt(header: RecordHeader, body: bytes) -> RecordHeader:
    """Return the header that a verified doubt record refers to."""
    kind, flags, body_bytes, digest = _DOUBT.unpack(body)
    return RecordHeader(
        kind, flags, header.offset, header.epoch, header.entry_id, body_bytes, digest
    )
