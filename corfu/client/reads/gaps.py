"""The ranges that no unit has to be asked for: trimmed, skipped and abandoned ones. No I/O.

Such a range can have billions of offsets, so a scan yields only its two ends: rule
`gaps-are-ranges`.
"""

from __future__ import annotations

from collections.abc import Sequence

from corfu.cluster.chain_span import ChainSpan
from corfu.cluster.layout import Layout
from corfu.formats.value import GapEnd, Value
from corfu.types import Offset, State

LONG_LOSS_OFFSETS = 4096
"""Archives, backups and restores keep a lost range of this length as a range."""


def gap_at(layout: Layout, trim_mark: Offset, start: Offset, end: Offset) -> list[Value]:
    """Return the values of the gap with which `[start, end)` begins; none if units store `start`.

    The last value is the gap's last offset in that range.
    """
    segment = layout.segment_of(start)
    if start < trim_mark:
        return gap_values(State.TRIMMED, [range(start, min(end, trim_mark))])
    if segment.end is None or any(segment.chains):
        return []
    state = State.JUNK if segment.is_skipped else State.LOST
    return gap_values(state, [range(start, min(end, segment.end))])


def with_abandoned(
    values: Sequence[Value], spans: Sequence[ChainSpan], trim_mark: Offset, offsets: range
) -> list[Value]:
    """Merge the gaps of abandoned chains into the values that the other chains have for a range.

    Each value that follows a lost offset thus directly follows a LOST value.
    """
    merged: list[Value] = []
    start = Offset(offsets.start)
    for value in (*values, None):
        end = Offset(offsets.stop) if value is None else value.offset
        mark = min(max(start, trim_mark), end)
        merged += gap_values(State.TRIMMED, [each.offsets(start, mark) for each in spans])
        merged += gap_values(State.LOST, [each.offsets(mark, end) for each in spans])
        if value is not None:
            merged.append(value)
        start = Offset(end + 1)
    return merged


def gap_values(state: State, ranges: Sequence[range]) -> list[Value]:
    """Return a value for the first offset of disjoint ranges, and one for all their others."""
    if not (count := sum(map(len, ranges))):
        return []
    first = Value(Offset(min(each[0] for each in ranges if each)), state)
    last = Offset(max(each[-1] for each in ranges if each))
    return [first] if count == 1 else [first, GapEnd(last, state, count=count - 1)]
