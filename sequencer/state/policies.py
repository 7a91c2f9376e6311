"""The policies and starts of streams, most of which need an active or idle archive.

No I/O. Every command tolerates being applied late or twice. Each change gives a stream's state the
next revision and moves its row to the end, so the rows are sorted by revision.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache

from msgspec.structs import replace

from corfu.cluster.features import ClusterFeature
from corfu.formats import schema
from corfu.messages import (
    ARCHIVE_IS_OFF,
    GUARDED_MAX,
    KEEP_FOREVER,
    KEEP_NOTHING,
    MIRROR_PREFIX,
    STREAM_HAS_CHANGED,
    STREAMS_MAX,
    GuardedInfo,
    GuardedKind,
    HistoryBounds,
    PolicyOwner,
    PolicyVersions,
    StreamChange,
    StreamPolicy,
    StreamState,
    StreamUpdates,
    TopicPolicy,
    pulsar_state_table,
)
from corfu.refusals import reader_refusal
from corfu.types import StreamId

from .directory import (
    HIDDEN_STREAMS,
    RESTORED_STREAMS,
    STREAMS_REVISION,
    CreateStreams,
    Directory,
    DirectoryCommand,
    Kind,
    OpenFeature,
)
from .guarded_rows import find_guarded, guarded_by_id
from .history_bounds import raise_bounds
from .marks import ARCHIVED, EVICT_UNTIL, mark_of, raise_mark
from .retention import retention_of

_COMPACTED = replace(KEEP_FOREVER, compacts=True, tombstones_s=24 * 3600)

_MIRROR_POSITIONS = replace(KEEP_FOREVER, time_s=30 * 24 * 3600)
"""A promotion can translate the cursors of groups that are up to this far behind."""

_REMOVED_STATES_KEPT = 10_000
"""An idle archive remembers at least this many removed streams, to delete their records later."""

_COMPACTION_REVISION = b"compaction-revision"

_REVISION_BYTES = 8
"""A row starts with its revision, so that finding the changed rows decodes no others."""


def _key(stream: StreamId) -> bytes:
    return stream.to_bytes(8, "little")


# Each list of holds needs the states of all streams, and the leader grants no token meanwhile.
@lru_cache(maxsize=STREAMS_MAX + GUARDED_MAX)
def _decode(row: bytes) -> StreamState:
    return schema.unpack(StreamState, row[_REVISION_BYTES:])


def has_state(directory: Directory, stream: StreamId) -> bool:
    """Return False if a stream has the default state. This decodes nothing."""
    return _key(stream) in directory.entries(Kind.POLICY)


def state_of(directory: Directory, stream: StreamId) -> StreamState:
    """Return a stream's state. One that was never changed has the defaults."""
    row = directory.get(Kind.POLICY, _key(stream))
    return StreamState(stream) if row is None else _decode(row)


def states_after(directory: Directory, revision: int, count_max: int) -> tuple[StreamState, ...]:
    """Return the oldest states whose revision is above `revision`."""
    rows: list[bytes] = []
    for row in directory.newest_first(Kind.POLICY):
        if int.from_bytes(row[:_REVISION_BYTES], "little") <= revision:
            break
        rows.append(row)
    return tuple(map(_decode, rows[: -count_max - 1 : -1]))


def store_state(directory: Directory, new: StreamState) -> None:
    """Store a stream's state under the next revision, unless it is unchanged."""
    old = state_of(directory, new.stream)
    if new == old:
        return
    revision = directory.number(Kind.ARCHIVE, STREAMS_REVISION) + 1
    start_revision = revision if new.start > old.start else old.start_revision
    version = max(new.version, old.version + ((new.owner, new.policy) != (old.owner, old.policy)))
    new = replace(new, revision=revision, version=version, start_revision=start_revision)
    directory.put_number(Kind.ARCHIVE, STREAMS_REVISION, revision)
    outdates_compaction = old.policy.compacts and version != old.version
    if outdates_compaction and directory.is_enabled(ClusterFeature.RELEASE_0_6):
        directory.put_number(Kind.ARCHIVE, _COMPACTION_REVISION, revision)
    if old.policy.compacts and not new.policy.compacts and directory.has_streams([new.stream]):
        archived = mark_of(directory, ARCHIVED)
        raise_bounds(directory, new.stream, HistoryBounds(compacted_until=archived))
    _forget(directory, old)
    _count_hidden(directory, new.is_hidden)
    if new.is_hidden:
        _exempt_guarded(directory, [new.stream])
    row = revision.to_bytes(_REVISION_BYTES, "little") + schema.pack(new)
    directory.put(Kind.POLICY, _key(new.stream), row)


