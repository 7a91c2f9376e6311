"""Lets a gateway serve before it has replayed what was appended while no gateway ran.

Every stream is a topic with consecutive offsets, so all records must be counted eventually. Replay
skips that range, loads each stream that a request needs with a filtered read, and loads the others
in the background. `state/skipped.py` has the rules.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable
from contextlib import aclosing
from functools import partial

from corfu.client.log_client import LogClient
from corfu.errors import UnavailableError
from corfu.formats.disk_reserve import Reserve
from corfu.formats.value import Value
from corfu.gateway.core.membership import live_gateways
from corfu.gateway.core.tasks import LOG, retry_until_available, run_until_first
from corfu.gateway.kafka.state.model import GatewayState, ParsedEntry, StateSnapshot
from corfu.gateway.kafka.state.skipped import ALL_STREAMS, SkippedEntries
from corfu.runtime.event_loop import wait_until_set
from corfu.types import Offset, Range, State, StreamId

from .checkpoints import REQUEST_TIMEOUT_S, CheckpointPointer, request_deadline
from .recovery import BrokerSettings, RecoveringReplayer

_LOADS_MAX = 16
"""Limit on the streams that are loaded for requests at the same time."""

_LAST_READ_OFFSETS = 1024
"""Replay waits for a load that is this close to it, or else a busy stream would never be loaded."""

_YIELD_EVERY_ENTRIES, _RECORDS_PER_ENTRY = 32, 16
"""A load yields to clients after this many entries. That many records count as one more entry."""


class LoadingReplayer(RecoveringReplayer):
    """A replayer whose state may lack the records of some streams after the start.

    `catch_up` does not wait for those records. Check `is_loaded` before using a partition.

    Attributes:
        on_loaded: Callbacks that run when all streams have been loaded.
    """

    def __init__(self, log: LogClient, member: int, settings: BrokerSettings) -> None:
        super().__init__(log, member, settings)
        self.on_loaded: list[Callable[[], None]] = []
        self._may_skip = True
        self._skipped: SkippedEntries | None = None
        self._prefix: StateSnapshot | None = None
        """The state before the skipped range, to which replay returns if it stops early."""
        self._requested: set[StreamId] = set()
        self._requests: asyncio.Queue[StreamId] = asyncio.Queue()
        self._needs_all = asyncio.Event()
        self._progress = asyncio.Event()
        self._is_stalled = False

    def is_loaded(self, stream: StreamId = ALL_STREAMS) -> bool:
        """Return True unless replay has skipped records of a stream; by default, of any stream."""
        return self._skipped is None or self._skipped.is_loaded(stream)

    def check_invariants(self) -> None:
        """Assert that replay is in exactly one of its modes, and that this mode is consistent.

        It runs in log order, or with deferred operations, or with a skipped range.
        """
        self.state.check_invariants()
        self.deferred.check_invariants()
        assert (self._skipped is None) == (self._prefix is None)
        if self._skipped is not None:
            assert not self.deferred.by_offset
            self._skipped.check_invariants()

    async def load(self, streams: Iterable[StreamId]) -> None:
        """Wait until some streams are loaded. After UnavailableError, their loads continue."""
        state = self.state
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                await self._wait_until_loaded(sorted(streams))
        except TimeoutError:
            raise UnavailableError("the gateway is still loading the topic") from None
        if self.state is not state:
            raise UnavailableError("the gateway state was replaced while the topic was loading")

    async def checkpoint(self) -> None:
        """Load all streams, and then checkpoint the current state."""
        await self._wait_until_loaded([ALL_STREAMS])
        await super().checkpoint()

    async def checkpoint_now(self, reserve: Reserve) -> None:
        """Like `RecoveringReplayer.checkpoint_now`, but do nothing while loading makes progress."""
        if self._skipped is None:
            await super().checkpoint_now(reserve)
            return
        self._needs_all.set()
        # On a full disk, a hole can be filled only after a trim of what precedes it.
        reached = self._skipped.missing(ALL_STREAMS).start
        if self._is_stalled and (state := await self._replay_from_checkpoint(reached)):
            await self._store_checkpoint(state, reserve)

    # Choosing the range to skip.

    async def _rebuild(self, draft: GatewayState, pointer: CheckpointPointer) -> None:
        """Let a cluster's first gateway checkpoint the empty state, if replay can then skip."""
        start = self.trim_mark
        # Only a rebuild raises the Kafka offsets at a range that a restore or promotion skipped.
        is_plain = not pointer.era and not self.log.connection.layout.skipped
        if is_plain and await self._find_range(start):
            await self.log.directory.refresh_shapes(request_deadline(self.log))
            # Only a rebuild infers topics from shapes, such as those that a mirror has set.
            if not self.log.directory.shapes:
                draft.at = start
                return
        await super()._rebuild(draft, pointer)

    async def _find_range(self, start: Offset) -> Range | None:
        """Return the range that replay from `start` should skip, if any."""
        log, state, offsets_min = self.log, self.state, self._settings.skipped_offsets_min
        try:
            tail = await log.tail(timeout=REQUEST_TIMEOUT_S)
            if tail - start < offsets_min:
                return None
            # Such a gateway keeps the checkpoint recent, and serves until this one has caught up.
            members = {each.member for each in await live_gateways(log, request_deadline(log))}
            if any(node.member in members for node in state.nodes.values()):
                return None
            await log.directory.streams(request_deadline(log))
            await log.guarded.learn_new(request_deadline(log))
            if not state.has_room_for_unnamed(len(log.directory.names.keys() - state.generations)):
                return None
            internal = state.streams.notes, state.streams.pending
            found = await _longest_range_without(log, internal, Range(start, tail))
        except UnavailableError as error:
            LOG.warning("replaying all streams before serving: %s", error)
            return None
        return found if found and found.end - found.start >= offsets_min else None

    # Replay.

    async def _replay_until_stopped(self) -> None:
        found = await self._find_range(self.state.at) if self._may_skip else None
        if found is not None:
            await retry_until_available(self.log, partial(self._replay, found.start))
        self._may_skip = False
        if found is None or not self.is_replaying:
            await super()._replay_until_stopped()
            return
        LOG.info("loading offsets %d to %d in the background", found.start, found.end - 1)
        self._prefix = StateSnapshot(self.state)
        self._skipped = SkippedEntries(self.state, found.end)
        self._wake()
        await run_until_first(super()._replay_until_stopped(), self._run_loads(self._skipped))

    async def _load_state(self) -> None:
        if self._prefix is None:
            await super()._load_state()
            return
        # A rebuild needs a prefix of the log, so replay in log order finds the problem again.
        self._set_state(self._prefix.restore())
        self._end_loading()
        await retry_until_available(self.log, self._load)

    def _can_pass(self, streams: Collection[StreamId]) -> bool:
        return not self._may_skip and self._skipped is None and super()._can_pass(streams)

    def _apply(self, parsed: ParsedEntry) -> bool:
        if (skipped := self._skipped) is None:
            return super()._apply(parsed)
        if skipped.needed_by(parsed) or not self._is_below_floor(parsed):
            return False
        self._announce(skipped.apply(parsed))
        if skipped.divergence:
            self._stop(parsed.value.offset, skipped.divergence.value)
        return True

    def _apply_foreign(self, values: list[Value], start: int) -> bool:
        return self._skipped is None and super()._apply_foreign(values, start)

    async def _wait_to_apply(self, parsed: ParsedEntry) -> None:
        if self._skipped is not None and (needed := self._skipped.needed_by(parsed)):
            await self._wait_until_loaded(needed)
        else:
            await super()._wait_to_apply(parsed)

    # Loading streams.

    async def _wait_until_loaded(self, streams: Collection[StreamId]) -> None:
        for stream in streams:
            if stream == ALL_STREAMS:
                self._needs_all.set()
            elif not self.is_loaded(stream) and stream not in self._requested:
                self._requested.add(stream)
                self._requests.put_nowait(stream)
        for stream in streams:
            while not self.is_loaded(stream):
                await self._progress.wait()

    async def _run_loads(self, skipped: SkippedEntries) -> None:
        """Load all streams. Returns only if replay has stopped."""

        async def load(stream: StreamId) -> None:
            await retry_until_available(self.log, partial(self._load_stream, skipped, stream))

        async def load_requested() -> None:
            while self.is_replaying:
                await load(await self._requests.get())

        async def load_all() -> None:
            await wait_until_set(self._needs_all, self._settings.load_delay_s)
            await load(ALL_STREAMS)

        await run_until_first(load_all(), *(load_requested() for _ in range(_LOADS_MAX)))
        if self._skipped is None:
            await asyncio.get_running_loop().create_future()

    async def _load_stream(self, skipped: SkippedEntries, stream: StreamId) -> None:
        only = () if stream == ALL_STREAMS else (stream,)
        while self.is_replaying and not skipped.is_loaded(stream):
            start, end = skipped.missing(stream)
            if end - start <= _LAST_READ_OFFSETS:
                skipped.stop_skipping(stream)
            scan = self.log.heads(start, end, only=only, timeout=REQUEST_TIMEOUT_S)
            try:
                async with aclosing(scan):
                    async for values in scan:
                        if not await self._load_values(skipped, stream, values):
                            return
            except UnavailableError:
                self._is_stalled = True
                raise

    async def _load_values(
        self, skipped: SkippedEntries, stream: StreamId, values: list[Value]
    ) -> bool:
        """Apply the values of a stream's load. Return False if the load has ended."""
        work, self._is_stalled = 0, False
        for value in values:
            parsed = self.state.parse_entry(value, self._codec)
            work += 1 + value.record_count // _RECORDS_PER_ENTRY
            if work >= _YIELD_EVERY_ENTRIES:
                work = 0
                await asyncio.sleep(0)
            while self.is_replaying and not self._is_below_floor(parsed):
                await self._raise_floor_for(parsed)
            if not self.is_replaying or skipped.is_loaded(stream):
                return False
            if value.state is not State.DATA:
                self._stop(value.offset, value.state.name)
                return False
            skipped.load(stream, parsed)
            self._log_problem(parsed)
            if skipped.divergence:
                self._stop(value.offset, skipped.divergence.value)
                return False
        self._progress.set()
        self._progress.clear()
        if self._skipped is not None and self.is_loaded():
            LOG.info("all topics are loaded")
            self._end_loading()
            for callback in self.on_loaded:
                callback()
        return not skipped.is_loaded(stream)

    def _end_loading(self) -> None:
        self._skipped = self._prefix = None
        self._progress.set()


async def _longest_range_without(
    log: LogClient, streams: Collection[StreamId], within: Range
) -> Range | None:
    """Return the longest range without entries of some streams; None if an offset is unreadable."""
    start, longest = within.start, Range(within.start, within.start)
    async with aclosing(log.heads(*within, only=streams, timeout=REQUEST_TIMEOUT_S)) as scan:
        async for values in scan:
            for value in values:
                if value.state is not State.DATA:
                    return None
                end = value.offset if value.headers else Offset(value.offset + 1)
                if end - start > longest.end - longest.start:
                    longest = Range(start, end)
                if value.headers:
                    start = Offset(value.offset + 1)
    return longest
