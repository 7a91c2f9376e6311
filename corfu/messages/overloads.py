"""The special values of released messages, and the names under which all other code knows them.

Some messages select another operation, or carry other data, with a special value in a field.
Released clients send and expect those values, so they stay on the wire. Add no others: give a new
operation a new message. docs/internals/messages.md has the table.

Callers send a `NamedRequest` itself. Only `corfu.runtime.named_requests` sends its `to_wire()`, to
servers of release 0.6. A server checks the role of the message that it has received, and then
passes it through `named_request` before it chooses a handler.
"""

# ruff: noqa: D102 - `NamedRequest` describes `to_wire`

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace
from xxhash import xxh3_64_intdigest

from corfu.keys import Role
from corfu.messages.archive import (
    EVERY_START,
    ArchiveConfig,
    ArchiveIs,
    ArchiveQuery,
    ArchiveRun,
    GetArchive,
    ListArchiveFiles,
    ReadArchive,
    ReadPartition,
    RunArchive,
    SetArchive,
    SetTopicPolicies,
    StoredFile,
    StreamUpdates,
    UpdateStreams,
    WriteArchiveFile,
)
from corfu.messages.archive_members import ArchivePlacement
from corfu.messages.data import Reason, Refused
from corfu.messages.erasures import Erasure, PackedErasure
from corfu.messages.gateways import Cell, GetShapes, RemoveStreams, ShapeStreams
from corfu.messages.groups import GroupHeartbeat, GroupMessage, OpenGroup, ResetGroup, SlotMapping
from corfu.messages.kinds import Message, numbered
from corfu.messages.sequencer import SequencerMessage
from corfu.messages.tenants import ChangeRights
from corfu.messages.transactions import AllowMixedWriters, GuardedAre, GuardedInfo
from corfu.messages.units import Scrub, UnitMessage
from corfu.types import Epoch, Incarnation, Offset, Position, RequestId, StreamId, UnitId

_IDLE_GROUP, _ERASURES_GROUP, _MEMBERS_GROUP = "\0idle", "\0erasures", "\0members"
_NO_NAME = ""
_NO_GENERATION = 0
_FINDS_LAST = StreamId(1 << 32)
_TASK_FILE = "task-1"
_IDLE_TOPICS_CELL = "idle-topic-retention"
_ACCEPTS_REPORTS = 1
_EXTENDED_NUMBER_MIN, _PURGE_VERSION_BIT = 1 << 32, 1 << 43
_INPUTS_VERSION_SHIFT, _INPUTS_VERSION_MASK = 44, (1 << 19) - 1
_BY_KEY_NONCE = 1 << 63


class NamedRequest(Message, frozen=True):
    """Base class of the requests that release 0.6 knows only as special values of others."""

    def to_wire(self) -> Message:
        """Return the form of release 0.6, which needs the same role and gets the same reply."""
        raise NotImplementedError


# Requests to the sequencer about the archive.


@numbered(430, Role.READER)
class GetIdleArchive(NamedRequest, SequencerMessage, frozen=True):
    """Like `GetArchive`, but an idle archive has the status with which it would begin."""

    confirmed: bool = True

    def to_wire(self) -> GetArchive:
        return GetArchive(self.request, self.confirmed, _IDLE_GROUP)


@numbered(431, Role.READER)
class GetErasures(NamedRequest, SequencerMessage, frozen=True):
    """Like `GetArchive`, but the reply also has `ArchiveStatus.erasures`.

    The old form is not `with_sources`, because release 0.6 cannot decode `Erasure.source`.
    """

    confirmed: bool = True
    with_sources: bool = True

    def to_wire(self) -> GetArchive:
        return GetArchive(self.request, self.confirmed, _ERASURES_GROUP)


@numbered(432, Role.READER)
class GetArchiveMembers(NamedRequest, SequencerMessage, frozen=True):
    """Like `GetArchive`, but the reply also has `ArchiveIs.membership`."""

    confirmed: bool = True

    def to_wire(self) -> GetArchive:
        return GetArchive(self.request, self.confirmed, _MEMBERS_GROUP)


@numbered(433, Role.ADMIN)
class ActivateArchiveAsAdmin(NamedRequest, SequencerMessage, frozen=True):
    """Admin to leader: turn the archive on if it is idle."""

    def to_wire(self) -> RunArchive:
        return RunArchive(self.request, ArchiveRun())


