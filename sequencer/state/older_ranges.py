"""The directory row with the final ranges of layouts that have left the history. No I/O.

Rule `last-copy-serves` needs them, because a unit may be absent for any number of epochs.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from msgspec import Struct

from corfu.cluster.features import ClusterFeature
from corfu.cluster.generations import generation_of
from corfu.formats import schema
from corfu.types import UnitId

from .directory import Directory, Kind
from .model import ReplicaState
from .retained import FinalRange, proven_ranges, unserved

_ROW = b"final-ranges"

_RANGES_KEPT = 2048
"""The row keeps the newest ranges. Each takes about 40 bytes."""


class _OlderRanges(Struct, frozen=True):
    ranges: tuple[FinalRange, ...]


def older_ranges(state: ReplicaState, directory: Directory) -> list[FinalRange]:
    """Return the stored ranges, except those from before a forced recovery."""
    row = directory.get(Kind.OWN, _ROW)
    stored = () if row is None else schema.unpack(_OlderRanges, row).ranges
    generation = generation_of(state.active.epoch)
    return [each for each in stored if generation_of(each.epoch) == generation]


def record_older_ranges(before: ReplicaState, after: ReplicaState, directory: Directory) -> None:
    """Store the ranges of the layouts that a new epoch has dropped from the history.

    A range is removed once it is trimmed or LOST, or its unit serves it again.
    """
    # Replicas of release 0.5 do not write this row, and all must store the same rows.
    if not directory.is_enabled(ClusterFeature.RELEASE_0_6):
        return
    layouts = (*before.history, before.active, after.active)
    dropped = len(layouts) - 1 - len(after.history)
    assert dropped >= 0
    ranges = (*older_ranges(after, directory), *proven_ranges(after, layouts[: dropped + 1]))
    needed = [
        each
        for each in ranges
        if any(part.end > after.trim_mark for part in unserved(after.active.segments, [each.held]))
    ]
    _store(directory, needed[-_RANGES_KEPT:])


def forget_older_ranges(
    state: ReplicaState, directory: Directory, units: Collection[UnitId]
) -> None:
    """Remove the ranges of units that resume after a power loss (`power-loss-retains-nothing`)."""
    ranges = older_ranges(state, directory)
    _store(directory, [each for each in ranges if each.held.unit not in units])


def clear_older_ranges(directory: Directory) -> None:
    """Remove the ranges of all units."""
    directory.remove(Kind.OWN, _ROW)


def _store(directory: Directory, ranges: Sequence[FinalRange]) -> None:
    if ranges:
        directory.put(Kind.OWN, _ROW, schema.pack(_OlderRanges(tuple(ranges))))
    else:
        clear_older_ranges(directory)
