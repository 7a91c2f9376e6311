"""The file that lists a folder's intact earlier incarnations: those that lost no write.

Their index files stay valid, and the leader counts their entries without verifying them. The file
only saves work. If it is missing or damaged, no earlier incarnation counts as intact.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable

from xxhash import xxh3_64_digest

from corfu.journal.planner import replace_file
from corfu.messages import SealedIncarnation
from corfu.ports import Disk, DiskOperation, Remove, SyncFolder
from corfu.types import OFFSET_MAX, Incarnation, Offset

from .identity import UnitIdentity

INCARNATIONS_NAME = "incarnations"

_HEADER = b"CORFUINC\x01\x00"
_ROW = struct.Struct("<16sQ")
_DIGEST_BYTES = 8


def incarnations_operations(intact: Iterable[SealedIncarnation]) -> tuple[DiskOperation, ...]:
    """Return the disk operations that replace the file atomically and durably."""
    body = _HEADER + b"".join(_ROW.pack(each.incarnation, each.epoch) for each in intact)
    return replace_file(INCARNATIONS_NAME, body + xxh3_64_digest(body))


def forgetting_operations(disk: Disk) -> tuple[DiskOperation, ...]:
    """Return the operations that remove the file durably: rule `power-loss-retains-nothing`."""
    if INCARNATIONS_NAME in disk.names():
        return Remove(INCARNATIONS_NAME), SyncFolder()
    return (SyncFolder(),)


def read_incarnations(disk: Disk, identity: UnitIdentity) -> tuple[SealedIncarnation, ...]:
    """Return the intact earlier incarnations, oldest first.

    An incarnation that the file omits was ended by an older release, perhaps after a power loss.
    The ones before it then do not count either.
    """
    if not identity.earlier:
        return ()
    try:
        data = disk.read(INCARNATIONS_NAME, 0, disk.size(INCARNATIONS_NAME))
    except OSError:
        return ()
    body = data[:-_DIGEST_BYTES]
    rows = body[len(_HEADER) :]
    if data != _HEADER + rows + xxh3_64_digest(body) or len(rows) % _ROW.size:
        return ()
    epochs = dict(_ROW.iter_unpack(rows))
    intact: list[SealedIncarnation] = []
    for earlier in reversed(identity.earlier):
        if earlier.incarnation not in epochs:
            break
        intact.append(SealedIncarnation(earlier.incarnation, epochs[earlier.incarnation]))
    return tuple(reversed(intact))


def index_bounds(
    identity: UnitIdentity, intact: Iterable[SealedIncarnation]
) -> dict[Incarnation, Offset]:
    """Return the incarnations whose index files are valid, and below which offset."""
    writers = {each.incarnation for each in intact}
    bounds = {identity.incarnation: Offset(OFFSET_MAX)}
    highest = Offset(0)
    for earlier in identity.earlier:
        highest = max(highest, earlier.bound)
        # An index file may list the records of an older incarnation, which a lower bound would cut.
        if earlier.incarnation in writers and earlier.bound == highest:
            bounds[earlier.incarnation] = earlier.bound
    return bounds
