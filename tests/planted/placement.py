"""Planted bugs in placement repair."""

from __future__ import annotations

from corfu.cluster import placement
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.units import planner

from .bug import Bug, sim_options
from .planting import edit

_SHARED_MACHINES = sim_options(
    chains=2,
    machines=2,
    clients=1,
    appenders=1,
    append_gap_s=0.1,
    read_gap_s=0.2,
    seconds=0.5,
    settle_s=20.0,
    sequencer=SequencerSettings(placement_delay_s=0.1),
)
"""Two chains on two machines without a spare, so that only an exchange improves the placement."""

BUGS = (
    Bug(
        name="exchange-leaves-old-segments",
        broken="An exchange of units between two chains is not applied to the closed segments.",
        edits=(edit(planner, "_chain_changes", ("in {*chain} - gone}", "in planted({*chain})}")),),
        options=_SHARED_MACHINES,
    ),
    Bug(
        name="no-exchange-between-chains",
        broken="Placement repair uses only spares, and never exchanges units between chains.",
        edits=(
            edit(
                placement,
                "_candidates",
                ("(*placement.spares, outgoing)", "planted(placement.spares)"),
            ),
        ),
        options=_SHARED_MACHINES,
    ),
)
