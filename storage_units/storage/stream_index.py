"""The state of a unit's index by stream and key: its buffer, its files and its page cache.

New entries are indexed in a buffer as they are stored. `IndexWriter` moves their postings to files
once the offsets are closed, and `IndexSearch` reads both.

Rule `postings-are-derived`: a closed value never changes, so a file stays valid when a record is
repaired or moved, and while a version without this index uses the folder. Offsets that neither the
buffer nor an intact file covers are scanned.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from types import ModuleType

from msgspec.structs import replace

from corfu.formats.compression import Compression, EntryCodec
from corfu.formats.filters import Filter, streams_in
from corfu.ports import Disk
from corfu.storage_units.settings import UnitSettings
from corfu.types import OFFSET_MAX, Offset

from . import memory
from .identity import EarlierIncarnation
from .posting_file import POSTINGS_PREFIX, PostingFile, read_footer
from .postings import POSTING_BYTES, PostingBuffer
from .store import Store
from .terms import filter_terms

PageId = tuple[PostingFile, int]
"""A file, and the number of one of its pages or `PAGE_TABLE`."""

PAGE_TABLE = -1

_FINAL_RANGES_MAX = 8
"""Most rebuilt ranges of a chain that are indexed before the unit joins it."""

_CACHED_OVERHEAD_BYTES = 300


def clip(offsets: range, start: int, end: int) -> range:
    """Return those of a chain's offsets in `[start, end)`. Its `stop` is the next one."""
    step = offsets.step
    start, end = max(start, offsets.start), min(end, offsets.stop)
    start += (offsets.start - start) % step
    return range(start, max(start, end + (start - end) % step), step)


def place_of(files: Sequence[PostingFile], offset: int) -> int:
    """Return the number of a chain's files that end at or below an offset."""
    return bisect_right(files, offset, key=lambda file: file.offsets.stop)


def _chain_of(offsets: range) -> tuple[int, int]:
    return offsets.step, offsets.start % offsets.step


class PageCache:
    """Verified pages and page tables. The least recently used ones are evicted."""

    def __init__(self, bytes_max: int) -> None:
        self.size = 0
        """The memory in use, in bytes."""
        self._bytes_max = bytes_max
        self._pages: OrderedDict[PageId, array[int]] = OrderedDict()

    def get(self, id_: PageId) -> array[int] | None:
        """Return a page, if it is cached."""
        page = self._pages.get(id_)
        if page is not None:
            self._pages.move_to_end(id_)
        return page

    def put(self, id_: PageId, page: array[int]) -> None:
        """Add a page."""
        if id_ not in self._pages:
            self._pages[id_] = page
            self.size += POSTING_BYTES * len(page) + _CACHED_OVERHEAD_BYTES
        while self.size > self._bytes_max:
            _, oldest = self._pages.popitem(last=False)
            self.size -= POSTING_BYTES * len(oldest) + _CACHED_OVERHEAD_BYTES


