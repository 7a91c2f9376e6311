"""The replayer of a running gateway: raises the floor, writes checkpoints and rebuilds the state.

An entry may be trimmed or lost after one gateway applied it and before another did. The second
gateway then appends `RequestRebuild`, which ends the current era: no state of that era is replayed
past it. Each gateway proposes its state for the next era, and the first proposal to update the
checkpoint pointer wins.

A gateway that has applied every entry proposes immediately, so nothing changes for clients. A
gateway that missed entries first waits for the others. It then proposes a state in which every
partition has skipped to the floor, an offset that no client has seen.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass
from functools import partial

from msgspec.structs import replace

from corfu.client.log_client import LogClient
from corfu.errors import UnavailableError
from corfu.formats.compression import dictionary_id
from corfu.formats.disk_reserve import Reserve
from corfu.formats.entry import encode_entry
from corfu.formats.generations import stream_of
from corfu.formats.labels import BatchLabel, Label, encode_headers
from corfu.formats.large import LARGE_BYTES_MAX
from corfu.formats.value import Value
from corfu.gateway.core.membership import live_gateways
from corfu.gateway.core.tasks import LOG, POLL_INTERVAL_S, retry_until_available, run_until_first
from corfu.gateway.kafka.state.commands import (
    AppliedEntry,
    DeleteRecords,
    RequestRebuild,
    SkipKafkaOffsets,
    apply_entry,
    encode_command,
)
from corfu.gateway.kafka.state.deferred import complete
from corfu.gateway.kafka.state.model import (
    GatewayState,
    InternalStreams,
    OwnEntries,
    ParsedEntry,
    StateSnapshot,
)
from corfu.gateway.kafka.state.partitions import ApplyContext
from corfu.gateway.kafka.state.topics import TopicSpec
from corfu.messages import INTERNAL_STREAMS, Retention
from corfu.types import Offset, Position, State

from .archived_offsets import continue_from_archive
from .checkpoints import REQUEST_TIMEOUT_S, CheckpointPointer, request_deadline, target_level
from .offset_skip import find_skips
from .open_offsets import read_final
from .replay import StateReplayer

_REBUILD_WAIT_S = 30.0
"""How long a rebuild waits for a live gateway that may have replayed further."""

_OPEN_WAIT_S = 2.0
"""How long a checkpoint waits for open offsets. On a full disk they cannot be filled."""

_SMALL_BYTES, _BYTES_PER_WORK = 16 << 10, 64
"""A larger state is checkpointed less often, so that checkpoints stay a small part of the log."""

_LARGE_ALLOWANCE, _LOADED_BYTES_PER_WORK = 20_000, 4096
"""Beyond this much work, that delay is limited so that replay costs less than loading the state."""

_EXTENTS_PER_WORK = 8
"""Replaying this many further batches of an entry costs about as much as one more entry."""

_DELETION_BYTES_PER_S = 64 << 10
"""The checkpoints that DeleteRecords causes write at most this much on average."""

_CHECKPOINT_OFFSETS = 1 << 20
"""A checkpoint is also due after this many offsets outside streams, since startup reads them."""


@dataclass(frozen=True, slots=True)
class BrokerSettings:
    """The broker's sizes and intervals. Tests reduce them.

    Attributes:
        floor_step: How far above the highest Kafka offset the floor is set.
        part_bytes: Commands and checkpoints are split into entries of this size.
        checkpoint_work: A checkpoint is written immediately after this much `GatewayState.work`.
        maintenance_s: A checkpoint is written within this time after any work. Retention is checked
            at the same interval.
        checkpoint_poll_s: The interval at which the broker checks whether a checkpoint is due,
            or a trim waits for one.
        offsets_retention_s: A group that is unused for this long is deleted; 0 for never.
        page_extents: The number of extents at which an index page is created; at least 2.
        large_batch_bytes: A larger batch becomes a large append even if it fits in one entry.
        deleted_streams_kept: How many of the most recently deleted topics keep their streams.
        wide_fetch_partitions: After a Fetch of this many partitions without a session id, the
            responses of idle ones are kept for the connection's next Fetch.
        skipped_offsets_min: A starting gateway skips no shorter range; see `loading.py`.
        load_delay_s: The background load of that range begins this much later, so that it does not
            delay the gateway's registration and the first requests.
    """

    floor_step: int = 1 << 22
    part_bytes: int = 900_000
    checkpoint_work: int = 20_000
    maintenance_s: float = 30.0
    checkpoint_poll_s: float = 1.0
    offsets_retention_s: float = 0.0
    page_extents: int = 128
    large_batch_bytes: int = LARGE_BYTES_MAX
    deleted_streams_kept: int = 1000
    wide_fetch_partitions: int = 8
    skipped_offsets_min: int = 256
    load_delay_s: float = 1.0


class RecoveringReplayer(StateReplayer):
    """A replayer that also writes checkpoints and rebuilds the state. Call `open` first."""

    def __init__(self, log: LogClient, member: int, settings: BrokerSettings) -> None:
        super().__init__(log)
        self.dictionaries = tuple(map(dictionary_id, log.settings.compression.dictionaries))
        self.own = OwnEntries()
        """Identifies the entries that the callbacks of `on_applied` must get one by one."""
        self._member = member
        self._wall_ms = log.clock.unix_ms
        self._settings = settings
        self._floor_is_near = asyncio.Event()
        self._extents_since = 0
        self._extents = 0
        """The extents beyond one per entry that followed the checkpoint at `_extents_since`.

        `GatewayState.work` omits them, because the gateways of all releases must agree on it.
        """
        self._deletion: tuple[Offset, float] | None = None
        """The offset of the last DeleteRecords, and since when one has waited for a checkpoint."""
        self.on_applied += self._count_extents, self._note_deletion

    async def open(self) -> None:
        """Create the gateways' internal streams and their group, unless they exist."""
        log, names = self.log, INTERNAL_STREAMS
        await log.directory.open_gateways(request_deadline(log))
        ids = await log.directory.stream_ids(names, request_deadline(log), create=True)
        state = GatewayState(
            cluster=bytes.fromhex(log.cluster),
            streams=InternalStreams(*ids),
            dictionaries=list(self.dictionaries),
        )
        self._set_state(state)

    async def run(self) -> None:
        """Replay the log and keep the floor ahead of all partitions, until cancelled."""
        await run_until_first(super().run(), self._keep_floor_ahead())

    def can_apply(self, offset: Offset, records: int) -> bool:
        """Return True if `apply_if_next` would apply this many records of loaded topics at once."""
        state, pointer = self.state, self.checkpoints.pointer
        return (
            self.is_replaying
            and offset == state.at
            and not self.deferred.by_offset
            and pointer.era == state.era
            and state.highest + records <= pointer.floor
        )

    def apply_if_next(self, value: Value, batches: Sequence[BatchLabel]) -> bool:
        """Apply an entry that this gateway just appended, if it is next in log order.

        `batches` are its valid labels, if it has batches. Returns True if each operation of the
        entry was applied or deferred.
        """
        if not self.is_replaying or value.offset != self.state.at:
            return False
        self._current_at = self.log.endpoint.now()
        if batches:
            return self._apply(ParsedEntry(value, sum([each.count for each in batches]), batches))
        return self._apply(self.state.parse_entry(value, self._codec))

    async def apply_when_next(self, value: Value, batches: Sequence[BatchLabel]) -> None:
        """Like `apply_if_next`, but wait for the earlier entries. Replay may apply it first."""
        await self._wait_until_read(value.offset)
        if not self.apply_if_next(value, batches):
            await self.wait_for_entry(value.offset)

    def _apply_foreign(self, values: list[Value], start: int) -> bool:
        state, pointer = self.state, self.checkpoints.pointer
        if not self.is_replaying or self.deferred.by_offset or pointer.era != state.era:
            return False
        # Beyond this offset, `_is_below_floor` has the floor raised.
        offset_max = pointer.floor - self._settings.floor_step // 2
        entries, batches = state.accept_entries(values, start, self.own, offset_max)
        if batches > entries:
            self._add_extents(batches - entries)
        if entries:
            self._announce(AppliedEntry(values[start + entries - 1]))
        return entries > 0

    # The offset floor.

    def _is_below_floor(self, parsed: ParsedEntry) -> bool:
        pointer = self.checkpoints.pointer
        headroom = pointer.floor - self.state.highest - parsed.offsets
        # A later era skipped to the floor of this era, so its current floor gives no headroom here.
        if headroom < 0 or pointer.era != self.state.era:
            return False
        if headroom < self._settings.floor_step // 2:
            self._floor_is_near.set()
        return True

    async def _raise_floor_for(self, parsed: ParsedEntry) -> None:
        await self._raise_floor(self.state.highest + parsed.offsets)
        if self.checkpoints.pointer.era != self.state.era:
            self._set_replaying(False)

    async def _keep_floor_ahead(self) -> None:
        while True:
            await self._floor_is_near.wait()
            await self._raise_floor(self.state.highest)
            self._floor_is_near.clear()

    async def _raise_floor(self, needed: int) -> None:
        era, step = self.state.era, self._settings.floor_step

        def raised(pointer: CheckpointPointer) -> CheckpointPointer:
            is_near = pointer.era == era and pointer.floor < needed + step // 2
            return pointer._replace(floor=needed + step) if is_near else pointer

        await retry_until_available(self.log, partial(self.checkpoints.update, raised))

    # Checkpoints.

    def needs_checkpoint(self) -> bool:
        """Return True if the newest checkpoint was trimmed or is far behind."""
        is_trimmed = self.trim_mark > self.checkpoints.pointer.at
        return is_trimmed or self._excess_work() >= self._settings.checkpoint_work

    def _excess_work(self) -> int:
        """Return the work since the newest checkpoint, minus an allowance for its size."""
        pointer, size = self.checkpoints.pointer, self.checkpoints.state_bytes
        allowance = min(
            max(0, size - _SMALL_BYTES) // _BYTES_PER_WORK,
            max(_LARGE_ALLOWANCE, size // _LOADED_BYTES_PER_WORK),
        )
        extents = self._extents if self._extents_since == pointer.at else 0
        return self.state.work - pointer.work + extents // _EXTENTS_PER_WORK - allowance

    def _count_extents(self, applied: AppliedEntry) -> None:
        if len(applied.grown) > 1:
            self._add_extents(len(applied.grown) - 1)

    def _note_deletion(self, applied: AppliedEntry) -> None:
        if any(isinstance(each, DeleteRecords) for each in applied.commands):
            self._deletion = applied.value.offset, min(self._deleted_at, self.log.endpoint.now())

    @property
    def _deleted_at(self) -> float:
        """The time of the first DeleteRecords that no checkpoint includes, or infinity."""
        if self._deletion is None or self._deletion[0] < self.checkpoints.pointer.at:
            return math.inf
        return self._deletion[1]

    def _add_extents(self, count: int) -> None:
        if self._extents_since != self.checkpoints.pointer.at:
            self._extents_since = self.checkpoints.pointer.at
            self._extents = 0
        self._extents += count

    async def checkpoint_is_due(self) -> bool:
        """Return True if enough has changed, or retention is halfway to the newest checkpoint."""
        pointer, directory = await self.checkpoints.refresh(), self.log.directory
        if self._excess_work() > 0 or self.state.at - pointer.at > _CHECKPOINT_OFFSETS:
            return True
        # The archivers learn of DeleteRecords only from a checkpoint, and free no space until then.
        delay_s = self.checkpoints.state_bytes / _DELETION_BYTES_PER_S
        if self.log.endpoint.now() >= self._deleted_at + delay_s:
            return True
        retention = (await directory.retention(request_deadline(self.log))).retention
        if not (retention.time_s or retention.size_bytes):
            return False
        half = Retention(
            retention.revision, (retention.time_s + 1) // 2, (retention.size_bytes + 1) // 2
        )
        return (await directory.retention(request_deadline(self.log), half)).mark > pointer.at

    async def checkpoint(self) -> None:
        """Checkpoint the current state. May raise UnavailableError or AppendError."""
        await self.catch_up()
        await self.checkpoint_now(Reserve.STATE)

    async def checkpoint_now(self, reserve: Reserve) -> None:
        """Like `checkpoint`, but without catching up. On a full disk it may use `reserve`."""
        if not self.is_replaying:
            return
        state = await self._complete_copy() if self.deferred.by_offset else self.state
        if state is not None:
            await self._store_checkpoint(state, reserve)

    async def _store_checkpoint(self, state: GatewayState, reserve: Reserve) -> None:
        new = await self._write(state, reserve)

        def moved(pointer: CheckpointPointer) -> CheckpointPointer:
            is_newer = pointer.era == new.era and pointer.at < new.at
            level = max(new.level, pointer.level)
            return new._replace(floor=pointer.floor, level=level) if is_newer else pointer

        await self.checkpoints.update(moved)

    async def _complete_copy(self) -> GatewayState | None:
        """Return a state that equals a prefix of the log, or None if there is no newer one.

        The current state may never be such a prefix, and replay must not pause to make it one.
        """
        state = self.state
        snapshot, unapplied = StateSnapshot(state), self.deferred.unapplied()
        try:
            async with asyncio.timeout(_OPEN_WAIT_S):
                await self.wait_until(state.at)
        except TimeoutError:
            return await self._replay_from_checkpoint(self.deferred.applied_until)
        if self.state is not state:
            return None
        copy = snapshot.restore()
        complete(copy, unapplied)
        return copy

    async def _replay_from_checkpoint(self, end: Offset) -> GatewayState | None:
        """Advance the newest checkpoint in log order, as far towards `end` as can be read."""
        pointer = self.checkpoints.pointer
        if not self.is_replaying or pointer.era != self.state.era or pointer.at >= end:
            return None
        if (state := await self.checkpoints.read(pointer.last_part)) is None:
            return None
        heads = self.log.heads(state.at, end, whole=[state.streams.notes], timeout=_OPEN_WAIT_S)
        with suppress(UnavailableError):
            async with aclosing(heads):
                async for values in heads:
                    for value in values:
                        if value.state is not State.DATA:
                            return None
                        apply_entry(state, state.parse_entry(value, self._codec))
                        await asyncio.sleep(0)
        return state if state.at > pointer.at else None

    async def _write(self, state: GatewayState, reserve: Reserve) -> CheckpointPointer:
        settings = self._settings
        pieces = StateSnapshot(state).pieces()
        floor = state.highest + settings.floor_step
        new = CheckpointPointer(state.era, floor, state.at, work=state.work, level=state.level)
        last_part = await self.checkpoints.write(
            pieces, state.streams.checkpoints, settings.part_bytes, self._wall_ms() * 1000, reserve
        )
        return new._replace(last_part=last_part)

    # Starting a new era.

    async def _load_state(self) -> None:
        while not await self._load():
            pointer = self.checkpoints.pointer
            await run_until_first(
                self._propose_next_era(pointer), self._wait_for_pointer_change(pointer)
            )

    async def _wait_for_pointer_change(self, pointer: CheckpointPointer) -> None:
        while await retry_until_available(self.log, self.checkpoints.refresh) == pointer:
            await self.log.endpoint.sleep(POLL_INTERVAL_S)

    async def _propose_next_era(self, pointer: CheckpointPointer) -> None:
        level = pointer.level
        if not pointer.era:
            level = await retry_until_available(self.log, partial(target_level, self.log))
        draft = StateSnapshot(self.state).restore()
        is_exact = draft.is_closed and draft.era == pointer.era
        draft.era = pointer.era + 1
        # The `RaiseLevel` command may be among the entries that the draft has not applied.
        draft.raise_level(level, draft.at)
        if not pointer.era:
            await continue_from_archive(self.log, draft)
        if not is_exact:
            await self._rebuild(draft, pointer)
        draft.is_closed = False
        new = await self._write(draft, Reserve.STATE)
        new = new._replace(floor=max(new.floor, pointer.floor))
        # Fail if the floor has moved: another gateway may have exposed offsets beyond our skip.
        await self.checkpoints.update(lambda found: new if found == pointer else found)
        if pointer.era and not is_exact and self.checkpoints.pointer == new:
            LOG.warning(
                "entries were trimmed or lost before a running gateway counted them: "
                "all partitions go on at offset %d; consumers may receive records again, "
                "so check their commits",
                pointer.floor,
            )

    async def _rebuild(self, draft: GatewayState, pointer: CheckpointPointer) -> None:
        """End the era, and replay what is left of the log until no gateway can do better."""
        log, own = self.log, RequestRebuild(pointer.era, self._member, self.deferred.applied_until)
        LOG.info("counting the log from offset %d", max(draft.at, self.trim_mark))
        headers = encode_headers([Label(draft.streams.notes, headers=Reserve.STATE.headers)])
        entry = encode_entry([encode_command(own)], self._wall_ms() * 1000, headers)
        await log.append_entry(entry, timeout=REQUEST_TIMEOUT_S)
        if self.deferred.by_offset:
            await self._complete_at_floor(draft, pointer.floor)
        skips = [] if pointer.era else await retry_until_available(log, partial(find_skips, log))
        rebuild = _StateRebuild(self, draft, pointer, skips)
        await retry_until_available(log, rebuild.advance)
        for _ in range(int(_REBUILD_WAIT_S / POLL_INTERVAL_S)):
            live_nodes = await retry_until_available(
                log, lambda: live_gateways(log, request_deadline(log))
            )
            others = [rebuild.reached.get(e.member) for e in live_nodes if e.member != self._member]
            if all(reached is not None and reached <= own.reached for reached in others):
                break
            await log.endpoint.sleep(POLL_INTERVAL_S)
            await retry_until_available(log, rebuild.advance)
        rebuild.finish()

    async def _complete_at_floor(self, draft: GatewayState, floor: int) -> None:
        """Apply the deferred operations to a draft, although an open offset may be unreadable.

        Such an offset held no command and no batch of a transaction, so only partitions miss it.
        """
        for offset, opened in self.deferred.open.items():
            value = await read_final(self.log, offset, draft.streams.notes)
            opened.parsed = self.state.parse_entry(value, self._codec)
        draft.skip_partitions_to(floor)
        complete(draft, self.deferred.unapplied())


class _StateRebuild:
    """Replays past unreadable entries, and infers lost topics from the directory's shapes."""

    def __init__(
        self,
        replayer: RecoveringReplayer,
        draft: GatewayState,
        pointer: CheckpointPointer,
        skips: list[tuple[Offset, int]],
    ) -> None:
        self.reached: dict[int, int] = {}
        """How far each gateway that requested this rebuild has replayed, by member id."""
        self._replayer = replayer
        self._directory = replayer.log.directory
        self._draft = draft
        self._pointer = pointer
        self._has_missed = True
        self._lacks_checkpoint = pointer.era > 0 and not draft.at
        self._inferred: set[int] = set()
        self._skips = skips
        """The skips ahead that precede the first gateway, and so have no command."""

    async def advance(self) -> None:
        log, draft = self._replayer.log, self._draft
        tail = await log.tail(timeout=REQUEST_TIMEOUT_S)
        await self._directory.streams(request_deadline(log))
        await log.guarded.learn_new(request_deadline(log))
        await self._directory.refresh_shapes(request_deadline(log))
        if self._lacks_checkpoint and await log.archive.is_on():
            # Under any other generation, a topic would not find its records in the archive.
            for usage in (await log.archive.usage(request_deadline(log))).streams:
                self._infer_topic(usage.generation)
        self._lacks_checkpoint = False
        async with aclosing(log.heads(draft.at, tail, whole=[draft.streams.notes])) as heads:
            async for values in heads:
                for value in values:
                    self._apply(value)

    def finish(self) -> None:
        self._skip_if_missed()
        if self._pointer.era:
            for stream in self._directory.names:
                self._infer_topic(stream)
                self._draft.native_topic(stream)
        self._draft.first_offset = 0

    def _apply(self, value: Value) -> None:
        while self._skips and self._skips[0][0] <= value.offset:
            # Rule `skip-lost-numbers`: the old cluster may have had gateways.
            _, floor = self._skips.pop(0)
            SkipKafkaOffsets(floor, ()).apply(self._draft, self._context())
        self._has_missed |= value.state is not State.DATA
        parsed = self._draft.parse_entry(value, self._replayer._codec)
        if value.headers:
            self._skip_if_missed()
        for generation in parsed.generations():
            self._infer_topic(generation)
        # An inferred topic may have started with fewer partitions, and thus under the fences of
        # other slots. Its batches are therefore never fenced.
        batches = [
            replace(label, fence=2**64 - 1) if label.generation in self._inferred else label
            for label in parsed.batches
        ]
        applied = apply_entry(self._draft, parsed._replace(batches=batches))
        self._replayer._log_problem(applied)
        for command in applied.commands:
            if isinstance(command, RequestRebuild) and command.era == self._pointer.era:
                self.reached[command.member] = command.reached

    def _skip_if_missed(self) -> None:
        if self._has_missed:
            self._has_missed = False
            self._draft.skip_to_floor(self._pointer.floor, self._context())

    def _infer_topic(self, generation: int) -> None:
        name = self._directory.names.get(stream_of(generation), "")
        shape = self._directory.shapes.get(name)
        if shape is not None and self._draft.is_new(generation):
            configs = {"cleanup.policy": "compact"} if shape.compacted else {}
            spec = TopicSpec(name, generation, shape.partitions, shape.hash, configs)
            self._draft.add_topic(spec)
            self._inferred.add(generation)
        elif shape is not None and (topic := self._draft.topic(name)) is not None:
            self._draft.add_partitions(topic, shape.partitions, self._draft.at)

    def _context(self) -> ApplyContext:
        return ApplyContext(Position(self._draft.at, 0), self._replayer._wall_ms())
