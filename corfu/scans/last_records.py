"""The search for the last record of each of many keys. See rule `keys-searched-together`.

The units' index supplies the entries of all keys at once. The archive, and a range for which that
index has no answer, is scanned by key. Every unusual case, such as a loss, a large append or a
collision of hashes, is left to the search for one key.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Collection, Coroutine, Iterable
from contextlib import aclosing, suppress
from typing import NamedTuple

from corfu.api.backend import KeySuffix, ScanRules, TombstoneCheck
from corfu.errors import (
    ArchiveFileError,
    ConflictError,
    LostError,
    MissedTombstoneError,
    MissingCodecError,
    TrimmedError,
    UnavailableError,
)
from corfu.formats.filters import key_filter
from corfu.formats.large import is_main
from corfu.formats.record_keys import key_hash
from corfu.formats.value import Value
from corfu.messages import FILTER_KEYS_MAX
from corfu.places import OnLost
from corfu.runtime.event_loop import cancel_and_wait
from corfu.scans.scanner import Scanner
from corfu.stream_records import RecordSelector, StreamRecord
from corfu.types import Offset, StreamId

_SEARCHES_MAX = 16
"""The most concurrent searches of one call, each for up to `FILTER_KEYS_MAX` keys."""

_FEW_KEYS = 4
"""If the units cannot look keys up together, this many lookups cost less than a scan by key."""

_RECORDS_PER_KEY_MAX = 4
"""A scan that meets more records than this skips to the end of its range."""

_WIDTH_FACTOR = 8
"""It then reads ranges in descending order, each this many times as wide as the one before."""

_RULES = ScanRules(
    accepts_starts=True, tombstones=TombstoneCheck.SINCE_FIRST_PAGE, waits_for_files=False
)

_KEY_ERRORS = (
    ArchiveFileError, ConflictError, LostError, MissedTombstoneError, MissingCodecError,
    TrimmedError,
)  # fmt: skip
"""The errors of one offset, which do not affect a key that has a later record."""


class LastRecordsQuery(NamedTuple):
    """The stream to search. With `on_lost="skip"`, trimmed and lost offsets have no records."""

    stream: StreamId
    name: str
    on_lost: OnLost
    on_entry: Callable[[Value], None]


async def last_records(
    scanner: Scanner,
    query: LastRecordsQuery,
    keys: Collection[bytes],
    begin: Offset,
    stop: Offset,
    deadline: float,
) -> dict[bytes, StreamRecord]:
    """Like `Scanner.last_record` for each of some distinct keys. Omit those without a record."""
    found: dict[bytes, StreamRecord] = {}
    left = list(keys) if begin < stop else []

    async def search() -> None:
        while left:
            own = _Search(scanner, query, left[-FILTER_KEYS_MAX:], deadline, found)
            del left[-FILTER_KEYS_MAX:]
            await own.run(begin, stop)

    await _run_all([search() for _ in range(0, len(left), FILTER_KEYS_MAX)[:_SEARCHES_MAX]])
    return found


async def _run_all(calls: list[Coroutine[object, object, None]]) -> None:
    """Run calls concurrently. The first error cancels the others."""
    if len(calls) == 1:
        await calls[0]
    elif calls:
        tasks = list(map(asyncio.ensure_future, calls))
        try:
            await asyncio.gather(*tasks)
        except BaseException:
            await cancel_and_wait(*tasks)
            raise


class _Search:
    """The search for the keys of one request, which adds their records to `found`."""

    def __init__(
        self,
        scanner: Scanner,
        query: LastRecordsQuery,
        keys: Iterable[bytes],
        deadline: float,
        found: dict[bytes, StreamRecord],
    ) -> None:
        self._scanner = scanner
        self._log = scanner.log
        self._query = query
        self._deadline = deadline
        self._found = found
        self._keys = dict.fromkeys(keys)
        """The keys that have no record in the offsets searched so far."""
        self._unusual: dict[bytes, Offset] = {}
        """The keys that need their own search, each with the end of its range."""
        self._width: float = math.inf

    async def run(self, begin: Offset, stop: Offset) -> None:
        with suppress(*_KEY_ERRORS):
            while len(self._keys) > 1 and begin < stop:
                stop = await self._search_suffix(begin, stop)
        ends = self._unusual | dict.fromkeys(self._keys if begin < stop else (), stop)
        await _run_all([self._search_one(key, begin, end) for key, end in ends.items()])

    async def _search_one(self, key: bytes, begin: Offset, stop: Offset) -> None:
        stream, name, on_lost, on_entry = self._query
        try:
            record = await self._scanner.last_record(
                stream, name, key, begin, stop, self._deadline, on_lost, on_entry
            )
        except TrimmedError:
            if on_lost != "skip":
                raise
            return
        if record is not None:
            self._found[key] = record

    async def _search_suffix(self, begin: Offset, stop: Offset) -> Offset:
        """Search a suffix of a range, which may be empty, and return its start."""
        backend = self._log.backend
        self._time_left()
        if stop > backend.archived_until:
            begin = max(begin, backend.archived_until)
            only = key_filter((self._query.stream,), self._keys)
            suffix = await backend.read_last_of_keys(only, begin, stop, self._deadline)
            if suffix is not None:
                await self._scan(suffix.unread_from, stop, math.inf)
                self._take(suffix)
                return suffix.start
            if len(self._keys) <= _FEW_KEYS:
                self._unusual |= dict.fromkeys(self._keys, stop)
                self._keys.clear()
                return stop
        start = Offset(int(max(begin, stop - self._width)))
        reached = await self._scan(start, stop, _RECORDS_PER_KEY_MAX * len(self._keys))
        if reached < stop:
            self._width = max(1, min(reached - start, (stop - start) // 2))
            return stop
        self._width *= _WIDTH_FACTOR
        return start

    async def _scan(self, start: Offset, stop: Offset, records_max: float) -> Offset:
        """Take the keys' last records in a range, or return where there were too many."""
        query, records = self._query, list[StreamRecord]()
        if start >= stop:
            return stop
        batches = self._scanner.select_streams(
            {query.stream: query.name}, start, stop, keys=self._keys, timeout_s=self._time_left(),
            # Rule `part-lost-all-lost`: a reader that skips losses must notice every lost part.
            rules=_RULES._replace(joins_keys=query.on_lost != "skip"), on_entry=query.on_entry,
        )  # fmt: skip
        async with aclosing(batches):
            async for batch in batches:
                records += batch.records
                if start < batch.reached.offset < stop:
                    self._time_left()
                    if len(records) > records_max:
                        return batch.reached.offset
        for record in records:
            self._found[record.key or b""] = record
            self._keys.pop(record.key or b"", None)
        return stop

    def _take(self, suffix: KeySuffix) -> None:
        """Take the records of the entries that the index has found."""
        log, names = self._log, {self._query.stream: self._query.name}
        selector = RecordSelector(names, None, 0, None, log.backend.codec, keys=self._keys)
        for value in suffix.values:
            self._query.on_entry(value)
            if not is_main(value.headers) and not selector.take(value):
                break
        last = {each.key: each for each in selector.batch(log.reads, log.now()).records}
        for key in list(self._keys):
            if (offset := suffix.lasts.get(key_hash(key))) is not None:
                del self._keys[key]
                if key in last and last[key].position.offset == offset:
                    self._found[key] = last[key]
                else:
                    self._unusual[key] = Offset(offset + 1)

    def _time_left(self) -> float:
        """Return the seconds until the deadline. Raises UnavailableError if it has passed."""
        self._log.check()
        if (left := self._deadline - self._log.now()) <= 0:
            raise UnavailableError(f"the rows of {self._query.name!r} were not found in time")
        return left
