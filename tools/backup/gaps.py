"""Finds and describes the records that were deleted before a backup had them. No I/O."""

from __future__ import annotations

from collections.abc import Sequence

from corfu.archiver.files.manifest import Manifest
from corfu.cluster.empty_ranges import EMPTY_RANGES_CELL, decode_empty_ranges
from corfu.formats.generations import stream_of
from corfu.formats.labels import NO_STREAM
from corfu.sequencer.state.directory import Directory, Kind
from corfu.sequencer.state.gateways import cell_of
from corfu.sequencer.state.guarded_rows import all_guarded
from corfu.sequencer.state.policies import is_deleted_topic, state_of
from corfu.types import Offset, Range, StreamId

from .files import StreamGap

_NAMED_MAX = 20


def stream_names(directory: Directory) -> dict[StreamId, str]:
    """Return the names of all plain and guarded streams. Records without a stream have ""."""
    plain = {
        StreamId(directory.number(Kind.STREAM, name)): name.decode()
        for name in directory.entries(Kind.STREAM)
    }
    return {NO_STREAM: ""} | plain | {each.id: each.name for each in all_guarded(directory)}


def stream_gaps(directory: Directory, offsets: Range, manifest: Manifest | None) -> list[StreamGap]:
    """Return the part of `offsets` below each stream's start, or below a cutoff in `manifest`."""
    if offsets.start >= offsets.end:
        return []
    cutoffs = {} if manifest is None else manifest.partition_cutoffs
    highest = dict(sorted((stream_of(key[0]), each.offset) for key, each in cutoffs.items()))
    gaps, empty = [], decode_empty_ranges(cell_of(directory, EMPTY_RANGES_CELL))
    for id_, name in stream_names(directory).items():
        state = state_of(directory, id_)
        end = min(offsets.end, max(state.start, highest.get(id_, state.start)))
        if id_ in empty and end <= empty[id_].end:
            end = min(end, empty[id_].start)
        if end > offsets.start:
            is_deleted = state.is_hidden or is_deleted_topic(directory, state)
            gaps.append(StreamGap(name, offsets.start, end, is_deleted))
    return gaps


def range_text(start: Offset, end: Offset) -> str:
    """Format `[start, end)` as `offset 3` or `offsets 3 to 9`."""
    return f"offset {start}" if end - start == 1 else f"offsets {start} to {end - 1}"


def names_text(names: Sequence[str]) -> str:
    """Join the first names of a list, and count the others."""
    more = f" and {len(names) - _NAMED_MAX:,} more" if len(names) > _NAMED_MAX else ""
    return ", ".join(names[:_NAMED_MAX]) + more


def gaps_text(gaps: Sequence[StreamGap]) -> str:
    """Name some streams, each with its offsets."""
    return names_text(
        [f"{gap.stream or '(no stream)'} at {range_text(gap.start, gap.end)}" for gap in gaps]
    )
