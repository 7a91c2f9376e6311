"""Messages about consumer groups, numbered 145 to 159, and 189.

Here a slot is one of the 1,024 hash slots of record keys, and slot ranges are half-open: `[first,
end)`. Each slot has an owner, a fence (a fencing token) and a cursor. Adjacent slots that agree in
all three are stored as one range.
"""

from __future__ import annotations

import enum
from typing import NamedTuple, NewType

from msgspec import Struct

from corfu.keys import Role
from corfu.messages.kinds import Message, numbered
from corfu.types import Offset, Position, Range, StreamId

GroupId = NewType("GroupId", int)
"""The id of a consumer group: a u32 from the same sequence as stream ids, never reused."""

MemberId = NewType("MemberId", int)
"""The id of a group member: 64 random bits, generated each time it joins."""

NO_MEMBER = MemberId(0)

GROUP_SLOTS = 1024
GROUP_STREAMS_MAX = 64
IN_PROGRESS_MAX = 16
"""The maximum number of in-progress records that one heartbeat reports."""
MEMBER_LABEL_MAX = 100


class SlotMapping(enum.IntEnum):
    """How a group maps records to hash slots. The numbers are stored and must never change.

    The two agree except for Kafka batches, and for streams that a gateway has partitioned.
    """

    STORED = 0
    """The slot in the record's label."""
    KEY = 1
    """The native hash of the record's key, which the reader computes."""


class GroupMapping(NamedTuple):
    """A group's slot mapping. No record at or above `barrier` is delivered while it is set."""

    current: SlotMapping = SlotMapping.STORED
    barrier: Position | None = None

    @property
    def is_leaving_stored(self) -> bool:
        """Whether the group is processing its last records under `SlotMapping.STORED`."""
        return self.current is SlotMapping.STORED and self.barrier is not None


class SlotRange(NamedTuple):
    """The hash slots `[first, end)`."""

    first: int
    end: int


class RangeCursor(NamedTuple):
    """A slot range with its fence and cursor. All its records below `cursor` are done."""

    first: int
    end: int
    fence: int
    cursor: Position


class InProgressRecord(NamedTuple):
    """A record that a member delivered to its program `for_ms` ago, and that is not done."""

    slot: int
    position: Position
    for_ms: int


class GroupMessage(Message, frozen=True):
    """Base class of group requests. Replicas other than the leader reply `NotLeader`."""


@numbered(145, Role.READER)
class OpenGroup(GroupMessage, frozen=True):
    """Create the group if it does not exist.

    `start` is used only on creation. None means the beginning of the log.

    A group whose streams have ever changed answers OTHER_STREAMS. Use `GetGroupInputs` for it.

    Also carries `GetGroupInputs` and `HoldJobs`.
    """

    name: str
    streams: tuple[str, ...]
    start: Position | None


@numbered(146, reply=True)
class GroupDone(Message, frozen=True):
    """Reply: the group was opened, reset or removed, and a majority has that on disk."""

    group: GroupId


class GroupRefusal(enum.IntEnum):
    """The reason for a `GroupRefused`."""

    NO_GROUP = 1
    NO_STREAM = 2
    OTHER_STREAMS = 3
    TOO_MANY_GROUPS = 4
    TOO_MANY_RUNS = 5
    TOO_MANY_MEMBERS = 6
    OLD_FENCE = 7
    HAS_MEMBERS = 8
    MALFORMED = 9


@numbered(147, reply=True)
class GroupRefused(Message, frozen=True):
    """Reply: the group request was not executed. `detail` is a full sentence for the user."""

    reason: GroupRefusal
    detail: str


@numbered(148, Role.READER)
class GroupHeartbeat(GroupMessage, frozen=True):
    """Heartbeat of a group member, with its full state. The first one joins the group.

    Attributes:
        number: Increases with each heartbeat. One below the highest received gets no reply. See
            `first_heartbeat_number`.
        label: The member's display name, by default its host and process.
        cursors: Its progress in the slots that it keeps.
        released: Slots that it gives up: it has no record of them in progress, and delivers no more
            under that fence.
        in_progress: Its oldest in-progress records, for display.
        leaving: The member is leaving permanently, and wants no more slots.
    """

    name: str
    group: GroupId
    member: MemberId
    number: int
    label: str
    cursors: tuple[RangeCursor, ...]
    released: tuple[RangeCursor, ...]
    in_progress: tuple[InProgressRecord, ...]
    leaving: bool