@numbered(434, Role.WRITER)
class ActivateArchiveAsGateway(NamedRequest, SequencerMessage, frozen=True):
    """Marked key to leader: turn the archive on if it is idle. It is refused if that is off."""

    def to_wire(self) -> SetTopicPolicies:
        return SetTopicPolicies(self.request, ())


@numbered(435, Role.ADMIN)
class EvictOffsets(NamedRequest, SequencerMessage, frozen=True):
    """Admin to leader: archive and evict the offsets below `until`. An idle archive is activated.

    The leader does not store this, so the sender repeats it until the trim mark is there.
    """

    until: Offset

    def to_wire(self) -> RunArchive:
        return RunArchive(self.request, ArchiveRun(0, self.until))


@numbered(436, Role.ADMIN)
class EraseKeys(NamedRequest, SequencerMessage, frozen=True):
    """Admin to leader: store one or more erasures, which the worker then carries out."""

    erasures: tuple[Erasure, ...]

    def to_wire(self) -> RunArchive:
        # An erasure has a source only in a cluster whose replicas are all upgraded.
        packed = (PackedErasure(e.key, e.until, e.tail, e.blocked_at) for e in self.erasures)
        return RunArchive(self.request, ArchiveRun(), tuple(packed))


@numbered(437, Role.SERVER)
class ReportErasures(NamedRequest, SequencerMessage, frozen=True):
    """Worker to leader: one or more erasures are finished or blocked."""

    erasures: tuple[Erasure, ...]

    def to_wire(self) -> UpdateStreams:
        return UpdateStreams(self.request, StreamUpdates(), self.erasures)


@numbered(438, Role.ADMIN)
class SetIdleArchive(NamedRequest, SequencerMessage, frozen=True):
    """Admin to leader: change the settings of an idle archive, which stays idle."""

    config: ArchiveConfig

    def to_wire(self) -> SetArchive:
        return SetArchive(self.request, self.config.as_idle())


@numbered(439, Role.ADMIN)
class SetArchivePlacement(NamedRequest, SequencerMessage, frozen=True):
    """Admin to leader: store a placement and `config.copies`. The other settings are ignored."""

    config: ArchiveConfig
    placement: ArchivePlacement

    def to_wire(self) -> SetArchive:
        return SetArchive(self.request, self.config, (self.placement,))


# Requests to the sequencer about streams, groups and rights.


@numbered(440, Role.WRITER)
class EnableGateways(NamedRequest, SequencerMessage, frozen=True):
    """Gateway to leader: confirm that the gateways' stream and group exist."""

    def to_wire(self) -> ShapeStreams:
        return ShapeStreams(self.request, ())


@numbered(441, Role.WRITER)
class EnableRemoval(NamedRequest, SequencerMessage, frozen=True):
    """Gateway to leader: from now on, record which streams are permanent. It needs no mark."""

    def to_wire(self) -> RemoveStreams:
        return RemoveStreams(self.request, ())


class EnableTenants(Message, frozen=True):
    """Marked key of release 0.6 to leader: confirm that keys may be tenants."""

    based_on: int
    admin: str


class EnableConditions(Message, frozen=True):
    """Client of release 0.6 to leader: confirm that it checks conditions on plain streams."""


@numbered(442, Role.READER)
class LookUpShapes(NamedRequest, SequencerMessage, frozen=True):
    """Client to leader: look up the ids and shapes of these streams.

    The old form `wants_placements`, the results of `placement_of`, which release 0.6 lacks.
    """

    names: tuple[str, ...]
    wants_placements: bool = False

    def to_wire(self) -> GetShapes:
        return GetShapes(self.request, (*self.names, _NO_NAME))


@numbered(443, Role.READER)
class GetGroupInputs(NamedRequest, GroupMessage, frozen=True):
    """Client to leader: return `GroupInputsAre`, or `GroupRefused` if there is no such group."""

    name: str

    def to_wire(self) -> OpenGroup:
        return OpenGroup(self.request, self.name, (), None)


@numbered(444, Role.READER)
class HoldJobs(NamedRequest, GroupMessage, frozen=True):
    """Client to leader: lower the cursors of a queue's group (rule `jobs-hold-retention`).

    `start` is the position of a job that is unfinished again.
    """

    name: str
    start: Position

    def to_wire(self) -> OpenGroup:
        return OpenGroup(self.request, self.name, (), self.start)


# Requests to storage units and archivers.


@numbered(445, Role.ADMIN)
class PurgeJournal(NamedRequest, UnitMessage, frozen=True):
    """Admin to unit: remove the trimmed entries below `until` from the journal files.

    `ScrubIs.purge` of the reply has the progress.
    """

    unit: UnitId
    incarnation: Incarnation
    until: Offset

    def to_wire(self) -> Scrub:
        return Scrub(self.request, self.unit, self.incarnation, False, (self.until,))


