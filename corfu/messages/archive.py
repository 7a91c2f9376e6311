"""Messages about the archive and the policies of streams, numbered 210 to 239.

docs/internals/archive.md describes the design.
"""

from __future__ import annotations

import enum
from collections.abc import Callable
from typing import ClassVar

from msgspec import Struct
from msgspec.structs import replace

from corfu.keys import Role
from corfu.messages.archive_members import ArchiveMembership, ArchivePlacement, ArchiverReport
from corfu.messages.directory import Retention
from corfu.messages.erasures import Erasure, ErasureStatus, PackedErasure
from corfu.messages.kinds import Message, numbered
from corfu.messages.sequencer import SequencerMessage
from corfu.messages.units import UnitMessage
from corfu.types import Address, Epoch, Incarnation, Offset, ReplicaId, StreamId, UnitId

STATES_PER_MESSAGE_MAX = 500
PARTITIONS_PER_QUERY_MAX = 4096
ARCHIVERS_MAX = 16
ARCHIVE_TEXT_MAX = 1000
"""The maximum length of a store's URL, a file name or a problem's description."""

DELETED_STREAMS_KEPT = 50_000
"""This many of the most recently deleted streams keep their names and ids."""

HIDDEN_STREAMS_MAX = 100_000
"""This many deleted streams do not count towards `STREAMS_MAX`."""

UNKNOWN_STREAM = StreamId(2**32 - 1)
"""Stands for the streams of an entry whose labels cannot be read, and of a lost offset."""

EVERY_START = 2**63
"""In `ReadArchive.accepted`: the reader accepts the present start of every stream."""

FENCE_FLOOR_COUNTER = "fence_floor"
"""A replica's counter for the lowest fence of a new group, which each skip of offsets raises."""

REQUIRED_COPIES_COUNTER = "archive_copies_required"
"""A replica's counter: the archivers that the folders need before `--hot` evicts anything."""

MOVING_COUNTER = "archive_moving"
"""A replica's counter: 1 while the archive's files are being copied to an object store."""

MOVE_BYTES_COUNTER = "archive_move_bytes_left"
"""The worker's counter: the size of the files that it has yet to copy there."""

MOVE_PASSES_COUNTER = "archive_move_passes_without_progress"
"""The worker's counter: how many passes in a row had no less to copy than the one before."""

WORK_COUNTERS = "archive_bytes_read", "archive_bytes_written", "archive_tasks"
"""An archiver's counters that rise while it builds or rewrites files."""

ARCHIVE_IS_OFF = (
    "the archive is off, and streams have no policies without it: see `corfu archive on`"
)
STREAM_HAS_CHANGED = "somebody else has just changed the stream's policy"


class ArchiveConfig(Struct, frozen=True):
    """The settings of the archive.

    Attributes:
        revision: Counts how often the settings were set. It is 0 while the archive is idle.
        store: The URL of the object store, or "" for the archivers' folders.
        hot_s: Units drop archived entries that are this old.
        hot_bytes: Units also drop archived entries beyond the newest this many bytes; 0 for none.
        copies: The number of archivers that should be running, and the least copies of a file.
        is_paused: Whether retention and compaction are suspended, as they are after a restore.
    """

    revision: int
    store: str
    hot_s: int
    hot_bytes: int
    copies: int
    is_paused: bool = False

    @property
    def is_idle(self) -> bool:
        """Whether these are the settings of an idle archive."""
        return not self.revision

    def as_idle(self) -> ArchiveConfig:
        """Return the same settings for an archive that stays idle."""
        return replace(self, revision=0)


DEFAULT_ARCHIVE = ArchiveConfig(revision=0, store="", hot_s=3600, hot_bytes=4 * 10**9, copies=1)
"""The settings of a new cluster's idle archive."""


class StoredFile(Struct, frozen=True):
    """An immutable file of the archive, with its size in bytes and its xxh3_64 digest."""

    name: str
    size: int
    digest: int


_UNTIL_FINISHED = 2**62
"""`StreamPolicy.tombstones_s` of a policy that deletes finished records.

Older programs reject unknown fields, but ignore this one unless the policy compacts.
"""

