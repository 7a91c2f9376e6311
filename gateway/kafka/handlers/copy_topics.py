"""Keeps transactions out of the topics that a mirror writes (rule `copy-has-one-writer`).

A transactional batch reaches its topic's stream only after the commit. The leader's refusal of that
append would come too late, so the gateway asks in advance.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterable

from corfu.client.log_client import LogClient
from corfu.errors import UnavailableError
from corfu.gateway.kafka.broker.checkpoints import request_deadline
from corfu.gateway.kafka.state.errors import Code
from corfu.refusals import MirrorCopyError
from corfu.types import StreamId

_VALID_S = 10.0
"""How long an admission holds. A failback turns a stream into a copy."""


class CopyTopics:
    """Asks the leader which streams are copies, and remembers those that are not."""

    def __init__(self, log: LogClient) -> None:
        self._log = log
        self._admitted_until: dict[StreamId, float] = {}

    def unchecked(self, streams: Iterable[StreamId]) -> list[StreamId]:
        """Return the streams about which the leader must be asked."""
        now, until = self._log.endpoint.now(), self._admitted_until
        return [each for each in dict.fromkeys(streams) if until.get(each, -math.inf) <= now]

    async def refusals(self, streams: Iterable[StreamId]) -> dict[StreamId, tuple[Code, str]]:
        """Return the error code and message of each stream that a transaction may not write now."""
        asked = self.unchecked(streams)
        results = await asyncio.gather(*map(self._ask, asked))
        if asked:
            now = self._log.endpoint.now()
            self._admitted_until = {k: v for k, v in self._admitted_until.items() if v > now}
        return {stream: each for stream, each in zip(asked, results, strict=True) if each}

    async def _ask(self, stream: StreamId) -> tuple[Code, str] | None:
        try:
            await self._log.directory.check_not_copy(stream, request_deadline(self._log))
        except MirrorCopyError as error:
            return Code.POLICY_VIOLATION, str(error)
        except UnavailableError:
            return Code.NOT_LEADER_OR_FOLLOWER, "the sequencer has not answered in time"
        self._admitted_until[stream] = self._log.endpoint.now() + _VALID_S
        return None
