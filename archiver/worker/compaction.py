"""Compaction by key: removes each record that a later record of its key has replaced.

A record can be part of two *views*. Native readers get a stream's records, including the copies of
committed transactions. Kafka's consumers get a partition's records, including the originals. A
record is removed only if every view that has it also has a later record of its key (rule
`compaction-keeps-views`). A tombstone is removed some time after the last earlier record of its key
(rule `tombstone-goes-last`), unless it is the last record of a Kafka partition.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Container, Iterable, Mapping, Sequence
from contextlib import aclosing
from hashlib import blake2b

from msgspec.structs import replace

from corfu.archiver.files.ages import older_than
from corfu.archiver.files.catalog import Catalog
from corfu.archiver.files.data_file import Contents
from corfu.archiver.files.entries import OpenEntry, RecordGroup, UnreadableError, describe
from corfu.archiver.files.file_tree import FileTree
from corfu.archiver.files.manifest import CompactionProgress, DataFile, PartitionKey
from corfu.archiver.files.outline import Outline
from corfu.archiver.files.view import ArchiveView
from corfu.archiver.stores.pacer import Pacer
from corfu.core.steps import Steps
from corfu.formats.archived_entry import Row, TransactionSpan
from corfu.formats.compression import EntryCodec
from corfu.messages import (
    STATES_PER_MESSAGE_MAX,
    UNKNOWN_STREAM,
    AgesAre,
    PolicyOwner,
    PolicyVersions,
)
from corfu.types import OFFSET_MAX, Offset, StreamId

from .inventory import Inventory
from .marker_compaction import MarkerCompaction

Scope = StreamId | PartitionKey
"""The records among which keys are compared: a stream's, or a partition's."""

_KEY_BYTES_MAX = 32
"""A longer key is represented by a cryptographic hash of 33 bytes, which no shorter key equals."""

_INDEX_BITS = 33


async def due_streams(
    inventory: Inventory,
    ages: AgesAre,
    uncompacted: set[StreamId],
    covered: Container[StreamId],
    *,
    is_forced: bool,
) -> dict[StreamId, Offset]:
    """Return the streams to compact now, except `covered`, each with the end of its pass.

    A stream is due when its new records are as large as its compacted ones, so each byte is read
    only a few times. With `is_forced`, any new record or kept tombstone suffices.
    """
    view, due = inventory.view, {}
    with_tombstones = await inventory.streams_with_tombstones() if is_forced else ()
    for stream in sorted(uncompacted.union(with_tombstones)):
        done = view.manifest.compactions.get(stream) or CompactionProgress()
        state = view.state_of(stream)
        policy, limit = state.policy, view.status.trim_mark
        if not policy.compacts or state.owner is PolicyOwner.UNADOPTED or stream in covered:
            continue
        if policy.lag_s_min and not policy.expiry_s:
            limit = min(limit, older_than(ages, policy.lag_s_min))
        new = await inventory.kept_bytes(stream, done.until, limit) if limit > done.until else 0
        overdue = min(limit, older_than(ages, policy.lag_s_max)) if policy.lag_s_max else 0
        is_late = overdue > done.until and await inventory.kept_bytes(stream, done.until, overdue)
        is_large = new and new >= await inventory.kept_bytes(stream, 0, done.until)
        if is_forced or is_late or is_large or 0 < done.due_ms <= ages.now_ms:
            due[stream] = max(limit, done.until)
    return due


def policy_versions(view: ArchiveView, streams: Iterable[StreamId]) -> PolicyVersions:
    """Return the versions of some streams' policies."""
    return PolicyVersions(None, tuple((s, view.state_of(s).version) for s in streams))


def _short_keys(group: RecordGroup) -> Sequence[bytes | None]:
    keys = group.keys
    if max(map(len, filter(None, keys)), default=0) <= _KEY_BYTES_MAX:
        return keys
    return [
        key if key is None or len(key) <= _KEY_BYTES_MAX else blake2b(key, digest_size=33).digest()
        for key in keys
    ]


def _places(group: RecordGroup) -> list[int]:
    """Return a number for each record that orders them. Its lowest bit marks a tombstone."""
    entry, base = group.entry, group.entry.row.offset << _INDEX_BITS
    indexes = entry.row.details.indexes
    own = group.indexes if indexes is None else map(indexes.__getitem__, group.indexes)
    places = [(base + index) << 1 for index in own]
    for number in group.nulls:
        places[number] |= 1
    return places


