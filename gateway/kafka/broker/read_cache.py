"""The read cache, which supplies consumers with batches from memory or from the log.

It keeps the most recently used entries, batches, runs and index pages. It also builds the batches
that are not stored in Kafka's format: those of native records, and transaction markers.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left, bisect_right
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Sequence
from contextlib import aclosing, suppress
from itertools import chain, islice
from operator import attrgetter
from typing import NamedTuple, TypeVar, cast

from msgspec import Struct, field
from msgspec.structs import replace

from corfu.client.reads.cache import memory_cost
from corfu.config import ENTRY_BYTES_MAX
from corfu.errors import ConflictError, CorfuError, MissingCodecError, WireError
from corfu.formats.batches import BATCH_HEAD_BYTES, make_batch, make_marker
from corfu.formats.compression import EntryCodec, MissingCodec
from corfu.formats.labels import Columns, decode_columns, summary_of
from corfu.formats.large import is_main
from corfu.formats.partial import INDEX_END, reader_flags
from corfu.formats.value import Value
from corfu.gateway.core.tasks import LOG, SERVE_TASK, run_until_first
from corfu.gateway.kafka.state.commands import AppliedEntry
from corfu.gateway.kafka.state.errors import Code, RefusedError
from corfu.gateway.kafka.state.partitions import (
    STORED_EXTENTS,
    BatchExtent,
    Extent,
    GapExtent,
    IndexPage,
    LeafExtent,
    MarkerExtent,
    NativeExtent,
    NativeSlice,
    Partition,
    PartitionKey,
    native_slices,
    time_ms_of,
)
from corfu.gateway.kafka.state.topics import Topic
from corfu.runtime.event_loop import shielded
from corfu.scans.positions import read_stored_records
from corfu.types import Offset, State

from .archived_partitions import ArchivedPartitions, PageRequest, PageRequests
from .batch_runs import BatchRun, JoinedBatches, group_into_runs, join_batches
from .broker import Broker
from .index_pages import READ_TIMEOUT_S, listed_extents, read_index_page

CACHE_BYTES = 128 << 20
"""Cache size. It far exceeds a request's read-ahead, which would otherwise evict its own data."""

_SERVED_SHARE = 8
"""Beyond one in this many bytes, entries that were read from the log and served are evicted first.

A consumer with a long backlog would otherwise evict the newest entries before it reaches them.
"""

_LOAD_BYTES_MAX = 8 << 20
"""One call of `load` starts no further read once it has this many bytes of entries, or of pages."""

_READS_IN_FLIGHT_MAX = 8
"""Limit on concurrent reads from the queue. The log client limits the reads that bypass it."""

_LISTED_BATCH_BYTES_MAX = 128 << 10
"""Batches up to this size are read by position, many in one request, and without their entries."""

_RUN_BYTES_MAX = 256 << 10
"""Limit on the size of a `BatchRun`, all of which is read for a consumer that needs any of it."""

_CACHED_RUNS_MIN = 64
"""Runs are shorter in a small cache, where they and their index pages would evict each other."""

_LIST_BYTES_MAX = 1 << 20
"""Limit on the memory of the batches in one read by position."""

_LISTED_ENTRIES_MAX = 16
"""Limit on the native entries or pages in one read by position. Their sizes are not known."""

_SMALL_BYTES, _NEAR_OFFSETS = 16 << 10, 16
"""Entries with extents smaller than this, and this close together, are read in a single scan."""

_EXTENT_BYTES, _LABEL_BYTES, _BATCH_BYTES = 250, 150, 400
"""Estimated memory use of an extent, of a native record's label, and of caching a batch."""

_END, _AT, _POSITION = attrgetter("end"), attrgetter("at"), attrgetter("at", "index")


class LedPartition(NamedTuple):
    """A partition that this gateway led when the request arrived, with its topic and fence."""

    key: PartitionKey
    topic: Topic
    partition: Partition
    fence: int