_EXPIRY = 2**62
"""`StreamPolicy.lag_s_min` of a table whose rows expire is this plus their time limit.

Older programs would reject a new field, and would apply `time_s` without tombstones.
"""


class StreamPolicy(Struct, frozen=True):
    """What a stream keeps.

    Attributes:
        inherits: Whether the log's retention applies, instead of `time_s` and `size_bytes`.
        time_s: Older records are deleted; 0 for no limit.
        size_bytes: Records beyond the newest this many bytes are deleted; 0 for no limit.
        compacts: Whether a record is deleted once its key has a later record.
        tombstones_s: How long a tombstone outlives the last earlier record of its key.
        lag_s_min: Younger records are not compacted, unless this holds `expiry_s`.
        lag_s_max: A compaction starts when a record has waited this long for one; 0 for no limit.
    """

    inherits: bool = True
    time_s: int = 0
    size_bytes: int = 0
    compacts: bool = False
    tombstones_s: int = 0
    lag_s_min: int = 0
    lag_s_max: int = 0

    @staticmethod
    def until_finished(time_s: int, size_bytes: int) -> StreamPolicy:
        """Return a policy with these limits that `deletes_finished`."""
        return StreamPolicy(False, time_s, size_bytes, tombstones_s=_UNTIL_FINISHED)

    @property
    def deletes_finished(self) -> bool:
        """Whether a record is deleted once the stream's queues and groups have all finished it."""
        return self.tombstones_s == _UNTIL_FINISHED and not self.compacts

    @property
    def expiry_s(self) -> int:
        """How long a table keeps a row after its last write; 0 for no limit."""
        return max(0, self.lag_s_min - _EXPIRY)

    def with_expiry(self, time_s: int) -> StreamPolicy:
        """Return a table's policy with another `expiry_s`."""
        return replace(self, lag_s_min=time_s and _EXPIRY + time_s)

    def for_table(self) -> StreamPolicy:
        """Return the policy with which a table applies `time_s` to its rows."""
        return replace(self, time_s=0).with_expiry(self.time_s)


KEEP_FOREVER = StreamPolicy(inherits=False)
KEEP_NOTHING = StreamPolicy(inherits=False, time_s=1)


class PolicyOwner(enum.IntEnum):
    """Who sets a stream's policy. The numbers are stored."""

    NOBODY = 0
    ADMIN = 1
    TOPIC = 2
    """The configs of the stream's Kafka topic."""
    UNADOPTED = 3
    """Configs that can only keep records longer than the log does, until an admin adopts them."""
    GATEWAY = 4
    """The clients of Kinesis or Pulsar gateways, for a stream that such a gateway has created."""


class StreamState(Struct, frozen=True):
    """A stream's policy and start.

    Attributes:
        stream: The stream's id. Records without a stream have the id 0.
        revision: The cluster-wide number of the last change of this state.
        version: Counts the changes of `owner` and `policy`.
        owner: Who has set the policy.
        policy: What the stream keeps.
        start: The stream's records below this offset are deleted. It never decreases.
        start_revision: The `revision` at which `start` last rose.
        topic_revision: The log offset of the gateway state that `policy` was taken from. Without
            the archive, the offset at which a gateway has deleted the stream.
        is_hidden: Whether the stream was deleted, and has had no record since.
    """

    stream: StreamId
    revision: int = 0
    version: int = 0
    owner: PolicyOwner = PolicyOwner.NOBODY
    policy: StreamPolicy = StreamPolicy()
    start: Offset = Offset(0)
    start_revision: int = 0
    topic_revision: int = 0
    is_hidden: bool = False

    @property
    def trimmed_until(self) -> Offset:
        """Of stream 0: the end of the last trim that has kept tables, held in `topic_revision`."""
        return Offset(min(self.start, self.topic_revision))

    def with_trimmed_until(self, mark: Offset) -> StreamState:
        """Return the state of stream 0 with another `trimmed_until`."""
        return replace(self, topic_revision=mark)

    @property
    def overrides_topic(self) -> bool:
        """Whether the policy applies instead of the configs of the stream's Kafka topic."""
        has_period = self.owner is PolicyOwner.GATEWAY and not self.policy.inherits
        return has_period or self.owner is PolicyOwner.ADMIN

    @property
    def is_kept_forever(self) -> bool:
        """Whether an admin or `KeepHistory` has exempted the stream from all limits."""
        return self.owner is PolicyOwner.ADMIN and self.policy == KEEP_FOREVER

    @property
    def is_dropped(self) -> bool:
        """Whether the stream expires because it has lost its name, and not by a topic's configs."""
        is_topic = self.owner is PolicyOwner.TOPIC
        return is_topic and not self.topic_revision and self.policy == KEEP_NOTHING

    @property
    def is_new_topic(self) -> bool:
        """Whether a gateway has created the stream, and nobody has stored a policy for it yet."""
        return (self.owner, self.version, self.topic_revision) == (PolicyOwner.TOPIC, 1, 0)


