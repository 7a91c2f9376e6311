"""The one list of holds on trims and retention (rule `holds-limit-deletions`). No I/O.

Every hold follows from the directory. The cursors of a queue's group never pass an unfinished job,
so the leader needs no queue's table (rule `jobs-hold-retention`).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import cache, partial
from itertools import chain

from msgspec.structs import replace

from corfu.cluster.holds import CONSUMER_KINDS, OWN_POLICY_KINDS, policy_hold
from corfu.cluster.trim_holds import needs_all_rows
from corfu.messages import (
    QUEUE_GROUP_SUFFIX,
    UNKNOWN_STREAM,
    Hold,
    HoldKind,
    PolicyOwner,
    StreamState,
)
from corfu.sequencer.state.directory import Kind
from corfu.sequencer.state.groups import consumer_groups
from corfu.sequencer.state.guarded_rows import all_guarded, all_tables, readable_id
from corfu.sequencer.state.history_bounds import bounds_of
from corfu.sequencer.state.holds import (
    ChangeMirrorHold,
    ChangeSubscriptionHolds,
    has_pulsar_state,
    mirror_rows,
    subscription_row,
)
from corfu.sequencer.state.policies import has_state, state_of
from corfu.sequencer.state.retention import retention_of
from corfu.sequencer.state.table_trim import trimmable_streams
from corfu.sequencer.state.trim_holds import trim_holds_of
from corfu.types import Offset, RequestId, StreamId

from .group_coordinator import GroupHandlerContext
from .group_sessions import GroupSessions

_LAGGING_S = 60
"""A consumer holds back a stream that deletes finished records once it is this far behind."""

_MIRROR_SILENT_MS = 10_000
"""A mirror counts as stopped after this long without a request."""

_ALL_KINDS = frozenset(HoldKind)

Ends = Mapping[StreamId, Offset]
"""The offset below which a deletion would remove the records of each stream."""


def _by_age(hold: Hold) -> tuple[object, ...]:
    return hold.offset, hold.kind, hold.stream, hold.holder


def oldest_by_stream(holds: Iterable[Hold]) -> dict[StreamId, Hold]:
    """Return each stream's hold with the lowest offset."""
    return {each.stream: each for each in sorted(holds, key=_by_age, reverse=True)}