def find_led_partition(broker: Broker, name: str, number: int) -> LedPartition | Code:
    """Return a partition that this gateway leads, or the error code for the client."""
    topic = broker.state.topic(name)
    if topic is None or not 0 <= number < len(topic.partitions):
        return Code.UNKNOWN_TOPIC_OR_PARTITION
    fence = broker.fence(topic.slot(number))
    if fence is None or not (broker.is_loaded() or broker.is_loaded(topic.stream)):
        return Code.NOT_LEADER_OR_FOLLOWER
    return LedPartition((topic.generation, number), topic, topic.partitions[number], fence)


ExtentOrRun = Extent | BatchRun

CacheMiss = tuple[LedPartition, ExtentOrRun]
"""An extent or a run whose batches are not cached, or an index page whose extents are not."""

Starts = dict[PartitionKey, int | RefusedError]
"""The first offsets of partitions, or why they cannot be read."""

_Listed = TypeVar("_Listed", bound=ExtentOrRun)

_Position = tuple[Offset, int]

_CacheKey = Offset | _Position | tuple[PartitionKey | _Position, int, int, Offset]
"""Identifies an entry, a batch, an index page or a run."""

_Misses = dict[_CacheKey, CacheMiss]


def _run_key(run: BatchRun) -> _CacheKey:
    return _POSITION(run.batches[0]), run.offset, run.end, run.at


def _cache_key(key: PartitionKey, extent: ExtentOrRun) -> _CacheKey:
    if isinstance(extent, BatchRun):
        return _run_key(extent)
    if isinstance(extent, BatchExtent) and extent.size <= _LISTED_BATCH_BYTES_MAX:
        return extent.at, extent.index
    return (
        (key, extent.offset, extent.end, extent.at) if isinstance(extent, IndexPage) else extent.at
    )


class _CachedEntry(Struct, gc=False):
    """A cached entry. Native entries add labels, slices by topic, and batches by partition."""

    cost: int
    value: Value
    was_read: bool = False
    columns: Columns | None = None
    slices: dict[int, dict[int, NativeSlice]] = field(default_factory=dict)
    packed: dict[PartitionKey, bytes] = field(default_factory=dict)

    def record(self, index: int) -> bytes | memoryview:
        """Return a record in memory that all responses share."""
        records = self.value.records
        if not isinstance(records, list | tuple):
            # The fast path's records are copied on each access. A view keeps the whole entry in
            # memory, so it suits only a record that fills the entry.
            if len(records) == 1 and (view := getattr(records, "view", None)):
                return cast("memoryview", view(index))
            self.value = replace(self.value, records=tuple(records))
        return self.value.records[index]


class _CachedBatch(Struct, gc=False):
    cost: int
    batch: bytes


class _CachedRun(Struct, gc=False):
    cost: int
    batches: memoryview
    has_transactions: bool


class _CachedPage(Struct):
    """A cached index page. `runs` has the same extents, and is built for the first walk."""

    cost: int
    extents: Sequence[Extent]
    runs: Sequence[ExtentOrRun] = ()


_Item = _CachedEntry | _CachedBatch | _CachedRun | _CachedPage


class _LoadJob(Struct):
    """The remaining byte budget that the reads of one `load` call share."""

    bytes_left: int


_Read = Callable[[_Misses, _LoadJob], Awaitable[_Misses]]
"""A way to read. It returns the misses that need a read of whole entries instead."""

PendingRead = asyncio.Future[bool]
"""Resolves when a read ends, to False if it failed. It is shared, so never cancel it."""