def _forget(directory: Directory, state: StreamState) -> None:
    directory.remove(Kind.POLICY, _key(state.stream))
    directory.remove(Kind.HIDDEN_GUARDED, _key(state.stream))
    _count_hidden(directory, -state.is_hidden)


def _exempt_guarded(directory: Directory, deleted: Iterable[StreamId]) -> None:
    """Exempt deleted guarded streams, and the tables of deleted Pulsar topics, from their limit."""
    if not directory.is_enabled(ClusterFeature.RELEASE_0_5):
        return
    guarded: set[bytes] | None = None
    for stream in deleted:
        if find_guarded(directory, pulsar_state_table(stream)) is None:
            guarded = guarded or {row[:8] for row in directory.entries(Kind.GUARDED).values()}
            if _key(stream) not in guarded:
                continue
        directory.put(Kind.HIDDEN_GUARDED, _key(stream), b"")


def exempt_earlier_deletions(directory: Directory) -> None:
    """Exempt what was deleted before version 10 from the limit of guarded streams."""
    if directory.number(Kind.ARCHIVE, HIDDEN_STREAMS):
        states = map(_decode, directory.entries(Kind.POLICY).values())
        _exempt_guarded(directory, (each.stream for each in states if each.is_hidden))


def restore_gateway_streams(directory: Directory) -> None:
    """List the streams again that gateways have deleted before the archive was turned on.

    They still have their records, which only an admin may delete. They stay exempt from the limits.
    """
    if count := directory.number(Kind.ARCHIVE, HIDDEN_STREAMS):
        directory.put_number(Kind.OWN, RESTORED_STREAMS, count)
    exempt = list(directory.entries(Kind.HIDDEN_GUARDED))
    for key in list(directory.entries(Kind.GATEWAY_STREAM)):
        directory.remove(Kind.GATEWAY_STREAM, key)
        store_state(directory, StreamState(StreamId(int.from_bytes(key, "little"))))
    for key in exempt:
        directory.put(Kind.HIDDEN_GUARDED, key, b"")


def disown_topics(directory: Directory) -> None:
    """Discard the policies and deletions that Kafka gateways have stored in an idle archive."""
    if not directory.has_idle_archive:
        return
    for key in list(directory.entries(Kind.NEW_TOPIC)):
        directory.remove(Kind.NEW_TOPIC, key)
    for state in list(map(_decode, directory.entries(Kind.POLICY).values())):
        if state.owner is PolicyOwner.TOPIC:
            _forget(directory, state)


def enforce_gateway_policies(directory: Directory) -> None:
    """Have the units drop the records that gateways have deleted while the archive was idle."""
    for key in list(directory.entries(Kind.GATEWAY_STREAM)):
        directory.remove(Kind.GATEWAY_STREAM, key)
    for state in map(_decode, directory.entries(Kind.POLICY).values()):
        raise_mark(directory, EVICT_UNTIL, state.start)
        if is_deleted_topic(directory, state):
            raise_bounds(directory, state.stream, HistoryBounds(deleted=state.start))


def _count_hidden(directory: Directory, change: int) -> None:
    if change:
        count = directory.number(Kind.ARCHIVE, HIDDEN_STREAMS)
        directory.put_number(Kind.ARCHIVE, HIDDEN_STREAMS, count + change)


def stale_policy(directory: Directory, based_on: PolicyVersions) -> str | None:
    """Return which of these policies has changed since; None if none has."""
    if based_on.retention not in (None, retention_of(directory).revision):
        return "the log's retention has changed"
    return based_on.stale_stream(lambda stream: state_of(directory, stream))


def compaction_revision(directory: Directory) -> int:
    """Return the revision at which the policy of a compacted stream was last replaced."""
    return directory.number(Kind.ARCHIVE, _COMPACTION_REVISION)


def manage_topics(directory: Directory, names: Iterable[bytes]) -> None:
    """Let the configs of new topics decide. Until a gateway stores them, everything is kept.

    While the archive is idle, older gateways and those without the mark never store them. A topic
    then follows the log's retention until its first `ChangeTopicPolicies`.
    """
    for name in names:
        stream = StreamId(directory.number(Kind.STREAM, name))
        if directory.has_idle_archive:
            directory.put(Kind.NEW_TOPIC, _key(stream), b"")
        else:
            store_state(
                directory, StreamState(stream, owner=PolicyOwner.TOPIC, policy=KEEP_FOREVER)
            )