class HoldList:
    """Finds the holds on a deletion, and remembers for `corfu status` which ones were held back.

    Until the leader's scans have reached a deletion's end, queues without jobs may hold it.

    Attributes:
        proposed: The changes of holds that are not applied yet. A deletion that is proposed later
            is applied after them, so it must respect them already.
        wanted: The highest end of a deletion that was held back. An idle mirror stores its cursor
            only rarely, unless a deletion waits for it.
    """

    def __init__(
        self, core: GroupHandlerContext, sessions: Callable[[str], GroupSessions | None]
    ) -> None:
        self._core = core
        self._sessions = sessions
        self.proposed: dict[RequestId, ChangeMirrorHold | ChangeSubscriptionHolds] = {}
        self.wanted = Offset(0)
        self._mirror_heard_ms: dict[bytes, int] = {}
        self._retained: dict[StreamId, tuple[Offset, object]] = {}
        """The ends that retention has not reached, each with the settings that asked for it."""
        self._trim_end = Offset(0)
        """The end of the last trim of the log that was held back."""

    # The list.

    def of_log(self, end: Offset, kinds: Collection[HoldKind] = _ALL_KINDS) -> list[Hold]:
        """Return the holds on a trim of the log up to `end`, the lowest offset first.

        The leader grants no token meanwhile, so a periodic caller names the kinds that it needs.
        """
        directory, start = self._core.directory, self._core.log_start
        if end <= start:
            return []
        tables = [
            Hold(max(each.start, start), HoldKind.TABLE, each.id)
            for each in (all_tables(directory) if HoldKind.TABLE in kinds else ())
            if needs_all_rows(each.name, each.kind) and each.start < end
        ]
        # A table's own hold covers that of its policy, and those of its readers.
        others = self.of_streams(dict.fromkeys(trimmable_streams(directory), end), kinds)
        return sorted(tables + others, key=_by_age)

    def of_streams(self, ends: Ends, kinds: Collection[HoldKind] = _ALL_KINDS) -> list[Hold]:
        """Return the holds on trims of streams that are not tables, the lowest offset first."""
        return self._below(ends, self._of_groups(ends, only_queues=True), kinds)

    def _below(
        self, ends: Ends, of_groups: Iterable[Hold], kinds: Collection[HoldKind] = _ALL_KINDS
    ) -> list[Hold]:
        log_start, state = self._core.log_start, cache(partial(state_of, self._core.directory))
        holds = [of_groups, self.of_mirrors(), self._of_subscriptions(ends)]
        if not OWN_POLICY_KINDS.isdisjoint(kinds):
            holds.append(self._of_policies(ends, state))
        found = []
        for hold in chain(*holds):
            if hold.kind in kinds and hold.stream in ends:
                # Nothing holds the records that are already deleted.
                offset = max(hold.offset, state(hold.stream).start, log_start)
                if offset < ends[hold.stream]:
                    found.append(hold if offset == hold.offset else replace(hold, offset=offset))
        return sorted(found, key=_by_age)

    def _of_policies(self, ends: Ends, state: Callable[[StreamId], StreamState]) -> Iterator[Hold]:
        directory, topics = self._core.directory, self._kept_topics()
        kinds = {
            stream: kind
            for stream in ends
            if stream in topics or has_state(directory, stream)
            if (kind := policy_hold(state(stream).policy))
            or (state(stream).owner is PolicyOwner.NOBODY and (kind := topics.get(stream)))
        }
        starts = {each.id: each.start for each in all_guarded(directory)} if kinds else {}
        for stream, kind in kinds.items():
            yield Hold(starts.get(stream, bounds_of(directory, stream).created), kind, stream)

    def _kept_topics(self) -> dict[StreamId | None, HoldKind]:
        """Return the holds of Kafka topics. Without an archive, their streams have no policies."""
        directory = self._core.directory
        names = trim_holds_of(directory, self._core.state.trim_mark).topics.unlimited_names()
        if names is None:
            names = [name.decode() for name in directory.entries(Kind.SHAPE)]
        kinds = dict.fromkeys(names, HoldKind.FOREVER)
        kinds |= {name.decode(): HoldKind.COMPACTED for name in directory.entries(Kind.COMPACTED)}
        return {directory.stream_id(name): kind for name, kind in kinds.items()}

    def _of_groups(self, ends: Ends, *, only_queues: bool) -> Iterator[Hold]:
        """Yield the holds of queues, and of groups on streams that delete finished records."""
        directory, start = self._core.directory, self._core.log_start
        waiting = set() if only_queues else set(filter(self._deletes_finished, ends))
        for name in consumer_groups(directory):
            is_queue = name.endswith(QUEUE_GROUP_SUFFIX)
            if not (covered := ends.keys() if is_queue else waiting):
                continue
            offset, is_active = start, True
            # At the very start of a term, a group has no sessions, and its progress is unknown.
            if (group := self._sessions(name)) is not None:
                streams, offset = group.hold(directory, start)
                covered, is_active = covered & streams, group.has_owners
            kind = HoldKind.QUEUE if is_queue else HoldKind.GROUP
            for stream in covered:
                yield Hold(offset, kind, stream, name.removesuffix(QUEUE_GROUP_SUFFIX), is_active)

    def of_mirrors(self) -> Iterator[Hold]:
        """Yield the holds of all mirrors. No deletion includes a removed stream's placeholder."""
        directory, now_ms = self._core.directory, self._core.ages.now_ms
        holds = [
            (digest, row.revision, row.mirror, row.streams, row.offset)
            for digest, row in mirror_rows(directory).items()
        ]
        holds += [
            (each.digest, 0, each.mirror, each.streams, each.offset)
            for each in self.proposed.values()
            if isinstance(each, ChangeMirrorHold)
        ]
        for digest, revision, mirror, names, offset in holds:
            heard_ms = self._mirror_heard_ms.get(digest)
            is_active = heard_ms is not None and now_ms - heard_ms < _MIRROR_SILENT_MS
            for stream in (readable_id(directory, name) or UNKNOWN_STREAM for name in names):
                yield Hold(offset, HoldKind.MIRROR, stream, mirror, is_active, revision)

    def _of_subscriptions(self, ends: Ends) -> Iterator[Hold]:
        directory = self._core.directory
        holds = [
            (0, hold)
            for each in self.proposed.values()
            if isinstance(each, ChangeSubscriptionHolds)
            for hold in each.topics
        ]
        for stream in filter(partial(has_pulsar_state, directory), ends):
            if (row := subscription_row(directory, stream)) is None:
                yield Hold(Offset(0), HoldKind.UNKNOWN_SUBSCRIPTIONS, stream)
            else:
                holds.append((row.revision, row.hold))
        for revision, each in holds:
            if name := each.subscription:
                kind = HoldKind.SUBSCRIPTION
                yield Hold(each.offset, kind, each.stream, name, each.has_consumers, revision)

    def describe(self, holds: Iterable[Hold]) -> tuple[Hold, ...]:
        """Add the streams' names and the ages, for a report or a refusal."""
        holds, ages = list(holds), self._core.ages
        names = self._core.directory.stream_names(each.stream for each in holds)
        return tuple(
            replace(
                each,
                stream_name=names.get(each.stream, str(each.stream)),
                age_s=int(ages.age_s(each.offset)),
            )
            for each in holds
        )

    # Retention.

    def on_retention(self, ends: Ends) -> list[Hold]:
        """Return the holds that stop the retention of streams, and remember their ends."""
        holds = [each for each in self._on_policies(ends) if self._stops_retention(each)]
        for stream in {each.stream for each in holds}:
            self._retained[stream] = ends[stream], self._settings(stream)
            self.wanted = max(self.wanted, ends[stream])
        return holds

    def allowed_mark(self, mark: Offset) -> Offset:
        """Return how far towards `mark` retention may trim a log without an archive."""
        holds = self.of_log(mark)
        tables = [each for each in holds if each.kind is HoldKind.TABLE]
        others = self.on_retention({e.stream: mark for e in holds if e.kind is not HoldKind.TABLE})
        return min((each.offset for each in tables + others), default=mark)

    def allowed_starts(
        self, starts: Iterable[tuple[StreamId, Offset]]
    ) -> tuple[tuple[StreamId, Offset], ...]:
        """Return how far an archiver may raise the starts of these streams."""
        wanted = dict(starts)
        oldest = oldest_by_stream(self.on_retention(wanted))
        return tuple((wanted | {stream: each.offset for stream, each in oldest.items()}).items())

    def _on_policies(self, ends: Ends) -> list[Hold]:
        return self._below(ends, self._of_groups(ends, only_queues=False))

    def _stops_retention(self, hold: Hold) -> bool:
        """Return False if the stream's own policy or configs allow the deletion despite a hold."""
        directory = self._core.directory
        state = state_of(directory, hold.stream)
        has_limit = bool(state.policy.time_s or state.policy.size_bytes)
        if hold.kind in OWN_POLICY_KINDS:
            # An archiver also raises the start of a topic for Kafka's DeleteRecords.
            is_topic = state.owner is PolicyOwner.TOPIC and directory.has_archive
            return not (has_limit or is_topic or (state.policy.compacts and state.policy.inherits))
        return hold.kind is not HoldKind.GROUP or not has_limit

    def _deletes_finished(self, stream: StreamId) -> bool:
        return state_of(self._core.directory, stream).policy.deletes_finished

    def _settings(self, stream: StreamId) -> object:
        directory = self._core.directory
        return state_of(directory, stream).policy, retention_of(directory), directory.has_archive

    def skip_trimmed(self) -> None:
        """Let scans continue for queues that a forced trim has passed."""
        mark = self._core.log_start
        for name in self.queue_groups():
            if (queue := self._sessions(name)) and queue.frontier.offset < mark:
                queue.gaps.add_scanned(queue.frontier, mark, 0)

    def queue_groups(self) -> list[str]:
        """Return the names of the groups of all queues."""
        names = consumer_groups(self._core.directory)
        return [name for name in names if name.endswith(QUEUE_GROUP_SUFFIX)]

    # The status.

    @property
    def count(self) -> int:
        """The number of deletions that may still be held back."""
        return len(self._retained) + bool(self._trim_end)

    def record_trim(self, end: Offset) -> None:
        """Remember that a trim of the log has been held back."""
        self._trim_end, self.wanted = max(self._trim_end, end), max(self.wanted, end)

    def record_mirror(self, digest: bytes) -> None:
        """Remember that a mirror is running."""
        stored = self._core.directory.entries(Kind.MIRROR_HOLD)
        heard = {key: at for key, at in self._mirror_heard_ms.items() if key in stored}
        self._mirror_heard_ms = heard | {digest: self._core.ages.now_ms}

    def check_lag(self, name: str) -> None:
        """Record whether a group lags in a stream that deletes finished records."""
        group, end = self._sessions(name), self._core.ages.older_than(_LAGGING_S)
        if group is not None and group.frontier.offset < end:
            for stream in filter(self._deletes_finished, group.streams):
                self._retained.setdefault(stream, (end, self._settings(stream)))

    def refresh(self) -> list[Hold]:
        """Return the holds that still stop a deletion, and forget the other deletions."""
        retained = self._retained
        ends = {s: end for s, (end, settings) in retained.items() if settings == self._settings(s)}
        holds = [
            each
            for each in (self._on_policies(ends) if ends else ())
            if each.kind is HoldKind.GROUP or self._stops_retention(each)
        ]
        self._retained = {each.stream: retained[each.stream] for each in holds}
        # Once the units have evicted them, the records that are meant to stay are no obstacle.
        kinds = CONSUMER_KINDS if self._core.state.trim_mark >= self._trim_end else _ALL_KINDS
        if not (of_trim := self.of_log(self._trim_end, kinds)):
            self._trim_end = Offset(0)
        return sorted({*holds, *of_trim}, key=_by_age)
