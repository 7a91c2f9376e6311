"""Implementation of `corfu read`: print a range of records in log order."""

from __future__ import annotations

import asyncio
import sys
import time
from collections import deque
from collections.abc import AsyncGenerator, Iterator, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, replace
from itertools import groupby, islice, product
from typing import TYPE_CHECKING

import click

import corfu
from corfu.client.log_client import LogClient
from corfu.errors import CorfuError, TrimmedError, UnavailableError, UnwrittenError
from corfu.messages import GuardedInfo, is_droppable
from corfu.places import Edge, OnLost, Place, end_of, offset_of, time_us
from corfu.scans.last_record import LastRecordQuery, LastRecordSearch
from corfu.scans.scanner import ScanOptions
from corfu.tools.cli.common.arguments import log_time
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import warn
from corfu.tools.cli.common.output import Output
from corfu.types import Offset, Position

from .group_reading import GroupRead, GroupReader, find_group
from .labelled_records import RecordLabeller
from .parquet import ParquetTarget, write_parquet
from .record_formats import AnyRecord, RecordFormat

if TYPE_CHECKING:
    from pyarrow import RecordBatch

Batches = AsyncGenerator[Sequence[AnyRecord], None]


FLUSH_S = 0.05
"""Longest time for which a record stays in the output buffer."""

_RECORDS_PER_WRITE = 256
"""Records that are encoded together."""

TAIL_TIMEOUT_S = 1.0
"""Longest wait for a confirmed tail before printing what the units have without one."""


@dataclass(frozen=True, slots=True)
class ReadOptions:
    """The options of `corfu read`."""

    start: Place | None
    since: float | None
    last: int | None
    end: Place | None
    count: int | None
    follow: bool
    on_lost: OnLost
    verbose: bool
    dictionaries: tuple[bytes, ...]
    form: RecordFormat
    streams: tuple[str, ...] = ()
    raw: bool = False
    until: float | None = None
    labelled: bool = False
    """Whether a read of the whole log needs the streams, keys, headers and times of records."""
    group: str | None = None
    parquet: ParquetTarget | None = None
    keys: tuple[bytes, ...] | None = None

    def scan_options(self, start: Place | Edge, end: Place | None) -> ScanOptions:
        """Return the options of the scan or follow of a range."""
        # A time or a count asks for the records that are kept. Only a position can miss some.
        return ScanOptions(
            start,
            None if self.follow else end,
            self.on_lost,
            raw=self.raw,
            follow=self.follow,
            accepts_starts=self.start is None,
            keys=self.keys,
        )


async def read_records(cluster: str, options: ReadOptions, timeout_s: float) -> None:
    """Connect to the cluster and print the records that `options` selects."""
    async with corfu.connect(cluster, timeout=timeout_s, dictionary=options.dictionaries) as log:
        began = time.monotonic()
        try:
            if options.until is not None:
                options = replace(options, end=await end_at_time(log, options.until))
            if options.parquet is not None:
                await write_parquet(
                    await _record_batches(log, options), options.parquet, options.count
                )
            elif options.group is not None:
                await _read_as_member(log, options.group, options)
            elif options.follow:
                await _follow(log, options)
            else:
                await _read(log, options, timeout_s)
        finally:
            if options.verbose:
                click.echo(f"{time.monotonic() - began:.3f} s", err=True)


def _scan(log: corfu.Log, streams: Sequence[str], options: ScanOptions) -> Batches:
    scanner = log.internals.scanner
    return scanner.stream_batches(streams, options) if streams else scanner.log_batches(options)


async def _start_place(log: LogClient, options: ReadOptions) -> Place | Edge:
    if options.since is not None:
        return await log.seek(log_time(options.since, log.internals.wall_time))
    if options.last is not None:
        return await last_place(
            log,
            options.last,
            options.on_lost,
            options.streams,
            raw=options.raw,
            keys=options.keys,
        )
    return corfu.EARLIEST if options.start is None else options.start


async def end_at_time(log: corfu.Log, until: float) -> Offset:
    """Return the offset of the first entry that is not older than `until`, or else the tail."""
    until = log_time(until, log.internals.wall_time)
    start = await log.seek(until)
    end = max(start, await log.tail(linearizable=False))
    # Near a long run of filled offsets, `seek` may return too early an offset. That is safe for
    # the start of a range, but at its end it would omit records.
    options = ScanOptions(start, end, "skip", raw=True, accepts_starts=True)
    async with aclosing(_scan(log, (), options)) as batches:
        async for batch in batches:
            for record in batch:
                if time_us(record.time) >= time_us(until):
                    return record.position.offset
    return end


