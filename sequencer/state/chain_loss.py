"""The command that records what the power loss of whole chains has cost. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from msgspec.structs import replace

from corfu.cluster.layout import Layout, Segment, join_ranges, merged
from corfu.cluster.maintenance import detached_units
from corfu.messages import ChainLoss, OffsetRun
from corfu.types import Epoch, Offset, Range

from .machine import LOST_RANGES_MAX
from .model import ACCEPTED, ApplyResult, ReplicaState, past_layouts, rejected

TOO_SCATTERED = f"the log would have more than {LOST_RANGES_MAX:,} separate lost ranges"
_LONG_RUN, _LONG_RUNS_MAX = 16, 64


class RecordedLoss(NamedTuple):
    """The segments and the lost ranges of a log after a loss."""

    segments: tuple[Segment, ...]
    lost: tuple[Range, ...]


def record_loss(layout: Layout, lost: Iterable[Range], loss: ChainLoss) -> RecordedLoss | None:
    """Return how a loss is recorded, given the ranges lost before; None if it is too scattered.

    With several chains, each offset of a run would be a range of its own. The longest runs
    therefore become segments in which their chain is empty, as after an abandonment.
    """
    segments = [_without_resuming(segment, loss) for segment in layout.segments]
    ranges = list(lost)
    for rank, run in enumerate(sorted(loss.runs, key=lambda run: -len(run.offsets))):
        offsets = run.offsets
        if run.step == 1:
            ranges.append(Range(run.start, run.end))
            continue
        if rank < _LONG_RUNS_MAX and len(offsets) >= _LONG_RUN:
            segments = [part for segment in segments for part in _split(segment, run)]
            # One range stays, so that `losses_of` changes (rule `lost-stays-lost`).
            offsets = offsets[-1:]
        if len(ranges) + len(offsets) > 2 * LOST_RANGES_MAX:
            return None
        ranges += [Range(Offset(at), Offset(at + 1)) for at in offsets]
    joined = join_ranges(ranges)
    return RecordedLoss(merged(tuple(segments)), joined) if len(joined) <= LOST_RANGES_MAX else None


def _without_resuming(segment: Segment, loss: ChainLoss) -> Segment:
    """Remove the resuming units from the chains that have a complete copy, to be rebuilt there."""
    chains = (
        chain
        if {*chain}.isdisjoint(loss.serving)
        else tuple(id_ for id_ in chain if id_ not in loss.resuming)
        for chain in segment.chains
    )
    return replace(segment, chains=tuple(chains))


def _split(segment: Segment, run: OffsetRun) -> Iterator[Segment]:
    start = max(segment.start, run.start)
    end = run.end if segment.end is None else min(segment.end, run.end)
    if start >= end or len(segment.chains) != run.step:
        yield segment
        return
    own = run.start % run.step
    yield replace(segment, end=start)
    yield Segment(start, end, (*segment.chains[:own], (), *segment.chains[own + 1 :]))
    yield replace(segment, start=end)


def lose_offsets(state: ReplicaState, loss: ChainLoss) -> tuple[ReplicaState, ApplyResult]:
    """Apply LoseOffsets. The changed layout gets an epoch of its own, which is never served.

    No unit can be sealed for that epoch yet. The leader steps down, and the next one creates an
    ordinary epoch from this layout, once the units have resumed.
    """
    is_granted = all(run.offsets and run.end <= state.reserved_until for run in loss.runs)
    if not (is_granted and state.active.epoch and {*loss.resuming}.isdisjoint(loss.serving)):
        return rejected(state, "the loss names offsets that were never granted, or a unit twice")
    if (recorded := record_loss(state.active, state.lost, loss)) is None:
        return rejected(state, TOO_SCATTERED)
    mark = state.trim_mark
    after = replace(
        state,
        active=replace(state.active, segments=recorded.segments),
        lost=tuple(Range(max(start, mark), end) for start, end in recorded.lost if end > mark),
        # What a resuming unit had copied may be gone.
        rebuilt=tuple(done for done in state.rebuilt if done.unit not in loss.resuming),
    )
    if loss.epoch != state.active.epoch:
        # This is a duplicate if it changes nothing.
        is_done = after == state
        return (state, ACCEPTED) if is_done else rejected(state, "the layout has changed meanwhile")
    epoch = Epoch(state.last_epoch + 1)
    active = replace(after.active, epoch=epoch, first_offset=state.reserved_until)
    history = past_layouts(state)
    # Rule `detached-once-closed` takes the history as proof of what a detached unit holds.
    if any(
        unit.id in loss.resuming for each in (*history, active) for unit in detached_units(each)
    ):
        history = ()
    return replace(after, active=active, intent=None, last_epoch=epoch, history=history), ACCEPTED