class ReadCache:
    """An LRU cache of the log entries and index pages of all partitions; see `_SERVED_SHARE`."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._codec = EntryCodec(broker.log.settings.compression)
        self._items: OrderedDict[_CacheKey, _Item] = OrderedDict()
        self._bytes = 0
        self._served: OrderedDict[_CacheKey, int] = OrderedDict()
        """The costs of the entries that were read from the log and whose last batch was served."""
        self._served_bytes = 0
        self._pending_reads: dict[_CacheKey, PendingRead] = {}
        self._jobs: asyncio.Queue[tuple[_Read, _Misses, _LoadJob]] = asyncio.Queue()
        self._warned = ""
        self._expirations = 0
        self.archived = ArchivedPartitions(broker.log, broker.cache_lease)
        broker.on_applied.append(self._on_applied)

    async def run(self) -> None:
        """Execute the reads that `load` queues, until cancelled."""
        loops = [self._read_loop() for _ in range(_READS_IN_FLIGHT_MAX)]
        await run_until_first(self.archived.run(), *loops)

    def drop_expired(self) -> None:
        """Drop all records if the lease has expired, because the broker's trim mark may be old."""
        if (expirations := self._broker.cache_lease.version().expirations) != self._expirations:
            self._expirations = expirations
            for name in [n for n, item in self._items.items() if type(item) is not _CachedPage]:
                self._remove(name)

    def walk(self, led: LedPartition, offset: int) -> Iterator[Extent]:
        """Yield extents from the one that contains `offset` on. Cached pages are expanded."""
        for extent in self.walk_runs(led, offset):
            if isinstance(extent, BatchRun):
                yield from _from_offset(extent.batches, offset)
            else:
                yield extent

    def walk_runs(self, led: LedPartition, offset: int) -> Iterator[ExtentOrRun]:
        """Like `walk`, but yield a run in place of its batches, unless it is split or trimmed."""
        return self._walk(led, led.partition.extents_from(offset), offset)

    def has(self, extent: ExtentOrRun) -> bool:
        """Return True if an extent's batch is available without reading the log.

        For a run this is an estimate, which `run_batches` may contradict.
        """
        if isinstance(extent, BatchRun):
            items = self._items
            return _run_key(extent) in items or (
                extent.batches[0].at in items and extent.at in items
            )
        if isinstance(extent, BatchExtent):
            return extent.at in self._items or (extent.at, extent.index) in self._items
        if isinstance(extent, NativeExtent):
            return extent.at in self._items
        return not isinstance(extent, IndexPage)

    def batch(self, led: LedPartition, extent: LeafExtent) -> bytes | memoryview | None:
        """Return the batch of an extent for which `has` is true, or None if it is lost.

        The batch's base offset is arbitrary; the caller must set it.

        Raises:
            RefusedError: This process cannot decompress the entry.
        """
        if isinstance(extent, MarkerExtent):
            identity = extent.producer, extent.epoch
            return make_marker(extent.offset, *identity, extent.newest_ms, commits=extent.commits)
        if isinstance(extent, GapExtent):
            return None
        if isinstance(extent, BatchExtent) and (stored := self.stored_batch(extent)) is not None:
            return stored
        entry = self._items[extent.at]
        assert isinstance(entry, _CachedEntry)
        self._items.move_to_end(extent.at)
        if missing := entry.value.missing:
            raise self.storage_error(
                led, MissingCodecError(extent.at, missing.library, missing.dictionary)
            )
        if isinstance(extent, NativeExtent) and entry.value.records:
            # Replay has not validated the keys and headers of a large append.
            with suppress(WireError):
                return entry.packed.get(led.key) or self._pack(led, entry)
        self._report_loss(led, extent)
        return None

    def stored_batch(self, extent: BatchExtent) -> bytes | memoryview | None:
        """Return a producer's batch, or None unless it is cached and intact."""
        items = self._items
        name: _CacheKey = extent.at, extent.index
        batch: bytes | memoryview
        if type(item := items.get(name) or items.get(name := extent.at)) is _CachedBatch:
            batch, is_served = item.batch, True
        elif type(item) is _CachedEntry and item.value.records and not item.value.missing:
            batch = item.record(extent.index)
            is_served = item.was_read and extent.index == len(item.value.records) - 1
        else:
            return None
        items.move_to_end(name)
        if is_served:
            self._mark_served(name, item)
        return batch if len(batch) >= BATCH_HEAD_BYTES else None

    def run_batches(self, run: BatchRun, indexes: range) -> JoinedBatches | None:
        """Return some batches of a run, or None unless it or all their entries are cached."""
        start, stop = indexes.start, indexes.stop
        if type(item := self._items.get(name := _run_key(run))) is not _CachedRun:
            return join_batches(run.batches[start:stop], self._cached_value)
        self._items.move_to_end(name)
        if stop == len(run.batches):
            self._mark_served(name, item)
        view = item.batches[run.bounds[start] : run.bounds[stop]]
        # A view keeps the whole run in memory, even after its eviction.
        return view if 2 * len(view) >= run.size else bytes(view), item.has_transactions

    async def read_batch(self, led: LedPartition, extent: LeafExtent) -> bytes | None:
        """Like `batch`, but read from the log if necessary. May raise RefusedError."""
        while not self.has(extent):
            await self._load_one(led, extent)
        batch = self.batch(led, extent)
        return None if batch is None else bytes(batch)

    async def read_page(self, led: LedPartition, page: IndexPage) -> Sequence[Extent]:
        """Return a page's extents, with gaps for lost ones. May raise RefusedError."""
        while (extents := self._cached_extents(led, page)) is None:
            await self._load_one(led, page)
        return extents

    def start(self, led: LedPartition) -> int:
        """Return a partition's start offset, or a lower bound if that would need a read."""
        if not self._broker.trim_mark:
            return led.partition.start
        if self._broker.has_evicted:
            return max(led.partition.start, self.archived.known_start(led.key))
        return self._find_start(led)[0]

    def exact_start(self, led: LedPartition) -> int | None:
        """Return the result of `read_starts`, or None if that may need a read."""
        start, page = self._find_start(led)
        return start if page is None and not self._broker.has_evicted else None

    async def read_starts(self, leds: Collection[LedPartition]) -> Starts:
        """Return each partition's first offset that is neither deleted nor trimmed."""
        starts = await self.read_units_starts(leds)
        if not self._broker.has_evicted:
            return starts
        evicted = {
            led.key: led
            for led in leds
            if isinstance(start := starts[led.key], int) and start != led.partition.start
        }
        results = await self.archived.read_starts(list(evicted))
        for led, found in zip(evicted.values(), results, strict=True):
            if isinstance(found, int):
                starts[led.key] = max(led.partition.start, found)
            else:
                starts[led.key] = self.storage_error(led, found)
        return starts

    def load_archived(self, reads: Sequence[tuple[LedPartition, int, int]]) -> list[PendingRead]:
        """Start reading pages for `archived.page`, given their partitions, offsets and sizes."""
        leds = {led.key: led for led, _, _ in reads}
        assert len(leds) == len(reads)
        batch = PageRequests(
            [PageRequest(led.key, offset, led.partition.end, size) for led, offset, size in reads],
            lambda keys: self.read_units_starts([leds[key] for key in keys]),
            lambda key, reason: self.storage_error(leds[key], reason),
        )
        return self.archived.load(batch)

    async def read_units_starts(self, leds: Collection[LedPartition]) -> Starts:
        """Return each partition's first undeleted offset that the units have."""
        starts: Starts = {}
        inexact = []
        for led in leds:
            starts[led.key], page = self._find_start(led)
            if page is not None:
                inexact.append(led)
        await self.prefetch(inexact, lambda led: self._find_start(led)[1])
        for led in inexact:
            try:
                starts[led.key] = await self._read_units_start(led)
            except RefusedError as error:
                starts[led.key] = error
        return starts

    async def _read_units_start(self, led: LedPartition) -> int:
        while True:
            start, page = self._find_start(led)
            if page is None:
                return start
            await self.read_page(led, page)

    async def prefetch(
        self, leds: Collection[LedPartition], needed: Callable[[LedPartition], Extent | None]
    ) -> None:
        """Load one extent of each partition, with the index pages above it, in shared reads.

        What fails or exceeds the budget of `load` is left for the caller's own reads.
        """
        tried: set[_CacheKey] = set()
        while misses := {
            name: (led, extent)
            for led in leds
            if (extent := needed(led)) is not None
            and not self.has(extent)
            and (name := _cache_key(led.key, extent)) not in tried
        }:
            tried.update(misses)
            self.load(list(misses.values()))
            leds = [led for led, extent in misses.values() if isinstance(extent, IndexPage)]
            for pending_read in dict.fromkeys([self._pending_reads[name] for name in misses]):
                await shielded(pending_read)

    def load(self, misses: Sequence[CacheMiss]) -> None:
        """Start loading extents: always at least one, and the others within a byte budget."""
        batches: _Misses = {}
        runs: _Misses = {}
        pages: _Misses = {}
        others: _Misses = {}
        name: _CacheKey
        for miss in misses:
            led, extent = miss
            if type(extent) is BatchExtent and extent.size <= _LISTED_BATCH_BYTES_MAX:
                name, group = (extent.at, extent.index), batches
            elif type(extent) is BatchRun:
                name, group = _run_key(extent), runs
            else:
                is_listed = isinstance(extent, IndexPage) and extent.note is not None
                name, group = _cache_key(led.key, extent), pages if is_listed else others
            if name not in self._pending_reads:
                group.setdefault(name, miss)
        job = _LoadJob(_LOAD_BYTES_MAX)
        scattered: _Misses = {}
        for group in _group_by_size(batches):
            self._queue_read(self._read_batches, group, job)
        for group in _group_by_size(runs):
            self._queue_read(self._read_runs, group, job)
        for group in _group_by_distance(others):
            (_, extent), *near = group.values()
            if not near and isinstance(extent, NativeExtent) and extent.size < _SMALL_BYTES:
                scattered |= group
            elif near or isinstance(extent, IndexPage) or not self._begin_read(extent, group, job):
                self._queue_read(self._read_whole, group, job)
        for group in _group_by_count(scattered):
            self._queue_read(self._read_native_entries, group, job)
        # Pages have their own budget, so that the extents after them cannot use it up.
        job = _LoadJob(_LOAD_BYTES_MAX)
        for group in _group_by_count(pages):
            self._queue_read(self._read_pages, group, job)

    def put_page(self, key: PartitionKey, page: IndexPage, extents: Sequence[Extent]) -> None:
        """Add a page's extents to the cache."""
        self._put(_cache_key(key, page), _CachedPage(_EXTENT_BYTES * len(extents), extents))

    def pending_read(self, led: LedPartition, extent: ExtentOrRun) -> PendingRead | None:
        """Return the queued or running read that will load an extent, if there is one."""
        return self._pending_reads.get(_cache_key(led.key, extent))

    def storage_error(self, led: LedPartition, reason: object) -> RefusedError:
        """Report why a partition cannot be read, and return an error that makes clients retry."""
        text = f"cannot read partition {led.key[1]} of {led.topic.name}: {reason}"
        self._warn(text)
        self._broker.log.tasks.request_failed(SERVE_TASK, text)
        return RefusedError(Code.KAFKA_STORAGE_ERROR, text)

    # Cached data.

    def _walk(
        self, led: LedPartition, extents: Iterator[ExtentOrRun], offset: int
    ) -> Iterator[ExtentOrRun]:
        for extent in extents:
            if type(extent) is IndexPage and (page := self._cached_page(led, extent)) is not None:
                bytes_max = min(_RUN_BYTES_MAX, CACHE_BYTES // _CACHED_RUNS_MIN)
                page.runs = page.runs or group_into_runs(page.extents, bytes_max)
                yield from self._walk(led, _from_offset(page.runs, offset), offset)
            elif type(extent) is BatchRun and (
                extent.is_split or extent.batches[0].at < self._broker.trim_mark
            ):
                yield from _from_offset(extent.batches, offset)
            else:
                yield extent

    def _find_start(self, led: LedPartition) -> tuple[int, IndexPage | None]:
        """Return a lower bound on the start offset, and the uncached page that refines it."""
        mark, partition = self._broker.trim_mark, led.partition
        if not mark:
            return partition.start, None
        if (extent := next(partition.extents_from_entry(mark), None)) is None:
            return partition.end, None
        while True:
            start = max(partition.start, extent.offset)
            if not isinstance(extent, IndexPage) or extent.first_at >= mark:
                return start, None
            if (cached := self._cached_extents(led, extent)) is None:
                return start, extent
            extent = cached[bisect_left(cached, mark, key=_AT)]

    def _cached_extents(self, led: LedPartition, page: IndexPage) -> Sequence[Extent] | None:
        return None if (cached := self._cached_page(led, page)) is None else cached.extents

    def _cached_page(self, led: LedPartition, page: IndexPage) -> _CachedPage | None:
        name = _cache_key(led.key, page)
        if not isinstance(cached := self._items.get(name), _CachedPage):
            return None
        self._items.move_to_end(name)
        return cached

    def _cached_value(self, offset: Offset) -> Value | None:
        if type(entry := self._items.get(offset)) is not _CachedEntry:
            return None
        self._items.move_to_end(offset)
        return entry.value

    def _mark_served(self, name: _CacheKey, item: _Item) -> None:
        self._served_bytes += item.cost - self._served.pop(name, 0)
        self._served[name] = item.cost

    def _on_applied(self, applied: AppliedEntry) -> None:
        value = applied.value
        if applied.grown and value.records and not applied.commands:
            self._put(value.offset, _CachedEntry(memory_cost(value), value))

    def _put(self, name: _CacheKey, item: _Item) -> None:
        if name not in self._items:
            self._items[name] = item
            self._charge(item.cost)

    def _charge(self, cost: int) -> None:
        self._bytes += cost
        if self._bytes <= CACHE_BYTES:
            return
        # The newest item does not count. A large one would evict the index pages that a fetch needs
        # to find it, and reading those again would evict it in turn.
        bytes_max = CACHE_BYTES + next(reversed(self._items.values())).cost
        while self._bytes > bytes_max:
            is_served_first = self._served_bytes > CACHE_BYTES // _SERVED_SHARE
            self._remove(next(iter(self._served if is_served_first else self._items)))

    def _remove(self, name: _CacheKey) -> None:
        self._served_bytes -= self._served.pop(name, 0)
        self._bytes -= self._items.pop(name).cost

    def _pack(self, led: LedPartition, entry: _CachedEntry) -> bytes:
        value, (generation, number), cost = entry.value, led.key, 0
        if entry.columns is None:
            entry.columns = self._columns(value)
            cost = _LABEL_BYTES * value.record_count + len(value.headers)
        if generation not in entry.slices:
            entry.slices[generation] = _slices(led, value, entry.columns)
        _, _, keys, headers, times, nulls = entry.columns
        records, entry_ms = value.records, value.timestamp_us // 1000
        rows = [
            (
                keys[n],
                None if n in nulls else records[n],
                headers[n],
                entry_ms if times is None else time_ms_of(times[n]),
            )
            for n in entry.slices[generation][number].indexes
        ]
        batch = entry.packed[led.key] = make_batch(rows)
        entry.cost += cost + len(batch)
        self._charge(cost + len(batch))
        return batch

    def _columns(self, value: Value) -> Columns:
        summary = summary_of(value.headers)
        packed = self._codec.columns(value.headers)
        if isinstance(packed, MissingCodec):
            raise MissingCodecError(value.offset, packed.library, packed.dictionary)
        return decode_columns(summary, packed, value.record_count)

    def _report_loss(self, led: LedPartition, extent: Extent) -> None:
        if extent.at >= self._broker.trim_mark:
            where = f"partition {led.key[1]} of {led.topic.name}"
            self._warn(
                f"consumers skip lost offsets {extent.offset} to {extent.end - 1} in {where}"
            )

    def _warn(self, text: str) -> None:
        if text != self._warned:
            self._warned = text
            LOG.warning("%s", text)

    # Reading from the log.

    async def _load_one(self, led: LedPartition, extent: Extent) -> None:
        self.load([(led, extent)])
        if not await shielded(self._pending_reads[_cache_key(led.key, extent)]):
            raise RefusedError(Code.KAFKA_STORAGE_ERROR)

    def _queue_read(self, read: _Read, misses: _Misses, job: _LoadJob) -> None:
        self._pending_reads |= dict.fromkeys(misses, asyncio.get_running_loop().create_future())
        self._jobs.put_nowait((read, misses, job))

    def _begin_read(self, extent: ExtentOrRun, misses: _Misses, job: _LoadJob) -> bool:
        """Request an extent's entry at once, or return False if its read must be queued."""

        def on_value(value: Value | None) -> None:
            job.bytes_left += ENTRY_BYTES_MAX
            if value is None or is_main(value.headers):
                self._jobs.put_nowait((self._read_whole, misses, job))
            else:
                self._put_read(value, job)
                self._pending_reads.pop(extent.at).set_result(True)

        # The entry's size is known only when it arrives.
        may_begin = job.bytes_left > ENTRY_BYTES_MAX and self._jobs.empty()
        if not (may_begin and self._broker.log.begin_entry_read(extent.at, on_value)):
            return False
        job.bytes_left -= ENTRY_BYTES_MAX
        self._pending_reads[extent.at] = asyncio.get_running_loop().create_future()
        return True

    async def _read_loop(self) -> None:
        while True:
            read, misses, job = await self._jobs.get()
            omitted: _Misses = {}
            is_valid = True
            try:
                if job.bytes_left > 0:
                    omitted = await read(misses, job)
            except CorfuError as error:
                self.storage_error(next(iter(misses.values()))[0], error)
                is_valid = False
            pending_read, *_ = map(self._pending_reads.pop, misses)
            if omitted:
                # Large appends, losses, trims and new layouts need the usual reads.
                job = _LoadJob(_LOAD_BYTES_MAX)
                for group in _group_by_distance(omitted):
                    self._queue_read(self._read_whole, group, job)
            pending_read.set_result(is_valid)

    async def _read_values(self, positions: Iterable[_Position]) -> dict[Offset, Value]:
        internals = self._broker.log.internals
        deadline = internals.deadline(READ_TIMEOUT_S)
        return await read_stored_records(internals.backend, positions, deadline)

    async def _read_records(self, positions: Collection[_Position]) -> dict[_Position, bytes]:
        values = await self._read_values(positions)
        return {
            (offset, index): record
            for offset, index in positions
            if offset in values and (record := values[offset].record_at(index)) is not None
        }

    async def _read_runs(self, misses: _Misses, job: _LoadJob) -> _Misses:
        runs = {name: run for name, (_, run) in misses.items() if isinstance(run, BatchRun)}
        batches = chain.from_iterable([run.batches for run in runs.values()])
        values = await self._read_values(map(_POSITION, batches))
        # The first run is needed first, so the others must not evict it.
        for name, run in reversed(runs.items()):
            if (joined := join_batches(run.batches, values.get)) is None:
                run.is_split = True
            else:
                job.bytes_left -= (cost := run.size + _BATCH_BYTES)
                self._put(name, _CachedRun(cost, memoryview(joined[0]), joined[1]))
        return {}

    async def _read_batches(self, misses: _Misses, job: _LoadJob) -> _Misses:
        found = await self._read_records(cast("Collection[_Position]", misses))
        omitted, items, total = misses.copy(), self._items, 0
        for position, batch in found.items():
            if (size := len(batch)) >= BATCH_HEAD_BYTES:
                del omitted[position]
                if position not in items:
                    items[position] = _CachedBatch(size + _BATCH_BYTES, batch)
                    total += size + _BATCH_BYTES
        job.bytes_left -= total
        self._charge(total)
        return omitted

    async def _read_pages(self, misses: _Misses, job: _LoadJob) -> _Misses:
        notes = {n: e.note for n, (_, e) in misses.items() if isinstance(e, IndexPage) and e.note}
        found, omitted = await self._read_records(notes.values()), misses.copy()
        # The first page is needed first, so the others must not evict it.
        for name, note in reversed(notes.items()):
            if note in found and (extents := listed_extents(found[note])):
                self._put_read_page(name, omitted.pop(name)[0], extents, job)
        return omitted

    async def _read_native_entries(self, misses: _Misses, job: _LoadJob) -> _Misses:
        internals, omitted = self._broker.log.internals, misses.copy()
        ranges = sorted((extent.at, 0, INDEX_END) for _, extent in misses.values())
        flags, deadline = (
            reader_flags(self._codec, by_key=False),
            internals.deadline(READ_TIMEOUT_S),
        )
        found = await internals.backend.read_ranges(ranges, flags, deadline)
        # The first entry is needed first, so the others must not evict it.
        for _, extent in reversed(misses.values()):
            if (value := found.get(extent.at)) and value.records and not is_main(value.headers):
                self._put_read(value, job)
                del omitted[extent.at]
        return omitted

    async def _read_whole(self, misses: _Misses, job: _LoadJob) -> _Misses:
        """Read an index page, an entry, or entries that are close together."""
        (led, extent), log = next(iter(misses.values())), self._broker.log
        if isinstance(extent, IndexPage):
            state, number = self._broker.state, led.key[1]
            extents = await read_index_page(log, state, self._codec, led.topic, number, extent)
            self._put_read_page(_cache_key(led.key, extent), led, extents, job)
            return {}
        left = {each.at for _, each in misses.values()}
        if len(left) > 1:
            streams = {each.topic.stream for each, _ in misses.values()}
            streams.add(self._broker.state.streams.pending)
            scan = log.heads(
                min(left), Offset(max(left) + 1), whole=streams, timeout=READ_TIMEOUT_S
            )
            async with aclosing(scan):
                async for values in scan:
                    for value in values:
                        if value.offset in left and value.records and not is_main(value.headers):
                            left.remove(value.offset)
                            self._put_read(value, job)
                    if job.bytes_left <= 0:
                        break
        if extent.at in left:
            self._put_read(await self._read_entry(extent.at), job)
        return {}

    async def _read_entry(self, offset: Offset) -> Value:
        """Read an entry. One whose records are malformed counts as lost, since it has offsets."""
        try:
            return await self._broker.log.entry_at(offset, timeout=READ_TIMEOUT_S)
        except ConflictError as error:
            self._warn(str(error))
            return Value(offset, State.LOST)

    def _put_read(self, value: Value, job: _LoadJob) -> None:
        job.bytes_left -= (cost := memory_cost(value))
        self._put(value.offset, _CachedEntry(cost, value, was_read=True))

    def _put_read_page(
        self, name: _CacheKey, led: LedPartition, extents: Sequence[Extent], job: _LoadJob
    ) -> None:
        skipped = led.topic.skipped.get(led.key[1], ())
        for extent in extents:
            if type(extent) is GapExtent and (extent.offset, extent.end) not in skipped:
                self._report_loss(led, extent)
        job.bytes_left -= (cost := _EXTENT_BYTES * len(extents))
        self._put(name, _CachedPage(cost, extents))


def _from_offset(extents: Sequence[_Listed], offset: int) -> Iterator[_Listed]:
    """Iterate from the extent or run that contains a Kafka offset on."""
    return islice(extents, bisect_right(extents, offset, key=_END), None)


def _slices(led: LedPartition, value: Value, columns: Columns) -> dict[int, NativeSlice]:
    return native_slices(value, columns, led.topic.stream, led.topic.partitions_at(value.offset))


def _group_by_size(batches: _Misses) -> list[_Misses]:
    """Divide batches or runs into reads by position, keeping their order."""
    groups: list[_Misses] = []
    bytes_left = 0
    for name, miss in batches.items():
        extent = miss[1]
        assert isinstance(extent, BatchExtent | BatchRun)
        count = len(extent.batches) if isinstance(extent, BatchRun) else 1
        if (cost := extent.size + _BATCH_BYTES * count) > bytes_left:
            groups.append({})
            bytes_left = min(_LIST_BYTES_MAX, _LOAD_BYTES_MAX)
        groups[-1][name] = miss
        bytes_left -= cost
    return groups


def _group_by_count(misses: _Misses) -> list[_Misses]:
    """Divide native entries or pages into reads by position, keeping their order."""
    items, starts = list(misses.items()), range(0, len(misses), _LISTED_ENTRIES_MAX)
    return [dict(items[start : start + _LISTED_ENTRIES_MAX]) for start in starts]


def _group_by_distance(misses: _Misses) -> list[_Misses]:
    """Group the misses that one scan can serve, keeping their order within and among groups."""
    small = [
        e.at for _, e in misses.values() if isinstance(e, STORED_EXTENTS) and e.size < _SMALL_BYTES
    ]
    firsts: dict[Offset, Offset] = {}
    before = None
    for at in sorted(small):
        firsts[at] = firsts[before] if before is not None and at - before <= _NEAR_OFFSETS else at
        before = at
    groups: dict[_CacheKey, _Misses] = {}
    for name, (led, extent) in misses.items():
        first = name if isinstance(extent, IndexPage) else firsts.get(extent.at, extent.at)
        groups.setdefault(first, {})[name] = led, extent
    return list(groups.values())
