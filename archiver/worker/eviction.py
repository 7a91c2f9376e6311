"""The eviction that policies need, since they delete only below the trim mark.

Eviction affects the readers of all streams, so it goes only as far as records are due.
"""

from __future__ import annotations

from corfu.archiver.files.ages import older_than
from corfu.messages import AgesAre, PolicyOwner
from corfu.types import Offset

from .inventory import Cutoffs, Inventory


async def eviction_target(inventory: Inventory, cutoffs: Cutoffs, ages: AgesAre) -> Offset:
    """Return the trim mark that these cutoffs and the maximum compaction lags need."""
    view = inventory.view
    of_partitions = (at for own in cutoffs.partitions.values() for at in own.values())
    target = max([view.status.trim_mark, *of_partitions])
    for stream, cutoff in cutoffs.streams.items():
        # Nobody reads a dropped table, so its records can wait for the ordinary eviction.
        is_due = cutoff > target and cutoff > view.start_of(stream)
        if is_due and not view.state_of(stream).is_dropped:
            target = max(target, await inventory.start_for(stream, cutoff))
    for state in map(view.state_of, view.with_lag_max):
        if not state.policy.compacts or state.owner is PolicyOwner.UNADOPTED:
            continue
        lag_s = state.policy.lag_s_max
        if await inventory.kept_bytes(state.stream, target, older_than(ages, lag_s)):
            # At the full lag, each new record would be overdue at once, and start a compaction.
            target = max(target, min(older_than(ages, lag_s // 2), view.status.archived))
    return target
