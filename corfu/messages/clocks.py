"""Messages with which clients and replicas read the replicas' wall clocks."""

from __future__ import annotations

from typing import NamedTuple

from corfu.keys import Role
from corfu.messages.kinds import numbered
from corfu.messages.sequencer import SequencerMessage

CLOCK_DIFFERENCE_S_MAX = 1.0
"""A wall clock that differs by more than this from the sequencer time is reported."""

CLOCK_AHEAD_COUNTER, CLOCK_BEHIND_COUNTER = "clock_ahead_ms", "clock_behind_ms"
"""The counters of a replica whose wall clock differs that much from most other replicas'."""


@numbered(465, Role.READER)
class GetWallClock(SequencerMessage, frozen=True):
    """Client or replica to any replica: report your wall clock, and the sequencer time."""


class TimeBounds(NamedTuple):
    """The Unix times in microseconds between which a clock's reading lies."""

    earliest_us: int
    latest_us: int


@numbered(466, reply=True)
class WallClockIs(SequencerMessage, frozen=True):
    """Reply to `GetWallClock`. `own_us` is the replica's Unix time in microseconds.

    The sequencer time is the median of all replicas' wall clocks. It is None unless the replica has
    read the clocks of a majority.
    """

    own_us: int
    sequencer_time: TimeBounds | None
