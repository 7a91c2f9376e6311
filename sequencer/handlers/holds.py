"""Handles the requests that change holds, and the archiver's query. No I/O."""

from __future__ import annotations

import hashlib

from corfu.messages import (
    HOLDER_LENGTH_MAX,
    HOLDS_PER_MESSAGE_MAX,
    HoldForMirror,
    HoldForSubscriptions,
    HoldsAre,
    LimitRetention,
    Message,
    ReleaseHold,
)
from corfu.sequencer.state.holds import ChangeMirrorHold, ChangeSubscriptionHolds, RemoveHold

from .context import HandlerContext
from .hold_list import HoldList, oldest_by_stream
from .requests import LeaderRequests, RejectedError, RequestHandler, check_names

_TOO_LARGE = (
    f"a request has at most {HOLDS_PER_MESSAGE_MAX} streams, and a holder's name at most "
    f"{HOLDER_LENGTH_MAX} characters"
)


class HoldHandler:
    """Handles the requests of `corfu.messages.holds`, except `GetHolds`, which waits for scans."""

    def __init__(self, core: HandlerContext, leader: LeaderRequests, holds: HoldList) -> None:
        self._core = core
        self._leader = leader
        self._holds = holds
        self.requests: dict[type[Message], RequestHandler] = {
            LimitRetention: self._on_limit,
            HoldForMirror: self._on_mirror,
            HoldForSubscriptions: self._on_subscriptions,
            ReleaseHold: self._on_release,
        }

    async def _on_limit(self, message: LimitRetention) -> Message:
        if len(message.ends) > HOLDS_PER_MESSAGE_MAX:
            raise RejectedError(_TOO_LARGE)
        await self._leader.confirm()
        oldest = oldest_by_stream(self._holds.on_retention(dict(message.ends)))
        return HoldsAre(message.request, tuple(oldest.values()), len(oldest))

    async def _on_mirror(self, message: HoldForMirror) -> Message:
        name, streams = message.mirror, message.streams
        if len(streams) > HOLDS_PER_MESSAGE_MAX or len(name) > HOLDER_LENGTH_MAX:
            raise RejectedError(_TOO_LARGE)
        check_names((name, *streams))
        self._leader.require_upgrade()
        digest = hashlib.sha256(message.secret).digest()
        self._holds.record_mirror(digest)
        command = ChangeMirrorHold(digest, name, streams, message.offset)
        if command.changes(self._core.directory):
            return await self._change(command, message)
        reply = self._reply(message)
        await self._leader.confirm()
        return reply

    async def _on_subscriptions(self, message: HoldForSubscriptions) -> Message:
        topics = message.topics
        longest = max((len(each.subscription) for each in topics), default=0)
        if len(topics) > HOLDS_PER_MESSAGE_MAX or longest > HOLDER_LENGTH_MAX:
            raise RejectedError(_TOO_LARGE)
        self._leader.require_upgrade()
        return await self._change(ChangeSubscriptionHolds(topics), message)

    async def _on_release(self, message: ReleaseHold) -> Message:
        self._leader.require_upgrade()
        await self._leader.decide(RemoveHold(message.revision))
        return self._reply(message)

    def _reply(self, message: Message) -> HoldsAre:
        return HoldsAre(message.request, wanted=self._holds.wanted)

    async def _change(
        self, command: ChangeMirrorHold | ChangeSubscriptionHolds, message: Message
    ) -> Message:
        self._holds.proposed[message.request] = command
        try:
            await self._leader.decide(command)
        finally:
            self._holds.proposed.pop(message.request, None)
        return self._reply(message)