class ArchiverInfo(Struct, frozen=True):
    """What an archiver reports about itself.

    Attributes:
        id: The random id of its folder.
        address: The address at which it serves.
        version: The version of its program.
        manifest: The number of the newest manifest that it has loaded.
        missing_files: How many of its files in that manifest it lacks an intact copy of.
        stored_bytes: The size of its files in that manifest.
        free_bytes: The free space of its disk.
        problem: What keeps it from working, or "".
    """

    id: Incarnation
    address: Address
    version: str
    manifest: int
    missing_files: int
    stored_bytes: int
    free_bytes: int
    problem: str


class ArchiveRun(Struct, frozen=True):
    """An operator's request to archive everything below `until`, and then apply all policies.

    With `purges`, units drop those offsets too, and no deleted record stays in a file. That is
    limited to `stream`, unless it is None. A run of one stream without `purges` is for Kafka's
    DeleteRecords, and forces no compaction.
    """

    number: int = 0
    until: Offset = Offset(0)
    purges: bool = False
    stream: StreamId | None = None


class ArchiveStatus(Struct, frozen=True):
    """The replicated state of an archive that is on: `log_start <= trim_mark <= archived`.

    Attributes:
        config: The settings.
        log_start: All offsets below this one were deleted by a trim.
        trim_mark: The units have dropped all offsets below this one.
        archived: The archive has all kept records below this offset.
        closed_until: All offsets below this one are decided.
        evict_until: A deletion waits for `trim_mark` to reach this offset.
        uncounted_until: Entries below this offset may have been archived without a checkpoint.
        lag_s: A lower bound on the age of the oldest entry that is not archived.
        number: The number of the current manifest; 0 before the first.
        manifest: The current manifest's file.
        revision: The highest `StreamState.revision`.
        stream_count: The number of stream states.
        run: The newest request of an operator.
        finished_run: The number of the newest request that was carried out.
        abandoned: The files that an operator has declared lost.
        copies_min: A file is committed only when this many archivers have it.
        keys_revision: The revision of the cluster's key rules.
        has_gateways: Whether a Kafka gateway has ever run.
        losses: A digest that changes whenever offsets are declared lost; 0 if none are.
        erasures: One item in the reply to `GetErasures`. Older programs cannot decode it.
            If purges skip removed archivers, a second item has them as `departed_archivers`.
    """

    omits_empty_last_field: ClassVar[bool] = True

    config: ArchiveConfig
    log_start: Offset
    trim_mark: Offset
    archived: Offset
    closed_until: Offset
    evict_until: Offset
    uncounted_until: Offset
    lag_s: int
    number: int
    manifest: StoredFile | None
    revision: int
    stream_count: int
    run: ArchiveRun
    finished_run: int
    abandoned: tuple[str, ...]
    copies_min: int
    keys_revision: int
    has_gateways: bool
    losses: int = 0
    erasures: tuple[ErasureStatus, ...] = ()


# Requests to the sequencer.


