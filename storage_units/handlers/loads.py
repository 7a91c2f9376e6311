"""Reads of old entries from the journal files, for requests that need them.

A load is a set of records that are all read and verified before its request continues. Records
that are adjacent on disk are read together. Verification runs in steps of the scheduler.

Rule `repair-bounded-by-bytes`: a request that may name any number of entries uses `start_names`,
which reads only as many of them as fit in one load.

Jobs and continuations run through `with_index`, which repeats them after a `PagedOutError`. Up to
their last query of the index, they may only make changes that can be repeated, and start no load.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial

from msgspec import Struct, field

from corfu.core.effects import Effect, Fetch
from corfu.core.scheduler import Job, Scheduler, Suspended, WorkKind
from corfu.journal.format import DamagedRecordError, decode_record_header, journal_name
from corfu.storage_units.storage.extents import extents_of
from corfu.storage_units.storage.index import (
    JUNK_NAME,
    STATE_MASK,
    EntryName,
    PagedOutError,
    StoredEntry,
    cell_length,
    cell_location,
)
from corfu.storage_units.storage.index_pages import Page
from corfu.storage_units.storage.index_search import IndexSearch
from corfu.storage_units.storage.records import RecordKind
from corfu.storage_units.storage.store import Store
from corfu.types import Digest, EntryId, Offset, State

OnEntries = Callable[[Mapping[Offset, StoredEntry], float], list[Effect]]
"""Continues a request with the intact entries that were read, and the current time."""

OnNames = Callable[[Mapping[Offset, EntryName], float], list[Effect]]
"""Continues a request with the names of the intact entries that were read, and the current time."""

OnBytes = Callable[[Sequence[bytes | None], float], list[Effect]]
"""Continues with the bytes of each file range (None if unreadable), and the current time."""

FileRange = tuple[str, int, int, bool]
"""File name, position, length, and whether to bypass the page cache."""

ReadCached = Callable[[str, int, int], bytes | None]
"""`DirectDisk.read_cached`."""

_STEP_RECORDS = 128
"""Most records verified in one step."""

_LOAD_BYTES_MAX = 2 << 20
"""Most bytes that `read_at_once` reads, and `start_names` unless a single record is larger."""

_HEADER_COST_BYTES = 16 << 10
"""What the header of a large record counts towards that limit. It needs a disk read of its own."""

_PAGE_US = 50
"""Estimated cost of verifying one page of the offset index, and of evicting another."""

_FETCH_US = 20
_LOCATE_US = 3
_VERIFY_US = 10
"""Estimated cost of one file read, and of locating and verifying one record in Python."""

_VERIFIED_BYTES_PER_US = 2048


def _from_cache(_: int) -> bool:
    """Allow the page cache for every journal file."""
    return False


class _Load(Struct):
    """File ranges being read for one request."""

    work: Suspended
    then: Job
    data: list[bytes | None]
    missing: int


class _Verification(Struct):
    """Records of a load that remain to be verified, as (offset, cell, extent, start in it)."""

    then: OnEntries
    keep_names: bool
    headers_only: bool
    records: list[tuple[Offset, int, int, int]]
    entries: dict[Offset, StoredEntry] = field(default_factory=dict)
    waits_for_index: bool = False


class RecordLoader:
    """Reads and verifies journal records for requests. The scheduler bounds concurrency."""

    def __init__(self, store: Store, scheduler: Scheduler) -> None:
        self._store = store
        self._scheduler = scheduler
        self._tickets: dict[int, tuple[_Load, int]] = {}
        self._next_ticket = 1
        self.read_cached: ReadCached | None = None
        """Set if the disk has a page cache."""
        self.waiting_for_index = 0
        """Number of jobs that wait for pages of the offset index."""

    @property
    def full(self) -> bool:
        """True if a write, fill or rebuild that needs the disk must be refused as BUSY."""
        return self._scheduler.is_disk_busy(WorkKind.REPAIR)

    def with_index(self, job: Job, now: float, pinned: Sequence[Page] = ()) -> list[Effect]:
        """Run a job, and again after reading each page of the offset index that it misses.

        Those pages stay `pinned` until the job completes, so it does so with a cache of any size.
        """
        try:
            effects = job(now)
        except PagedOutError as error:
            return self.read_index(error, job, pinned)
        if pinned:
            self._store.pages.unpin(pinned)
        return effects

    def read_index(
        self, error: PagedOutError, job: Job, pinned: Sequence[Page] = ()
    ) -> list[Effect]:
        """Read the pages that a job has missed; then run it as `with_index` does."""
        pages = self._store.pages
        missing = pages.pin(error)
        self.waiting_for_index += 1

        def then(data: Sequence[bytes | None], now: float) -> list[Effect]:
            self.waiting_for_index -= 1
            self._scheduler.charge(_PAGE_US * len(missing))
            if not all(map(pages.page_in, missing, data)):
                # The request gets no reply. The process restarts, and recovers its index.
                return []
            return self.with_index(job, now, [*pinned, *missing])

        return self.read_ranges([(*page.extent, False) for page in missing], then)

    def start(
        self,
        offsets: Iterable[Offset],
        then: OnEntries,
        *,
        keep_names: bool = True,
        fresh: Callable[[int], bool] = _from_cache,
        headers_only: bool = False,
    ) -> list[Effect]:
        """Read the records of `offsets`, each of which has one on disk; then call `then`.

        An entry that fails its digest becomes DAMAGED in the store and is left out of the result.
        Junk with an intact record is included as an empty entry.

        Args:
            offsets: The offsets to read.
            then: Continues the request.
            keep_names: Cache the ids and digests that were read.
            fresh: Returns True for the serial of a file that must be read past the page cache.
            headers_only: Read and verify only the names. The entries in the result are empty.
        """
        extents = extents_of(self._store.index, offsets, headers_only=headers_only)
        records = [
            (offset, cell, number, position - extent.start)
            for number, extent in enumerate(extents)
            for position, cell, offset in extent.records
        ]
        self._scheduler.charge(_LOCATE_US * len(records))
        ranges = [
            (journal_name(each.serial), each.start, each.end - each.start, fresh(each.serial))
            for each in extents
        ]
        data: list[bytes | None] = [None] * len(ranges)
        work = self._scheduler.suspend()
        verify = partial(
            self._verify, work, _Verification(then, keep_names, headers_only, records), data
        )
        return self._fetch(_Load(work, verify, data, len(ranges)), ranges)

    def fits(self, offsets: Sequence[Offset]) -> bool:
        """Return True if one call of `start_names` reads all these records with their bodies."""
        return self._count_fitting(offsets, headers_only=False) == len(offsets)

    def start_names(
        self, offsets: Sequence[Offset], then: OnNames, *, headers_only: bool
    ) -> list[Effect]:
        """Read the names of the first entries at `offsets`, at least one; then call `then`.

        With `headers_only`, a damaged body goes unnoticed until the entry is read or copied.
        Otherwise the bodies are verified, and the names are cached.
        """

        def done(entries: Mapping[Offset, StoredEntry], now: float) -> list[Effect]:
            return then({offset: each.name for offset, each in entries.items()}, now)

        first = offsets[: self._count_fitting(offsets, headers_only=headers_only)]
        return self.start(first, done, keep_names=not headers_only, headers_only=headers_only)

    def _count_fitting(self, offsets: Sequence[Offset], *, headers_only: bool) -> int:
        size = 0
        for count, length in enumerate(map(cell_length, map(self._store.index.get, offsets))):
            size += min(length, _HEADER_COST_BYTES) if headers_only else length
            if count and size > _LOAD_BYTES_MAX:
                return count
        return len(offsets)

    def read_at_once(self, ranges: Sequence[FileRange]) -> list[bytes] | None:
        """Return ranges of files, unverified, if they are short and all in the page cache.

        Unlike after `read_ranges`, the bytes are then used while they are in the CPU's cache.
        """
        if self.read_cached is None or sum([each[2] for each in ranges]) > _LOAD_BYTES_MAX:
            return None
        found = []
        for name, position, length, fresh in ranges:
            self._scheduler.charge(_FETCH_US)
            if fresh or (data := self.read_cached(name, position, length)) is None:
                return None
            found.append(data)
        return found

    def entry_at_once(self, offset: Offset) -> bytes | None:
        """Like `read_at_once`, for one entry. If it is not intact, `start` must examine it."""
        cell = self._store.index.get(offset)
        serial, position, length = cell_location(cell)
        if (data := self.read_at_once([(journal_name(serial), position, length, False)])) is None:
            return None
        self._scheduler.charge(_VERIFY_US + length // _VERIFIED_BYTES_PER_US)
        try:
            header, body = self._store.parse(cell, memoryview(data[0]))
        except DamagedRecordError:
            return None
        return bytes(body) if header.offset == offset else None

    def read_ranges(self, ranges: Sequence[FileRange], then: OnBytes) -> list[Effect]:
        """Read ranges of files, and pass their bytes to `then` unverified."""
        data: list[bytes | None] = [None] * len(ranges)
        work = self._scheduler.suspend()

        def done(now: float) -> list[Effect]:
            self._scheduler.release(work)
            return self.with_index(partial(then, data), now)

        return self._fetch(_Load(work, done, data, len(ranges)), ranges)

    def read_pages(self, search: IndexSearch, then: Job) -> list[Effect]:
        """Read the pages that a lookup in the stream index has missed; then call `then`."""

        def add(pages: Sequence[bytes | None], now: float) -> list[Effect]:
            search.add_pages(pages)
            return self.with_index(then, now)

        return self.read_ranges([(*extent, False) for extent in search.extents()], add)

    def fetched(self, ticket: int, data: bytes | None, now: float) -> list[Effect]:
        """Handle the result of one `Fetch`; `data` is None if the read failed."""
        load, number = self._tickets.pop(ticket)
        load.data[number] = data
        load.missing -= 1
        return [] if load.missing else self._scheduler.resume(load.work, load.then, now)

    def _fetch(self, load: _Load, ranges: Sequence[FileRange]) -> list[Effect]:
        assert ranges
        self._scheduler.charge(_FETCH_US * len(ranges))
        effects: list[Effect] = []
        for number, (name, position, length, fresh) in enumerate(ranges):
            self._next_ticket += 1
            self._tickets[self._next_ticket] = load, number
            effects.append(Fetch(self._next_ticket, name, position, length, fresh))
        return effects

    def _verify(
        self, work: Suspended, load: _Verification, data: list[bytes | None], now: float
    ) -> list[Effect]:
        """Verify the next records of a load, and continue its request after the last one."""
        if load.waits_for_index:
            work, load.waits_for_index = self._scheduler.suspend(), False
        try:
            self._store.pages.require(record[0] for record in load.records[:_STEP_RECORDS])
        except PagedOutError:
            # The read of the pages replaces this load among the reads in progress.
            self._scheduler.release(work)
            load.waits_for_index = True
            raise
        step, load.records = load.records[:_STEP_RECORDS], load.records[_STEP_RECORDS:]
        self._scheduler.charge(_VERIFY_US * len(step))
        parse = self._parse_header if load.headers_only else self._parse
        for offset, cell, number, start in step:
            # If the offset was trimmed or repaired meanwhile, the bytes are obsolete.
            if self._store.index.get(offset) == cell:
                parse(load, offset, cell, memoryview(data[number] or b"")[start:])
        if load.records:
            return self._scheduler.resume(work, partial(self._verify, work, load, data), now)
        self._scheduler.release(work)
        return self.with_index(partial(load.then, load.entries), now)

    def _parse_header(
        self, load: _Verification, offset: Offset, cell: int, data: memoryview
    ) -> None:
        serial, position, _ = cell_location(cell)
        seed = self._store.journal.seed_of(serial)
        header = None if seed is None else decode_record_header(data, 0, position, seed)
        if header is None or header.offset != offset:
            self._store.mark_damaged(offset, cell, None)
            return
        name = EntryName(EntryId(header.entry_id), Digest(header.body_digest), header.body_bytes)
        load.entries[offset] = StoredEntry(name, b"")

    def _parse(self, load: _Verification, offset: Offset, cell: int, data: memoryview) -> None:
        is_junk = cell & STATE_MASK == State.JUNK
        try:
            header, body = self._store.parse(cell, data)
        except DamagedRecordError as error:
            # The index alone proves junk, so a damaged junk record loses nothing.
            if not is_junk:
                self._store.mark_damaged(offset, cell, error.header)
            return
        if is_junk:
            if header.kind == RecordKind.JUNK:
                load.entries[offset] = StoredEntry(JUNK_NAME, b"")
            return
        if header.offset != offset:
            self._store.mark_damaged(offset, cell, None)
            return
        self._scheduler.charge(len(body) // _VERIFIED_BYTES_PER_US)
        # The digest in the header was just verified, so it need not be computed again.
        name = EntryName(EntryId(header.entry_id), Digest(header.body_digest), header.body_bytes)
        load.entries[offset] = StoredEntry(name, bytes(body))
        if load.keep_names:
            self._store.memory.remember(offset, name)
