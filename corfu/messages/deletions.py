"""Messages about the deletion of a stream's records, and about the progress of any deletion."""

from __future__ import annotations

from corfu.keys import Role
from corfu.messages.archive import StreamChange
from corfu.messages.kinds import numbered
from corfu.messages.sequencer import SequencerMessage
from corfu.types import Address, Offset, StreamId


@numbered(486, Role.ADMIN)
class DeleteStream(SequencerMessage, frozen=True):
    """Client to leader: trim or drop a stream. The reply is a `StreamStatesAre` or `DeletionHeld`.

    Attributes:
        change: The planned change. Only a drop fails if the policy has changed since the plan.
        empty_from: The stream has no record from this offset up to its new start.
        is_forced: Whether the holds are ignored.
    """

    change: StreamChange
    empty_from: Offset
    is_forced: bool


@numbered(487, Role.WRITER)
class DeleteGatewayStream(SequencerMessage, frozen=True):
    """Marked key to leader: an unforced `DeleteStream` of a stream with `PolicyOwner.GATEWAY`.

    It activates no archive. Without one, it only records the deletion. With `PolicyOwner.TOPIC`, a
    change that does not hide the stream precedes the deletion of its topic, and counts as a drop.
    """

    change: StreamChange
    empty_from: Offset


@numbered(488, reply=True)
class DeletionHeld(SequencerMessage, frozen=True):
    """Leader to client: a hold has refused the deletion. If `is_active`, it may move on soon."""

    text: str
    is_active: bool


@numbered(489, Role.WRITER)
class AwaitDeletion(SequencerMessage, frozen=True):
    """Client to leader: reply once no unit serves an offset below `until`, or after `wait_ms`."""

    until: Offset
    wait_ms: int


@numbered(490, reply=True)
class DeletionProgress(SequencerMessage, frozen=True):
    """Reply to `AwaitDeletion`.

    Attributes:
        marks: How far the offsets are closed, archived, evicted, and gone from every unit. None of
            them exceeds `until`, so later appends do not count as progress.
        obstacle: What the deletion waits for, with the remedy; "" if nothing hinders it.
        archivers: The live archivers.
    """

    marks: tuple[Offset, ...]
    obstacle: str
    archivers: tuple[Address, ...]


@numbered(580, Role.WRITER)
class CheckPartitionDeletion(SequencerMessage, frozen=True):
    """Marked key to leader: check the holds on a topic's records below `end`, for DeleteRecords.

    It deletes nothing, but activates an idle archive. The reply is a `StreamStatesAre` or
    `DeletionHeld`. The stream must have `PolicyOwner.TOPIC`.
    """

    stream: StreamId
    end: Offset


@numbered(581, Role.WRITER)
class RunPartitionDeletion(SequencerMessage, frozen=True):
    """Marked key to leader: evict the offsets below `until`, and then start an `ArchiveRun`.

    The run applies the partitions' starts from the gateways' checkpoint. `stream` is None for
    several topics.
    """

    stream: StreamId | None
    until: Offset


@numbered(582, reply=True)
class PartitionDeletionRuns(SequencerMessage, frozen=True):
    """Reply to `RunPartitionDeletion`: the run's number, or 0 if the request must be repeated."""

    run: int
