"""The leader's steps of a stream's deletion, and its report of what any deletion waits for.

The steps are to activate the archive, check the holds, store the start, and wait until every unit
has evicted the offsets below it. Asynchronous, using only the ports.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from msgspec.structs import replace

from corfu.archiver_connection import archivers_problem
from corfu.cluster.empty_ranges import EMPTY_RANGES_CELL, with_empty_range
from corfu.cluster.layout import Unit
from corfu.cluster.maintenance import attached_units
from corfu.messages import (
    ARCHIVE_IS_OFF,
    ArchiveRun,
    AwaitDeletion,
    CheckPartitionDeletion,
    DeleteGatewayStream,
    DeleteStream,
    DeletionHeld,
    DeletionProgress,
    Message,
    PartitionDeletionRuns,
    PolicyOwner,
    Rejected,
    Rejection,
    RunPartitionDeletion,
    SetGatewayPolicy,
    SetStreamPolicy,
    StreamStatesAre,
    Trim,
)
from corfu.refusals import reader_refusal
from corfu.sequencer.handlers.requests import RejectedError
from corfu.sequencer.state.archive import RequestRun, config_of, progress_of
from corfu.sequencer.state.closing import open_ranges
from corfu.sequencer.state.directory import STREAMS_REVISION, Kind
from corfu.sequencer.state.gateways import ChangeCell, cell_of
from corfu.sequencer.state.marks import ARCHIVED, mark_of
from corfu.sequencer.state.policies import (
    ChangeGatewayStream,
    ChangeStream,
    is_table_stream,
    state_of,
    streams_of_groups,
)
from corfu.types import OFFSET_MAX, Offset, Range

from .archive_activation import ArchiveActivator
from .context import TermContext
from .group_scanner import scan_for_jobs
from .holds import stream_rejection
from .trim import TrimOperation
from .trim_limit import current_holds

_WAIT_S_MAX = 1.0
_POLL_S = 0.02

_Planned = DeleteStream | DeleteGatewayStream
_Deletion = _Planned | SetStreamPolicy | SetGatewayPolicy
"""Clients of release 0.6 delete records with the last two."""


class DeletionHandler:
    """Handles the deletions of streams and `AwaitDeletion`, for one leader term."""

    def __init__(
        self,
        context: TermContext,
        activator: ArchiveActivator,
        verification_problem: Callable[[], str],
    ) -> None:
        """`verification_problem` returns why the last eviction has failed, or ""."""
        self._context = context
        self._activator = activator
        self._verification_problem = verification_problem
        self._storing = asyncio.Lock()
        """Deletions read and then replace the empty ranges, and the version of a policy."""

    async def delete(self, request: _Deletion) -> Message:
        """Store a stream's new start, which makes the archivers and units delete its records."""
        context, change = self._context, request.change
        self._check_granted(change.start)
        is_admin = isinstance(request, DeleteStream | SetStreamPolicy)
        if is_admin and not context.core.directory.has_policies:
            raise RejectedError(ARCHIVE_IS_OFF)
        is_idle = context.core.directory.has_idle_archive
        if is_admin and is_idle and (problem := await self._activator.activate("a deletion")):
            raise RejectedError(problem)
        is_forced = isinstance(request, DeleteStream) and request.is_forced
        if not is_forced:
            await scan_for_jobs(context, change.stream, change.start)
        async with self._storing:
            owner = state_of(context.core.directory, change.stream).owner
            is_own = owner in (PolicyOwner.GATEWAY, PolicyOwner.TOPIC)
            if isinstance(request, _Planned) and (is_admin or is_own):
                await self._store_empty_range(request)
            return await self._store_start(request, is_admin=is_admin, is_forced=is_forced)

    async def _store_empty_range(self, request: _Planned) -> None:
        """This comes first, so that no mirror sees the start without it."""
        directory, change = self._context.core.directory, request.change
        empty = Range(request.empty_from, change.start)
        cell = with_empty_range(cell_of(directory, EMPTY_RANGES_CELL), change.stream, empty)
        if directory.has_policies and cell is not None:
            await self._context.decide(ChangeCell(cell))

    async def _store_start(self, request: _Deletion, *, is_admin: bool, is_forced: bool) -> Message:
        context, change = self._context, request.change
        # A trim keeps the policy, so its order among concurrent changes does not matter.
        keeps_policy = isinstance(request, _Planned) and not change.hides
        while True:
            old = state_of(context.core.directory, change.stream)
            if keeps_policy:
                change = replace(change, based_on=old.version, owner=old.owner, policy=old.policy)
            deletes_topic = keeps_policy and not is_admin and old.owner is PolicyOwner.TOPIC
            drops = change.hides or deletes_topic
            held = None if is_forced or change.start <= old.start else self._held(request, drops)
            # A reader's refusal comes first, because neither waiting nor `--force` would end it.
            if (deletes_topic or (drops and held)) and (
                group := streams_of_groups(context.core.directory).get(change.stream)
            ):
                raise RejectedError(reader_refusal(group, "stream"))
            if held:
                return held
            command = ChangeStream if is_admin or deletes_topic else ChangeGatewayStream
            outcome = await context.decide(command(change))
            new = state_of(context.core.directory, change.stream)
            if outcome.accepted:
                revision = context.core.directory.number(Kind.ARCHIVE, STREAMS_REVISION)
                return StreamStatesAre(request.request, revision, (new,))
            if not keeps_policy or new.version == old.version:
                raise RejectedError(outcome.reason)

    def _held(self, request: _Deletion, drops: bool) -> Message | None:
        change, directory = request.change, self._context.core.directory
        if isinstance(request, DeleteStream) and is_table_stream(directory, change.stream):
            # `ChangeStream` refuses a table, even with `--force`, which a hold's text would advise.
            return None
        # An idle subscription or mirror may be far behind, although it has missed no record.
        end = min(change.start, request.empty_from if isinstance(request, _Planned) else OFFSET_MAX)
        rejected = stream_rejection(self._context, request.request, change.stream, end, drops=drops)
        if rejected is None or not isinstance(request, _Planned):
            return rejected
        return _held_reply(rejected)

    async def check_partitions(self, request: CheckPartitionDeletion) -> Message:
        """Refuse a deletion from a topic's partitions if it is held, or no worker would apply it.

        Only the worker knows the log offsets of Kafka offsets, so it stores the partitions' starts.
        """
        context, stream, end = self._context, request.stream, request.end
        self._check_granted(end)
        if not context.core.directory.has_policies:
            raise RejectedError(ARCHIVE_IS_OFF)
        if state_of(context.core.directory, stream).owner is not PolicyOwner.TOPIC:
            raise RejectedError("the topic's configs do not decide what its stream keeps")
        if problem := await self._activator.activate("a deletion"):
            raise RejectedError(problem)
        if (config := config_of(context.core.directory)) is not None and config.is_paused:
            raise RejectedError("the archive's policies are paused: see corfu archive")
        await scan_for_jobs(context, stream, end)
        # As for a drop, the topic's own configs hold nothing against its clients.
        if rejected := stream_rejection(context, request.request, stream, end, drops=True):
            return _held_reply(rejected)
        directory = context.core.directory
        revision = directory.number(Kind.ARCHIVE, STREAMS_REVISION)
        return StreamStatesAre(request.request, revision, (state_of(directory, stream),))

    async def run_partitions(self, request: RunPartitionDeletion) -> Message:
        """Request the eviction. After it, and after any earlier run, start a run."""
        context, handler = self._context, self._context.core.archive_handler
        self._check_granted(request.until)
        if not context.core.directory.has_archive:
            raise RejectedError(ARCHIVE_IS_OFF)
        handler.requested_eviction = max(handler.requested_eviction, request.until)
        async with self._storing:
            progress = progress_of(context.core.directory)
            # An unfinished run may have read an earlier checkpoint, or cover other streams.
            is_running = progress.finished_run < progress.run.number
            if is_running or context.state.trim_mark < request.until:
                return PartitionDeletionRuns(request.request, 0)
            run = ArchiveRun(progress.run.number + 1, request.until, stream=request.stream)
            await context.decide(RequestRun(run))
            is_stored = progress_of(context.core.directory).run.stream in (None, run.stream)
            return PartitionDeletionRuns(request.request, run.number if is_stored else 0)

    def _check_granted(self, offset: Offset) -> None:
        if offset > self._context.state.reserved_until:
            raise RejectedError(f"offset {offset} is above the tail")

    async def wait(self, request: AwaitDeletion) -> DeletionProgress:
        """Wait briefly for the eviction and the units, and report how far they are."""
        context, until = self._context, request.until
        is_confirmed = False
        with suppress(TimeoutError):
            async with asyncio.timeout(min(request.wait_ms / 1000, _WAIT_S_MAX)):
                while context.state.trim_mark < until:
                    await context.driver.sleep(_POLL_S)
                if request.wait_ms and self._units_behind(until):
                    # Probes carry the mark too, but seldom in an idle cluster.
                    trim = TrimOperation(context, lambda: None, self._activator)
                    reply = await trim.run(Trim(request.request, Offset(0), count_freed=False))
                    is_confirmed = not isinstance(reply, Rejected)
        state, directory = context.state, context.core.directory
        archived = mark_of(directory, ARCHIVED) if directory.has_archive else state.closed_until
        confirmed = until if is_confirmed or not self._units_behind(until) else Offset(0)
        marks = state.closed_until, max(archived, state.trim_mark), state.trim_mark, confirmed
        archivers = context.core.archive_handler.archivers(context.now())
        return DeletionProgress(
            request.request,
            tuple(min(until, each) for each in marks),
            self._obstacle(until, marks[1] if directory.has_archive else state.trim_mark),
            tuple(each.address for each in archivers),
        )

    def _units_behind(self, until: Offset) -> list[Unit]:
        """Return the units that have not reported a trim mark of `until`.

        A detached unit gets the mark with its next seal.
        """
        last_reply = self._context.core.tracker.last_reply
        return [
            unit
            for unit in attached_units(self._context.state.active)
            if (reply := last_reply(unit)) is None or reply.probed.trim_mark < until
        ]

    def _obstacle(self, until: Offset, reached: Offset) -> str:
        """Return what hinders a deletion below `until`, whose next step begins at `reached`."""
        context = self._context
        state, holds = context.state, current_holds(context)
        for each in open_ranges(state):
            units = map(state.active.unit, each.chain)
            if each.start < until and not any(map(context.is_responsive, units)):
                return _down_text(f"the chain of the units {list(each.chain)} is down")
        if state.trim_mark >= until and (
            silent := [u.id for u in self._units_behind(until) if not context.is_responsive(u)]
        ):
            return _down_text(f"the units {silent} do not answer")
        archivers = context.core.archive_handler.archivers(context.now())
        has_archive = context.core.directory.has_archive
        if has_archive and not archivers:
            return archivers_problem(archivers)
        if holds.allowed(until) < until and holds.allowed(until) <= reached:
            return f"it is {holds.limit_text(until)}"
        if state.trim_mark >= until > holds.transaction.copied_until(until):
            return (
                "a committed Kafka transaction is not yet copied to its topics: free some disk "
                "space, and start a gateway if none runs"
            )
        problem = archivers_problem(archivers) if has_archive else ""
        return problem or (self._verification_problem() if state.trim_mark < until else "")


def _held_reply(rejected: Rejected) -> DeletionHeld:
    # BUSY would not be final, and a delayed copy of the request could then delete the records.
    return DeletionHeld(rejected.request, rejected.detail, rejected.reason is Rejection.BUSY)


def _down_text(problem: str) -> str:
    return f"{problem}: start them, or see corfu status"