class Compaction:
    """One pass over some streams: `find_latest`, and then `compact` for each row of `files`.

    Attributes:
        files: The files that have records to cover, in the order in which to rewrite them.
        now_ms: The cluster time. The caller advances it between files.
        dropped: The offset after each stream's highest dropped tombstone. The caller clears it.
        unreadable: Why an entry of the streams could not be compacted; "" if all could.
    """

    def __init__(
        self,
        catalog: Catalog,
        codec: EntryCodec,
        view: ArchiveView,
        limits: Mapping[StreamId, Offset],
        now_ms: int,
    ) -> None:
        self._catalog = catalog
        self._codec = codec
        self._view = view
        self._limits = dict(limits)
        self._done = {s: view.manifest.compactions.get(s, CompactionProgress()) for s in limits}
        self._latest: defaultdict[Scope, dict[bytes | None, int]] = defaultdict(dict)
        self._key_count = 0
        self._has_new = False
        self._earlier: dict[tuple[Scope, bytes | None], bool] = {}
        """The keys with a record before their last tombstone; True if such a record stays."""
        self._markers = MarkerCompaction()
        self._partition_ends: dict[PartitionKey, int] = {}
        """The Kafka offset after each partition's last record in `files`."""
        self._pacer = Pacer()
        self._unreadable_at = dict.fromkeys(limits, OFFSET_MAX)
        self._due_ms: dict[StreamId, int] = {}
        self.dropped: dict[StreamId, Offset] = {}
        self.files: list[DataFile] = []
        self.now_ms = now_ms
        self.unreadable = ""

    @property
    def based_on(self) -> PolicyVersions:
        """The policies that the pass applies."""
        return policy_versions(self._view, self._limits)

    @property
    def view(self) -> ArchiveView:
        """The archive at the start of the pass."""
        return self._view

    @property
    def stream_count(self) -> int:
        """The number of streams that the pass covers."""
        return len(self._limits)

    def skip_changed_streams(self, current: ArchiveView) -> None:
        """Leave the streams whose policies have changed to a later pass. Call it between files."""
        self._limits = {
            stream: limit
            for stream, limit in self._limits.items()
            if current.state_of(stream).version == self._view.state_of(stream).version
        }

    def progress(self, *, is_complete: bool) -> dict[StreamId, CompactionProgress]:
        """Return the streams' progress after some of the files, or after all."""
        return {
            stream: CompactionProgress(limit, limit, self._due_ms.get(stream, 0))
            if is_complete
            else replace(self._done[stream], passed=limit)
            for stream, limit in self._limits.items()
        }

    async def _own_files(self) -> FileTree:
        """Return the streams' files. Each lookup is limited, because it blocks the other tasks."""
        manifest, streams = self._view.manifest, tuple(sorted(self._limits))
        count = STATES_PER_MESSAGE_MAX
        files = self._catalog.files_of(manifest, streams[:count])
        for at in range(count, len(streams), count):
            await asyncio.sleep(0)
            files = files.edited(self._catalog.files_of(manifest, streams[at : at + count]))
        return files

    def _needs(self, file: DataFile, outline: Outline) -> bool:
        own = (stream for stream in outline.stream_ids() if stream in self._limits)
        return self._view.needs(own, file, outline)

    def _covers(self, contents: Contents) -> bool:
        return any(
            found.first < self._limits.get(stream, 0) and found.last >= self._view.start_of(stream)
            for stream, found in contents.streams.items()
        )

    def _is_covered(self, stream: StreamId, offset: Offset) -> bool:
        return self._view.start_of(stream) <= offset < self._limits.get(stream, 0)

    def _scopes(self, group: RecordGroup) -> list[Scope]:
        if isinstance(group.span, TransactionSpan):
            return []
        scopes: list[Scope] = [group.stream] if group.is_native else []
        # Before the first gateway, both views have the same records.
        if group.span is None or (scopes and not self._view.status.has_gateways):
            return scopes
        return [*scopes, (group.span.generation, group.span.partition)]

    # The first phase finds the latest record of each key.

    async def find_latest(self, keys_max: int) -> None:
        """Read the new records and the old tombstones. Beyond `keys_max`, the pass ends earlier."""

        def wants(contents: Contents) -> bool:
            ranges = ((s, r) for s, r in contents.streams.items() if s in self._limits)
            is_new = any(found.last >= self._done[stream].until for stream, found in ranges)
            has_own = self._covers(contents) and (is_new or contents.has_tombstones)
            return has_own or UNKNOWN_STREAM in contents.streams

        own_files, end = await self._own_files(), max(self._limits.values())
        runs = self._catalog.runs(own_files, wants, end=end, needs=self._needs)
        async with aclosing(runs):
            async for run in runs:
                for row in run.rows():
                    # Without a new record, the next pass would end at the same offset.
                    if self._key_count >= keys_max and self._has_new:
                        self._end_at(row.offset)
                        break
                    has_room = 2 * self._key_count < keys_max
                    await self._pacer.run(self._note_keys(row, has_room=has_room))
                if self._key_count >= keys_max and row.offset >= max(self._limits.values()):
                    break
                await asyncio.sleep(0)
        if not await self._find_files(own_files):
            await self._find_earlier()

    def _end_at(self, offset: Offset) -> None:
        done = self._done
        self._limits = {
            s: min(limit, max(offset, done[s].until)) for s, limit in self._limits.items()
        }

    def _note_keys(self, row: Row, *, has_room: bool) -> Steps[None]:
        """Record a row's keys. Old tombstones get half of the room, so that a pass advances."""
        streams = [stream for stream, _ in describe(row, self._codec)[0]]
        if streams == [UNKNOWN_STREAM]:
            if row.entry and row.offset >= self._view.start_of(UNKNOWN_STREAM):
                self._hold_tombstones(row, list(self._limits), "its streams are unknown")
            return
        covered = [stream for stream in streams if self._is_covered(stream, row.offset)]
        new = [stream for stream in covered if row.offset >= self._done[stream].until]
        self._has_new |= bool(new)
        if not (new or (covered and has_room and row.details.tombstones)):
            return
        try:
            for group in OpenEntry(row, self._codec).groups():
                if group.stream in covered and not self._view.is_deleted(group):
                    yield from group.read_keys()
                    self._note_group(group, only_tombstones=group.stream not in new)
        except UnreadableError as error:
            self._hold_tombstones(row, covered, str(error))

    def _note_group(self, group: RecordGroup, *, only_tombstones: bool) -> None:
        if not only_tombstones:
            self._markers.note_new(group)
        pairs = list(zip(_short_keys(group), _places(group), strict=True))
        pairs = [pairs[number] for number in group.nulls] if only_tombstones else pairs
        for scope in self._scopes(group):
            latest = self._latest[scope]
            self._key_count -= len(latest)
            latest.update(pairs)
            latest.pop(None, None)
            self._key_count += len(latest)

    def _hold_tombstones(self, row: Row, streams: Sequence[StreamId], why: str) -> None:
        """Keep the later tombstones of these streams, since the row may have their keys."""
        self.unreadable = f"offset {row.offset} is not compacted, and holds back tombstones: {why}"
        for stream in streams:
            self._unreadable_at[stream] = min(self._unreadable_at[stream], row.offset)

    async def _find_files(self, own_files: FileTree) -> bool:
        """Set `files`. Return True if going through them visits each stream in log order."""
        catalog, limits, pacer = self._catalog, self._limits, self._pacer
        end, lasts, is_in_order = max(limits.values()), dict[StreamId, Offset](), True
        for file in own_files:
            if pacer.is_due(0, len(limits) + len(self._partition_ends)):
                await asyncio.sleep(0)
            is_needed = file.start < end and self._needs(file, await catalog.outline(file))
            if is_needed and self._covers(summary := await catalog.summary(file)):
                self.files.append(file)
                for key, found in summary.partitions.items():
                    self._partition_ends[key] = max(found.end, self._partition_ends.get(key, 0))
                for stream in summary.streams.keys() & limits.keys():
                    is_in_order &= lasts.get(stream, -1) < summary.streams[stream].first
                    lasts[stream] = summary.streams[stream].last
        return is_in_order

    async def _find_earlier(self) -> None:
        """Find the records before each tombstone in advance, by a trial of the second phase."""
        self._markers.begin_trial()
        async with aclosing(self._catalog.runs(self.files, self._covers)) as runs:
            async for run in runs:
                for row in run.rows():
                    await self._pacer.run(self.compact(row))
                await asyncio.sleep(0)
        self._markers.end_trial()
        self._due_ms.clear()

    # The second phase removes records.

    def compact(self, row: Row) -> Steps[Row | None]:
        """Return what stays of a row: the same object if it is unchanged."""
        streams = [s for s, _ in describe(row, self._codec)[0] if self._is_covered(s, row.offset)]
        if not streams:
            return row
        old = dict(row.details.tombstones)
        stamps: defaultdict[StreamId, list[int | None]] = defaultdict(list)

        def keep(group: RecordGroup) -> Sequence[int]:
            if group.stream not in streams or self._view.is_deleted(group):
                return range(len(group.indexes))
            if group.is_marker:
                return [0] if self._markers.keeps(group) else []
            if numbers := self._kept(group, old.get(group.stream, 0), stamps[group.stream]):
                self._markers.note_kept(group)
            return numbers

        try:
            kept = yield from OpenEntry(row, self._codec).with_only_steps(keep, streams)
        except UnreadableError as error:
            self._hold_tombstones(row, streams, str(error))
            return row
        new = {stream: since_ms for stream, since_ms in old.items() if stream not in streams}
        for stream, found in stamps.items():
            if waiting := [each for each in found if each is not None]:
                new[stream] = max(waiting) if all(waiting) else 0
                self._schedule(stream, new[stream])
            elif found:
                # No pass is due until the partition has a later record.
                new[stream] = old[stream]
        if kept is None or new == old:
            return kept
        return kept._replace(details=replace(kept.details, tombstones=tuple(sorted(new.items()))))

    def _schedule(self, stream: StreamId, since_ms: int) -> None:
        if since_ms:
            due_ms = since_ms + 1000 * self._view.state_of(stream).policy.tombstones_s
            self._due_ms[stream] = min(due_ms, self._due_ms.get(stream, due_ms))

    def _kept(self, group: RecordGroup, since_ms: int, stamps: list[int | None]) -> list[int]:
        """Return the records of a group that stay, and add the stamps of their tombstones.

        The stamp is None for a tombstone that stays only because it ends its partition.
        """
        scopes = self._scopes(group)
        if not scopes:
            # An aborted or rejected batch replaces no record, and is always removed.
            return []
        keys, places = _short_keys(group), _places(group)
        stays = [False] * len(keys)
        later_by_scope = [[self._latest[scope].get(key, 0) for key in keys] for scope in scopes]
        for later in later_by_scope:
            stays = [s or last <= at for s, last, at in zip(stays, later, places, strict=True)]
        for scope, later in zip(scopes, later_by_scope, strict=True):
            for number in [n for n, last in enumerate(later) if last & 1 and last > places[n]]:
                name = scope, keys[number]
                self._earlier[name] = self._earlier.get(name, False) or stays[number]
        for number in group.nulls:
            if stays[number] and keys[number] is not None:
                stamp = self._stamp(group, scopes, keys[number], places[number], since_ms)
                stays[number] = stamp is not None or self._ends_partition(group, number)
                if stays[number]:
                    stamps.append(stamp)
                else:
                    until = Offset(group.entry.row.offset + 1)
                    self.dropped[group.stream] = max(until, self.dropped.get(group.stream, until))
        return [number for number, is_kept in enumerate(stays) if is_kept]

    def _ends_partition(self, group: RecordGroup, number: int) -> bool:
        """Return True if a record may be the last of its Kafka partition.

        Stream processors restore their state by reading until the record before the end offset.
        """
        if (span := group.span) is None or not self._view.status.has_gateways:
            return False
        end = self._partition_ends.get((span.generation, span.partition), 0)
        return number == len(group.indexes) - 1 and span.offset + group.deltas[number] + 1 >= end

    def _stamp(
        self, group: RecordGroup, scopes: list[Scope], key: bytes | None, place: int, since_ms: int
    ) -> int | None:
        """Return since when a tombstone has no earlier record: 0 if it has, and None to drop it."""
        if self._unreadable_at[group.stream] < group.entry.row.offset:
            return 0
        latest = {scope: self._latest[scope].get(key, 0) for scope in scopes}
        if any(last < place for last in latest.values()):
            # There was no room to look for its earlier records.
            return since_ms
        earlier = [self._earlier.get((scope, key)) for scope in scopes if latest[scope] == place]
        if True in earlier:
            return 0
        if False in earlier or not since_ms:
            return max(1, self.now_ms)
        delay_ms = 1000 * self._view.state_of(group.stream).policy.tombstones_s
        return None if self.now_ms - since_ms >= delay_ms else since_ms
