"""The journal's own records: which files are live, where they end, and what is in doubt.

They are ordinary records with reserved kinds, so they are committed and recovered like any other. A
state record supersedes all earlier ones.
"""

from __future__ import annotations

import struct

from msgspec import Struct, field

from corfu.journal.format import SECTOR_BYTES, JournalRecord, RecordHeader

KIND_STATE = 0xFF
"""Holds a `JournalState`. In a file started by recovery, the first one completes it."""

KIND_STATE_COPY = 0xFE
"""A second copy of the state, written apart so that one bad sector cannot destroy both."""

KIND_DOUBT = 0xFD
"""Identifies one record in doubt, and carries that record's offset, epoch and entry id."""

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
        live: Maps each serial to the file's end. The bytes `[512, end)` are valid and must be
            intact. None means that the file ends with its last batch. Unlisted files were freed.
        doubt_unknown: See `InDoubtTail.unknown`.
        doubt_serials: First and last serial of the files that hold unsettled doubt records.
    """

    live: dict[int, int | None] = field(default_factory=dict)
    doubt_unknown: bool = False
    doubt_serials: tuple[int, int] | None = None


def encode_state(state: JournalState, kind: int) -> JournalRecord:
    """Encode the state as a record of `kind`. It takes about 4 bytes per live file."""
    runs: list[list[int]] = []
    for serial in sorted(state.live):
        if runs and runs[-1][-1] + 1 == serial:
            runs[-1].append(serial)
        else:
            runs.append([serial])
    first, last = state.doubt_serials or (0, 0)
    parts = [_HEAD.pack(state.doubt_unknown, first, last, len(runs))]
    for run in runs:
        parts.append(_RUN.pack(run[0], len(run)))
        for serial in run:
            end = state.live[serial]
            parts.append(_END.pack(_END_UNKNOWN if end is None else end // SECTOR_BYTES))
    return JournalRecord(kind, 0, 0, 0, _NO_ID, b"".join(parts))


def state_bytes_max(live: int) -> int:
    """Return the maximum body size of a state record with `live` live files."""
    return _HEAD.size + live * (_RUN.size + _END.size)


def decode_state(body: bytes) -> JournalState:
    """Decode the body of a state record whose digest has been verified."""
    unknown, first, last, runs = _HEAD.unpack_from(body)
    at = _HEAD.size
    live: dict[int, int | None] = {}
    for _ in range(runs):
        start, count = _RUN.unpack_from(body, at)
        at += _RUN.size
        for serial in range(start, start + count):
            (end,) = _END.unpack_from(body, at)
            at += _END.size
            live[serial] = None if end == _END_UNKNOWN else end * SECTOR_BYTES
    return JournalState(live, bool(unknown), (first, last) if first else None)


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
