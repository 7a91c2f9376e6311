"""The states of all streams, with indexes so that planning need not visit each one. No I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping

from corfu.formats.labels import NO_STREAM
from corfu.messages import StreamState
from corfu.types import Offset, StreamId


def _policy_key(state: StreamState) -> StreamState:
    return StreamState(NO_STREAM, owner=state.owner, policy=state.policy)


class StreamStates(dict[StreamId, StreamState]):
    """The state of each stream that has one. It must not be changed; `updated` returns a copy.

    Attributes:
        by_policy: The streams of each owner and policy. The keys have only those two fields set.
        with_start: The streams whose start is above 0.
        hidden: The streams that were deleted, and have had no record since.
        start_max: The highest start.
    """

    def __init__(self) -> None:
        super().__init__()
        self.by_policy: Mapping[StreamState, frozenset[StreamId]] = {}
        self.with_start = self.hidden = frozenset[StreamId]()
        self.start_max = Offset(0)

    def updated(self, states: Iterable[StreamState]) -> StreamStates:
        """Return a copy with these newer states."""
        changed, new = {state.stream: state for state in states}, StreamStates()
        new.update(self)
        new.update(changed)
        moved = defaultdict[StreamState, set[StreamId]](set)
        for stream, state in changed.items():
            before = _policy_key(self[stream]) if stream in self else None
            if (key := _policy_key(state)) != before:
                moved[key].add(stream)
                if before is not None:
                    moved[before].add(stream)
        by_policy = dict(self.by_policy)
        for key, streams in moved.items():
            # A stream that has moved either joins or leaves this policy.
            if members := by_policy.pop(key, frozenset()) ^ streams:
                by_policy[key] = members
        new.by_policy = by_policy
        new.with_start = self.with_start | {s for s, state in changed.items() if state.start}
        new.hidden = self.hidden.difference(changed) | {s for s in changed if new[s].is_hidden}
        new.start_max = max([self.start_max, *(state.start for state in changed.values())])
        return new

    def select(self, condition: Callable[[StreamState], object]) -> set[StreamId]:
        """Return the streams whose owner and policy meet a condition."""
        return set[StreamId]().union(
            *(own for key, own in self.by_policy.items() if condition(key))
        )