@numbered(446, Role.ADMIN)
class ConfirmFilesDeleted(NamedRequest, ArchiveQuery, frozen=True):
    """Admin to archiver: confirm that all data files up to a manifest are listed or deleted.

    The result is `Completed`, or else an `ArchiveProblem`.
    """

    number: int

    def to_wire(self) -> ListArchiveFiles:
        return ListArchiveFiles(self.request, self.burst_bytes, (self.number,))


@numbered(447, Role.READER)
class FindLastArchived(NamedRequest, ArchiveQuery, frozen=True):
    """Client to archiver: return the highest offset in `[start, end)` that may match a filter.

    `streams` is an encoded `ArchiveFilter`.
    """

    start: Offset
    end: Offset
    streams: tuple[StreamId, ...]

    def to_wire(self) -> ReadArchive:
        listed = tuple(sorted((*self.streams, _FINDS_LAST)))
        return ReadArchive(
            self.request, self.burst_bytes, self.start, self.end, 1, EVERY_START, listed
        )


@numbered(448, Role.READER)
class GetPartitionEnds(NamedRequest, ArchiveQuery, frozen=True):
    """Gateway to archiver: return the ends of all partitions."""

    def to_wire(self) -> ReadPartition:
        return ReadPartition(self.request, self.burst_bytes, _NO_GENERATION, 0, 0, 0, 0)


@numbered(449, Role.ADMIN)
class RunTaskStep(NamedRequest, ArchiveQuery, frozen=True):
    """Worker to archiver: run the step of a task that `data`, an encoded `TaskRequest`, names."""

    data: bytes

    def to_wire(self) -> WriteArchiveFile:
        file = StoredFile(_TASK_FILE, len(self.data), xxh3_64_intdigest(self.data))
        return WriteArchiveFile(self.request, self.burst_bytes, file, 0, self.data, "")


# Translation of received messages. Each function returns None for the ordinary form.


def _from_get_archive(message: GetArchive) -> NamedRequest | None:
    if message.group == _ERASURES_GROUP:
        return GetErasures(message.request, message.confirmed, with_sources=False)
    kind = {_IDLE_GROUP: GetIdleArchive, _MEMBERS_GROUP: GetArchiveMembers}.get(message.group)
    return None if kind is None else kind(message.request, message.confirmed)


def _from_run_archive(message: RunArchive) -> NamedRequest | None:
    request, run = message.request, message.run
    if message.erasures:
        erasures = (Erasure(e.key, e.until, e.tail, e.blocked_at) for e in message.erasures)
        return EraseKeys(request, tuple(erasures))
    if run.number:
        return None
    return EvictOffsets(request, run.until) if run.until else ActivateArchiveAsAdmin(request)


def _from_set_archive(message: SetArchive) -> NamedRequest | None:
    if message.placement:
        return SetArchivePlacement(message.request, message.config, message.placement[0])
    return SetIdleArchive(message.request, message.config) if message.config.is_idle else None


def _from_get_shapes(message: GetShapes) -> NamedRequest | None:
    names = tuple(name for name in message.names if name != _NO_NAME)
    if names == message.names:
        return None
    return LookUpShapes(message.request, names, wants_placements=True)


def _from_open_group(message: OpenGroup) -> NamedRequest | None:
    if message.streams:
        return None
    if message.start is None:
        return GetGroupInputs(message.request, message.name)
    return HoldJobs(message.request, message.name, message.start)


def _from_read_archive(message: ReadArchive) -> NamedRequest | None:
    listed = message.streams or ()
    if _FINDS_LAST not in listed or min(listed) == _FINDS_LAST:
        return None
    streams = tuple(each for each in listed if each != _FINDS_LAST)
    return FindLastArchived(
        message.request, message.burst_bytes, message.start, message.end, streams
    )


def _from_write_archive_file(message: WriteArchiveFile) -> NamedRequest | None:
    """A task that fails its digest stays a write, which the archiver refuses for its name."""
    if message.file.name != _TASK_FILE:
        return None
    task = RunTaskStep(message.request, message.burst_bytes, message.data)
    return task if task.to_wire().file == message.file else None


