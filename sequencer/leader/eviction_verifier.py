"""Has the archivers verify the files that an eviction relies on (rule `evict-only-intact`).

Asynchronous, using only the ports.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence
from functools import partial

from corfu.archiver_connection import ArchiverConnection
from corfu.formats.archive_results import ArchiveProblem, VerifiedRange
from corfu.messages import VerifyArchive
from corfu.ports import UnansweredError
from corfu.sequencer.state.archive import config_of, progress_of
from corfu.sequencer.state.archive_placement import placement_of
from corfu.types import Address, Offset, Range

from .archive_members import ArchiveMembers
from .context import TermContext
from .eviction_limits import verified_until

_POLL_S = 0.5

_BUDGET_S_MIN, _BUDGET_S_MAX, _BUDGET_FACTOR = 10.0, 600.0, 4
"""An attempt may take this many times as long as the previous one, so a slow store succeeds."""

_PAUSE_S_MIN, _PAUSE_S_MAX = 0.25, 8.0
"""The pause after a failed attempt doubles within these bounds."""


class EvictionVerifier:
    """Sends `VerifyArchive`, for one term. No result is kept for a later eviction."""

    def __init__(
        self, context: TermContext, members: ArchiveMembers, urgent_mark: Callable[[], Offset]
    ) -> None:
        """`urgent_mark` returns the offset below which one verified copy is enough."""
        self._context = context
        self._members = members
        self._urgent_mark = urgent_mark
        self._connection = ArchiverConnection(context.driver, 0, _POLL_S)
        self._budget_s = _BUDGET_S_MIN
        self._pause_s = _PAUSE_S_MIN
        self._retry_at = -math.inf
        self._failed_inputs = 0, Offset(0)
        """The manifest number and urgent mark of the last failure. A change ends the pause."""
        self._failures = 0
        self._problem = ""

    def problem(self) -> str:
        """Return why the last verification has failed; "" if it has succeeded."""
        has_failed = self._pause_s > _PAUSE_S_MIN
        return f"the eviction waits for verified files: {self._problem}" if has_failed else ""

    async def verified_mark(self, wanted: Offset) -> Offset:
        """Return how far towards `wanted` the units may evict now."""
        context, began = self._context, self._context.now()
        start = max(context.state.trim_mark, context.core.log_start)
        if wanted <= start:
            return wanted
        inputs = progress_of(context.core.directory).number, self._urgent_mark()
        is_paused = began < self._retry_at and inputs == self._failed_inputs
        # The offsets below the log start do not wait for the verification of later ones.
        if is_paused or start > context.state.trim_mark or not (archivers := self._archivers()):
            return start
        if store := self._store():
            # They share the files, so one reads them. After a failure, the next one does.
            archivers = [archivers[self._failures % len(archivers)]]
        mark = await self._verify(archivers, Range(start, wanted))
        budget_s = min(_BUDGET_FACTOR * (context.now() - began), _BUDGET_S_MAX)
        if mark <= start or store != self._store():
            # One archiver's quick failure must not shorten the attempt of the next.
            self._budget_s = max(budget_s, self._budget_s)
            self._on_failure(inputs)
            return start
        self._budget_s, self._pause_s = max(budget_s, _BUDGET_S_MIN), _PAUSE_S_MIN
        return min(mark, wanted)

    def _store(self) -> str:
        config = config_of(self._context.core.directory)
        assert config is not None
        return config.store

    def _archivers(self) -> list[Address]:
        live = self._context.core.archive_handler.archivers(self._context.now())
        return list(dict.fromkeys(each.address for each in live))

    def _on_failure(self, inputs: tuple[int, Offset]) -> None:
        self._failures += 1
        self._failed_inputs, self._retry_at = inputs, self._context.now() + self._pause_s
        if self._pause_s < _PAUSE_S_MAX <= 2 * self._pause_s:
            self._context.log(f"WARNING: an eviction waits for verified files: {self._problem}")
        self._pause_s = min(2 * self._pause_s, _PAUSE_S_MAX)

    async def _verify(self, archivers: Sequence[Address], offsets: Range) -> Offset:
        """Wait until the files have enough verified copies, or all live archivers have replied."""
        results: list[VerifiedRange] = []
        self._problem = "the running archivers have too few intact copies"
        asks = {
            each: self._context.spawn(self._ask(each, offsets, results), "verify the archive")
            for each in archivers
        }
        try:
            while waiting := [
                task for each, task in asks.items() if each in self._archivers() and not task.done()
            ]:
                done, _ = await asyncio.wait(
                    waiting, timeout=_POLL_S, return_when=asyncio.FIRST_COMPLETED
                )
                mark = self._mark_of(results)
                is_complete = any(mark >= each.end for each in results)
                if is_complete or offsets.start < self._urgent_mark() <= mark:
                    break
                if not done:
                    await self._members.update()
        finally:
            for task in asks.values():
                task.cancel()
        return self._mark_of(results)

    def _mark_of(self, results: Sequence[VerifiedRange]) -> Offset:
        """Rule `evict-when-replicated`."""
        core = self._context.core
        placement = placement_of(core.directory)
        copies = placement.owner_count if placement else core.archive_handler.required_copies
        replicated = verified_until(results, 1 if self._store() else max(1, copies))
        return max(replicated, min(self._urgent_mark(), verified_until(results, 1)))

    async def _ask(self, archiver: Address, offsets: Range, results: list[VerifiedRange]) -> None:
        make = partial(VerifyArchive, start=offsets.start, end=offsets.end)
        try:
            result = await self._connection.query(archiver, make, self._budget_s)
        except UnansweredError:
            self._problem = f"the archiver at {archiver} did not answer"
            return
        if isinstance(result, VerifiedRange):
            results.append(result)
        elif isinstance(result, ArchiveProblem):
            self._problem = f"the archiver at {archiver} reports: {result.text}"