@numbered(210, Role.READER)
class GetArchive(SequencerMessage, frozen=True):
    """Client to replica: report the archive's state.

    If `confirmed`, only a leader replies, after a majority has confirmed it. Otherwise any replica
    replies from its applied state. `group` names the consumer group that will read, or is "".
    Also carries `GetIdleArchive`, `GetErasures` and `GetArchiveMembers`.
    """

    confirmed: bool
    group: str = ""


@numbered(211, reply=True)
class ArchiveIs(SequencerMessage, frozen=True):
    """Replica to client or archiver. `status` is None while the archive is off.

    Only a replica that `leads` knows the live `archivers`. The first of them is the worker.
    `accepted` is the `ReadArchive.accepted` of the requested group. `membership` has one item
    if the request had a report or was `GetArchiveMembers`; older programs cannot decode it.
    """

    omits_empty_last_field: ClassVar[bool] = True

    epoch: Epoch
    status: ArchiveStatus | None
    archivers: tuple[ArchiverInfo, ...]
    accepted: int = 0
    leads: bool = True
    membership: tuple[ArchiveMembership, ...] = ()

    @property
    def members(self) -> ArchiveMembership:
        """The membership, which is empty if the reply has none."""
        return self.membership[0] if self.membership else ArchiveMembership()


@numbered(212, Role.ADMIN)
class SetArchive(SequencerMessage, frozen=True):
    """Tool to leader: turn the archive on, or change its settings. It needs the next revision.

    Also carries `SetIdleArchive`, and in `placement`, `SetArchivePlacement`.
    """

    omits_empty_last_field: ClassVar[bool] = True

    config: ArchiveConfig
    placement: tuple[ArchivePlacement, ...] = ()


@numbered(213, Role.READER)
class GetStreamStates(SequencerMessage, frozen=True):
    """Client to leader: return the states of `streams`.

    If there are none, return the states whose revision is above `after`, oldest first.
    """

    after: int
    streams: tuple[StreamId, ...] = ()


@numbered(214, reply=True)
class StreamStatesAre(SequencerMessage, frozen=True):
    """Leader to client: up to `STATES_PER_MESSAGE_MAX` states, and the highest revision of all."""

    revision: int
    states: tuple[StreamState, ...]


class StreamChange(Struct, frozen=True):
    """An admin's change of a stream whose `StreamState.version` is `based_on`.

    The stream's start rises to at least `start`. With `hides`, the stream is deleted.
    """

    stream: StreamId
    based_on: int
    owner: PolicyOwner
    policy: StreamPolicy
    start: Offset = Offset(0)
    hides: bool = False


@numbered(215, Role.ADMIN)
class SetStreamPolicy(SequencerMessage, frozen=True):
    """Client to leader: change a stream. The reply is a `StreamStatesAre`."""

    change: StreamChange


class TopicPolicy(Struct, frozen=True):
    """The policy that a topic's configs had in the gateway state at the log offset `revision`.

    A `start` above 0 means that the topic was deleted at that offset. With `protects_only`, a
    stream that is not `PolicyOwner.UNADOPTED` or `PolicyOwner.NOBODY` stays unchanged, except
    that an idle archive discards its policy.
    """

    stream: StreamId
    revision: int
    policy: StreamPolicy
    start: Offset = Offset(0)
    protects_only: bool = False


@numbered(216, Role.WRITER)
class SetTopicPolicies(SequencerMessage, frozen=True):
    """Gateway to leader: store the policies of topics. The reply is a `StreamStatesAre`.

    Also carries `ActivateArchiveAsGateway`.
    """

    topics: tuple[TopicPolicy, ...]


@numbered(198, Role.WRITER)
class CreateGatewayStream(SequencerMessage, frozen=True):
    """Marked key to leader: create a stream with `PolicyOwner.GATEWAY`, unless it exists.

    The reply is a `StreamStatesAre` without states, also if the stream cannot be created.
    """

    name: str


@numbered(199, Role.WRITER)
class SetGatewayPolicy(SequencerMessage, frozen=True):
    """Marked key to leader: `SetStreamPolicy` for a stream that keeps `PolicyOwner.GATEWAY`.

    Without the archive, it only records the deletion of a stream from `CreateGatewayStream`.
    """

    change: StreamChange


