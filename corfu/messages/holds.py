"""The leader's list of holds on trims and retention (rule `holds-limit-deletions`)."""

from __future__ import annotations

import enum

from msgspec import Struct

from corfu.keys import Role
from corfu.messages.kinds import numbered
from corfu.messages.sequencer import SequencerMessage
from corfu.types import Offset, StreamId

HOLDS_COUNTER = "holds"
"""A replica with this counter answers these requests. It is above 0 if a deletion is held back."""

HOLDS_PER_MESSAGE_MAX = 64
HOLDER_LENGTH_MAX = 120
"""The characters of a holder's name. A subscription's longer name is cut."""


class HoldKind(enum.IntEnum):
    """What holds a stream's records. The numbers are stored."""

    TABLE = 0
    FOREVER = 1
    COMPACTED = 2
    QUEUE = 3
    GROUP = 4
    """A consumer group. It delays only the deletion of finished records."""
    MIRROR = 5
    SUBSCRIPTION = 6
    UNKNOWN_SUBSCRIPTIONS = 7
    """A Pulsar topic for which the leader has no `SubscriptionHold` yet."""


class Hold(Struct, frozen=True):
    """A holder's claim on the records of one stream.

    Attributes:
        offset: The stream's records from this offset on must stay.
        kind: What holds them.
        stream: The stream's id.
        holder: The name of the queue, group, mirror or subscription; otherwise "".
        is_active: Whether the holder is running, so that the offset may soon rise.
        revision: Identifies the directory row of a mirror's or a subscription's hold; otherwise 0.
        stream_name: The stream's name. The leader fills in this and `age_s` only for reports.
        age_s: A lower bound on the age of the entry at `offset`.
    """

    offset: Offset
    kind: HoldKind
    stream: StreamId
    holder: str = ""
    is_active: bool = False
    revision: int = 0
    stream_name: str = ""
    age_s: int = 0


@numbered(496, Role.READER)
class GetHolds(SequencerMessage, frozen=True):
    """Client to leader: return the oldest holds below `end`. Empty filters match all holds.

    They are those of one stream, or of the log if `stream` is None. If `end` is None, they are
    those that have stopped a trim or a retention, and still would. A request for one mirror
    returns all its holds, even those of removed streams, so that they can be released.
    """

    end: Offset | None = None
    stream: StreamId | None = None
    kinds: tuple[HoldKind, ...] = ()
    holder: str = ""


@numbered(497, reply=True)
class HoldsAre(SequencerMessage, frozen=True):
    """Reply to each request of this module: some of `total` holds, by offset, and tables last.

    For a mirror, `wanted` is the highest end of a deletion that a hold has stopped.
    """

    holds: tuple[Hold, ...] = ()
    total: int = 0
    wanted: Offset = Offset(0)


@numbered(498, Role.SERVER)
class LimitRetention(SequencerMessage, frozen=True):
    """Archiver to leader: return each stream's oldest hold on a retention up to that offset."""

    ends: tuple[tuple[StreamId, Offset], ...]


@numbered(499, Role.READER)
class HoldForMirror(SequencerMessage, frozen=True):
    """Mirror to its source's leader: hold these streams from `offset` on, or nothing if none.

    `secret` identifies the hold, so no other reader can change it. It needs `RELEASE_0_7`.
    """

    secret: bytes
    mirror: str
    streams: tuple[str, ...]
    offset: Offset


class SubscriptionHold(Struct, frozen=True):
    """The durable subscription of a Pulsar topic that is furthest behind.

    Attributes:
        stream: The topic's stream.
        version: The offset of the owner's fence, and the number of its report. The highest counts.
        subscription: Its name, or "" if the topic has no durable subscription.
        offset: It has acknowledged all messages below this offset.
        has_consumers: Whether a consumer is connected to it.
    """

    stream: StreamId
    version: tuple[Offset, int]
    subscription: str = ""
    offset: Offset = Offset(0)
    has_consumers: bool = False


@numbered(500, Role.WRITER)
class HoldForSubscriptions(SequencerMessage, frozen=True):
    """Gateway or archiver to leader: replace the holds of topics. It needs `RELEASE_0_7`."""

    topics: tuple[SubscriptionHold, ...]


@numbered(501, Role.ADMIN)
class ReleaseHold(SequencerMessage, frozen=True):
    """Tool to leader: end the hold with this `Hold.revision`, unless it has changed since."""

    revision: int
