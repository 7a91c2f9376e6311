"""Handles the requests that change holds, and the archiver's query. No I/O."""

from __future__ import annotations

import hashlib

from corfu.cluster.features import ClusterFeature
from corfu.messages import (
    HOLDER_LENGTH_MAX,
    HOLDS_PER_MESSAGE_MAX,
    HoldForMirror,
    HoldForSubscriptions,
    HoldsAre,
    LimitRetention,
    Message,
    ReleaseHold,
    name_problem,
)
from corfu.sequencer.state.holds import ChangeMirrorHold, ChangeSubscriptionHolds, RemoveHold
from corfu.sequencer.state.model import ApplyResult
from corfu.types import Address

from .context import Handler, HandlerContext
from .directory import DirectoryHandler
from .hold_list import HoldList, oldest_by_stream

_TOO_LARGE = (
    f"a request has at most {HOLDS_PER_MESSAGE_MAX} streams, and a holder's name at most "
    f"{HOLDER_LENGTH_MAX} characters"
)


class HoldHandler:
    """Handles the requests of `corfu.messages.holds`, except `GetHolds`, which waits for scans."""

    def __init__(self, core: HandlerContext, directory: DirectoryHandler, holds: HoldList) -> None:
        self._core = core
        self._directory = directory
        self._holds = holds
        self.handlers: dict[type[Message], Handler] = {
            LimitRetention: self._on_limit,
            HoldForMirror: self._on_mirror,
            HoldForSubscriptions: self._on_subscriptions,
            ReleaseHold: self._on_release,
        }

    def _on_limit(self, message: LimitRetention, sender: Address, now: float) -> None:
        def answer() -> Message:
            oldest = oldest_by_stream(self._holds.on_retention(dict(message.ends)))
            return HoldsAre(message.request, tuple(oldest.values()), len(oldest))

        if len(message.ends) > HOLDS_PER_MESSAGE_MAX:
            self._directory.refuse(message, sender, _TOO_LARGE)
        else:
            self._directory.confirm_and_reply(message, sender, answer, now)

    def _on_mirror(self, message: HoldForMirror, sender: Address, now: float) -> None:
        name, streams = message.mirror, message.streams
        digest = hashlib.sha256(message.secret).digest()
        command = ChangeMirrorHold(digest, name, streams, message.offset)
        if len(streams) > HOLDS_PER_MESSAGE_MAX or len(name) > HOLDER_LENGTH_MAX:
            self._directory.refuse(message, sender, _TOO_LARGE)
        elif problem := next(filter(None, map(name_problem, (name, *streams))), None):
            self._directory.refuse(message, sender, problem)
        elif self._admits(message, sender):
            self._holds.record_mirror(digest)
            if command.changes(self._core.directory):
                self._change(command, message, sender, now)
            else:
                reply = self._reply(message)
                self._directory.confirm_and_reply(message, sender, lambda: reply, now)

    def _on_subscriptions(self, message: HoldForSubscriptions, sender: Address, now: float) -> None:
        topics = message.topics
        longest = max((len(each.subscription) for each in topics), default=0)
        if len(topics) > HOLDS_PER_MESSAGE_MAX or longest > HOLDER_LENGTH_MAX:
            self._directory.refuse(message, sender, _TOO_LARGE)
        elif self._admits(message, sender):
            self._change(ChangeSubscriptionHolds(topics), message, sender, now)

    def _on_release(self, message: ReleaseHold, sender: Address, now: float) -> None:
        if self._admits(message, sender):
            self._change(RemoveHold(message.revision), message, sender, now)

    def _reply(self, message: Message) -> HoldsAre:
        return HoldsAre(message.request, wanted=self._holds.wanted)

    def _admits(self, message: Message, sender: Address) -> bool:
        if not self._directory.admits(message, sender):
            return False
        if not (is_enabled := self._core.directory.is_enabled(ClusterFeature.RELEASE_0_7)):
            self._directory.refuse(message, sender, "first run corfu sequencer upgrade")
        return is_enabled

    def _change(
        self,
        command: ChangeMirrorHold | ChangeSubscriptionHolds | RemoveHold,
        message: Message,
        sender: Address,
        now: float,
    ) -> None:
        proposed = self._holds.proposed

        def done(outcome: ApplyResult | None) -> None:
            proposed.pop(message.request, None)
            if outcome is None:
                self._directory.ask_to_retry(message, sender)
            elif outcome.accepted:
                self._directory.send(sender, self._reply(message))
            else:
                self._directory.refuse(message, sender, outcome.reason)

        if message.request not in proposed:
            if not isinstance(command, RemoveHold):
                proposed[message.request] = command
            self._directory.propose(command, done, now)