_BACK_OFFSETS = 64
"""Offsets of the first step of a backward search in the whole log. Each further step doubles."""

_KEPT_POSITIONS_MAX = 100_000
"""The most records that one backward search looks for, which bounds its memory."""


async def last_place(
    log: corfu.Log,
    count: int,
    on_lost: OnLost,
    streams: Sequence[str] = (),
    *,
    raw: bool = False,
    keys: Sequence[bytes] | None = None,
) -> Place | Edge:
    """Return the position of the `count`-th last record; EARLIEST if there are fewer."""
    try:
        end: Place = await log.tail(timeout=TAIL_TIMEOUT_S)
    except UnavailableError:
        end = await log.tail(linearizable=False)
    while wanted := min(count, _KEPT_POSITIONS_MAX):
        if streams:
            places = await _last_of_streams(log, end, wanted, on_lost, streams, keys)
        else:
            places = await _last_of_log(log, end, wanted, on_lost, raw=raw)
        if len(places) < wanted:
            return corfu.EARLIEST
        end, count = places[0], count - wanted
    return end


async def _last_of_streams(
    log: corfu.Log,
    end: Place,
    count: int,
    on_lost: OnLost,
    streams: Sequence[str],
    keys: Sequence[bytes] | None,
) -> list[Position]:
    """Return the positions of the last `count` records of some streams and keys before `end`."""
    internals = log.internals
    ids = await internals.backend.stream_ids(streams, internals.deadline(None), create=False)
    places: list[Position] = []
    selected: Sequence[bytes | None] = keys or (None,)
    for (stream, name), key in product(zip(ids, streams, strict=True), selected):
        query = LastRecordQuery(stream, name, key, on_lost, None, omits_data=True)
        search = LastRecordSearch(internals.scanner, query, internals.deadline(None))
        begin = places[0].offset if len(places) == count else Offset(0)
        records = await search.run_many(begin, end, count)
        places = sorted({*places, *(record.position for record in records)})[-count:]
    return places


async def _last_of_log(
    log: corfu.Log, end: Place, count: int, on_lost: OnLost, *, raw: bool
) -> list[Position]:
    """Return the positions of the last `count` records of the whole log before `end`."""
    earliest, reach, places = Offset(0), _BACK_OFFSETS, list[Position]()
    while len(places) < count and end_of(end) > earliest:
        start = Offset(max(earliest, end_of(end) - reach))
        older: deque[Position] = deque(maxlen=count - len(places))
        options = ScanOptions(start, end, on_lost, raw=raw, accepts_starts=True)
        try:
            async with aclosing(_scan(log, (), options)) as batches:
                async for batch in batches:
                    older.extend([record.position for record in batch])
        except TrimmedError as error:
            # Other streams or partitions may keep records below one stream's deleted ones.
            if error.stream is None:
                earliest = error.trim_mark
            continue
        end, reach, places = start, 2 * reach, [*older, *places]
    return places


def _selected(
    log: LogClient, options: ReadOptions, start: Place | Edge, end: Place | None = None
) -> Batches:
    """Scan or follow the records that `options` selects."""
    scan = options.scan_options(start, end)
    if options.streams or not options.labelled:
        return _scan(log, options.streams, scan)
    batches = log.internals.scanner.log_batches(scan)
    return RecordLabeller(log, warn, waits=options.follow).labelled(batches)


async def _read_as_member(log: LogClient, group: str, options: ReadOptions) -> None:
    existing = await find_group(log, group)
    if existing is None and not options.streams:
        raise CommandError(f"there is no group {group!r}: add --stream to create it", Status.USAGE)
    start: Place | Edge = corfu.EARLIEST
    if existing is None:
        start = await _start_place(log, options)
    elif (options.start, options.since, options.last) != (None, None, None):
        warn(f"group {group} exists and continues from its cursors: corfu group reset moves them")
    streams = options.streams if options.streams or existing is None else existing.streams
    printing = _RecordPrinter(options, log.directory.guarded)
    read = GroupRead(group, streams, start, options.count, options.follow, options.on_lost)
    await GroupReader(log, read, printing.write).run()
    await printing.end()


async def _record_batches(
    log: LogClient, options: ReadOptions
) -> AsyncGenerator[RecordBatch, None]:
    scan = options.scan_options(await _start_place(log, options), options.end)
    return log.internals.scanner.arrow_batches(options.streams or None, scan)


async def _follow(log: LogClient, options: ReadOptions) -> None:
    batches = _selected(log, options, await _start_place(log, options))
    printing = _RecordPrinter(options, log.directory.guarded)
    await printing.print(batches)
    await printing.end()