def protect_compacted(directory: Directory, names: Iterable[bytes]) -> None:
    """Keep all records of compacted topics that have no policy."""
    for name in names:
        state = state_of(directory, StreamId(directory.number(Kind.STREAM, name)))
        if state.owner in (PolicyOwner.NOBODY, PolicyOwner.GATEWAY) and not state.overrides_topic:
            store_state(directory, replace(state, owner=PolicyOwner.UNADOPTED, policy=_COMPACTED))


def set_guarded_policies(directory: Directory, streams: Iterable[GuardedInfo]) -> None:
    """Compact tables and keep their rows forever. Keep the source positions of mirrors 30 days."""
    for each in streams:
        is_table = each.kind is GuardedKind.TABLE
        if is_table or each.name.startswith(MIRROR_PREFIX):
            policy = _COMPACTED if is_table else _MIRROR_POSITIONS
            store_state(directory, StreamState(each.id, owner=PolicyOwner.ADMIN, policy=policy))


def expire_stream(directory: Directory, stream: StreamId) -> None:
    """Delete the records of a stream that has lost its name, and then forget its state."""
    state = state_of(directory, stream)
    directory.remove(Kind.PLAIN_WRITERS, _key(stream))
    directory.remove(Kind.GATEWAY_STREAM, _key(stream))
    directory.remove(Kind.SUBSCRIPTION_HOLD, _key(stream))
    if directory.has_policies and not _has_many_removed(directory):
        # The worker forgets a state like that of a deleted topic.
        new = replace(state, owner=PolicyOwner.TOPIC, policy=KEEP_NOTHING, is_hidden=False)
        store_state(directory, new)
    else:
        _forget(directory, state)
    directory.remove(Kind.HISTORY, _key(stream))


def forget_removed(directory: Directory, stream: StreamId) -> None:
    """Remove the rows of a removed stream that no worker would remove."""
    directory.remove(Kind.NEW_TOPIC, _key(stream))
    directory.remove(Kind.DELETED_TOPIC, _key(stream))
    directory.remove(Kind.SUBSCRIPTION_HOLD, _key(stream))
    directory.remove(Kind.HISTORY, _key(stream))
    if _has_many_removed(directory):
        _forget(directory, state_of(directory, stream))


def _has_many_removed(directory: Directory) -> bool:
    """Bound the states of a cluster that never runs an archiver."""
    named = len(directory.entries(Kind.STREAM)) + len(directory.entries(Kind.GUARDED))
    surplus = len(directory.entries(Kind.POLICY)) - named
    return directory.has_idle_archive and surplus >= _REMOVED_STATES_KEPT


def is_hidden(directory: Directory, name: str) -> bool:
    """Return True if a stream was deleted, and has not been used since."""
    if not directory.number(Kind.ARCHIVE, HIDDEN_STREAMS):
        return False
    return (stream := directory.stream_id(name)) is not None and state_of(
        directory, stream
    ).is_hidden


def _record_topic_deletion(directory: Directory, topic: TopicPolicy, has_stream: bool) -> None:
    """Remember whether a topic's latest policy is that of its deletion, which alone has a start."""
    if topic.start and has_stream and directory.is_enabled(ClusterFeature.RELEASE_0_5):
        directory.put_number(Kind.DELETED_TOPIC, _key(topic.stream), topic.start)
        if directory.has_archive:
            raise_bounds(directory, topic.stream, HistoryBounds(deleted=topic.start))
    else:
        directory.remove(Kind.DELETED_TOPIC, _key(topic.stream))


def is_deleted_topic(directory: Directory, state: StreamState) -> bool:
    """Return True if a stream's start is still the one that the deletion of its topic has set."""
    deleted_at = directory.number(Kind.DELETED_TOPIC, _key(state.stream))
    return state.owner is PolicyOwner.TOPIC and 0 < deleted_at == state.start


def reveal(directory: Directory, names: Iterable[str]) -> None:
    """Show the names of deleted streams again. Such a stream loses `PolicyOwner.GATEWAY`."""
    for name in names:
        if is_hidden(directory, name) and (stream := directory.stream_id(name)) is not None:
            old = state_of(directory, stream)
            owner = PolicyOwner.NOBODY if old.owner is PolicyOwner.GATEWAY else old.owner
            store_state(directory, replace(old, owner=owner, is_hidden=False))