class DeletedStream(Struct, frozen=True):
    """A deleted stream, and the `StreamState.revision` at which it was found."""

    name: str
    id: StreamId
    revision: int


@numbered(117, Role.WRITER)
class RemoveDeletedStreams(SequencerMessage, frozen=True):
    """Archiver or marked key to leader: remove the names of those streams that are unchanged.

    The reply is a `StreamStatesAre` without states.
    """

    streams: tuple[DeletedStream, ...]


@numbered(364, Role.READER)
class FindDeletedStream(SequencerMessage, frozen=True):
    """Client to leader: return `StreamStatesAre` with a stream if it or its topic is deleted."""

    name: str


@numbered(365, Role.WRITER)
class ReleaseName(SequencerMessage, frozen=True):
    """Client to leader: rename a deleted stream, so that a table can have its name.

    Nothing happens if the stream has changed since. The reply is an empty `StreamStatesAre`.
    """

    stream: DeletedStream


@numbered(217, Role.SERVER)
class ArchiverHeartbeat(SequencerMessage, frozen=True):
    """Heartbeat of an archiver. The reply is an `ArchiveIs`, which may have to be `confirmed`.

    `report` has one item, except in the first heartbeat of an archiver of release 0.6.
    """

    omits_empty_last_field: ClassVar[bool] = True

    archiver: ArchiverInfo
    confirmed: bool
    report: tuple[ArchiverReport, ...] = ()


@numbered(620, Role.SERVER)
class ReportReachedReplicas(SequencerMessage, frozen=True):
    """Archiver whose heartbeat has failed, to the replicas that still answer it. There is no reply.

    A follower forwards it with only its own id, so that the leader can hand over to it (rule
    `best-connected-leads`).
    """

    archiver: Incarnation
    replicas: tuple[ReplicaId, ...]


class PolicyVersions(Struct, frozen=True):
    """The policies on which a deletion is based (rule `commit-compares`).

    `retention` is the revision of the log's retention, or None if that does not matter. `streams`
    has pairs of a stream and its `StreamState.version`.
    """

    retention: int | None = None
    streams: tuple[tuple[StreamId, int], ...] = ()

    def stale_stream(self, state_of: Callable[[StreamId], StreamState]) -> str | None:
        """Return which stream's policy has changed since; None if none has."""
        for stream, version in self.streams:
            if state_of(stream).version != version:
                return f"the policy of stream {stream} has changed"
        return None


class ManifestCommit(Struct, frozen=True):
    """A new manifest, which replaces the one with the previous `number`.

    Attributes:
        number: The new manifest's number.
        manifest: Its file.
        archived: The end of the offsets that it covers.
        is_uncounted: Whether it adds entries whose Kafka offsets no checkpoint has.
        based_on: The policies by which it removes records.
        finished_run: The number of the operator's request that it completes, or 0.
        abandoned: The abandoned files that it no longer lists.
        checked_revision: One item if the compacted streams do not fit in `based_on`: the
            `ArchiveStatus.revision` at which the worker has found their policies unchanged. It
            needs `ClusterFeature.RELEASE_0_6`.
    """

    omits_empty_last_field: ClassVar[bool] = True

    number: int
    manifest: StoredFile
    archived: Offset
    is_uncounted: bool = False
    based_on: PolicyVersions = PolicyVersions()
    finished_run: int = 0
    abandoned: tuple[str, ...] = ()
    checked_revision: tuple[int, ...] = ()


@numbered(218, Role.SERVER)
class CommitManifest(SequencerMessage, frozen=True):
    """Worker to leader: make a manifest the current one. The reply is an `ArchiveIs`.

    For a cut, `losses` is the `ArchiveStatus.losses` under which its entries were read.
    """

    commit: ManifestCommit
    losses: int | None = None


