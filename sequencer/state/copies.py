"""The rules of `ProposeWithCopies`, which adds units to parts of closed chains."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from corfu.cluster.layout import Segment, overlap
from corfu.types import Range

from .closing import is_closed
from .model import ProposeLayout, ProposeWithCopies, Rebuilt, ReplicaState


def copies_of(command: ProposeLayout) -> tuple[Rebuilt, ...]:
    """Return the ranges that a proposal adds units to."""
    return command.copies if isinstance(command, ProposeWithCopies) else ()


def copy_problems(state: ReplicaState, command: ProposeLayout) -> list[str]:
    """Return a problem for each copy that must not join its chain."""
    listed = {(unit.id, unit.incarnation) for unit in command.units}
    found: list[str] = []
    for copy in copies_of(command):
        name = f"the copy of unit {copy.unit}"
        segment = state.active.segment_of(copy.start)
        if (copy.unit, copy.incarnation) not in listed:
            found.append(f"{name} belongs to an incarnation that is not listed")
        elif not (
            copy.start < copy.end <= (segment.end or copy.end)
            and is_closed(state, Range(copy.start, copy.end), copy.chains, copy.chain)
        ):
            found.append(f"{name} is not a closed range of one segment")
        elif not (copy.chain < copy.chains == len(segment.chains) and segment.chains[copy.chain]):
            # Rule `lost-stays-lost`.
            found.append(f"{name} belongs to no chain, or to one that was abandoned earlier")
    return found


def with_copies(segments: Iterable[Segment], command: ProposeLayout) -> list[Segment]:
    """Return the segments, split at the bounds of each copy, with its unit as the tail unit."""
    result = list(segments)
    for copy in copies_of(command):
        result = [part for segment in result for part in _with_copy(segment, copy)]
    return result


def _with_copy(segment: Segment, copy: Rebuilt) -> Iterator[Segment]:
    start, end = overlap(segment, Range(copy.start, copy.end))
    if start == end:
        yield segment
        return
    chains = (
        (*chain, copy.unit) if index == copy.chain else chain
        for index, chain in enumerate(segment.chains)
    )
    if segment.start < start:
        yield replace(segment, end=start)
    yield Segment(start, end, tuple(chains))
    if end != segment.end:
        yield replace(segment, start=end)
