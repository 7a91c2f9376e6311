"""What the members of a group, and tools, say to the leader. Their numbers are 145 to 159.

A slot is here one of the 1,024 parts into which keys fall; slots are named as `[first, end)`. Each
has a member, a fence and a cursor, and neighbours that agree in all three are a run.
"""

from __future__ import annotations

import enum
from typing import NamedTuple, NewType

from msgspec import Struct

from corfu.keys import Role
from corfu.messages.kinds import Message, numbered
from corfu.types import Offset, Position

GroupId = NewType("GroupId", int)
"""Of a group, u32, from the same numbers as the ids of streams; never used again."""

MemberId = NewType("MemberId", int)
"""64 random bits, made each time a member joins."""

NO_MEMBER = MemberId(0)

GROUP_SLOTS = 1024
GROUP_STREAMS_MAX = 64
IN_PROGRESS_MAX = 16
"""Most records in hand that one word tells of."""
MEMBER_LABEL_MAX = 100


class SlotRange(NamedTuple):
    """Neighbouring slots, `[first, end)`."""

    first: int
    end: int


class RangeCursor(NamedTuple):
    """Neighbouring slots with one fence; every record of theirs below `cursor` is done."""

    first: int
    end: int
    fence: int
    cursor: Position


class InProgressRecord(NamedTuple):
    """A record that a member has handed out `for_ms` ago, and that is not done."""

    slot: int
    position: Position
    for_ms: int


class GroupMessage(Message, frozen=True):
    """A request about groups. Only the leader answers it; others say `NotLeader`."""


@numbered(145, Role.READER)
class OpenGroup(GroupMessage, frozen=True):
    """Make the group unless it is there. `start` counts only then; None: the log's beginning."""

    name: str
    streams: tuple[str, ...]
    start: Position | None


@numbered(146, reply=True)
class GroupDone(Message, frozen=True):
    """The group is there, reset or removed, as was asked; a majority has that on disk."""

    group: GroupId


class GroupRefusal(enum.IntEnum):
    """Why the leader refuses a request about a group."""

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
    """Nothing was done; `detail` is a whole sentence for the user."""

    reason: GroupRefusal
    detail: str


@numbered(148, Role.READER)
class GroupHeartbeat(GroupMessage, frozen=True):
    """A member says that it lives, and all that it has to say; its first word makes it join.

    Attributes:
        number: Rises with each word; one below the highest that was heard is not answered.
        label: Who it is, for people: host and process.
        cursors: How far it is in slots that it keeps.
        released: Slots of which it has nothing in hand, and hands out nothing more under that fence.
        in_progress: Its oldest records in hand, for people.
        leaving: It wants no slots any more, for good.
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


@numbered(149, reply=True)
class GroupHeartbeatReply(Message, frozen=True):
    """The answer to a word, after a majority round that began after the word came.

    Attributes:
        ranges: All that the member owns, ascending, as the replicas have it.
        target: What it is meant to own: it is to let go of all outside.
        lease_ms: How long it may hand out records of `runs`, from when it first sent the word.
        next_heartbeat_ms: When the next word is due, from now.
    """

    number: int
    ranges: tuple[RangeCursor, ...]
    target: SlotRange
    lease_ms: int
    next_heartbeat_ms: int


@numbered(150, reply=True)
class GroupHeartbeatWanted(Message, frozen=True):
    """A further reply to a member's last word: there is news, say the next word now."""


@numbered(151, Role.READER)
class ListGroups(GroupMessage, frozen=True):
    """The groups whose names sort after `after`, as many as fit into one answer."""

    after: str


class GroupSummary(Struct, frozen=True):
    """A group at a glance. `cursor` is its lowest; the lag is from there to the tail."""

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
    """Groups by name, ascending; `more`: ask again, after the last."""

    groups: tuple[GroupSummary, ...]
    more: bool
    trim_mark: Offset


@numbered(153, Role.READER)
class GetGroup(GroupMessage, frozen=True):
    """All about one group."""

    name: str


class RangeStatus(Struct, frozen=True):
    """A run, who has it, and how far it is behind the tail."""

    run: RangeCursor
    member: MemberId
    lag_offsets: int
    lag_ms: int


class MemberStatus(Struct, frozen=True):
    """A member as the leader knows it; without a label if this leader has not heard it yet."""

    member: MemberId
    label: str
    target: SlotRange
    silent_ms: int
    in_progress: tuple[InProgressRecord, ...]


@numbered(154, reply=True)
class GroupIs(Message, frozen=True):
    """Answer to `GetGroup`; `fence` is the highest that the group has given out."""

    summary: GroupSummary
    fence: int
    ranges: tuple[RangeStatus, ...]
    members: tuple[MemberStatus, ...]
    trim_mark: Offset
    tail: Offset


@numbered(155, Role.ADMIN)
class ResetGroup(GroupMessage, frozen=True):
    """Set the cursor of the slots of `to`, unless one of them has a fence above `to.fence`.

    They keep their members and get a new fence. `nonce` is random and not 0: by it a repeated
    request is known. `forward_only` spares slots that are there already, as a skip wants.
    """

    name: str
    group: GroupId
    to: RangeCursor
    forward_only: bool
    nonce: int


@numbered(156, Role.ADMIN)
class RemoveGroup(GroupMessage, frozen=True):
    """Forget a group that has no members, with its cursors."""

    name: str
    group: GroupId
