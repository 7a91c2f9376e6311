"""Handles the requests of mirrors and promotions. No I/O."""

from __future__ import annotations

from corfu.cluster.features import ClusterFeature
from corfu.cluster.skips import SKIP_END_MAX
from corfu.messages import (
    COPIES_PER_MESSAGE_MAX,
    CheckNotCopy,
    Message,
    MirrorUpdated,
    ProtectCopies,
    Rejection,
    ReleaseCopies,
    SkipOffsets,
    name_problem,
)
from corfu.refusals import copy_refusal
from corfu.sequencer.events import PendingEffects, SkipRequested
from corfu.sequencer.state.commands import has_skipped
from corfu.sequencer.state.guarded_rows import internal_ids
from corfu.sequencer.state.mirror_copies import ChangeCopies, is_copy, protected_copies
from corfu.sequencer.state.model import ApplyResult
from corfu.types import Address, StreamId

from .context import Handler, HandlerContext
from .directory import DirectoryHandler


class MirrorHandler:
    """Handles `ProtectCopies`, `ReleaseCopies`, `SkipOffsets` and `CheckNotCopy`."""

    def __init__(
        self, core: HandlerContext, outbox: PendingEffects, directory: DirectoryHandler
    ) -> None:
        self._core = core
        self._out = outbox
        self._directory = directory
        self.handlers: dict[type[Message], Handler] = {
            ProtectCopies: self._on_protect,
            ReleaseCopies: self._on_release,
            SkipOffsets: self._on_skip,
            CheckNotCopy: self._on_check,
        }

    def _admits(self, message: Message, sender: Address) -> bool:
        if not self._directory.admits(message, sender):
            return False
        if not (is_enabled := self._core.directory.is_enabled(ClusterFeature.RELEASE_0_7)):
            self._directory.refuse(message, sender, "first run corfu sequencer upgrade")
        return is_enabled

    def _on_protect(self, message: ProtectCopies, sender: Address, now: float) -> None:
        if not self._admits(message, sender):
            return
        directory, streams = self._core.directory, message.streams
        internal = set(internal_ids(directory, StreamId(0)))
        if len(streams) > COPIES_PER_MESSAGE_MAX:
            self._directory.refuse(message, sender, f"more than {COPIES_PER_MESSAGE_MAX} streams")
        elif wrong := [e for e in streams if e in internal or not 0 < e <= directory.last_id]:
            self._directory.refuse(message, sender, f"{wrong[0]} is not the id of a user's stream")
        else:
            self._change(ChangeCopies(message.mirror, streams, False), message, sender, now)

    def _on_release(self, message: ReleaseCopies, sender: Address, now: float) -> None:
        if self._admits(message, sender):
            self._change(ChangeCopies(message.mirror, (), True), message, sender, now)

    def _change(self, command: ChangeCopies, message: Message, sender: Address, now: float) -> None:
        def done(outcome: ApplyResult | None) -> None:
            if outcome is None:
                self._directory.ask_to_retry(message, sender)
            elif outcome.accepted:
                self._directory.send(sender, MirrorUpdated(message.request))
            else:
                self._directory.refuse(message, sender, outcome.reason)

        if problem := name_problem(command.mirror):
            self._directory.refuse(message, sender, problem)
        else:
            self._directory.propose(command, done, now)

    def _on_skip(self, message: SkipOffsets, sender: Address, _now: float) -> None:
        core = self._core
        if not self._admits(message, sender):
            return
        if message.until > SKIP_END_MAX:
            text = f"the log cannot skip to {message.until}: the limit is {SKIP_END_MAX}"
            self._directory.refuse(message, sender, text)
        elif has_skipped(core.state, core.directory, message.until):
            self._directory.send(sender, MirrorUpdated(message.request))
        else:
            self._out.notify(SkipRequested(message.until))
            core.reject(message.request, sender, Rejection.BUSY, "it is creating an epoch")

    def _on_check(self, message: CheckNotCopy, sender: Address, _now: float) -> None:
        if not self._admits(message, sender):
            return
        directory, stream = self._core.directory, message.stream
        if is_copy(directory, stream) and (copy := protected_copies(directory).get(stream)):
            self._directory.refuse(message, sender, copy_refusal(copy.name, stream, copy.mirror))
        else:
            self._directory.send(sender, MirrorUpdated(message.request))