class StreamUpdates(Struct, frozen=True):
    """The worker's changes to the states of streams.

    Attributes:
        based_on: The policies from which `starts` were computed.
        starts: Pairs of a stream and its new start.
        written: Pairs of a hidden stream and the offset of a record that it has.
        empty: Streams of which the archive has no record. Removed ones lose their state.
    """

    based_on: PolicyVersions = PolicyVersions()
    starts: tuple[tuple[StreamId, Offset], ...] = ()
    written: tuple[tuple[StreamId, Offset], ...] = ()
    empty: tuple[StreamId, ...] = ()


@numbered(219, Role.SERVER)
class UpdateStreams(SequencerMessage, frozen=True):
    """Worker to leader: apply changes to streams. The reply is an `ArchiveIs`.

    `erasures` carries `ReportErasures`.
    """

    omits_empty_last_field: ClassVar[bool] = True

    updates: StreamUpdates
    erasures: tuple[Erasure, ...] = ()


@numbered(220, Role.READER)
class GetAges(SequencerMessage, frozen=True):
    """Worker or tool to leader: report the age of the log, and the retention to enforce."""


@numbered(221, reply=True)
class AgesAre(SequencerMessage, frozen=True):
    """Reply to `GetAges`.

    Attributes:
        now_ms: The cluster clock.
        samples: Ascending pairs of a cluster time and an offset below which all was written then.
        retention: The log's retention, extended to what unpublished topic configs must keep.
        protected_s: The size limit of that retention deletes no younger entry.
    """

    now_ms: int
    samples: tuple[tuple[int, Offset], ...]
    retention: Retention
    protected_s: int


@numbered(222, Role.ADMIN)
class RunArchive(SequencerMessage, frozen=True):
    """Tool to leader: store a request, which needs the next number. The reply is an `ArchiveIs`.

    It first activates an idle archive. Also carries `ActivateArchiveAsAdmin` and `EvictOffsets`,
    and in `erasures`, `EraseKeys`.
    """

    run: ArchiveRun
    erasures: tuple[PackedErasure, ...] = ()


@numbered(503, Role.READER)
class GetPurge(SequencerMessage, frozen=True):
    """Client to leader: report which erasures are purged. It needs `ClusterFeature.RELEASE_0_7`."""


@numbered(504, reply=True)
class PurgeIs(SequencerMessage, frozen=True):
    """Reply to `GetPurge`. Times are those of the cluster clock.

    Attributes:
        finished: The number of finished erasures.
        purged: How many of them a purge has followed.
        age_ms: The time since the oldest request that is unfinished or not purged; 0 without one.
        later_ms: No erasure that finishes from now on was requested before this time.
        blocked_at: An entry that blocks an unfinished erasure, if any.
        problem: Why the last purge has failed, if this leader has heard of that.
    """

    finished: int
    purged: int
    age_ms: int
    later_ms: int
    blocked_at: Offset | None
    problem: str


@numbered(505, Role.ADMIN)
class ReportPurge(SequencerMessage, frozen=True):
    """Worker or tool to leader: a purge has succeeded, or has failed with a `problem`.

    The other fields are those of a `PurgeIs` from before the purge. The reply is an `ArchiveIs`.
    """

    finished: int
    later_ms: int
    problem: str


@numbered(223, Role.ADMIN)
class AbandonArchiveFile(SequencerMessage, frozen=True):
    """Tool to leader: declare a file's records lost. The reply is an `ArchiveIs`."""

    name: str


@numbered(366, Role.ADMIN)
class ChooseArchiveCopies(SequencerMessage, frozen=True):
    """Tool to leader: accept `copies` for the archive, even if the chains have more.

    The reply is an `ArchiveIs`. It needs `ClusterFeature.RELEASE_0_6`.
    """

    copies: int


@numbered(367, Role.ADMIN)
class DeclareWiped(SequencerMessage, frozen=True):
    """Tool to leader: record that the folders of absent servers no longer exist.

    The reply is an `ArchiveIs`. It needs `ClusterFeature.RELEASE_0_6`.
    """

    units: tuple[UnitId, ...]
    archivers: tuple[Address, ...]


