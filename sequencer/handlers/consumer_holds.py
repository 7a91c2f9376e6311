"""The holds of queues and groups on trims and retention (rule `jobs-hold-retention`). No I/O.

The cursors of a queue's group never pass an unfinished job, so the leader needs no queue's table.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from corfu.formats.labels import NO_STREAM
from corfu.messages import QUEUE_GROUP_SUFFIX
from corfu.sequencer.state.groups import consumer_groups
from corfu.sequencer.state.policies import state_of
from corfu.sequencer.state.retention import retention_of
from corfu.types import Offset, StreamId

from .group_coordinator import GroupHandlerContext
from .group_sessions import GroupSessions

_LAGGING_S = 60
"""A consumer holds back a stream that deletes finished records once it is this far behind."""


class _Deletion(NamedTuple):
    """A deletion below `end` that a group has held back, and the settings that asked for it."""

    stream: StreamId
    end: Offset
    settings: object


class JobHold(NamedTuple):
    """A queue's group, and the streams that may have its unfinished jobs from `offset` on.

    `streams` is None at the very start of a term, when a queue's progress is not known yet.
    """

    offset: Offset
    group: str
    streams: frozenset[StreamId] | None
    has_workers: bool = False

    def covers(self, stream: StreamId) -> bool:
        """Return True if a stream may have unfinished jobs of this queue."""
        return self.streams is None or stream in self.streams


class ConsumerHolds:
    """Limits the deletions of retention, and remembers for `corfu status` which groups did so."""

    def __init__(
        self, core: GroupHandlerContext, sessions: Callable[[str], GroupSessions | None]
    ) -> None:
        self._core = core
        self._sessions = sessions
        self._held: dict[str, _Deletion] = {}

    @property
    def count(self) -> int:
        """An upper bound on the number of groups that hold back a deletion."""
        return len(self._held)

    def jobs_below(self, mark: Offset) -> list[JobHold]:
        """Return the queues that hold back a deletion below `mark`, the lowest offset first.

        Until the leader's scans have reached `mark`, queues without jobs may be among them.
        """
        start, found = self._core.log_start, []
        for name, queue in self._groups(only_queues=True):
            if queue is None:
                found.append(JobHold(start, name, None))
            else:
                streams, offset = queue.hold(self._core.directory, start)
                found.append(JobHold(max(offset, start), name, streams, queue.has_owners))
        return sorted(each for each in found if each.offset < mark)

    def allowed_mark(self, mark: Offset) -> Offset:
        """Return how far towards `mark` retention may trim a log without an archive."""
        holds = self.jobs_below(mark)
        for hold in holds:
            if queue := self._sessions(hold.group):
                self._limit(hold.group, queue, NO_STREAM, mark)
        return holds[0].offset if holds else mark

    def skip_trimmed(self) -> None:
        """Let scans continue for queues that a forced trim has passed."""
        mark = self._core.log_start
        for _, queue in self._groups(only_queues=True):
            if queue and queue.frontier.offset < mark:
                queue.gaps.add_scanned(queue.frontier, mark, 0)

    def allowed_starts(
        self, starts: Iterable[tuple[StreamId, Offset]]
    ) -> tuple[tuple[StreamId, Offset], ...]:
        """Return how far an archiver may raise the starts of these streams. Needs a term."""
        wanted = dict(starts)
        allowed = dict(wanted)
        # A group may have been created or reset since the archiver listed the groups.
        for_groups = set(filter(self._waits_for_groups, wanted))
        for name, group in self._groups(only_queues=not for_groups):
            assert group is not None
            streams, _ = group.hold(self._core.directory, self._core.log_start)
            for stream in sorted(streams & (wanted.keys() if group.of_queue else for_groups)):
                limit = self._limit(name, group, stream, wanted[stream])
                allowed[stream] = min(allowed[stream], limit)
        return tuple(allowed.items())

    def check_lag(self, name: str) -> None:
        """Record whether a group lags in a stream that deletes finished records."""
        group, end = self._sessions(name), self._core.ages.older_than(_LAGGING_S)
        if name not in self._held and group is not None and group.frontier.offset < end:
            for stream in sorted(group.streams):
                if state_of(self._core.directory, stream).policy.deletes_finished:
                    self._limit(name, group, stream, end)

    def refresh(self) -> list[tuple[str, GroupSessions, StreamId]]:
        """Return each group that still holds back a stream or the log, and forget the others."""
        found = []
        for name, (stream, end, settings) in list(self._held.items()):
            group = self._sessions(name)
            if group and self.held_from(group) < end and settings == self._settings(group, stream):
                found.append((name, group, stream))
            else:
                del self._held[name]
        return found

    def held_from(self, group: GroupSessions) -> Offset:
        """Return the lowest offset that may have an unfinished record of a group."""
        return group.hold(self._core.directory, self._core.log_start)[1]

    def _groups(self, *, only_queues: bool) -> Iterator[tuple[str, GroupSessions | None]]:
        """Yield groups with their sessions, which exist only during a term."""
        for name in consumer_groups(self._core.directory):
            if name.endswith(QUEUE_GROUP_SUFFIX) or not only_queues:
                yield name, self._sessions(name)

    def _waits_for_groups(self, stream: StreamId) -> bool:
        policy = state_of(self._core.directory, stream).policy
        return policy.deletes_finished and not (policy.time_s or policy.size_bytes)

    def _limit(self, name: str, group: GroupSessions, stream: StreamId, end: Offset) -> Offset:
        if (offset := self.held_from(group)) < end:
            self._held[name] = _Deletion(stream, end, self._settings(group, stream))
        return min(end, offset)

    def _settings(self, group: GroupSessions, stream: StreamId) -> object:
        directory = self._core.directory
        policy = state_of(directory, stream).policy
        return group.streams, policy, retention_of(directory), directory.has_archive
