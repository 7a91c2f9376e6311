"""Merging of the segments below the trim mark, whatever their chains. No I/O."""

from __future__ import annotations

from corfu.cluster.placement import Chain
from corfu.sequencer.state.machine import is_trimmed
from corfu.sequencer.state.model import ReplicaState


def merged_chains(state: ReplicaState) -> tuple[tuple[Chain, ...], ...]:
    """Return the chains of each active segment; a trimmed one gets those of its successor.

    Rule `trimmed-segments-merge`. A segment keeps its chains in two cases:

    - One of its units is in no later segment. Merging must not drop a unit, which may have the last
      copy of other entries.
    - Its successor has an abandoned chain, whose offsets clients would report as LOST.
    """
    planned = [segment.chains for segment in state.active.segments]
    later_units = {id_ for chain in planned[-1] for id_ in chain}
    for number in reversed(range(len(planned) - 1)):
        segment = state.active.segments[number]
        following = planned[number + 1]
        keeps_units = all(map(later_units.issuperset, segment.chains))
        if is_trimmed(state, segment) and keeps_units and following and all(following):
            planned[number] = following
        later_units.update(*planned[number])
    return tuple(planned)
