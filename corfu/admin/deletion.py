"""Trims and drops, as the API, the commands, the console, the gateways and the mirrors run them.

A client plans a deletion and waits for it. The leader runs its steps.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping, Sequence
from contextlib import aclosing, suppress

from msgspec import Struct
from msgspec.structs import replace

from corfu.admin.waiting import DeletionWait, Waiter, unfinished
from corfu.api.backend import Backend
from corfu.client.archive.client import ArchiveClient
from corfu.client.directory.client import DirectoryClient
from corfu.client.directory.guarded import GuardedDirectory
from corfu.client.directory.name_release import DeletedNames
from corfu.cluster.empty_ranges import EMPTY_RANGES_CELL, with_empty_range
from corfu.errors import LogStateError, TrimHeldError, UnavailableError
from corfu.formats.filters import Filter
from corfu.messages import (
    CheckPartitionDeletion,
    DeleteGatewayStream,
    DeleteStream,
    DeletionHeld,
    Message,
    PartitionDeletionRuns,
    PolicyOwner,
    RaiseArchiveCell,
    Rejected,
    Rejection,
    RunPartitionDeletion,
    StreamChange,
    StreamPolicy,
    StreamState,
    StreamStatesAre,
    Trim,
    TrimOption,
    TrimReached,
)
from corfu.refusals import TrimLimitError, error_of
from corfu.types import Offset, Range, State, StreamId

TRIM_BUDGET_S = 2.0
"""Timeout for each replica during a deletion, which goes through Paxos and to every unit."""

_SEARCH_S = 3.0

_RETRY_S = 1.0
"""A held deletion is repeated only with this much time left, so that its outcome is known."""


class Deletion(Struct, frozen=True):
    """A planned deletion of a stream's records below `start`.

    Attributes:
        name: The stream's name.
        state: Its state when the deletion was planned.
        change: What the leader is asked to store.
        is_forced: Whether the holds are ignored.
        as_admin: False for a gateway that has only its mark.
    """

    name: str
    state: StreamState
    change: StreamChange
    is_forced: bool
    as_admin: bool

    @property
    def start(self) -> Offset:
        """The stream's new start, unless it already begins later."""
        return self.change.start

    @property
    def hides(self) -> bool:
        """Whether the stream's name and policy are deleted too."""
        return self.change.hides