class PostingIndex:
    """The index of one store, which passes it every entry from now on.

    Attributes:
        implementation: The Rust extension, or its Python fallback.
        codec: Decodes the entries that need no dictionary.
        chains: The files of each (step, residue), ascending and without overlaps.
        obsolete: Names of files that must be removed before another file is written.
        unverified: Files that a scrub wants to have reread.
        changes: Rises whenever something here may give `IndexWriter` new work.
    """

    def __init__(
        self,
        store: Store,
        settings: UnitSettings,
        log: Callable[[str], None],
        native: ModuleType | None,
    ) -> None:
        self.store = store
        self.settings = settings
        self.log = log
        self.is_native = native is not None
        self.implementation = native or memory
        self.codec = EntryCodec(Compression(), native)
        self.buffer: PostingBuffer = self.implementation.PostingBuffer(
            store.index.end, settings.index_buffer_bytes_max // POSTING_BYTES
        )
        store.streams.attach(self.buffer)
        self.cache = PageCache(settings.index_cache_bytes_max)
        self.chains: dict[tuple[int, int], list[PostingFile]] = {}
        self.obsolete: list[str] = []
        self.unverified: list[PostingFile] = []
        self.changes = 0
        self._file_bytes = 0
        self._final: dict[tuple[int, int], list[range]] = {}

    def open(self, disk: Disk, earlier: Sequence[EarlierIncarnation] = ()) -> None:
        """Find the folder's files. Those of earlier incarnations are valid below their bounds."""
        bounds = {each.incarnation: each.bound for each in earlier}
        bounds[self.store.unit_state.incarnation] = OFFSET_MAX
        found: list[PostingFile] = []
        for name in disk.names():
            if name.startswith(POSTINGS_PREFIX):
                file = read_footer(disk, name)
                if file is None:
                    self.log(f"{name} is damaged or of another version: it is rebuilt")
                if file is not None and file.offsets[-1] < bounds.get(file.incarnation, 0):
                    found.append(file)
                else:
                    self.obsolete.append(name)
        # A crash may have left both the inputs and the result of a merge. The longest file wins.
        for file in sorted(found, key=lambda file: len(file.offsets)):
            self.add(file)

    @property
    def files(self) -> list[PostingFile]:
        """The files of all chains."""
        return [file for files in self.chains.values() for file in files]

    def files_of(self, offsets: range) -> Sequence[PostingFile]:
        """Return all files of the chain that these offsets belong to."""
        return self.chains.get(_chain_of(offsets), ())

    def has(self, file: PostingFile) -> bool:
        """Return True if a file is still in use."""
        files = self.files_of(file.offsets)
        at = place_of(files, file.offsets.start)
        return file in files[at : at + 1]

    def with_unique_name(self, file: PostingFile) -> PostingFile:
        """Return a new file, renamed if one from before a restriping has the same bounds."""
        for (step, _), files in self.chains.items():
            at = place_of(files, file.offsets.start)
            if step != file.offsets.step and at < len(files) and files[at].name == file.name:
                return replace(file, has_step_in_name=True)
        return file

    def add(self, file: PostingFile) -> None:
        """Start using a file, instead of those that it overlaps."""
        files = self.chains.setdefault(_chain_of(file.offsets), [])
        at = place_of(files, file.offsets.start)
        while at < len(files) and files[at].offsets.start < file.offsets.stop:
            self.remove(files[at])
        files.insert(at, file)
        self._file_bytes += file.size
        self.changes += 1

    def remove(self, file: PostingFile) -> None:
        """Stop using a file, and have it deleted."""
        files = self.chains[_chain_of(file.offsets)]
        del files[place_of(files, file.offsets.start)]
        self._file_bytes -= file.size
        self.obsolete.append(file.name)
        self.changes += 1

    def mark_damaged(self, file: PostingFile) -> None:
        """Stop using a file that could not be read, unless it was replaced or trimmed meanwhile."""
        if self.has(file):
            self.log(
                f"{file.name} is missing or damaged: it is rebuilt; check the disk if this repeats"
            )
            self.remove(file)

    def start_scrub(self) -> None:
        """Have all files reread and verified."""
        self.unverified = self.files
        self.changes += 1

    def add_final(self, offsets: range) -> None:
        """Allow indexing of offsets that hold their final values, but not in a chain of the unit.

        The batches of a rebuild finish in any order, so several ranges per chain are remembered.
        """
        others: list[range] = []
        for known in self._final.get(_chain_of(offsets), ()):
            if known.start <= offsets.stop and offsets.start <= known.stop:
                start = min(known.start, offsets.start)
                offsets = range(start, max(known.stop, offsets.stop), offsets.step)
            else:
                others.append(known)
        self._final[_chain_of(offsets)] = [*others, offsets][-_FINAL_RANGES_MAX:]
        self.changes += 1

    def gaps(self, start: int, end: int) -> list[range]:
        """Return the ranges of closed offsets in `[start, end)` that no file covers, ascending."""
        state = self.store.unit_state
        start, end = max(start, state.trim_mark), min(end, state.closed_until, self.store.index.end)
        ranges = [
            each.offsets(each.start, OFFSET_MAX if each.end is None else each.end)
            for each in state.chain_positions
        ]
        ranges += [
            each
            for final in self._final.values()
            for each in final
            if (position := state.chain_position_of(Offset(each[-1]))) is None
            or position.step != each.step
        ]
        gaps = (gap for each in ranges for gap in self._gaps_in(clip(each, start, end)) if gap)
        return sorted(gaps, key=lambda gap: gap.start)

    def _gaps_in(self, offsets: range) -> Iterator[range]:
        files, at = self.files_of(offsets), offsets.start
        first, last = place_of(files, at), place_of(files, offsets.stop)
        covered = [(file.offsets.start, file.offsets.stop) for file in files[first : last + 1]]
        for start, end in sorted([*covered, *self.store.unit_state.lost]):
            if at < start:
                yield clip(offsets, at, start)
            at = max(at, end)
        yield clip(offsets, at, offsets.stop)

    def passes(self, only: Filter, entry: bytes) -> bool:
        """Return True if an entry may have a record that matches a filter, including its keys."""
        return only.overlaps(streams_in(entry)) and (
            not only.keys or self.implementation.has_term(entry, filter_terms(only))
        )

    def counts(self) -> dict[str, int]:
        """Return the index's part of the reply to `GetCounts`."""
        buffered = self.buffer.count(0, OFFSET_MAX)
        return {
            "index_bytes": self._file_bytes,
            "index_memory_bytes": self.cache.size + POSTING_BYTES * buffered,
            "unindexed_offsets": sum(map(len, self.gaps(0, self.buffer.start))),
        }
