"""The hold with which a mirror keeps its source from deleting uncopied records."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NoReturn

from corfu.client.log_client import LogClient
from corfu.errors import UnavailableError, UsageError
from corfu.gateway.kafka.broker.checkpoints import request_deadline
from corfu.messages import HOLDS_PER_MESSAGE_MAX, HoldForMirror, HoldsAre
from corfu.types import Offset

_ADVANCE_S = 1.0

_RELEASE_S = 3.0
"""A promoted mirror does not wait longer for its source, which may be down."""


class SourceHold:
    """One mirror's hold on its streams (rule `holds-limit-deletions`).

    Attributes:
        wanted: The end of a deletion that the source has held back for a mirror.
    """

    def __init__(
        self,
        source: LogClient,
        name: str,
        secret: bytes,
        streams: Sequence[str],
        warn: Callable[[str], None],
    ) -> None:
        """`name` appears in the source's status. `secret` identifies the hold."""
        self._source, self._name, self._warn = source, name, warn
        self._parts = {
            secret + at.to_bytes(4): tuple(streams[at : at + HOLDS_PER_MESSAGE_MAX])
            for at in range(0, len(streams), HOLDS_PER_MESSAGE_MAX)
        }
        self._problem = ""
        self.wanted = Offset(0)

    async def advance(self, offset: Offset) -> None:
        """Hold the streams from `offset` on. Warn of a refusal, and raise UnavailableError."""
        problem = ""
        try:
            await self._send(offset, request_deadline(self._source), holds=True)
        except UsageError as error:
            problem = str(error)
        if problem and problem != self._problem:
            self._warn(f"the source may delete records that are not copied yet: {problem}")
        self._problem = problem

    async def follow(self, cursor: Callable[[], Offset]) -> NoReturn:
        """Advance the hold to the stored cursor until cancelled."""
        while True:
            await self._source.endpoint.sleep(_ADVANCE_S)
            # The mirror's reader reports an outage, after it has committed what it has read.
            with suppress(UnavailableError):
                await self.advance(cursor())

    async def release(self) -> None:
        """End the hold of a promoted mirror, or else warn."""
        try:
            await self._send(Offset(0), self._source.endpoint.now() + _RELEASE_S, holds=False)
        except (UnavailableError, UsageError) as error:
            self._warn(
                f"the source may still hold records for this mirror ({error}): there, run "
                f"corfu retention release --mirror {self._name}"
            )

    async def _send(self, offset: Offset, deadline: float, *, holds: bool) -> None:
        log = self._source
        if not await log.directory.is_upgraded(deadline):
            if holds:
                raise UsageError("run corfu sequencer upgrade there")
            return
        for secret, streams in self._parts.items():
            held = streams if holds else ()
            message = HoldForMirror(log.endpoint.new_request(), secret, self._name, held, offset)
            reply = await log.directory.expect(HoldsAre, message, deadline, "hold the source")
            self.wanted = reply.wanted
