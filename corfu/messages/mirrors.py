"""Requests about mirrors and promotions to the target's leader. They need `RELEASE_0_7`."""

from __future__ import annotations

from corfu.keys import Role
from corfu.messages.kinds import numbered
from corfu.messages.sequencer import SequencerMessage
from corfu.types import Offset, StreamId

COPIES_PER_MESSAGE_MAX = 1024


@numbered(460, Role.WRITER)
class ProtectCopies(SequencerMessage, frozen=True):
    """Grant tokens for these streams only to this mirror, unless it has been promoted."""

    mirror: str
    streams: tuple[StreamId, ...]


@numbered(461, Role.ADMIN)
class ReleaseCopies(SequencerMessage, frozen=True):
    """Permanently undo a mirror's `ProtectCopies`."""

    mirror: str


@numbered(462, Role.ADMIN)
class SkipOffsets(SequencerMessage, frozen=True):
    """Continue the log at `until` or above, and raise the fence of new groups to match.

    The reply is `Rejected(BUSY)` until a new epoch has done that.
    """

    until: Offset


@numbered(464, Role.WRITER)
class CheckNotCopy(SequencerMessage, frozen=True):
    """Refuse this request if `ProtectCopies` holds for the stream."""

    stream: StreamId


@numbered(660, Role.WRITER)
class CreateWithNativeHash(SequencerMessage, frozen=True):
    """Like `FindStreams` with `create`, but a new stream gets no id that selects Java's hash."""

    name: str


@numbered(463, reply=True)
class MirrorUpdated(SequencerMessage, frozen=True):
    """Reply to each other request of this module, once it has taken effect."""