@numbered(368, Role.ADMIN)
class MoveArchive(SequencerMessage, frozen=True):
    """Tool to leader: start to move the archive from the folders to `store`. With "", cancel that.

    It needs the next `ArchiveConfig.revision`, and `ClusterFeature.RELEASE_0_6`. The reply is an
    `ArchiveIs`.
    """

    revision: int
    store: str


@numbered(369, Role.READER)
class GetArchiveMove(SequencerMessage, frozen=True):
    """Like `GetArchiveMembers`, but the membership includes the move."""

    confirmed: bool


@numbered(370, Role.SERVER)
class CommitArchiveMove(SequencerMessage, frozen=True):
    """Worker to leader: like `CommitManifest`, for a manifest whose files are all in `store`."""

    commit: ManifestCommit
    store: str


# Requests to storage units.


@numbered(224, Role.SERVER)
class UseArchive(UnitMessage, frozen=True):
    """Leader to unit: answer Reads below the trim mark with a stop entry, from now on.

    This applies only to the process with this `session`. With None, it only checks for support.
    """

    session: Incarnation | None


@numbered(225, reply=True)
class ArchiveUsed(UnitMessage, frozen=True):
    """Reply to `UseArchive`, whichever session it names."""

    unit: UnitId
    incarnation: Incarnation


# Backups.


@numbered(226, Role.ADMIN)
class ReportBackup(SequencerMessage, frozen=True):
    """Backup to each replica: it has the log below `offset`, as that was `age_ms` ago."""

    offset: Offset
    age_ms: int


@numbered(227, reply=True)
class BackupReported(SequencerMessage, frozen=True):
    """Reply to `ReportBackup`."""


# Requests to archivers.


class ArchiveQuery(Message, frozen=True):
    """Base class of the requests to an archiver.

    The result is one of `corfu.formats.archive_results`, sent as `ArchivePart`s. The first
    `burst_bytes` are sent at once, and the rest on `GetArchiveParts`.
    """

    burst_bytes: int


@numbered(230, reply=True)
class ArchivePart(Message, frozen=True):
    """The bytes from `offset` on of a result of `total` bytes; 0 if the result has expired.

    The position is named `offset`, because the link tells the parts of a reply apart by that field.
    """

    offset: Offset
    total: int
    data: bytes


@numbered(231, Role.READER)
class GetArchiveParts(Message, frozen=True):
    """Client to archiver: send `burst_bytes` of the result of an earlier query, from `at` on.

    The query's request id has the same incarnation as this one, and the number `sequence`.
    """

    sequence: int
    at: int
    burst_bytes: int


@numbered(232, Role.READER)
class ReadArchive(ArchiveQuery, frozen=True):
    """Client to archiver: return about `bytes_max` of the entries in `[start, end)`.

    With `streams`, entries that have none of them are omitted. The read fails if one of the streams
    starts above `start`, unless its `StreamState.start_revision` is at most `accepted`. `streams`
    is an encoded `ArchiveFilter`, which may select keys and slots, or carry `FindLastArchived`.
    """

    start: Offset
    end: Offset
    bytes_max: int
    accepted: int
    streams: tuple[StreamId, ...] | None


@numbered(233, Role.READER)
class SeekArchive(ArchiveQuery, frozen=True):
    """Client to archiver: find the first entry below `end` that is not older than `time_us`."""

    end: Offset
    time_us: int


@numbered(234, Role.READER)
class ReadPartition(ArchiveQuery, frozen=True):
    """Gateway to archiver: return a partition's batches with Kafka offsets in `[start, end)`.

    With a `bytes_max` of 0, only the partition's start is returned. Also carries
    `GetPartitionEnds`.
    """

    generation: int
    partition: int
    start: int
    end: int
    bytes_max: int


@numbered(235, Role.READER)
class SeekPartition(ArchiveQuery, frozen=True):
    """Gateway to archiver: find the first record from `start` on with at least `time_ms`.

    With None, find the first record that has the partition's highest timestamp.
    """

    generation: int
    partition: int
    start: int
    time_ms: int | None


