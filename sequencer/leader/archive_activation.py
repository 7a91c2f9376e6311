"""Activation of an idle archive when it is first needed (rule `idle-until-needed`).

A request that is impossible without the archive activates it at once. Tables and the policies of
gateways work without it, so they activate it only when there is something to delete. Until then an
operator can still choose the store. Asynchronous, using only the ports.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence

from msgspec.structs import replace

from corfu.archiver_connection import ArchiverConnection, no_archiver_text
from corfu.cluster.archive_room import may_share_disk
from corfu.messages import ArchiveConfig, ArchiverInfo, GuardedKind, StreamPolicy, StreamState
from corfu.sequencer.state.credentials import revision_of
from corfu.sequencer.state.directory import Directory, Kind
from corfu.sequencer.state.guarded_rows import all_guarded
from corfu.sequencer.state.idle_archive import ActivateArchive, idle_config_of
from corfu.sequencer.state.policies import states_after
from corfu.sequencer.state.retention import retention_of
from corfu.text.display import size_text
from corfu.types import Offset, Range, StreamId

from .context import TermContext
from .placement import server_counters
from .retention import SizeMeasurement

SETUP_S = 15.0
"""Time after the first archiver's start in which only a request activates the archive.

A script that starts archivers and then runs `corfu archive on` thus finds the archive off.
"""

_POLL_S = 2.0
_RETRY_S = 10.0
_WAIT_S = 0.1
_CHECK_STORE_S = 30.0

_HEARTBEAT_WAIT_S = 3.0
"""After a failover, the new leader has heard from the live archivers within this time."""

_POLICIES_REASON = "tables or the policies of topics"

_CUT_BYTES = 128 << 20
"""Room for a cut and a rewrite. With less, only cuts of deleted records may fit."""

_UNITS_WAIT_S = 5.0
"""Time for a dead unit to leave the layout."""


class StoredPolicies:
    """A summary of the tables and of the gateways' policies, updated from the changed rows.

    Attributes:
        kept: The streams that the log's retention must skip, which need no archive without one.
        has_deletion: Whether a gateway has deleted records.
        time_s: The shortest retention time or compaction lag; 0 if there is none.
        size_bytes: The smallest retention size; 0 if there is none.
    """

    def __init__(self) -> None:
        self._revision = self._last_id = 0
        self._policies: dict[StreamId, StreamPolicy] = {}
        self.kept: set[StreamId] = set()
        self._has_table = self.has_deletion = False
        self.time_s = self.size_bytes = 0

    @property
    def is_empty(self) -> bool:
        """Whether the log's retention is all that applies."""
        return not (self._has_table or self._policies or self.has_deletion)

    def update(self, directory: Directory) -> None:
        """Apply the changes since the last call."""
        if not self._has_table and self._last_id != directory.last_id:
            self._last_id = directory.last_id
            self._has_table = any(e.kind is GuardedKind.TABLE for e in all_guarded(directory))
        if states := states_after(directory, self._revision, len(directory.entries(Kind.POLICY))):
            self._add(states)

    def _add(self, states: Sequence[StreamState]) -> None:
        self._revision = states[-1].revision
        for state in states:
            self.has_deletion |= state.start > 0
            self._policies.pop(state.stream, None)
            self.kept.discard(state.stream)
            if state.is_kept_forever:
                self.kept.add(state.stream)
            elif state.policy != StreamPolicy():
                self._policies[state.stream] = state.policy
        policies = set(self._policies.values())
        self.time_s = _lowest(*(_lowest(each.time_s, each.lag_s_max) for each in policies))
        self.size_bytes = _lowest(*(each.size_bytes for each in policies))


def _lowest(*limits: int) -> int:
    """Return the lowest of some limits, where 0 stands for no limit."""
    return min(filter(None, limits), default=0)


