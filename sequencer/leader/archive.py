"""The leader's part of the archive: turning it on, and evicting archived offsets from the units.

To *evict* is to raise the units' trim mark over offsets that the archive has. Asynchronous, using
only the ports.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from corfu.cluster.layout import Unit
from corfu.messages import (
    ArchiveConfig,
    ArchiveUsed,
    CreateGuarded,
    Message,
    SetArchive,
    UseArchive,
)
from corfu.messages.overloads import SetIdleArchive
from corfu.runtime.event_loop import wait_until_set
from corfu.sequencer.handlers.requests import BusyError, RejectedError
from corfu.sequencer.state.archive import ConfigureArchive, config_of, eviction_target, progress_of
from corfu.sequencer.state.archive_placement import placement_of
from corfu.sequencer.state.guarded import retention_refusal
from corfu.sequencer.state.idle_archive import ConfigureIdleArchive
from corfu.sequencer.state.marks import ARCHIVED, EVICT_UNTIL, LOG_START, mark_of
from corfu.sequencer.state.model import RaiseTrimMark
from corfu.types import OFFSET_MAX, Incarnation, Offset, Range

from .archive_activation import ArchiveActivator
from .archive_members import ArchiveMembers
from .compaction_lags import CompactionLags
from .context import TermContext
from .deletion import DeletionHandler
from .eviction_verifier import EvictionVerifier
from .group_scanner import prepare_trim
from .retention import SizeMeasurement
from .trim_limit import current_holds, request_limit

_POLL_S = 1.0
_FIRST_POLL_S = 0.05
"""An eviction that awaits the archivers' reports is retried after this time, which then doubles."""

_VERIFIED_S = 5.0
"""A verification is repeated if the scan for consumer groups delays its eviction by this long."""

_CHECK_TRIES = 3

_FREE_BYTES_MIN = 1 << 30
"""If a unit has less free space, all archived offsets are evicted from the units."""


async def ask_to_use_archive(context: TermContext, unit: Unit, session: Incarnation | None) -> bool:
    """Send `UseArchive` to a unit. Return True if that incarnation has replied."""
    message = UseArchive(context.driver.new_request(), session)
    reply = await context.ask(context.locate(unit).address, message, context.settings.seal_s)
    return isinstance(reply, ArchiveUsed) and reply.incarnation == unit.incarnation


