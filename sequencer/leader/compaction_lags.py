"""The eviction that the maximum compaction lags of streams need. No I/O."""

from __future__ import annotations

from corfu.messages import PolicyOwner
from corfu.sequencer.state.directory import Directory
from corfu.sequencer.state.policies import state_of, states_after
from corfu.sequencer.state.retention import OffsetAges
from corfu.types import Offset, StreamId

_STATES_PER_CALL = 5000
"""A new leader reads the states in parts, so that it does not delay tokens."""


class CompactionLags:
    """Follows the lags that admins have set.

    The worker also requests an eviction, but only once a lag has passed, which is too late.
    """

    def __init__(self) -> None:
        self._revision = 0
        self._lags_s: dict[StreamId, int] = {}

    def eviction_target(self, directory: Directory, ages: OffsetAges) -> Offset:
        """Return the offset below which entries are older than half of the shortest lag.

        Compaction covers only evicted records. If they were evicted only at the full lag, each
        would be overdue at once, and every eviction would start another compaction.
        """
        for state in states_after(directory, self._revision, _STATES_PER_CALL):
            self._revision = state.revision
            self._lags_s.pop(state.stream, None)
            if state.owner is PolicyOwner.ADMIN and state.policy.lag_s_max:
                self._lags_s[state.stream] = state.policy.lag_s_max
        while self._lags_s:
            stream = min(self._lags_s, key=self._lags_s.__getitem__)
            if lag_s := state_of(directory, stream).policy.lag_s_max:
                return ages.older_than(lag_s // 2)
            # The stream was removed, together with its state.
            del self._lags_s[stream]
        return Offset(0)