def streams_of_groups(directory: Directory) -> dict[StreamId, str]:
    """Return the first name of the groups that read it, for each stream that has one."""
    return {
        StreamId(int.from_bytes(row[at : at + 4], "little")): name.decode()
        for name, row in sorted(directory.entries(Kind.GROUP).items(), reverse=True)
        for at in range(4, len(row), 4)
    }


def is_table_stream(directory: Directory, stream: StreamId) -> bool:
    """Return True if a stream holds the rows of a table."""
    found = guarded_by_id(directory, stream)
    return found is not None and found.kind is GuardedKind.TABLE


def _is_allowed_for_table(directory: Directory, change: StreamChange) -> bool:
    """Return True if a change sets only a maximum compaction lag and a time limit for rows."""
    old = state_of(directory, change.stream)
    policy = replace(old.policy, lag_s_max=change.policy.lag_s_max)
    if directory.is_enabled(ClusterFeature.RELEASE_0_7):
        policy = policy.with_expiry(change.policy.expiry_s)
    allowed = StreamChange(change.stream, change.based_on, old.owner, policy)
    return change == allowed and directory.is_enabled(ClusterFeature.TABLE_POLICIES)


def keeping_change(stream: StreamId, based_on: int) -> StreamChange:
    """Return the change that exempts a stream from the log's retention, and does nothing else."""
    return StreamChange(stream, based_on, PolicyOwner.ADMIN, KEEP_FOREVER)


def _stores_kept_streams(directory: Directory) -> bool:
    """Return True if a `keeping_change` can be stored. It needs no archive after the upgrade."""
    return directory.has_policies or directory.is_enabled(ClusterFeature.RELEASE_0_6)


class OpenTablePolicies(OpenFeature, frozen=True):
    """Command that lets tables have a maximum compaction lag, once every replica supports that."""

    feature = ClusterFeature.TABLE_POLICIES


class ChangeStream(DirectoryCommand, frozen=True):
    """Command for `SetStreamPolicy`: a compare-and-set on the version of the stream's policy."""

    change: StreamChange

    def apply(self, directory: Directory) -> str | None:
        """Change the stream, and have the units drop the records that this deletes."""
        change, old = self.change, state_of(directory, self.change.stream)
        only_keeps = change == keeping_change(change.stream, change.based_on)
        if not (_stores_kept_streams(directory) if only_keeps else directory.has_policies):
            return ARCHIVE_IS_OFF
        if not directory.has_streams([change.stream]):
            return "the stream does not exist"
        # Rule `whole-or-error`.
        is_table = is_table_stream(directory, change.stream)
        if is_table and not _is_allowed_for_table(directory, change):
            return "the stream is a table: delete its rows, or let them expire with Table.retain"
        if old.version != change.based_on:
            is_done = (old.owner, old.policy) == (change.owner, change.policy)
            is_done &= old.start >= change.start and old.is_hidden >= change.hides
            return None if is_done else STREAM_HAS_CHANGED
        if change.hides and (group := streams_of_groups(directory).get(change.stream)):
            return reader_refusal(group, "stream")
        # The version rises even if the policy stays, so that a duplicate cannot hide the stream
        # again (rule `name-keeps-id`).
        new = replace(old, version=old.version + 1, owner=change.owner, policy=change.policy)
        is_hidden = change.hides or (old.is_hidden and change.policy == old.policy)
        start = max(old.start, change.start)
        store_state(directory, replace(new, start=start, is_hidden=is_hidden))
        if directory.has_archive:
            raise_mark(directory, EVICT_UNTIL, change.start)
            if change.hides:
                raise_bounds(directory, change.stream, HistoryBounds(deleted=change.start))
        return None


class AddGatewayStream(DirectoryCommand, frozen=True):
    """Command for `CreateGatewayStream`."""

    name: str

    def apply(self, directory: Directory) -> str | None:
        """Create the stream if possible. The gateway's next lookup reports why it is missing."""
        if not (directory.has_archive or directory.is_enabled(ClusterFeature.RELEASE_0_5)):
            return ARCHIVE_IS_OFF
        if directory.stream_id(self.name) is None:
            CreateStreams((self.name,)).apply(directory)
            stream = directory.stream_id(self.name)
            if stream is not None and directory.has_policies:
                store_state(directory, StreamState(stream, owner=PolicyOwner.GATEWAY))
            if stream is not None and not directory.has_archive:
                directory.put(Kind.GATEWAY_STREAM, _key(stream), b"")
        return None