class ArchiveActivator:
    """Turns an idle archive on, for one leader term."""

    def __init__(
        self,
        context: TermContext,
        units_problem: Callable[[], Awaitable[str | None]],
        lacks_space: Callable[[], bool],
    ) -> None:
        """`units_problem` returns why the units cannot use an archive, or None."""
        self._context = context
        self._units_problem = units_problem
        self._lacks_space = lacks_space
        self._heard_all_at = context.now() + _HEARTBEAT_WAIT_S * bool(context.state.active.epoch)
        self._activating = asyncio.Lock()
        self._policies = StoredPolicies()
        self._sizes: dict[Range, int] = {}
        self._measured = Offset(0), 0
        """The end of the log and the size limit that it did not exceed."""

    @property
    def _archivers(self) -> tuple[ArchiverInfo, ...]:
        return self._context.core.archive_handler.archivers(self._context.now())

    async def activate(
        self, reason: str, *, dry_run: bool = False, is_requested: bool = True
    ) -> str | None:
        """Turn the archive on if it is idle. Return why that is impossible, or None.

        `reason` completes the sentence "activated the archive for ...". With `dry_run`, this only
        checks that an archiver runs. `is_requested` is False if nobody is waiting for the result.
        """
        context = self._context
        assert context.core.directory.has_policies
        while not self._archivers and context.now() < self._heard_all_at:
            await context.driver.sleep(_WAIT_S)
        async with self._activating:
            if (config := idle_config_of(context.core.directory)) is None:
                return None
            if not (archivers := self._archivers):
                return self._no_archiver_text()
            if dry_run:
                return None
            command = ActivateArchive(replace(config, revision=1))
            problem = (
                command.problem(context.core.directory)
                or await self._store_problem(config, archivers, is_requested=is_requested)
                or await self._wait_for_units()
                or (await context.decide(command)).reason
            )
        if not problem:
            context.log(f"activated the archive for {reason}")
        is_on = context.core.directory.has_archive
        return None if is_on else f"the archive is off, and cannot be activated: {problem}"

    def _no_archiver_text(self) -> str:
        core = self._context.core
        has_keys = bool(revision_of(core.directory))
        return no_archiver_text([each.address for each in core.state.replicas], has_keys=has_keys)

    async def _wait_for_units(self) -> str | None:
        context = self._context
        deadline = context.now() + _UNITS_WAIT_S
        while (problem := await self._units_problem()) and context.now() < deadline:
            await context.driver.sleep(_WAIT_S)
        return problem

    async def _store_problem(
        self, config: ArchiveConfig, archivers: Sequence[ArchiverInfo], *, is_requested: bool
    ) -> str | None:
        """Return why the store cannot take the log, whose retention would then stop."""
        if len(archivers) < min(config.copies, self._context.state.active.min_replicas):
            return f"it keeps {config.copies} copies: start more archivers (corfu archive start)"
        if config.store:
            connection = ArchiverConnection(self._context.driver, 0, _WAIT_S)
            for each in archivers:
                if why := await connection.check_store(each.address, config.store, _CHECK_STORE_S):
                    return f"the archiver at {each.address} cannot use {config.store}: {why}"
            return None
        copies = min(len(archivers), max(config.copies, self._context.state.wanted_replicas))
        share = copies / len(archivers)
        rooms = [await self._room_of(each, share, is_requested=is_requested) for each in archivers]
        # A requested deletion does not wait for full archivers that a commit can do without.
        spare = copies - min(copies, self._context.state.active.min_replicas) if is_requested else 0
        if (least := sorted(rooms)[spare]) == math.inf:
            return None
        room = int(least)
        if not (excess := await self._excess_bytes(max(1, room))):
            return None
        return (
            f"the archivers have room for {size_text(room)}, and the log is larger by "
            f"{size_text(excess)}: give them more space, or turn the archive on regardless with "
            "`corfu archive on`"
        )

    async def _room_of(self, archiver: ArchiverInfo, share: float, *, is_requested: bool) -> float:
        """Return the size of the largest log of which an archiver can store its `share`.

        Each eviction frees the part of a file that the units on the archiver's disk have stored.
        """
        if is_requested or archiver.free_bytes >= _CUT_BYTES:
            chains = self._context.state.wanted_chains
            share -= await self._count_units_on_disk(archiver) / chains
        return archiver.free_bytes / share if share > 0 else math.inf

    async def _count_units_on_disk(self, archiver: ArchiverInfo) -> int:
        """Count the units on an archiver's host that may use its disk, by its size and space."""
        context = self._context
        host = (context.driver.resolve(archiver.address) or archiver.address).host
        units = (context.locate(unit).address for unit in context.state.active.units)
        if not (near := [at for at in units if at.host == host]):
            return 0
        asks = (server_counters(context, at) for at in (archiver.address, *near))
        own, *others = await asyncio.gather(*asks)
        return sum(may_share_disk(archiver, own, other) for other in others)

    async def _excess_bytes(self, size_bytes: int) -> int:
        """Return by how much the log is larger than `size_bytes`; 0 if it is not."""
        state = self._context.state
        if self._measured == (state.closed_until, size_bytes):
            return 0
        measurement = SizeMeasurement(self._context, self._sizes)
        if (excess := await measurement.below(state.closed_until) - size_bytes) > 0:
            return excess
        if not measurement.unmeasured:
            self._measured = state.closed_until, size_bytes
        return 0

    async def run(self) -> None:
        """Activate the archive once a table or a stored policy is due. Return when it is on."""
        context = self._context
        no_archiver_at, logged = context.now(), ""
        while (config := idle_config_of(context.core.directory)) is not None:
            if not self._archivers:
                no_archiver_at = context.now()
            elif (
                context.now() - no_archiver_at >= SETUP_S
                and await self._is_due(config)
                and (problem := await self.activate(_POLICIES_REASON, is_requested=False))
            ):
                # The free space in a text changes all the time.
                if logged != (words := "".join(filter(str.isalpha, problem))):
                    logged = words
                    context.log(f"WARNING: tables and topics free no space: {problem}")
                await context.driver.sleep(_RETRY_S)
            await context.driver.sleep_coalesced(_POLL_S)

    async def _is_due(self, config: ArchiveConfig) -> bool:
        """Return True if an active archive might delete a record now."""
        context, policies = self._context, self._policies
        policies.update(context.core.directory)
        if policies.kept and retention_of(context.core.directory).trims and not config.is_paused:
            return True
        start = context.state.trim_mark
        if policies.is_empty or config.is_paused or context.state.closed_until <= start:
            return False
        age_s = context.core.ages_at(context.now()).age_s(start)
        is_old = age_s >= min(config.hot_s, policies.time_s or config.hot_s)
        # Without the archive, one unfinished job holds back the retention of all streams.
        is_held = context.core.group_handler.holds.count > 0
        if is_old or is_held or policies.has_deletion or self._lacks_space():
            return True
        size_bytes = _lowest(config.hot_bytes, policies.size_bytes)
        return bool(size_bytes) and await self._excess_bytes(size_bytes) > 0
