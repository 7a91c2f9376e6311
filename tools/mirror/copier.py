"""The running mirror: copies source records, each together with its cursor, in one transaction."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import aclosing
from functools import partial
from typing import NoReturn

from msgspec import msgpack
from msgspec.structs import replace

from corfu.backend import ScanRules, TombstoneCheck
from corfu.client.directory import checked_name
from corfu.client.log_client import LogClient
from corfu.client.settings import ClientSettings
from corfu.config import ENTRY_BYTES_MAX
from corfu.errors import (
    AppendError,
    ChangedError,
    OldReplicaError,
    TooLargeError,
    UnavailableError,
    UsageError,
)
from corfu.formats.labels import new_record
from corfu.guarded import open_guarded
from corfu.manual_transaction import ManualTransaction
from corfu.messages import (
    DONE_PREFIX,
    MIRROR_REGISTRY,
    GetGroup,
    GetGroupMapping,
    GroupIs,
    GroupMappingIs,
    GuardedKind,
    SlotMapping,
)
from corfu.places import EARLIEST
from corfu.stream_records import StreamRecord
from corfu.table_reader import GAP_ERRORS
from corfu.transactions import Transaction
from corfu.types import Offset, Position, StreamId

from .commit_queue import CommitQueue
from .state import (
    GROUP_PREFIX,
    HEARTBEAT_S,
    STATE_KEY,
    CommitPositions,
    MirroredGroup,
    MirrorSpec,
    MirrorState,
    MirrorStoppedError,
    decode_groups,
    decode_state,
    done_prefix,
    internal_table,
    may_lack_rows,
    positions_stream,
    state_table,
)
from .topics import add_partitions, create_topic

_BUSY_HEARTBEAT_S = 1.0
"""While records arrive, the time at which the mirror last caught up is stored this often."""

_POLL_S, _RETRY_S, _GROUPS_S = 0.1, 1.0, 2.0

SOURCE_SETTINGS = ClientSettings(stream_reads_max=8)
"""The settings of the source's client, whose round trips may be long."""


def _check_names(spec: MirrorSpec) -> None:
    for what, names in (("stream", spec.streams), ("group", spec.groups)):
        for name in names:
            checked_name(spec.prefix + checked_name(name, what), what)