class ChangeGatewayStream(DirectoryCommand, frozen=True):
    """Command for `SetGatewayPolicy`."""

    change: StreamChange

    def apply(self, directory: Directory) -> str | None:
        """Change the stream only if gateways own its policy (rule `mark-is-checked`)."""
        change = self.change
        is_stored = directory.has_archive or (directory.has_idle_archive and not change.hides)
        if not is_stored and directory.is_enabled(ClusterFeature.RELEASE_0_5):
            return self._record_deletion(directory)
        if {state_of(directory, change.stream).owner, change.owner} != {PolicyOwner.GATEWAY}:
            return "only an admin may change the stream: gateways do not set its policy"
        if change.policy != StreamPolicy(change.policy.inherits, change.policy.time_s):
            return "without an admin's key, a gateway's policy can only be a time limit"
        return ChangeStream(change).apply(directory)

    def _record_deletion(self, directory: Directory) -> str | None:
        """Exempt a gateway's stream from the limits. Its records stay while the archive is off."""
        change = self.change
        if not change.hides or directory.get(Kind.GATEWAY_STREAM, _key(change.stream)) is None:
            return ARCHIVE_IS_OFF
        old = state_of(directory, change.stream)
        if old.version == change.based_on and change.stream not in streams_of_groups(directory):
            new = replace(old, version=old.version + 1, topic_revision=change.start, is_hidden=True)
            if old.owner is PolicyOwner.GATEWAY:
                new = replace(new, policy=StreamPolicy(), start=max(old.start, change.start))
            store_state(directory, new)
        return None


class ChangeTopicPolicies(DirectoryCommand, frozen=True):
    """Command for `SetTopicPolicies`."""

    topics: tuple[TopicPolicy, ...]

    def apply(self, directory: Directory) -> str | None:
        """Store each policy that is at least as new as the stored one, unless that overrides it."""
        if not directory.has_policies:
            return ARCHIVE_IS_OFF
        existing = set(directory.entries(Kind.STREAM).values())
        for topic in self.topics:
            old = state_of(directory, topic.stream)
            if directory.has_idle_archive and topic.protects_only and not old.is_hidden:
                store_state(directory, StreamState(topic.stream, old.revision, old.version))
                continue
            is_new = _key(topic.stream) in directory.entries(Kind.NEW_TOPIC)
            if is_new and not topic.protects_only:
                directory.remove(Kind.NEW_TOPIC, _key(topic.stream))
                if not old.overrides_topic:
                    old = replace(old, owner=PolicyOwner.TOPIC)
            is_managed = old.owner is PolicyOwner.TOPIC
            if not (is_managed or directory.has_archive):
                continue
            if old.overrides_topic or (is_managed and topic.protects_only):
                continue
            if old.owner is PolicyOwner.GATEWAY and topic.policy == StreamPolicy():
                continue
            # A deleted topic's stream may already be removed, and its records must still go.
            if not (is_managed or _key(topic.stream) in existing):
                continue
            new = old
            if topic.revision >= old.topic_revision:
                new = replace(old, policy=topic.policy, topic_revision=topic.revision)
                _record_topic_deletion(
                    directory, topic, is_managed and _key(topic.stream) in existing
                )
            if is_managed:
                new = replace(new, start=max(old.start, topic.start))
            else:
                is_default = new.policy == StreamPolicy()
                new = replace(
                    new, owner=PolicyOwner.NOBODY if is_default else PolicyOwner.UNADOPTED
                )
            store_state(directory, new)
        return None


class ChangeStarts(DirectoryCommand, frozen=True):
    """Command for `UpdateStreams`."""

    updates: StreamUpdates

    def apply(self, directory: Directory) -> str | None:
        """Apply the updates, unless a policy that they are based on has changed."""
        updates, archived = self.updates, mark_of(directory, ARCHIVED)
        if not directory.has_archive:
            return ARCHIVE_IS_OFF
        if problem := stale_policy(directory, updates.based_on):
            return problem
        for stream, start in updates.starts:
            old = state_of(directory, stream)
            store_state(directory, replace(old, start=max(old.start, min(start, archived))))
        for stream, offset in updates.written:
            if offset >= (old := state_of(directory, stream)).start:
                store_state(directory, replace(old, is_hidden=False))
        existing = set(directory.entries(Kind.STREAM).values()) if updates.empty else set()
        for stream in updates.empty:
            if (
                _key(stream) not in existing
                and (old := state_of(directory, stream)).start <= archived
            ):
                _forget(directory, old)
        return None
