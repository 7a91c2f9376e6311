"""Lookups in the stream index. They do no I/O: the caller reads the pages that are missing."""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from itertools import chain, repeat
from operator import sub
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from corfu.formats.filters import Filter
from corfu.types import Offset

from .posting_file import PAGE_POSTINGS, PostingFile, pages_between
from .postings import OFFSET_BITS
from .stream_index import PAGE_TABLE, PageId, PostingIndex, clip, place_of
from .terms import filter_terms, key_term

Candidates = tuple[list[Offset], Offset]
"""The ascending offsets that may match, and the offset that a search has reached."""

_FILES_MAX = 64
_LOOKUPS_MAX = 512
"""Most files, and most pairs of file and term, that one search examines."""

_BUFFERED_OFFSETS_MAX = 1 << 20
_PYTHON_BUFFERED_OFFSETS_MAX = 8192
"""Most buffered offsets that one search examines, with and without the fast path."""

_HOLES_MAX = 256
"""A backward search does not use the buffer if more of its offsets have no value."""

_LOOKUP_US, _BUFFER_LOOKUP_US = 3, 10


class KeyCandidates(NamedTuple):
    """For each key hash that may have a record in `[start, end)`, the last such offset."""

    start: Offset
    end: Offset
    lasts: dict[int, Offset]

    def above(self, offset: int) -> KeyCandidates:
        """Return the candidates of the offsets above this one."""
        lasts = {key: last for key, last in self.lasts.items() if last > offset}
        return KeyCandidates(Offset(max(self.start, offset + 1)), self.end, lasts)