async def _read(log: LogClient, options: ReadOptions, timeout_s: float) -> None:
    place, printing = (
        await _start_place(log, options),
        _RecordPrinter(options, log.directory.guarded),
    )
    try:
        tail = await log.tail(timeout=min(timeout_s, TAIL_TIMEOUT_S))
    except UnavailableError:
        # Units serve reads without a leader. Only the true end of the log is unknown.
        unconfirmed_tail = await log.tail(linearizable=False)
        if isinstance(place, Edge) or offset_of(place) < unconfirmed_tail:
            is_all = options.end is not None and end_of(options.end) <= unconfirmed_tail
            end = options.end if is_all else unconfirmed_tail
            await printing.print(_selected(log, options, place, end))
            if is_all or printing.is_done:
                await printing.end()
                return
            place = unconfirmed_tail
        tail = await _confirmed_tail(log, unconfirmed_tail)
    if not isinstance(place, Edge) and offset_of(place) > tail:
        # Empty output would wrongly suggest that nothing has been appended.
        raise UnwrittenError(offset_of(place), f"the tail is {tail}")
    await printing.print(_selected(log, options, place, options.end))
    await printing.end()


async def _confirmed_tail(log: corfu.Log, unconfirmed_tail: Offset) -> Offset:
    try:
        return await log.tail()
    except UnavailableError as error:
        text = (
            f"the end is not confirmed: no majority of the replicas answers. Units hold entries "
            f"below offset {unconfirmed_tail}; whether more were appended is not known"
        )
        raise CommandError(text, Status.UNAVAILABLE) from error


class _RecordPrinter:
    """Prints records in the requested format, up to the requested count."""

    def __init__(self, options: ReadOptions, guarded: Mapping[str, GuardedInfo]) -> None:
        """`guarded` has each table by the time at which its first row is printed."""
        self._guarded = guarded
        self._left = options.count
        self._form = options.form
        self._before = options.form.begin
        """Bytes to print before the next record."""
        self._output = Output(sys.stdout.fileno())

    @property
    def is_done(self) -> bool:
        """Whether the requested number of records has been printed."""
        return self._left == 0

    async def print(self, batches: Batches) -> None:
        """Print these records, flushing regularly so that none waits for the next one."""
        printing = asyncio.create_task(self._put(batches))
        flushing = asyncio.create_task(self._flush_regularly())
        try:
            await asyncio.wait({printing, flushing}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            printing.cancel()
            flushing.cancel()
            ended = await asyncio.gather(printing, flushing, return_exceptions=True)
        for result in ended:
            if isinstance(result, Exception):
                raise result

    async def write(self, batch: Sequence[AnyRecord]) -> None:
        """Print one batch, and return when it may be committed."""
        await self._output.put(self._encoded(batch))
        await self._output.sync()

    async def end(self) -> None:
        """Print the format's closing bytes, and flush."""
        begin = self._form.begin if self._before is self._form.begin else b""
        await self._output.put((begin, self._form.end))
        await self._output.flush()

    async def _put(self, batches: Batches) -> None:
        """Print these records. On a failure, flush the earlier ones before raising."""
        try:
            async with aclosing(batches):
                while not self.is_done:
                    batch = await anext(batches, None)
                    if batch is None:
                        break
                    await self._output.put(self._encoded(batch))
                    if self._left is not None:
                        self._left -= min(self._left, len(batch))
        except CorfuError:
            await self._output.flush()
            raise
        await self._output.flush()

    def _encoded(self, batch: Sequence[AnyRecord]) -> Iterator[bytes]:
        records = islice(batch, self._left)
        while some := list(islice(records, _RECORDS_PER_WRITE)):
            yield self._before
            self._before = self._form.between
            yield self._with_marked_rows(some)

    def _with_marked_rows(self, records: Sequence[AnyRecord]) -> bytes:
        form, mark = self._form, self._form.mark_rows
        if mark is None or not self._guarded:
            return form.write(records)
        names = {getattr(each, "stream", "") for each in records}
        if not (tables := {name for name in names if is_droppable(self._guarded.get(name))}):
            return form.write(records)
        runs = groupby(records, lambda each: getattr(each, "stream", "") in tables)
        parts = ((is_row, form.write(list(run))) for is_row, run in runs)
        return form.between.join(mark(text) if is_row else text for is_row, text in parts)

    async def _flush_regularly(self) -> None:
        while True:
            await asyncio.sleep(FLUSH_S)
            await self._output.flush()
