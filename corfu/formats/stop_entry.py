"""The stop entry, with which a unit refers a reader to the archive. No I/O."""

from __future__ import annotations

import struct

from xxhash import xxh3_64_intdigest

from corfu.messages import Entries, Entry
from corfu.types import Digest, EntryId, Offset, RequestId, State

_STOP = struct.Struct(">8s16sQQ")
_STOP_MAGIC = b"\xfearchive"
_STOP_ID = EntryId(b"archive stop id.")


def stop_entry(request: RequestId, offset: Offset, trim_mark: Offset) -> Entry:
    """Return a unit's answer to a Read of offsets that only the archive has (rule `stop-entry`).

    Its format version is reserved, so a client that cannot read the archive raises an error. It
    includes the request id, so no stored entry can be mistaken for it.
    """
    entry = _STOP.pack(_STOP_MAGIC, *request, trim_mark)
    return Entry(offset, State.DATA, _STOP_ID, Digest(xxh3_64_intdigest(entry)), entry)


def stop_mark(reply: Entries) -> Offset | None:
    """Return the unit's trim mark if its reply is a stop entry, and otherwise None."""
    entries = reply.entries
    if len(entries) != 1 or entries[0].entry_id != _STOP_ID or len(entries[0].entry) != _STOP.size:
        return None
    magic, *request, trim_mark = _STOP.unpack(entries[0].entry)
    return Offset(trim_mark) if (magic, *request) == (_STOP_MAGIC, *reply.request) else None