class IndexSearch:
    """The lookups of one request, whose filter names streams.

    If a lookup leaves pages `missing`, its result is void: the caller reads `extents`, calls
    `add_pages`, and repeats it. A search keeps its pages, so it ends with a cache of any size.
    A lookup makes no progress where the index is incomplete or offsets are LOST; the caller scans
    those.
    """

    def __init__(self, index: PostingIndex, only: Filter) -> None:
        self._index = index
        self._only = only
        self._terms = filter_terms(only)
        self._files_max = max(1, min(_FILES_MAX, _LOOKUPS_MAX // len(self._terms)))
        self._buffered_max = (
            _BUFFERED_OFFSETS_MAX if index.is_native else _PYTHON_BUFFERED_OFFSETS_MAX
        )
        self._pages: dict[PageId, array[int]] = {}
        self.missing: dict[PageId, int] = {}
        """The pages to read, with their expected digests."""
        self.cost_us = 0.0
        """The estimated cost of the last lookup."""

    def extents(self) -> list[tuple[str, int, int]]:
        """Return the file name, position and length of each missing page."""
        return [
            (file.name, *file.table_extent)
            if number == PAGE_TABLE
            else (file.name, *file.pages_extent(range(number, number + 1)))
            for file, number in self.missing
        ]

    def add_pages(self, pages: Sequence[bytes | None]) -> None:
        """Verify the bytes of `extents`, which are None if they could not be read."""
        for (id_, digest), data in zip(self.missing.items(), pages, strict=True):
            if data is None or xxh3_64_intdigest(data) != digest:
                self._index.mark_damaged(id_[0])
            else:
                self._pages[id_] = array("Q", data)
                self._index.cache.put(id_, self._pages[id_])
        self.missing.clear()

    def forward(self, offsets: range, most: int) -> Candidates:
        """Return up to `most` candidates in a prefix of a chain's offsets, and the prefix's end.

        Rule `filter-stops-at-empty`: files have only closed offsets, and the search of the buffer
        ends at the first offset without a value that the filter may not pass.
        """
        buffer, state = self._index.buffer, self._index.store.unit_state
        at, end, step = offsets.start, offsets.stop, offsets.step
        end = min([end, *(lost.start for lost in state.lost if lost.end > at)])
        files_end = min(end, buffer.start, state.closed_until)
        found: list[Offset] = []
        self.cost_us = 0.0
        files = self._index.files_of(offsets)
        first = place_of(files, at)
        for file in files[first : first + self._files_max]:
            if not file.offsets.start <= at < files_end or len(found) >= most:
                break
            more, at = self._first_in(file, clip(file.offsets, at, files_end), most)
            found += more
        if buffer.start <= at < end and len(found) < most and not self.missing:
            start, at = at, self._passable_until(clip(offsets, at, end)[: self._buffered_max])
            more = buffer.matching(self._terms, start, at, most)
            at = more[-1] + 1 if len(more) == most else at
            found += more
        if len(found) > most:
            at = found[most]
            del found[most:]
        if step > 1:
            # A unit that has changed chains may hold entries of both.
            found = [each for each in found if each in offsets]
        return found, Offset(min(at + (offsets.start - at) % step, offsets.stop))

    def is_dense(self, offsets: range) -> bool:
        """Return True if a cached page table shows that hundreds of the first offsets all match."""
        files = self._index.files_of(offsets)
        at = place_of(files, offsets.start)
        if at == len(files) or offsets.start not in (file := files[at]).offsets:
            return False
        table = self._index.cache.get((file, PAGE_TABLE)) or ()
        for term in self._terms_in(table):
            first = (term << OFFSET_BITS) + offsets.start - file.offsets.start
            # The page that has this posting, and the next one.
            for page in pages_between(table, first, first):
                span = table[page + 2] - table[page] if page + 2 < file.pages else 0
                if span == 2 * PAGE_POSTINGS * offsets.step:
                    return True
        return False

    def backward(self, offsets: range) -> Candidates:
        """Return the candidates in a suffix of a chain's offsets, and the suffix's start.

        The search ends at its first match. Buffered offsets without a value are candidates too.
        """
        buffer, state = self._index.buffer, self._index.store.unit_state
        last = offsets[-1]
        start = max([offsets.start, *(lost.end for lost in state.lost if lost.start <= last)])
        self.cost_us = 0.0
        if last >= max(start, buffer.start):
            buffered = clip(offsets, max(start, buffer.start), offsets.stop)
            return self._last_buffered(buffered[-self._buffered_max :])
        at = last + offsets.step
        for file, part in self._files_below(offsets, start, at):
            if found := self._last_in(file, part, self._terms):
                return [max(found.values())], max(found.values())
            at = part.start
        return [], Offset(at)

    def last_of_keys(self, offsets: range) -> KeyCandidates:
        """Search a chain's offsets backwards for each key of a filter with one stream.

        The result ends at the first offset without a value that the filter may not pass. It begins
        above any entry whose keys the index does not have.
        """
        buffer, state = self._index.buffer, self._index.store.unit_state
        (stream,), self.cost_us = self._only.streams, 0.0
        terms = {key: key_term(stream, key) for key in self._only.keys}
        unknown = set(self._terms).difference(terms.values())
        ends = [lost.end for lost in state.lost if lost.start < offsets.stop]
        start = max([offsets.start, state.trim_mark, *ends])
        at = end = clip(offsets, offsets.start, offsets.stop).stop
        found: dict[int, Offset] = {}
        if buffered := clip(offsets, max(start, buffer.start), end)[-self._buffered_max :]:
            at, end = buffered.start, self._passable_until(buffered)
            self.cost_us += _BUFFER_LOOKUP_US * len(self._terms)
            lasts = {term: buffer.last([term], at, end) for term in self._terms}
            found = {term: last for term, last in lasts.items() if last is not None}
        for file, part in self._files_below(offsets, start, at):
            left = [term for term in self._terms if term not in found]
            if len(left) <= len(unknown) or not unknown.isdisjoint(found):
                break
            found |= self._last_in(file, part, left)
            at = part.start
        lasts_by_key = {key: found[term] for key, term in terms.items() if term in found}
        # A unit that has changed chains may hold entries of both.
        unusable = [last for term, last in found.items() if term in unknown or last not in offsets]
        return KeyCandidates(Offset(at), Offset(end), lasts_by_key).above(max(unusable, default=-1))

    def _files_below(
        self, offsets: range, start: int, at: int
    ) -> Iterator[tuple[PostingFile, range]]:
        """Yield the files and their parts that cover a suffix of `[start, at)`, descending."""
        files, last = self._index.files_of(offsets), at - offsets.step
        is_closed = last < self._index.store.unit_state.closed_until
        end = place_of(files, last) + 1 if is_closed else 0
        for file in reversed(files[max(0, end - self._files_max) : end]):
            part = clip(file.offsets, start, at)
            if not part or part.stop != at:
                return
            yield file, part
            at = part.start

    def _passable_until(self, offsets: range) -> Offset:
        store, (start, end, step) = self._index.store, (offsets.start, offsets.stop, offsets.step)
        end = store.streams.passable_until(store.index, self._only, start, end, step)
        self.cost_us += (end - start) / step / (512 if self._index.is_native else 2)
        return end

    def _last_buffered(self, offsets: range) -> Candidates:
        match = self._index.buffer.last(self._terms, offsets.start, offsets[-1] + 1)
        start = Offset(offsets.start) if match is None else match
        found = [] if match is None else [match]
        rest = clip(offsets, start + len(found), offsets.stop)
        while rest and (hole := self._passable_until(rest)) < rest.stop:
            if len(found) == _HOLES_MAX:
                return [], Offset(offsets.stop)
            found.append(hole)
            rest = clip(rest, hole + 1, rest.stop)
        return [each for each in found if each in offsets], start

    def _first_in(self, file: PostingFile, offsets: range, most: int) -> Candidates:
        """Return all matches in a prefix of a file's offsets, and the prefix's end."""
        table, end = self._table(file), offsets.stop
        pages_max = 2 + most // PAGE_POSTINGS
        matches: list[list[Offset]] = []
        for term in self._terms_in(table):
            shift = (term << OFFSET_BITS) - file.offsets.start
            low, high = offsets.start + shift, end - 1 + shift
            pages = pages_between(table, low, high)
            if len(pages) > pages_max:
                end = table[pages[pages_max]] - shift
            own: list[Offset] = []
            for number in pages[:pages_max]:
                page = self._page((file, number), table[file.pages + number])
                postings = page[bisect_left(page, low) : bisect_right(page, high)]
                own += map(sub, postings[: most + 1 - len(own)], repeat(shift))
                if len(own) > most:
                    end = own.pop()
                    break
            if own:
                matches.append(own)
                self.cost_us += len(own) / 16
        found = matches[0] if len(matches) == 1 else sorted(set(chain.from_iterable(matches)))
        return found[: bisect_left(found, end)], Offset(end)

    def _last_in(self, file: PostingFile, offsets: range, terms: list[int]) -> dict[int, Offset]:
        """Return the last offset of each term that has one among some of a file's offsets."""
        table, found = self._table(file), {}
        for term in terms:
            shift = (term << OFFSET_BITS) - file.offsets.start
            high = offsets[-1] + shift
            if table and table[0] <= high:
                (number,) = pages_between(table, high, high)
                page = self._page((file, number), table[file.pages + number])
                if page and (last := page[bisect_right(page, high) - 1] - shift) >= offsets.start:
                    found[term] = Offset(last)
        return found

    def _terms_in(self, table: Sequence[int]) -> list[int]:
        """Return the terms that a file may have. Few files have those of undecodable entries."""
        return self._terms[bisect_left(self._terms, table[0] >> OFFSET_BITS) :] if table else []

    def _table(self, file: PostingFile) -> Sequence[int]:
        self.cost_us += _LOOKUP_US * len(self._terms)
        return self._page((file, PAGE_TABLE), file.table_digest) if file.count else ()

    def _page(self, id_: PageId, digest: int) -> Sequence[int]:
        """Return a page or a page table. A missing one is empty, so that all are found at once."""
        page = self._pages.get(id_) or self._index.cache.get(id_)
        if page is None:
            self.missing[id_] = digest
            return ()
        self._pages[id_] = page
        return page
