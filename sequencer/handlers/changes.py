"""Executes each admin change once, and only if its plan is current. No I/O.

Rule `changes-name-revision`. A change begins with a `RecordChange`, which checks its revision, and
ends with another, which stores its reply before that is sent. If the term ends in between, the next
leader runs the handler again, so every handler is idempotent.
"""

from __future__ import annotations

from functools import partial

from msgspec.structs import replace

from corfu.admin_changes import change_of, is_admin_change, pack_message, unpack_message
from corfu.cluster.features import ClusterFeature
from corfu.errors import WireError
from corfu.messages import (
    AdminChange,
    ChangeBasis,
    ChangeOutdated,
    GetRevision,
    KeysChanged,
    Message,
    Rejected,
    Rejection,
    RevisionIs,
)
from corfu.messages.overloads import named_request
from corfu.sequencer.paxos.context import SMALL_VALUE_BYTES
from corfu.sequencer.state.changes import (
    RecordChange,
    admin_revision,
    last_dropped_outcome,
    outcome_of,
)
from corfu.sequencer.state.directory import Directory
from corfu.sequencer.state.model import encode
from corfu.types import Address, RequestId

from .context import Handler, HandlerContext
from .requests import BusyError, LeaderRequests, RequestHandler
from .subjects import subjects_of

_POLL_S = 0.005

_RECORDS_MAX = 8
"""No change begins while this many `RecordChange` are in flight. Tokens need open slots too."""


class AdminChanges:
    """Starts the leader's requests, and records those that are admin changes."""

    def __init__(self, core: HandlerContext, leader: LeaderRequests, dispatch: Handler) -> None:
        """`dispatch` passes a request to its handler, as if it had just arrived."""
        self._core = core
        self._leader = leader
        self._dispatch = dispatch
        self._envelope: AdminChange | None = None
        """The envelope of the request that is being dispatched."""
        self._changing: set[str] = set()
        self._repeated: set[RequestId] = set()
        self._recording = 0
        self._unreplicated = Directory()
        """The record until the cluster is upgraded. Other replicas do not learn it."""
        self.handlers: dict[type[Message], Handler] = {
            AdminChange: self._on_envelope,
            GetRevision: partial(leader.start, self._on_get_revision),
        }

    def wrap(self, requests: dict[type[Message], RequestHandler]) -> dict[type[Message], Handler]:
        """Return the handlers that start these coroutines."""
        return {kind: partial(self._start, handler) for kind, handler in requests.items()}

    def is_repeated(self, request: RequestId) -> bool:
        """Return True if an earlier leader may have applied the change that is now running."""
        return request in self._repeated

    async def _on_get_revision(self, message: GetRevision) -> Message:
        await self._leader.confirm()
        return RevisionIs(message.request, admin_revision(self._core.directory))

    def _on_envelope(self, envelope: AdminChange, sender: Address, now: float) -> None:
        try:
            message = named_request(change_of(envelope))
        except WireError as error:
            self._leader.refuse(envelope, sender, str(error))
            return
        self._envelope = envelope
        try:
            self._dispatch(message, sender, now)
        finally:
            self._envelope = None

    def _start(
        self, handler: RequestHandler, message: Message, sender: Address, now: float
    ) -> None:
        if is_admin_change(message):
            handler = partial(self._execute, handler, self._envelope)
        self._leader.start(handler, message, sender, now)

    @property
    def _directory(self) -> Directory:
        directory = self._core.directory
        return directory if directory.is_enabled(ClusterFeature.RELEASE_0_7) else self._unreplicated

    async def _execute(
        self, handler: RequestHandler, envelope: AdminChange | None, message: Message
    ) -> Message:
        request = message.request
        # The leader runs one copy of a request at a time, so the result still holds after the wait.
        if (reply := self._earlier_reply(request, envelope)) is not None:
            return reply
        earlier = outcome_of(self._directory, request)
        is_repeated = earlier is not None and earlier.reply is None
        while self._recording >= _RECORDS_MAX or not self._changing.isdisjoint(
            subjects := subjects_of(message, self._core.directory)
        ):
            await self._leader.sleep(_POLL_S)
        begin = RecordChange(request, self._basis(request, envelope), subjects)
        if not self._fits(begin):
            raise BusyError("it has no recent snapshot: check the replicas' disk space")
        if is_repeated:
            self._repeated.add(request)
        self._changing.update(subjects)
        try:
            if not await self._record(begin):
                if (conflict := begin.conflict(self._directory)) is None:
                    raise BusyError("the change names a revision that had not been reached")
                return replace(conflict, may_be_applied=conflict.may_be_applied or is_repeated)
            reply = await self._leader.reply_of(handler, message)
            # Backups contain the directory. The handler can derive a new key again.
            has_key = isinstance(reply, KeysChanged) and reply.key
            end = replace(begin, has_ended=True, reply=None if has_key else pack_message(reply))
            if not self._fits(end):
                end = replace(end, subjects=(), reply=pack_message(_shortened(reply)))
            await self._record(end)
            return reply
        finally:
            self._changing.difference_update(subjects)
            self._repeated.discard(request)

    def _basis(self, request: RequestId, envelope: AdminChange | None) -> ChangeBasis:
        """A request without an envelope has no plan. Only its duplicates are recognized."""
        revision = admin_revision(self._directory)
        return ChangeBasis(request, revision, revision) if envelope is None else envelope.basis

    def _earlier_reply(self, request: RequestId, envelope: AdminChange | None) -> Message | None:
        """Return the reply to a duplicate. Only a later attempt may follow one that was BUSY."""
        if (earlier := outcome_of(self._directory, request)) is None:
            if envelope and envelope.first_sent_at < last_dropped_outcome(self._directory):
                return ChangeOutdated(request, "the cluster", may_be_applied=True)
            return None
        sent_at = self._basis(request, envelope).sent_at
        reply = None if earlier.reply is None else unpack_message(earlier.reply, request)
        if _is_busy(reply) and sent_at > earlier.basis.sent_at:
            return None
        if reply is None and sent_at < earlier.basis.sent_at:
            raise BusyError("a later attempt has begun")
        return reply

    async def _record(self, command: RecordChange) -> bool:
        if self._directory is self._unreplicated:
            return command.apply(self._unreplicated) is None
        self._recording += 1
        try:
            return (await self._leader.propose_patiently(command)).accepted
        finally:
            self._recording -= 1

    def _fits(self, command: RecordChange) -> bool:
        """Return False if the acceptors might refuse a command, which would block all later slots.

        Rule `votes-fit-a-promise`. On a full disk, those include the trim that would free space.
        """
        if self._directory is self._unreplicated or not self._core.paxos.is_nearly_full:
            return True
        return len(encode(command)) <= SMALL_VALUE_BYTES


def _is_busy(reply: Message | None) -> bool:
    return isinstance(reply, Rejected) and reply.reason is Rejection.BUSY


def _shortened(reply: Message) -> Message:
    """Return a small reply for the duplicates of a request whose own reply cannot be stored."""
    if isinstance(reply, Rejected) and _is_busy(reply):
        return replace(reply, detail="it has no recent snapshot")
    return ChangeOutdated(reply.request, "the cluster", may_be_applied=True)
