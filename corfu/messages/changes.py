"""The envelope of admin changes, which names a revision (rule `changes-name-revision`)."""

from __future__ import annotations

from msgspec import Struct

from corfu.keys import Role
from corfu.messages.kinds import numbered
from corfu.messages.sequencer import SequencerMessage
from corfu.types import Epoch, Offset, RequestId


@numbered(514, Role.READER)
class GetRevision(SequencerMessage, frozen=True):
    """Client to leader: return the admin revision, which rises with every admin change."""


@numbered(515, reply=True)
class RevisionIs(SequencerMessage, frozen=True):
    """Reply to `GetRevision`. It includes every change that was answered before the request."""

    revision: int


class PackedMessage(Struct, frozen=True):
    """A message without its request id: its frame's kind, epoch and offset, and its body."""

    kind: int
    epoch: Epoch
    offset: Offset
    body: bytes


class ChangeBasis(Struct, frozen=True):
    """The revisions on which an admin change is based.

    Attributes:
        plan: The id of the `GetRevision` with which the plan began. One plan's changes do not
            conflict with each other.
        planned_at: The reply to that request.
        sent_at: The revision just before the change was sent. It orders the attempts of a change,
            and the changes of a plan.
    """

    plan: RequestId
    planned_at: int
    sent_at: int


@numbered(516, Role.ADMIN)
class AdminChange(SequencerMessage, frozen=True):
    """Admin to leader: execute a request once, unless its subject has changed since the plan.

    The reply is that of the request, or `ChangeOutdated`. It needs `ClusterFeature.RELEASE_0_7`.
    `first_sent_at` is the `sent_at` of the request's first attempt, which precedes any outcome.
    """

    basis: ChangeBasis
    change: PackedMessage
    first_sent_at: int


@numbered(517, reply=True)
class ChangeOutdated(SequencerMessage, frozen=True):
    """Reply to `AdminChange`: `subject` has changed, so no further copy will be executed.

    With `may_be_applied`, the leader does not know the outcome of an earlier copy.
    """

    subject: str
    may_be_applied: bool