class Deleter:
    """A client's deletions. Every call may raise UnavailableError and UsageError.

    A UsageError or a TrimHeldError of a stream's deletion means that nothing is or will be deleted.
    """

    def __init__(
        self,
        backend: Backend,
        archive: ArchiveClient,
        directory: DirectoryClient,
        guarded: GuardedDirectory,
    ) -> None:
        self._backend = backend
        self._archive = archive
        self._directory = directory
        self._guarded = guarded
        self._cluster = archive.cluster
        self._names = DeletedNames(backend, directory, archive.cluster.endpoint)

    async def read_state(self, name: str, deadline: float) -> StreamState:
        """Return the state of an existing stream. The archive must be on, or able to start."""
        await self._archive.planned_status(deadline)
        await self._backend.check_names((name,), deadline)
        (stream,) = await self._backend.stream_ids((name,), deadline, create=False)
        return await self._archive.state_of(stream, deadline)

    async def plan_deletion(
        self,
        name: str,
        below: Offset,
        deadline: float,
        *,
        hides: bool = False,
        force: bool = False,
        as_admin: bool = True,
        state: StreamState | None = None,
    ) -> Deletion:
        """Plan to delete a stream's records below an offset, which is at most the tail.

        This changes nothing. A caller whose decision depends on the stream's `state` passes it.
        """
        state = state or await self.read_state(name, deadline)
        owner, policy = state.owner, state.policy
        # A Kafka topic keeps its policy. The log's retention might otherwise delete later records
        # that the topic's configs ask to keep.
        if hides and owner is PolicyOwner.ADMIN and not self._archive.is_topic(state.stream):
            owner, policy = PolicyOwner.NOBODY, StreamPolicy()
        elif hides and owner is PolicyOwner.GATEWAY:
            policy = StreamPolicy()
        change = StreamChange(state.stream, state.version, owner, policy, below, hides)
        return Deletion(name, state, change, force, as_admin)

    async def apply(self, plan: Deletion, waiter: Waiter, *, waits: bool = True) -> StreamState:
        """Have the leader carry out a plan, and return the stream's new state.

        Units cannot delete by stream, so this waits until they have evicted the deleted offsets.
        Unless `waits`, it returns as soon as the deletion is stored.
        """
        wait = DeletionWait(self._cluster, waiter)
        if plan.hides:
            self._directory.deleted.add(plan.name)
        else:
            await self._restore_refilled([plan.state], waiter.request_deadline())
        state = await self._store(plan, wait, waiter)
        if plan.hides:
            self._guarded.expire_id(state.stream)
        if waits:
            waiter.on_progress()
            with unfinished("the deletion is stored, and takes effect after the eviction"):
                await wait.until_evicted(self._archive, plan.start)
            self._archive.prefer_archive_below(plan.start)
            await wait.until_caches_expire(self._directory)
        return state

    async def _store(self, plan: Deletion, wait: DeletionWait, waiter: Waiter) -> StreamState:
        change, empty_from = plan.change, plan.start
        # One Kafka request may delete thousands of topics, so only a refusal starts their search.
        is_searched = plan.as_admin or (
            change.owner is not PolicyOwner.TOPIC and await self._archive.is_on(fresh=False)
        )
        if is_searched:
            empty_from = await self.empty_from(plan.state, plan.start, waiter)
        await self._cluster.check_leader_version()
        if self._cluster.has_previous_leader:
            return await self._store_in_steps(plan, empty_from, waiter.request_deadline())
        while True:
            # A refusal is final for its request id, so a delayed copy cannot delete anything.
            request = self._cluster.endpoint.new_request()
            message: Message = DeleteStream(request, change, empty_from, plan.is_forced)
            if not plan.as_admin:
                message = DeleteGatewayStream(request, change, empty_from)
            ask = self._directory.ask(message, math.inf, "delete records", TRIM_BUDGET_S)
            with unfinished("the deletion may or may not be stored"):
                reply = await wait.during(ask, "storing it", plan.start)
            if isinstance(reply, StreamStatesAre):
                return reply.states[0]
            if not isinstance(reply, DeletionHeld):
                raise UnavailableError(f"the leader answered {type(reply).__name__}", "unknown")
            if not is_searched:
                empty_from = await self.empty_from(plan.state, plan.start, waiter)
                is_searched = True
                continue
            await _wait_for_hold(reply, wait, waiter, plan.state.start)

    async def _store_in_steps(
        self, plan: Deletion, empty_from: Offset, deadline: float
    ) -> StreamState:
        """Run the leader's steps for a leader of release 0.6, which checks no holds."""
        change = plan.change
        if plan.as_admin:
            await self._archive.activate(deadline)
            old = (await self._directory.cells(deadline)).get(EMPTY_RANGES_CELL)
            if cell := with_empty_range(old, change.stream, Range(empty_from, plan.start)):
                await self._directory.raise_cell(cell, deadline, RaiseArchiveCell)
        elif change.owner is PolicyOwner.TOPIC:
            raise UnavailableError("a topic's deletion needs a leader of release 0.7: upgrade it")
        if not plan.hides:
            # A trim keeps the policy, so it need not be based on the plan's version.
            state = await self._archive.state_of(change.stream, deadline)
            change = replace(change, based_on=state.version, owner=state.owner, policy=state.policy)
        with unfinished("the deletion may or may not be stored"):
            return await self._archive.change_stream(change, deadline, as_admin=plan.as_admin)

    async def empty_from(self, state: StreamState, end: Offset, waiter: Waiter) -> Offset:
        """Search briefly for the offset after a stream's last record below `end`."""
        only, start = Filter(frozenset([state.stream])), end
        search_s = min(_SEARCH_S, waiter.left_s / 4)
        # A shorter range is still true, and a deletion must not depend on reading its records.
        with suppress(TimeoutError, UnavailableError, LogStateError):
            async with asyncio.timeout(search_s):
                while start > state.start:
                    first = found = Offset(max(state.start, start - max(4, end - start)))
                    async with aclosing(self._backend.scan(first, start, search_s, only)) as scan:
                        async for values in scan:
                            for each in values:
                                if each.state in (State.TRIMMED, State.LOST):
                                    return start
                                if each.headers and only.wants(each.headers):
                                    found = Offset(each.offset + 1)
                    if found > first:
                        return found
                    start = first
        return start

    async def trim_log(
        self, end: Offset, waiter: Waiter, *, count_freed: bool, force: bool
    ) -> TrimReached:
        """Trim the log below `end`, which is at most the tail, and return the leader's reply.

        With `count_freed`, the leader replies only after the units have freed what they can.
        """
        cluster, deadline = self._cluster, waiter.request_deadline()
        if end > cluster.trim_mark:
            await self._restore_refilled(await self._deleted_states(deadline), deadline)
        # `open` may have checked only a follower, and an old leader would delete more.
        while not await cluster.check_leader_version():
            await cluster.unconfirmed_tail(deadline)  # finds the leader
        options = (TrimOption.FORCE,) if force else ()
        message = Trim(cluster.endpoint.new_request(), end, count_freed, options)
        wait = DeletionWait(cluster, waiter)
        reached = await self._send_trim(message, wait)
        cluster.trim_mark = max(cluster.trim_mark, reached.mark)
        mark = max(reached.mark, reached.mark_before, end)
        if reached.mark < mark:
            # The trim has kept tables, which only the archive has.
            self._archive.prefer_archive_below(mark)
        if end:
            await wait.until_caches_expire(self._directory)
        return replace(reached, mark=mark)

    async def _send_trim(self, message: Trim, wait: DeletionWait) -> TrimReached:
        cluster, held = self._cluster, ""
        try:
            while True:
                ask = cluster.ask_leader(message, math.inf, "trim", TRIM_BUDGET_S)
                reply = await wait.during(ask, "trimming", message.mark)
                if isinstance(reply, TrimReached):
                    # An attempt that was held back may already have freed space.
                    return replace(reply, at_least=True) if held else reply
                await cluster.refresh()
                if isinstance(reply, Rejected):
                    error = error_of(reply)
                    held = reply.detail if isinstance(error, TrimLimitError) else ""
                    if reply.reason is Rejection.MALFORMED:
                        if held:
                            break
                        raise error
                await wait.pause("trimming", until=message.mark)
        except UnavailableError as error:
            if not held:
                raise UnavailableError(f"the trim may take effect: {error}", "unknown") from error
        raise TrimHeldError(f"the trim is {held}", cluster.trim_mark)

    async def prepare_erasure(self, name: str, deadline: float) -> StreamId:
        """Return a stream's id once the archive is on. An unknown name leaves it idle."""
        state = await self.read_state(name, deadline)
        await self._archive.activate(deadline)
        await self._restore_refilled([state], deadline)
        return state.stream

    # Kafka's DeleteRecords, whose gateway stores the partitions' starts between these two calls.

    async def check_partitions(
        self, stream: StreamId, end: Offset, waiter: Waiter, *, waits: bool = True
    ) -> None:
        """Raise TrimHeldError if a topic is held below `end`, after waiting for active holds."""
        wait = DeletionWait(self._cluster, waiter)
        while True:
            message = CheckPartitionDeletion(self._cluster.endpoint.new_request(), stream, end)
            ask = self._directory.ask(message, math.inf, "check the holds", TRIM_BUDGET_S)
            reply = await wait.during(ask, "checking the holds", end)
            if isinstance(reply, StreamStatesAre):
                return
            if not isinstance(reply, DeletionHeld):
                raise UnavailableError(f"the leader answered {type(reply).__name__}")
            if not waits:
                raise TrimHeldError(f"the deletion is {reply.text}", Offset(0))
            await _wait_for_hold(reply, wait, waiter, Offset(0))

    async def finish_partitions(
        self, ends: Mapping[StreamId, Offset], until: Offset, waiter: Waiter
    ) -> None:
        """Return once no reader gets what the gateways' checkpoint has deleted from some topics.

        `ends` were passed to `check_partitions`. The units must evict the offsets below `until`.
        """
        wait, only = DeletionWait(self._cluster, waiter), min(ends) if len(ends) == 1 else None
        while True:
            message = RunPartitionDeletion(self._cluster.endpoint.new_request(), only, until)
            deadline, doing = waiter.request_deadline(), "delete records"
            if run := (
                await self._directory.expect(PartitionDeletionRuns, message, deadline, doing)
            ).run:
                break
            await wait.pause("waiting for the eviction and for earlier runs", until=until)
        await wait.until_evicted(self._archive, until)
        while (await self._archive.status(waiter.request_deadline())).finished_run < run:
            await wait.pause("deleting the archived records", rewrites=True)
        # The worker has respected the holds that are newer than the first check.
        for stream, end in ends.items():
            await self.check_partitions(stream, end, waiter, waits=False)
        await wait.until_caches_expire(self._directory)

    # Deleted streams that have new records.

    async def hidden_streams(self, deadline: float) -> set[StreamId]:
        """Return the streams that were deleted, and have had no record since."""
        states = await self._deleted_states(deadline)
        return {each.stream for each in states} - await self._refilled(states, deadline)

    async def _restore_refilled(self, states: Sequence[StreamState], deadline: float) -> None:
        """Store that deleted streams are in use again, before a deletion removes the evidence."""
        if refilled := await self._refilled(states, deadline):
            listed = await self._backend.list_streams(deadline)
            names = [name for id_, name in listed.items() if id_ in refilled]
            self._directory.deleted.update(names)
            await self._backend.stream_ids(names, deadline, create=True)

    async def _deleted_states(self, deadline: float) -> list[StreamState]:
        if not await self._archive.is_on():
            return []
        states, _ = await self._archive.states(deadline)
        return [each for each in states if each.is_hidden]

    async def _refilled(self, states: Sequence[StreamState], deadline: float) -> set[StreamId]:
        """Return the deleted streams that have new records on the units. It needs no archiver."""
        if not (deleted := [each for each in states if each.is_hidden]):
            return set()
        evicted = (await self._archive.status(deadline)).trim_mark
        starts = {each.stream: max(each.start, evicted) for each in deleted}
        return await self._names.written(starts, deadline)


async def _wait_for_hold(
    held: DeletionHeld, wait: DeletionWait, waiter: Waiter, start: Offset
) -> None:
    """Pause while a holder may move on in time. Otherwise raise TrimHeldError."""
    if not held.is_active or waiter.left_s < _RETRY_S:
        raise TrimHeldError(f"nothing was deleted: the deletion is {held.text}", start)
    await wait.pause("waiting for a hold", held.text)