class ArchiveManager:
    """Handles `SetArchive` and evicts archived offsets, for one leader term."""

    def __init__(self, context: TermContext, on_progress: Callable[[], None]) -> None:
        """`on_progress` is called when there is a new manifest, or a new request of an operator."""
        self._context = context
        self._on_progress = on_progress
        self._seen: tuple[object, ...] = ()
        self._wake = asyncio.Event()
        self._sizes: dict[Range, int] = {}
        self._by_size = Offset(0)
        self._lags = CompactionLags()
        self.members = ArchiveMembers(context)
        self._verifier = EvictionVerifier(context, self.members, self._urgent_mark)
        self._measured: tuple[object, ...] = ()
        self._evicting: asyncio.Task[None] | None = None
        self.activator = ArchiveActivator(context, self._units_problem, self._lacks_space)
        self.deletions = DeletionHandler(context, self.activator, self._verifier.problem)
        self._watching: asyncio.Task[None] | None = None
        self.may_evict: Callable[[], bool] = lambda: False
        """Returns True if every unit of the layout answers Reads with stop entries."""

    def on_state_changed(self) -> None:
        """Start or wake the background tasks, if the archive is on or idle."""
        directory = self._context.core.directory
        if directory.has_idle_archive and self._watching is None:
            self._watching = self._context.spawn(self.activator.run(), "activate the archive")
        if not directory.has_archive:
            return
        if self._evicting is None:
            self._evicting = self._context.spawn(self._run(), "evict")
        seen = (
            mark_of(directory, ARCHIVED),
            mark_of(directory, EVICT_UNTIL),
            progress_of(directory).run,
        )
        if seen != self._seen:
            self._seen = seen
            self._wake.set()
            self._on_progress()

    def close(self) -> None:
        """Cancel all tasks, at the end of the term."""
        for task in filter(None, (self._watching, self._evicting)):
            task.cancel()

    async def answer(self, request: Message) -> Message:
        """Configure the archive. Any other request activates it, and raises RejectedError."""
        if isinstance(request, SetIdleArchive) and self._context.core.directory.has_idle_archive:
            return await self._configure_idle(request)
        if isinstance(request, SetArchive | SetIdleArchive):
            return await self._configure(request)
        table = request.name if isinstance(request, CreateGuarded) else None
        reason = f"the table {table} under the log's retention" if table else "a policy or deletion"
        if (problem := await self.activator.activate(reason)) is None:
            raise BusyError("it has activated the archive")
        raise RejectedError(retention_refusal(table, problem) if table else problem)

    async def _configure_idle(self, request: SetIdleArchive) -> Message:
        context = self._context
        if not (outcome := await context.decide(ConfigureIdleArchive(request.config))).accepted:
            raise RejectedError(outcome.reason)
        context.log("an operator has configured the archive")
        return context.core.archive_handler.report(request.request, context.now())

    async def _configure(self, request: SetArchive | SetIdleArchive) -> Message:
        context, command = self._context, ConfigureArchive(request.config)
        was_on, old = context.core.directory.has_archive, config_of(context.core.directory)
        refusal = command.problem(context.core.directory)
        if refusal is None and not was_on:
            refusal = await self._units_problem()
        if refusal is None and not (outcome := await context.decide(command)).accepted:
            refusal = outcome.reason
        if refusal is not None:
            raise RejectedError(refusal)
        context.log(f"an operator has {'configured' if was_on else 'turned on'} the archive")
        if old is not None and request.config.copies < old.copies:
            self.members.on_fewer_expected()
        self._wake.set()
        return context.core.archive_handler.report(request.request, context.now())

    async def _units_problem(self) -> str | None:
        silent = list(self._context.state.active.units)
        for _ in range(_CHECK_TRIES):
            silent = await self._check(silent)
        if not silent:
            return None
        return (
            f"the units {[unit.id for unit in silent]} are down, or run a version without the "
            "archive: start or upgrade them first"
        )

    async def _check(self, units: list[Unit]) -> list[Unit]:
        """Ask units whether they support the archive. Return those that did not reply."""
        asks = [ask_to_use_archive(self._context, unit, None) for unit in units]
        answers = await asyncio.gather(*asks)
        return [unit for unit, answer in zip(units, answers, strict=True) if not answer]

    # Eviction.

    async def _run(self) -> None:
        retry_s = _FIRST_POLL_S
        while True:
            self._wake.clear()
            await self.members.update()
            awaits_reports = self.may_evict() and await self._evict()
            await wait_until_set(self._wake, retry_s if awaits_reports else _POLL_S)
            is_same_wait = awaits_reports and not self._wake.is_set()
            retry_s = min(2 * retry_s, _POLL_S) if is_same_wait else _FIRST_POLL_S

    async def _evict(self) -> bool:
        """Evict what is due. Return True if some of that lacks an intact copy in the archive."""
        context = self._context
        archived = mark_of(context.core.directory, ARCHIVED)
        config = config_of(context.core.directory)
        if config is None or archived <= context.state.trim_mark:
            return False
        wanted = min(archived, await self._wanted_mark(config, archived))
        if (allowed := self._allowed_mark(wanted)) > context.state.trim_mark:
            await self._evict_verified(allowed)
        # The worker requests the other checkpoints. Requesting all would never end, because each
        # checkpoint is a new entry.
        requested = context.core.archive_handler.requested_eviction
        awaited = max(requested, mark_of(context.core.directory, EVICT_UNTIL))
        await request_limit(context, min(wanted, awaited))
        mark = context.state.trim_mark
        return allowed > mark or wanted > max(mark, self._reported_until())

    async def _evict_verified(self, allowed: Offset) -> None:
        """Evict as far towards `allowed` as one verification reaches (rule `evict-only-intact`)."""
        context, old_mark = self._context, self._context.state.trim_mark
        if (mark := await self._verifier.verified_mark(allowed)) <= old_mark:
            return
        verified_at = context.now()
        self.members.on_eviction()
        await prepare_trim(context, mark)
        if context.now() - verified_at > _VERIFIED_S:
            mark = await self._verifier.verified_mark(mark)
        # A unit may have joined the layout meanwhile.
        if self.may_evict():
            await context.decide(RaiseTrimMark(self._allowed_mark(mark)))
        if old_mark < context.state.trim_mark < allowed:
            self._wake.set()

    def _allowed_mark(self, wanted: Offset) -> Offset:
        """Stop at a file that is reported missing. Offsets below the log start need no copy."""
        limit = max(self._reported_until(), mark_of(self._context.core.directory, LOG_START))
        return current_holds(self._context).allowed(min(wanted, limit))

    def _reported_until(self) -> Offset:
        """Return how far the archivers' reports allow an eviction."""
        # Reports omit the copies that others hold for a full owner. A verification reads those too.
        if placement_of(self._context.core.directory):
            return OFFSET_MAX
        return self.members.intact_until()

    async def _wanted_mark(self, config: ArchiveConfig, archived: Offset) -> Offset:
        context = self._context
        if self._lacks_space():
            return archived
        # Measuring asks every chain, so it is repeated only when more can be evicted.
        if config.hot_s and config.hot_bytes and self._measured != (archived, config):
            self._measured = archived, config
            measurement = SizeMeasurement(context, self._sizes)
            self._by_size = await measurement.start_of_newest(config.hot_bytes)
        ages = context.core.ages_at(context.now())
        cold = max(ages.older_than(config.hot_s), self._by_size) if config.hot_s else archived
        return max(min(cold, self.members.replicated_until()), self._urgent_mark())

    def _urgent_mark(self) -> Offset:
        """Return how far a deletion or a lack of space overrides rule `evict-when-replicated`."""
        context, directory = self._context, self._context.core.directory
        if self._lacks_space():
            return mark_of(directory, ARCHIVED)
        ages = context.core.ages_at(context.now())
        return max(
            context.core.archive_handler.requested_eviction,
            eviction_target(directory, ages),
            self._lags.eviction_target(directory, ages),
            mark_of(directory, LOG_START),
        )

    def _lacks_space(self) -> bool:
        context = self._context
        replies = map(context.core.tracker.last_reply, context.state.active.units)
        return any(each.probed.free_bytes < _FREE_BYTES_MIN for each in replies if each is not None)