class PartitionRead(Struct, frozen=True, gc=False):
    """The arguments of a `ReadPartition`."""

    generation: int
    partition: int
    start: int
    end: int
    bytes_max: int


class PartitionSeek(Struct, frozen=True, gc=False):
    """The arguments of a `SeekPartition`."""

    generation: int
    partition: int
    start: int
    time_ms: int | None


@numbered(373, Role.READER)
class ReadPartitions(ArchiveQuery, frozen=True):
    """Like `ReadPartition`, for distinct partitions. The result is a `PartitionResults`.

    It needs `ClusterFeature.RELEASE_0_6`.
    """

    reads: tuple[PartitionRead, ...]


@numbered(374, Role.READER)
class SeekPartitions(ArchiveQuery, frozen=True):
    """Like `ReadPartitions`, for `SeekPartition`."""

    seeks: tuple[PartitionSeek, ...]


@numbered(236, Role.READER)
class GetArchiveUsage(ArchiveQuery, frozen=True):
    """Tool to archiver: report the size of each stream.

    Also report what would be deleted if the stream of `trial` had that state, or if the log had the
    retention `trial_retention`.
    """

    trial: StreamState | None = None
    trial_retention: Retention | None = None


@numbered(502, Role.READER)
class ReadErasures(ArchiveQuery, frozen=True):
    """Client to archiver: return the next erasures that were listed `after` that manifest.

    It needs `ClusterFeature.RELEASE_0_7`.
    """

    after: int


@numbered(237, Role.ADMIN)
class ReadArchiveFile(ArchiveQuery, frozen=True):
    """Archiver or tool to archiver: return `length` bytes of a file, from `position` on."""

    name: str
    position: int
    length: int


@numbered(144, Role.ADMIN)
class LeaseArchiveFiles(ArchiveQuery, frozen=True):
    """Backup to archiver: for a lease's duration, delete no file of a manifest up to `number`.

    None stands for all manifests, and 0 ends the sender's lease.
    """

    number: int | None


@numbered(238, Role.SERVER)
class CopyArchiveFiles(ArchiveQuery, frozen=True):
    """Archiver to archiver: copy these files from `source`, and reply once they are durable.

    `frees_space` allows the archiver to use its disk reserve. Before the sender deletes its copy,
    `owner` has the receiver's id and the digest of the sender's placement. The receiver then
    refuses unless both are its own, and verifies the files (rule `owners-confirm`).
    """

    omits_empty_last_field: ClassVar[bool] = True

    source: Address
    files: tuple[StoredFile, ...]
    frees_space: bool
    owner: tuple[tuple[Incarnation, int], ...] = ()


@numbered(372, Role.SERVER)
class VerifyArchive(ArchiveQuery, frozen=True):
    """Leader to archiver: read the stored files for `[start, end)`, and check their digests.

    The result is a `VerifiedRange`. It needs `ClusterFeature.RELEASE_0_6`.
    """

    start: Offset
    end: Offset


@numbered(239, Role.ADMIN)
class CheckArchiveStore(ArchiveQuery, frozen=True):
    """Tool to archiver: write, read, list and delete a file in the store at `url`.

    The other archivers must find that file in their object stores.
    """

    url: str


@numbered(550, Role.ADMIN)
class FindStoreFile(ArchiveQuery, frozen=True):
    """Archiver to archiver: read the first byte of a file in the object store at `url`."""

    url: str
    name: str


@numbered(228, Role.ADMIN)
class ListArchiveFiles(ArchiveQuery, frozen=True):
    """Tool to archiver: list the archive's files in the store, whether or not a manifest does.

    `replaced_until` carries `ConfirmFilesDeleted`.
    """

    replaced_until: tuple[int, ...] = ()


@numbered(229, Role.ADMIN)
class WriteArchiveFile(ArchiveQuery, frozen=True):
    """Tool to archiver: receive the next part of a file, and store the file after its last part.

    If `replaces` names the current manifest and that is lost, the file becomes the next manifest.
    Also carries `RunTaskStep`.
    """

    file: StoredFile
    position: int
    data: bytes
    replaces: str