class Mirror:
    """Copies streams from `source` to `target`."""

    _state: MirrorState
    """The state as it is stored in the target. `run` reads it."""

    def __init__(
        self,
        name: str,
        source: LogClient,
        target: LogClient,
        *,
        wall: Callable[[], float],
        warn: Callable[[str], None],
        groups_s: float = _GROUPS_S,
    ) -> None:
        """`wall` returns the Unix time. The groups' cursors are copied every `groups_s` seconds."""
        self._name = name
        self._source, self._target = source, target
        self._wall, self._warn = wall, warn
        self._table = state_table(target, name)
        self._streams: dict[StreamId, str] = {}
        self._groups: dict[str, MirroredGroup] = {}
        """The groups as they are stored in the target."""
        self._source_groups: dict[str, MirroredGroup] = {}
        """The groups as they were last read for a commit, which may still be queued."""
        self._commits = CommitQueue()
        self._groups_s, self._groups_due = groups_s, 0.0
        self._partitions: dict[str, int] = {}
        """The partition counts of the source's topics that the target was given."""
        self._skips = False
        self.caught_up = asyncio.Event()
        """Set once this process has reached a tail of the source."""

    @property
    def progress(self) -> tuple[Offset, Offset]:
        """The offset below which the source is copied, and its last known tail. Needs `open`."""
        return self._state.cursor.offset, self._source.internals.backend.known.tail

    async def open(self, spec: MirrorSpec | None) -> MirrorState:
        """Create the mirror, or check that it has this spec, and create the target's streams."""
        source, target = self._source, self._target
        row = await self._table.get(STATE_KEY)
        if await may_lack_rows(target, self._table):
            # Each commit has its cursor, so the last remaining one follows all remaining copies.
            cursor = decode_state(row or b"").cursor
            self._warn(
                "the target has trimmed or lost offsets, and copies that were there are not made "
                f"again: the mirror continues at {cursor} of its source"
            )
        if spec is None and row is None:
            raise UsageError(f"there is no mirror {self._name} yet: name the streams to copy")
        spec = spec or decode_state(row or b"").spec
        # Streams cannot be renamed, and tables not removed, so check before anything is created.
        _check_names(spec)
        if row is not None:
            self._check_spec(decode_state(row), spec)
        ids = await source.directory.stream_ids(
            spec.streams, source.internals.deadline(None), create=False
        )
        self._streams = dict(zip(ids, spec.streams, strict=True))
        await self._refuse_copies(spec)
        for name in sorted(set(spec.groups) - (await self._read_groups(spec)).keys()):
            self._warn(f"the source has no group {name}: it is copied once it exists")
        for name in spec.streams:
            await self._create_stream(name, spec.prefix + name, is_new=row is None)
        positions = positions_stream(self._name)
        await open_guarded(
            target.internals.backend, positions, GuardedKind.STREAM, target.internals.deadline(None)
        )
        new = MirrorState(source.cluster, spec, await source.tail(), Position(Offset(0), 0))
        if await source.archive.is_on():
            # From here on, the client also reads no evicted offset from a unit that still has it.
            status = await source.archive.status(source.internals.deadline(None))
            new = replace(new, first_manifest=status.number)
        self._state = await target.transact(self._register, new)
        # Of two mirrors that register at once, at least one sees the other's targets now.
        await self._refuse_copies(spec)
        return self._state

    async def _create_stream(self, name: str, own: str, *, is_new: bool) -> None:
        """Open the stream `own` in the target, which is created like the source's stream `name`."""
        source, target = self._source, self._target
        if (guarded := source.directory.guarded.get(name)) is not None:
            await open_guarded(
                target.internals.backend, own, guarded.kind, target.internals.deadline(None)
            )
            return
        shape = source.directory.shapes.get(name)
        if shape is not None and is_new:
            await create_topic(target, own, shape, round(self._wall() * 1e6))
        await target.stream(own).create()
        if shape is not None and is_new and own not in target.directory.shapes:
            self._warn(
                f"the topic {name} is copied without its partitions, because no Kafka gateway has "
                f"run in this cluster, or {own} already exists as a plain stream"
            )

    async def _copy_partition_counts(self) -> None:
        """Pass on the source's new partitions. The source's client refreshes its shapes itself."""
        for name in self._streams.values():
            shape = self._source.directory.shapes.get(name)
            if shape is not None and shape.partitions != self._partitions.get(name):
                own, time_us = self._state.spec.prefix + name, round(self._wall() * 1e6)
                await add_partitions(self._target, own, shape.partitions, time_us)
                self._partitions[name] = shape.partitions

    async def _register(self, tx: Transaction, new: MirrorState) -> MirrorState:
        if (row := await tx.get(self._table, STATE_KEY)) is not None:
            self._check_spec(state := decode_state(row), new.spec)
            return state
        registry = internal_table(self._target, MIRROR_REGISTRY)
        for own in (new.spec.prefix + name for name in new.spec.streams):
            if (other := await tx.get(registry, own)) is not None:
                raise UsageError(f"mirror {other.decode()} already writes to the stream {own}")
            tx.put(registry, own, self._name)
        tx.put(self._table, STATE_KEY, msgpack.encode(new))
        return new

    def _check_spec(self, state: MirrorState, spec: MirrorSpec) -> None:
        if self._checked(state).spec != spec:
            raise UsageError(
                f"mirror {self._name} has other streams, groups or another prefix, which cannot be "
                "changed: see corfu mirror show, or use another name"
            )

    async def _refuse_copies(self, spec: MirrorSpec) -> None:
        """Rule `copies-are-not-copied`."""
        if self._source.cluster == self._target.cluster and not spec.prefix:
            raise UsageError("the source is the target cluster, so the copies need a prefix")
        targets = dict(await internal_table(self._source, MIRROR_REGISTRY).items())
        for name in spec.streams:
            if (mirror := targets.get(name.encode())) is not None:
                raise UsageError(
                    f"the source's stream {name} is written by its mirror {mirror.decode()}, and "
                    "copies are not copied again: mirror the original"
                )

    def _checked(self, state: MirrorState) -> MirrorState:
        if state.promoted_at is not None:
            raise MirrorStoppedError(f"mirror {self._name} was promoted, and copies nothing more")
        if state.source != self._source.cluster:
            raise MirrorStoppedError(
                f"mirror {self._name} copies the cluster {state.source}, but the source is "
                f"{self._source.cluster}: check --from, or start a mirror with another name"
            )
        return state

    async def run(self, *, skips: bool = False) -> None:
        """Copy until cancelled. With `skips`, skip the gaps below the source's present tail.

        Raises:
            MirrorStoppedError: There is a gap, or the mirror was promoted.
        """
        self._skips, sleep = skips, self._target.endpoint.sleep
        while True:
            try:
                rows = await self._table.items()
                self._state = self._checked(decode_state(dict(rows).get(STATE_KEY, b"")))
                self._groups = self._source_groups = decode_groups(rows)
                self._commits = CommitQueue()
                await self._commits.run(self._read_source)
            except ChangedError:
                # Another process of this mirror has committed, or it was promoted.
                await sleep(_RETRY_S)
            except OldReplicaError:
                raise
            except (AppendError, UnavailableError) as error:
                self._warn(str(error))
                await sleep(_RETRY_S)

    async def _read_source(self) -> NoReturn:
        reached = self._state.cursor
        while True:
            before, reached = reached, await self._step(reached)
            await self._target.endpoint.sleep(_POLL_S if reached == before else 0)

    async def _step(self, start: Position) -> Position:
        """Queue the commits of everything from `start` up to the source's tail, and return that."""
        source, spec, groups = self._source, self._state.spec, {}
        if source.endpoint.now() >= self._groups_due:
            # Rule `cursors-behind-outputs`: these are read before the tail, and stored after it.
            groups = self._source_groups = await self._read_groups(spec)
            self._groups_due = source.endpoint.now() + self._groups_s
        await self._copy_partition_counts()
        began, tail = self._wall(), await source.tail()
        end, is_busy = max(start, Position(tail, 0)), False
        if start < end:
            # A group or done table that does not exist now has no record below the tail.
            present = await self._read_groups(spec)
            names = [f"{DONE_PREFIX}{group.id}" for group in present.values()]
            await source.guarded.find(names, source.internals.deadline(None))
            known = source.directory.guarded
            done = {known[n].id: n for n in names if n in known}
            is_busy = await self._copy_range(start, tail, done)
        if self._skips:
            await self._commits.drain()
            self._skips = False
        await self._commits.put(partial(self._end_step, start, end, began, groups, is_busy))
        return end

    async def _end_step(
        self,
        start: Position,
        end: Position,
        began: float,
        groups: Mapping[str, MirroredGroup],
        is_busy: bool,
    ) -> None:
        """After a step's records, store its groups and its time if that is due."""
        state = self._state
        changed = {name: each for name, each in groups.items() if self._has_changed(name, each)}
        is_due = began - state.caught_up_at >= (_BUSY_HEARTBEAT_S if is_busy else HEARTBEAT_S)
        is_in_history = start < end and start.offset < self._source.internals.backend.archived_until
        if changed or is_due or state.is_in_history != is_in_history:
            new = replace(state, cursor=end, caught_up_at=began, is_in_history=is_in_history)
            await self._commit([], new, changed)
            self._groups = self._groups | changed
        self.caught_up.set()

    def _has_changed(self, name: str, group: MirroredGroup) -> bool:
        """Return True unless a group differs from its stored row only beyond the last copy.

        Idle members move their cursors along with the tail. Storing that would move the target's
        tail, so opposite mirrors with groups would never become idle.
        """

        def limited(own: MirroredGroup) -> MirroredGroup:
            end = self._state.listed_until
            return replace(own, cursors=tuple((*r[:2], min(r[2], end)) for r in own.cursors))

        return name not in self._groups or limited(self._groups[name]) != limited(group)

    async def _read_groups(self, spec: MirrorSpec) -> dict[str, MirroredGroup]:
        source, found = self._source, {}
        for name in spec.groups:
            ask, request = source.directory.ask, source.endpoint.new_request
            group = await ask(
                GetGroup(request(), name), source.internals.deadline(None), f"find group {name}"
            )
            if not isinstance(group, GroupIs):
                continue
            streams = group.summary.streams
            if missing := sorted(set(streams) - set(spec.streams)):
                raise UsageError(f"group {name} reads {missing[0]}, which is not mirrored")
            has_same_slots = not any(each in source.directory.shapes for each in streams)
            if not has_same_slots:
                reply = await ask(
                    GetGroupMapping(request(), name), source.internals.deadline(None), "find slots"
                )
                by_key = isinstance(reply, GroupMappingIs) and reply.mapping.current
                has_same_slots = by_key is SlotMapping.KEY
            cursors = tuple((r.slots.first, r.slots.end, r.slots.cursor) for r in group.ranges)
            found[name] = MirroredGroup(group.summary.group, streams, cursors, has_same_slots)
        return self._source_groups | found

    async def _copy_range(self, start: Position, end: Offset, done: Mapping[StreamId, str]) -> bool:
        """Queue the commits of a range's records. Return True if it has any."""
        source, skips, has_records = self._source, self._skips, False
        # The first copy takes what the source still has.
        is_first = start.offset < self._state.since
        check = TombstoneCheck.NONE if skips else TombstoneCheck.ALL
        rules = ScanRules(
            is_first or skips, tombstones=check, harmless_drop=self._state.first_manifest
        )
        trim_mark = source.internals.backend.known.trim_mark
        from_earliest = (skips or not any(start)) and start.offset < trim_mark
        batches = source.internals.scanner.select_streams(
            self._streams | dict(done),
            trim_mark if from_earliest else start.offset,
            end,
            EARLIEST if from_earliest else start,
            mapping=SlotMapping.KEY if self._state.spec.groups else SlotMapping.STORED,
            on_lost="skip" if skips else "raise",
            rules=rules,
        )
        try:
            async with aclosing(batches):
                async for batch in batches:
                    if records := batch.records:
                        await self._commits.put(partial(self._copy, records, batch.reached))
                        has_records = True
        except GAP_ERRORS as error:
            await self._commits.drain()
            raise self._gap(str(error)) from error
        return has_records

    def _gap(self, why: str) -> MirrorStoppedError:
        """Rule `gaps-stop`."""
        return MirrorStoppedError(
            f"mirror {self._name} has stopped at {self._state.cursor} of its source: {why}. "
            "Run it with --skip to continue without those records"
        )

    async def _copy(self, records: list[StreamRecord], reached: Position) -> None:
        """Commit records, in as few parts as necessary (rule `entries-stay-whole`)."""
        has_several_entries = records[0].position.offset < records[-1].position.offset
        if has_several_entries and sum([len(r.data or b"") for r in records]) > ENTRY_BYTES_MAX:
            await self._copy_halves(records, reached)
            return
        # Compaction may have passed these records even if a unit has served them, so only the end
        # of a later step clears the flag.
        state, archived_until = self._state, self._source.internals.backend.archived_until
        is_in_history = state.is_in_history or state.cursor.offset < archived_until
        try:
            state = replace(state, cursor=reached, is_in_history=is_in_history)
            await self._commit(records, state, {})
        except TooLargeError as error:
            if len(records) == 1:
                if not self._skips:
                    raise self._gap(f"the record at {records[0].position}: {error}") from error
                self._warn(f"skipped the record at {records[0].position}: {error}")
                return
            await self._copy_halves(records, reached)

    async def _copy_halves(self, records: list[StreamRecord], reached: Position) -> None:
        """Commit records in two parts, which end at an entry's boundary if they have one."""
        first, middle = records[0].position.offset, records[len(records) // 2].position.offset
        later = (n for n, r in enumerate(records) if r.position.offset >= max(middle, first + 1))
        split = next(later, len(records) // 2)
        await self._copy(records[:split], records[split].position)
        await self._copy(records[split:], reached)

    async def _commit(
        self,
        records: Sequence[StreamRecord],
        state: MirrorState,
        groups: Mapping[str, MirroredGroup],
    ) -> None:
        table, prefix = self._table, state.spec.prefix
        # A stored slot selects the Kafka partition. A mirror with groups reads the slots of
        # `SlotMapping.KEY` instead, because cursors and done rows refer to those.
        shapes = () if state.spec.groups else self._source.directory.shapes
        topics = {name for name in shapes if prefix + name in self._target.directory.shapes}
        with ManualTransaction(self._target.internals) as tx:
            if decode_state(await tx.get(table, STATE_KEY, b"")) != self._state:
                raise ChangedError("the mirror's state has changed")
            for name, group in groups.items():
                tx.put(table, GROUP_PREFIX + name.encode(), msgpack.encode(group))
            positions = []
            for each in records:
                if each.stream.startswith(DONE_PREFIX):
                    key = done_prefix(int(each.stream.removeprefix(DONE_PREFIX)))
                    tx.put(table, key + (each.key or b""), each.data or b"")
                else:
                    fields = each.data, each.key, each.headers, round(each.time * 1e6)
                    slot = each.slot if each.key is None or each.stream in topics else None
                    tx.append_copy(new_record(prefix + each.stream, *fields), slot)
                    positions.append(each.position)
            if positions:
                listed = msgpack.encode(CommitPositions.of(state.listed_until, positions))
                tx.append_copy(new_record(positions_stream(self._name), listed, None, (), None), 0)
                state = replace(state, listed_until=state.cursor)
            tx.put(table, STATE_KEY, msgpack.encode(state))
            await tx.commit(large=len({each.position.offset for each in records}) == 1)
        self._state = state
