"""Planted bugs in the pushes to stream followers.

`tests/sim/reads/test_pushes.py` plants those that need a particular sequence of events.
"""

from __future__ import annotations

from corfu.client.reads.subscription import ChainSubscription
from corfu.storage_units.handlers.reads import FilteredReadHandler

from .bug import LOSSY, NEVER_S, Bug, sim_options
from .planting import edit

_OPTIONS = sim_options(
    stalled_writers=3,
    clients=1,
    append_gap_s=0.3,
    read_gap_s=1.0,
    fault_gap_s=NEVER_S,
    network=LOSSY,
)

BUGS = (
    Bug(
        name="push-after-gap-delivered",
        broken="A follower delivers a push although the previous one is missing.",
        edits=(
            edit(
                ChainSubscription,
                "_accept",
                ("self._early[reply.offset] = reply", "self._deliver(planted(reply))"),
            ),
        ),
        options=_OPTIONS,
    ),
    Bug(
        name="push-covers-open-offset",
        broken="A push claims the EMPTY offset at which the unit's search has ended.",
        edits=(
            edit(
                FilteredReadHandler,
                "_answer_or_park",
                (
                    "message = replace(message, end=found.end)",
                    "found = replace(found, end=planted(found.end + 1))",
                ),
            ),
        ),
        options=_OPTIONS,
    ),
)
