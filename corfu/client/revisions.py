"""Sends each admin change with the revision that its plan saw (rule `changes-name-revision`)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TypeVar

from msgspec.structs import replace

from corfu.admin_changes import is_admin_change, is_change_type, pack_message
from corfu.errors import UnavailableError
from corfu.messages import (
    FEATURE_RELEASE_0_7,
    AdminChange,
    ChangeBasis,
    ChangeOutdated,
    FeaturesAre,
    GetFeatures,
    GetRevision,
    Message,
    Rejected,
    Rejection,
    RevisionIs,
)
from corfu.ports import Clock, Network
from corfu.refusals import PlanOutdatedError
from corfu.types import ClusterId, RequestId

Ask = Callable[[Message], Awaitable[Message]]
"""Sends a request to the leader as it is. It raises UnavailableError at its deadline."""

PlanRevisions = dict[ClusterId, ChangeBasis | None]
"""The revision of each cluster when a plan began to read it; None if it was not upgraded."""

_Reply = TypeVar("_Reply", bound=Message)

_BUSY_S = 0.05

_BUSY_CHANGES_MAX = 16_384
"""A change counts as abandoned once this many others have had a BUSY reply since its last one."""

_PLAN: ContextVar[PlanRevisions | None] = ContextVar("plan", default=None)


@contextmanager
def planning(revisions: PlanRevisions) -> Iterator[None]:
    """Base the block's admin changes on the state that its first request to the leader saw.

    Pass an empty dictionary, and the same one again to continue the plan in another block. A
    change raises PlanOutdatedError if somebody else has changed its subject since.
    """
    token = _PLAN.set(revisions)
    try:
        yield
    finally:
        _PLAN.reset(token)


def needs_revision(message: Message) -> bool:
    """Return True if a request may need a revision. Appends call this, so it must be cheap."""
    return _PLAN.get() is not None or is_change_type(type(message))


class ChangeSender:
    """Reads the revisions of one cluster, and puts its admin changes into envelopes."""

    def __init__(self, network: Network, clock: Clock) -> None:
        self._network = network
        self._clock = clock
        self._is_upgraded = False
        self._first_sent_at: dict[RequestId, int] = {}
        """For the changes whose last reply was BUSY, which their callers may send again."""

    async def ask(self, message: Message, cluster: ClusterId, ask: Ask) -> Message:
        """Send a request, and return its reply. A change may be sent again only after BUSY.

        Raises:
            PlanOutdatedError: The plan is outdated, and the change will never be applied.
            UnavailableError: The outcome is unknown.
        """
        plan = _PLAN.get()
        if plan is not None and cluster not in plan:
            plan.setdefault(cluster, await self._read_revision(ask))
        planned = None if plan is None else plan[cluster]
        first = self._first_sent_at.pop(message.request, None)
        # Before its upgrade, a cluster may have a leader that ignores the envelope.
        while is_admin_change(message) and (current := await self._read_revision(ask)):
            basis = replace(planned or current, sent_at=current.sent_at)
            first = current.sent_at if first is None else first
            reply = await ask(AdminChange(message.request, basis, pack_message(message), first))
            if isinstance(reply, Rejected) and reply.reason is Rejection.BUSY:
                self._first_sent_at[message.request] = first
                if len(self._first_sent_at) > _BUSY_CHANGES_MAX:
                    del self._first_sent_at[next(iter(self._first_sent_at))]
            if not isinstance(reply, ChangeOutdated):
                return reply
            text = f"another command has changed {reply.subject} meanwhile"
            if reply.may_be_applied:
                raise UnavailableError(f"{text}, and this change may have preceded it", "unknown")
            if planned is not None:
                raise PlanOutdatedError(f"{text}, so this change was not applied: run it again")
            # Without a plan, the change depends on nothing that its sender has read.
        return await ask(message)

    async def _read_revision(self, ask: Ask) -> ChangeBasis | None:
        if not self._is_upgraded:
            features = await self._expect(FeaturesAre, GetFeatures, ask)
            if not features.features & FEATURE_RELEASE_0_7:
                return None
            self._is_upgraded = True
        reply = await self._expect(RevisionIs, GetRevision, ask)
        return ChangeBasis(reply.request, reply.revision, reply.revision)

    async def _expect(self, kind: type[_Reply], query: type[Message], ask: Ask) -> _Reply:
        while not isinstance(reply := await ask(query(self._network.new_request())), kind):
            await self._clock.sleep(_BUSY_S)
        return reply