@numbered(150, reply=True)
class GroupHeartbeatWanted(Message, frozen=True):
    """An extra reply to a member's last heartbeat: send the next one now, to get an update."""


class CrashCount(NamedTuple):
    """A record, and how many members died while they processed it in isolation."""

    position: Position
    crashes: int


class Suspects(NamedTuple):
    """The records that may have crashed members: those of `slots` below the offset `until`.

    Attributes:
        slots: The member's slots whose owner died twice without passing `until`.
        deaths: How many members of the group have died in a row.
        crashes: Records that were in isolation when a member died, and how often.
    """

    slots: tuple[SlotRange, ...]
    until: Offset
    deaths: int
    crashes: tuple[CrashCount, ...]


@numbered(157, reply=True)
class GroupHeartbeatReply(Message, frozen=True):
    """Reply to a heartbeat, sent after a quorum round that began after the heartbeat arrived.

    Attributes:
        ranges: All slots that the member owns in the replicated state, in ascending order.
        target: The slots that it should own. It must release all others.
        lease_ms: How long it may deliver records of `ranges`, counted from when it first sent the
            heartbeat.
        next_heartbeat_ms: The time from now until the next heartbeat is due.
        mapping: The mapping to which `ranges` refer.
        suspects: The records that the member should process in isolation, if any.
        empty: Trimmed offsets that had no record of the member's slots, if any are known.
    """

    number: int
    ranges: tuple[RangeCursor, ...]
    target: SlotRange
    lease_ms: int
    next_heartbeat_ms: int
    mapping: GroupMapping
    suspects: Suspects | None
    empty: Range | None


@numbered(158, Role.READER)
class IsolatedHeartbeat(GroupHeartbeat, frozen=True):
    """Heartbeat of a member that processes nothing but the one record in `in_progress`.

    If the member dies before its next heartbeat, that counts as a crash on this record.
    """


@numbered(159, Role.READER)
class GetGroupMapping(GroupMessage, frozen=True):
    """Tool to leader: return a group's slot mapping."""

    name: str


@numbered(189, reply=True)
class GroupMappingIs(Message, frozen=True):
    """Reply to `GetGroupMapping`."""

    mapping: GroupMapping


@numbered(151, Role.READER)
class ListGroups(GroupMessage, frozen=True):
    """Tool to leader: list the groups whose names sort after `after`, up to one reply's worth."""

    after: str


class GroupSummary(Struct, frozen=True):
    """Summary of a group. `cursor` is its lowest cursor, and lag is measured from there."""

    name: str
    group: GroupId
    streams: tuple[str, ...]
    members: int
    ranges: int
    cursor: Position
    lag_offsets: int
    lag_ms: int
    in_progress_ms: int


@numbered(152, reply=True)
class GroupsAre(Message, frozen=True):
    """Reply to `ListGroups`, sorted by name. If `more`, request the groups after the last."""

    groups: tuple[GroupSummary, ...]
    more: bool
    trim_mark: Offset


@numbered(153, Role.READER)
class GetGroup(GroupMessage, frozen=True):
    """Tool to leader: return the full status of one group."""

    name: str


class RangeStatus(Struct, frozen=True):
    """A slot range, its owner, and its lag behind the tail."""

    slots: RangeCursor
    member: MemberId
    lag_offsets: int
    lag_ms: int


class MemberStatus(Struct, frozen=True):
    """A member as the leader sees it. `label` is empty until this leader gets a heartbeat."""

    member: MemberId
    label: str
    target: SlotRange
    silent_ms: int
    in_progress: tuple[InProgressRecord, ...]


@numbered(154, reply=True)
class GroupIs(Message, frozen=True):
    """Reply to `GetGroup`. `fence` is the highest fence that the group has issued."""

    summary: GroupSummary
    fence: int
    ranges: tuple[RangeStatus, ...]
    members: tuple[MemberStatus, ...]
    trim_mark: Offset
    tail: Offset


@numbered(155, Role.ADMIN)
class ResetGroup(GroupMessage, frozen=True):
    """Tool to leader: set the cursor of the slots in `to`.

    The request is refused if one of the slots has a fence above `to.fence`. The slots keep their
    owners and get a new fence. `nonce` is random and non-zero, and identifies a retransmitted
    request. `forward_only`, which a skip uses, leaves slots unchanged that have already reached the
    cursor. See also `reset_nonce`.
    """

    name: str
    group: GroupId
    to: RangeCursor
    forward_only: bool
    nonce: int


@numbered(156, Role.ADMIN)
class RemoveGroup(GroupMessage, frozen=True):
    """Tool to leader: delete a group that has no members, and its cursors."""

    name: str
    group: GroupId