OVERLOADED: dict[type[Message], Callable[[Any], Message | None]] = {
    GetArchive: _from_get_archive,
    RunArchive: _from_run_archive,
    SetArchive: _from_set_archive,
    UpdateStreams: lambda m: ReportErasures(m.request, m.erasures) if m.erasures else None,
    SetTopicPolicies: lambda m: None if m.topics else ActivateArchiveAsGateway(m.request),
    ShapeStreams: lambda m: None if m.streams else EnableGateways(m.request),
    RemoveStreams: lambda m: None if m.streams else EnableRemoval(m.request),
    ChangeRights: lambda m: None if m.changes else EnableTenants(m.request, m.based_on, m.admin),
    AllowMixedWriters: lambda m: EnableConditions(m.request) if m.name == _NO_NAME else None,
    GetShapes: _from_get_shapes,
    OpenGroup: _from_open_group,
    Scrub: lambda m: (
        PurgeJournal(m.request, m.unit, m.incarnation, m.purge_until[0]) if m.purge_until else None
    ),
    ListArchiveFiles: lambda m: (
        ConfirmFilesDeleted(m.request, m.burst_bytes, m.replaced_until[0])
        if m.replaced_until
        else None
    ),
    ReadArchive: _from_read_archive,
    ReadPartition: lambda m: (
        GetPartitionEnds(m.request, m.burst_bytes) if m.generation == _NO_GENERATION else None
    ),
    WriteArchiveFile: _from_write_archive_file,
}
"""The messages that may carry a named request, and their translations."""


def named_request(message: Message) -> Message:
    """Return the named request that a received message carries, or else the message itself."""
    translate = OVERLOADED.get(type(message))
    return (translate and translate(message)) or message


# Fields that carry other data.


def first_heartbeat_number(inputs_version: int) -> int:
    """Return the first number of a member that has opened this `GroupInputs.version`."""
    version_bits = (inputs_version & _INPUTS_VERSION_MASK) << _INPUTS_VERSION_SHIFT
    return version_bits | _PURGE_VERSION_BIT | _EXTENDED_NUMBER_MIN


def knows_purge_versions(heartbeat: GroupHeartbeat) -> bool:
    """Return True if a member understands a `PurgeHeartbeatReply`, and so also slot mappings."""
    return bool(heartbeat.number & _PURGE_VERSION_BIT)


def has_inputs_version(heartbeat: GroupHeartbeat, version: int) -> bool:
    """Return True if a member has opened this `GroupInputs.version`, as far as its low bits say."""
    return not (heartbeat.number >> _INPUTS_VERSION_SHIFT ^ version) & _INPUTS_VERSION_MASK


def reset_nonce(random_number: int, mapping: SlotMapping) -> int:
    """Return the `ResetGroup.nonce` of a request whose slots are those of `mapping`."""
    assert 0 < random_number < _BY_KEY_NONCE
    return random_number | _BY_KEY_NONCE if mapping is SlotMapping.KEY else random_number


def mapping_of_reset(reset: ResetGroup) -> SlotMapping:
    """Return the mapping by which the sender has computed the slots."""
    return SlotMapping.KEY if reset.nonce & _BY_KEY_NONCE else SlotMapping.STORED


def with_policies_stored(topics: Cell) -> Cell:
    """Return `TOPICS_CELL` as a gateway raises it that also stores policies in an idle archive."""
    return replace(topics, name=_IDLE_TOPICS_CELL)


def has_policies_stored(cell: Cell) -> bool:
    """Return True for a result of `with_policies_stored`."""
    return cell.name == _IDLE_TOPICS_CELL


def guarded_found(
    request: RequestId, streams: tuple[GuardedInfo, ...], *, has_deleted: bool
) -> GuardedAre:
    """Return the reply to a request that names guarded streams (rule `guarded-id-expires`)."""
    return GuardedAre(request, streams, more=has_deleted)


def has_deleted_stream(found: GuardedAre) -> bool:
    """Return True if one of the streams in a result of `guarded_found` is deleted."""
    return found.more


def with_reports_accepted(reply: ArchiveIs) -> ArchiveIs:
    """Return the reply to a heartbeat without which an archiver of 0.6 sends no report."""
    return replace(reply, accepted=_ACCEPTS_REPORTS)


def full_disk_report(request: RequestId, epoch: Epoch, start: Offset) -> Refused:
    """Return a unit's report to its predecessor of a full disk. It answers no request."""
    return Refused(request, epoch, start, Reason.NO_SPACE)


def is_full_disk_report(message: Refused) -> bool:
    """Return True if a successor's message reports a full disk, whether or not it is a reply."""
    return message.reason is Reason.NO_SPACE
