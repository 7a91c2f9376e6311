"""Handles the requests of mirrors and promotions. No I/O."""

from __future__ import annotations

from corfu.cluster.skips import SKIP_END_MAX
from corfu.messages import (
    COPIES_PER_MESSAGE_MAX,
    CheckNotCopy,
    Message,
    MirrorUpdated,
    ProtectCopies,
    ReleaseCopies,
    ServiceKind,
    SkipOffsets,
)
from corfu.refusals import copy_refusal
from corfu.sequencer.events import PendingEffects, SkipRequested
from corfu.sequencer.state.commands import has_skipped
from corfu.sequencer.state.guarded_rows import internal_ids
from corfu.sequencer.state.mirror_copies import ChangeCopies, is_copy, protected_copies
from corfu.sequencer.state.services import ServiceId
from corfu.types import StreamId

from .context import HandlerContext
from .requests import (
    BusyError,
    LeaderRequests,
    RejectedError,
    RequestHandler,
    check_count,
    check_names,
)
from .services import ServiceHandler


class MirrorHandler:
    """Handles `ProtectCopies`, `ReleaseCopies`, `SkipOffsets` and `CheckNotCopy`."""

    def __init__(
        self,
        core: HandlerContext,
        outbox: PendingEffects,
        leader: LeaderRequests,
        services: ServiceHandler,
    ) -> None:
        self._core = core
        self._out = outbox
        self._leader = leader
        self._services = services
        self.requests: dict[type[Message], RequestHandler] = {
            ProtectCopies: self._on_protect,
            ReleaseCopies: self._on_release,
            SkipOffsets: self._on_skip,
            CheckNotCopy: self._on_check,
        }

    async def _on_protect(self, message: ProtectCopies) -> Message:
        self._leader.require_upgrade()
        directory, streams = self._core.directory, message.streams
        internal = set(internal_ids(directory, StreamId(0)))
        check_count(streams, COPIES_PER_MESSAGE_MAX, "streams")
        if wrong := [e for e in streams if e in internal or not 0 < e <= directory.last_id]:
            raise RejectedError(f"{wrong[0]} is not the id of a user's stream")
        check_names([message.mirror])
        await self._leader.decide(ChangeCopies(message.mirror, streams, False))
        return MirrorUpdated(message.request)

    async def _on_release(self, message: ReleaseCopies) -> Message:
        self._leader.require_upgrade()
        check_names([message.mirror])
        await self._leader.decide(ChangeCopies(message.mirror, (), True))
        await self._services.remove(ServiceId(ServiceKind.MIRROR, message.mirror))
        return MirrorUpdated(message.request)

    async def _on_skip(self, message: SkipOffsets) -> Message:
        self._leader.require_upgrade()
        if message.until > SKIP_END_MAX:
            raise RejectedError(
                f"the log cannot skip to {message.until}: the limit is {SKIP_END_MAX}"
            )
        if not has_skipped(self._core.state, self._core.directory, message.until):
            self._out.notify(SkipRequested(message.until))
            raise BusyError("it is creating an epoch")
        return MirrorUpdated(message.request)

    async def _on_check(self, message: CheckNotCopy) -> Message:
        self._leader.require_upgrade()
        directory, stream = self._core.directory, message.stream
        if is_copy(directory, stream) and (copy := protected_copies(directory).get(stream)):
            raise RejectedError(copy_refusal(copy.name, stream, copy.mirror))
        return MirrorUpdated(message.request)