MIRROR_GROUP_SUFFIX = ".mirror"
"""A group with which a mirror of release 0.6 delays the deletion of finished records."""

CursorRuns = tuple[tuple[int, Position], ...]
"""A cursor for every hash slot, as the length and the cursor of each run of slots."""


class StreamCursors(NamedTuple):
    """Streams whose records below `runs` are done or skipped, wherever the group's cursors are."""

    streams: tuple[str, ...]
    runs: CursorRuns


class GroupInputs(Struct, frozen=True):
    """The streams of a group, and what remains of their changes. All names are sorted.

    Attributes:
        streams: The streams that it reads.
        original: The streams with which it was created.
        version: Increases with each `InputChange`.
        cursors: The progress in present and removed streams, as of the last change.
        previous: A queue's streams before a change that is not yet applied to its table.
    """

    streams: tuple[str, ...]
    original: tuple[str, ...]
    version: int = 0
    cursors: tuple[StreamCursors, ...] = ()
    previous: tuple[str, ...] = ()


class InputChange(Struct, frozen=True):
    """A change of the `GroupInputs` of version `based_on`.

    Streams that the group has never read begin at `start`. Without `streams`, this completes the
    change of a queue, whose removed streams would continue at `start`.
    """

    based_on: int
    streams: tuple[str, ...]
    start: Position
    of_queue: bool


@numbered(262, reply=True)
class GroupInputsAre(Message, frozen=True):
    """Reply to `GetGroupInputs`."""

    group: GroupId
    inputs: GroupInputs


@numbered(263, Role.READER)
class ChangeGroupInputs(GroupMessage, frozen=True):
    """Member to leader: change the streams of a group without members. The reply is `GroupDone`."""

    name: str
    group: GroupId
    change: InputChange


class LetterHold(Struct, frozen=True):
    """The replayed jobs of a queue that exist only as dead letters, up to the one at `last`.

    Until they have passed it, the queue's cursors also hold back these dead-letter streams.
    """

    streams: tuple[str, ...]
    last: Position

    def merged(self, old: LetterHold | None, cursor: Position) -> LetterHold:
        """Return a hold that also covers an earlier one, given the queue's lowest cursor."""
        if old is None:
            return self
        streams = {*self.streams, *old.streams}
        if len(streams) > GROUP_STREAMS_MAX and old.last < cursor:
            return self
        return LetterHold(tuple(sorted(streams)), max(self.last, old.last))


@numbered(264, Role.WRITER)
class HoldLetters(GroupMessage, frozen=True):
    """Client to leader: extend the `LetterHold` of a queue's group. The reply is `GroupDone`."""

    name: str
    hold: LetterHold


@numbered(590, Role.ADMIN)
class ReleaseTable(GroupMessage, frozen=True):
    """Client to leader: stop the members of the groups that read a table, and remove that input.

    The reply is `GroupDone`, or HAS_MEMBERS until they have left. The client then repeats it. It is
    OTHER_STREAMS if the table's readers are not as planned.

    Attributes:
        table: The table's id.
        kept: The planned readers that have other streams.
        deleted: The planned readers that have none, and are therefore deleted.
    """

    table: StreamId
    kept: tuple[GroupId, ...]
    deleted: tuple[GroupId, ...]


ANNOUNCES_PURGES_COUNTER = "announces_purges"


@numbered(265, Role.ADMIN)
class AnnouncePurge(GroupMessage, frozen=True):
    """Client to a leader with `ANNOUNCES_PURGES_COUNTER`: change the purge version of all groups.

    The leader also refuses the dead letters that are in flight, so that they are checked again.
    The sender must have made sure that no server returns the erased records any more.
    """


@numbered(266, reply=True)
class PurgeAnnounced(Message, frozen=True):
    """Reply to `AnnouncePurge`. All leases with an earlier version end within `wait_ms`."""

    wait_ms: int


@numbered(267, reply=True)
class PurgeHeartbeatReply(GroupHeartbeatReply, frozen=True):
    """Reply to a heartbeat, once the cluster has finished an erasure.

    Attributes:
        purge_version: Differs after each purge, and under each leader. The lease does not cover
            the records that were read under another version. Other replies stand for version 0.
    """

    purge_version: int


def purge_version_of(reply: GroupHeartbeatReply) -> int:
    """Return the purge version under which a reply grants its lease."""
    return reply.purge_version if isinstance(reply, PurgeHeartbeatReply) else 0
