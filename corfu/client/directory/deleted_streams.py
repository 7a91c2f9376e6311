"""Removal of the names of deleted streams, so that they use up no limit (rule `removal-waits`).

The archive's worker runs it. Without the archive, the Kinesis and Pulsar gateways do. Several
processes may run it at once. `id_expiry.py` has the writers' part.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping, Sequence

from corfu.api.shared_calls import SharedCalls
from corfu.client.directory.client import ID_VALID_S
from corfu.client.log_client import LogClient
from corfu.errors import LogStateError
from corfu.messages import (
    DELETED_STREAMS_KEPT,
    MIRROR_REGISTRY,
    NAMES_PER_MESSAGE_MAX,
    DeletedStream,
    RemoveDeletedStreams,
    StreamState,
    StreamStatesAre,
)
from corfu.runtime.loggers import LOG
from corfu.transactional.table_follower import TableFollower
from corfu.types import Offset, StreamId

REMOVAL_DELAY_S = 3 * ID_VALID_S
"""Least time from finding a deleted stream to removing it. It includes appends in flight."""

_LIST_VALID_S = 1.0
"""Time for which `DeletedStreamList.may_include` may miss a deletion."""


class DeletedStreamList:
    """A copy of the states of deleted streams. Calls raise the errors of the directory."""

    def __init__(self, log: LogClient) -> None:
        self._log = log
        self._states: dict[StreamId, StreamState] = {}
        self._revision = 0
        self._loaded_at = -math.inf
        self._lock = asyncio.Lock()
        self._valid_until = -math.inf
        self._calls = SharedCalls(log.endpoint.now)

    def may_include(self, name: str) -> bool:
        """Return False if a known stream was not deleted a moment ago. It sends no request."""
        log = self._log
        return (
            log.endpoint.now() >= self._valid_until or log.directory.known.get(name) in self._states
        )

    async def includes(self, name: str) -> bool:
        """Return True if a known stream is deleted. Concurrent calls share one update."""
        log = self._log
        states = await self._calls.call(
            None, lambda _: self.current(), log.internals.deadline(None)
        )
        self._valid_until = log.endpoint.now() + _LIST_VALID_S
        return log.directory.known.get(name) in states

    async def current(self) -> Mapping[StreamId, StreamState]:
        """Return the deleted streams, oldest first. Recently removed ones may be among them."""
        log = self._log
        deadline = log.internals.deadline(None)
        async with self._lock:
            # The changes do not include removals, so the copy is replaced from time to time.
            if log.endpoint.now() >= self._loaded_at + REMOVAL_DELAY_S:
                self._states = {}
                self._valid_until = -math.inf
                self._revision = 0
                self._loaded_at = log.endpoint.now()
            changed, self._revision = await log.archive.states(deadline, self._revision)
            for state in changed:
                self._states.pop(state.stream, None)
                if state.is_hidden:
                    self._states[state.stream] = state
        return self._states

    async def oldest(self, kept: int) -> list[StreamState]:
        """Return the deleted streams except the `kept` most recent ones."""
        states = list((await self.current()).values())
        return states[: max(0, len(states) - kept)]


async def restore_name(log: LogClient, name: str) -> None:
    """List a deleted stream again, as an append does. Its deleted records stay deleted."""
    log.directory.deleted.add(name)
    await log.directory.stream_ids((name,), log.internals.deadline(None), create=True)


async def check_unused(log: LogClient, name: str, state: StreamState) -> bool:
    """Return True if a stream certainly has no record since its deletion."""
    internals = log.internals
    deadline = internals.deadline(None)
    has_archive = await log.archive.is_on(fresh=False)
    trim_mark, tail = await internals.backend.edges(deadline)
    start = max(trim_mark, state.start if has_archive else Offset(state.topic_revision))
    try:
        last = await internals.scanner.last_record(
            state.stream, name, None, start, tail, deadline, "skip"
        )
    except LogStateError as error:
        LOG.info("the deleted stream %s is kept for now: %s", name, error)
        return False
    if last is not None and not has_archive:
        # With the archive, its worker does this.
        await restore_name(log, name)
    return last is None


async def remove_deleted_streams(log: LogClient) -> None:
    """Remove the deleted streams that are surplus now, after `REMOVAL_DELAY_S`.

    It always takes that long, unless it raises an error of the directory or of a read.
    """
    surplus = await _find_surplus(log)
    await log.endpoint.sleep(REMOVAL_DELAY_S)
    for at in range(0, len(surplus), NAMES_PER_MESSAGE_MAX):
        await _remove_unused(log, surplus[at : at + NAMES_PER_MESSAGE_MAX])


async def _find_surplus(log: LogClient) -> list[StreamState]:
    directory = log.directory
    deadline = log.internals.deadline(None)
    has_many_plain = await directory.count_streams(deadline) > DELETED_STREAMS_KEPT
    if not (has_many_plain or await log.archive.is_on(fresh=False)):
        return []
    surplus = await DeletedStreamList(log).oldest(DELETED_STREAMS_KEPT)
    await directory.learn_new_streams(log.internals.deadline(None))
    await log.guarded.learn_new(log.internals.deadline(None))
    guarded = {each.id for each in directory.guarded.values()}
    return [each for each in surplus if has_many_plain or each.stream in guarded]


async def _remove_unused(log: LogClient, states: Sequence[StreamState]) -> None:
    directory = log.directory
    # A mirror needs its target streams, even after it has copied their deletion.
    follower = TableFollower(log.internals.scanner)
    mirrored = await follower.read(MIRROR_REGISTRY, "skip", log.internals.deadline(None))
    unused = []
    for state in states:
        name = directory.names.get(state.stream)
        if name is None or ":" in name or name.encode() in mirrored:
            continue
        if await check_unused(log, name, state):
            unused.append(DeletedStream(name, state.stream, state.revision))
    if unused:
        message = RemoveDeletedStreams(log.endpoint.new_request(), tuple(unused))
        deadline = log.internals.deadline(None)
        await directory.expect(StreamStatesAre, message, deadline, "remove deleted streams")
