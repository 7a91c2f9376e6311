"""What `corfu read` does: prints records in log order, as far and in the form somebody wants."""

from __future__ import annotations

import asyncio
import sys
import time
from collections import deque
from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from itertools import islice

import click

import corfu
from corfu.errors import CorfuError, TrimmedError, UnavailableError, UnwrittenError
from corfu.places import Edge, OnLost, Place, end_of, offset_of
from corfu.types import Offset, Position

from .failure import CommandError, Status
from .output import Output
from .record_formats import AnyRecord, RecordFormat

Batches = AsyncGenerator[Sequence[AnyRecord], None]


FLUSH_S = 0.05
"""A record is on its way to the reader of our output within this time."""

TAIL_TIMEOUT_S = 1.0
"""So long a confirmed tail is waited for before what units hold is printed without one."""


@dataclass(frozen=True, slots=True)
class ReadOptions:
    """What `corfu read` was asked for."""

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


async def read_records(cluster: str, options: ReadOptions, timeout_s: float) -> None:
    """Print what was wished for."""
    async with corfu.connect(cluster, timeout=timeout_s, dictionary=options.dictionaries) as log:
        began = time.monotonic()
        try:
            if options.follow:
                await _follow(log, options)
            else:
                await _read(log, options, timeout_s)
        finally:
            if options.verbose:
                stats = log.stats
                lookups = stats.cache_hits + stats.cache_misses
                click.echo(
                    f"{time.monotonic() - began:.3f} s; {stats.cache_hits:,} of {lookups:,} "
                    f"offsets ({stats.cache_hit_ratio:.0%}) were in memory",
                    err=True,
                )


def _scan(
    log: corfu.Log, start: Place | Edge, end: Place | None, on_lost: OnLost, streams: Sequence[str]
) -> Batches:
    if streams:
        return log.scan_batches(start, end, streams=streams, on_lost=on_lost)
    return log.scan_batches(start, end, on_lost=on_lost)


async def _start_place(log: corfu.Log, options: ReadOptions) -> Place | Edge:
    if options.since is not None:
        return await log.seek(options.since)
    if options.last is not None:
        return await last_place(log, options.last, options.on_lost, options.streams)
    return corfu.EARLIEST if options.start is None else options.start


_BACK_OFFSETS = 64
"""So many are looked at, at least, for the last records."""


async def last_place(
    log: corfu.Log, count: int, on_lost: OnLost, streams: Sequence[str] = ()
) -> Place | Edge:
    """Return the place from which `count` records are there; EARLIEST if there are fewer."""
    try:
        end = await log.tail(timeout=TAIL_TIMEOUT_S)
    except UnavailableError:
        end = await log.tail(linearizable=False)
    return await place_before(log, end, count, on_lost, streams)


async def place_before(
    log: corfu.Log, end: Place, count: int, on_lost: OnLost, streams: Sequence[str] = ()
) -> Place | Edge:
    """Return the place from which `count` records stand before `end`; EARLIEST if fewer do."""
    place, until = end, end_of(end)
    earliest, reach = Offset(0), _BACK_OFFSETS
    while count and until > earliest:
        start = Offset(max(earliest, until - max(reach, count)))
        places: deque[Position] = deque(maxlen=count)
        try:
            async with aclosing(_scan(log, start, end, on_lost, streams)) as batches:
                async for batch in batches:
                    places.extend(record.position for record in batch)
        except TrimmedError as error:
            # The log begins in the middle of what was looked at.
            earliest = error.trim_mark
            continue
        place = places[0] if places else place
        count -= len(places)
        end = until = start
        # The records of a quiet stream may lie far back.
        reach *= 2 if streams else 1
    return corfu.EARLIEST if count else place


async def _follow(log: corfu.Log, options: ReadOptions) -> None:
    place = await _start_place(log, options)
    batches = log.follow_batches(place, streams=options.streams or None, on_lost=options.on_lost)
    printing = _RecordPrinter(options)
    await printing.print(batches)
    await printing.end()


async def _read(log: corfu.Log, options: ReadOptions, timeout_s: float) -> None:
    place, printing = await _start_place(log, options), _RecordPrinter(options)
    try:
        tail = await log.tail(timeout=min(timeout_s, TAIL_TIMEOUT_S))
    except UnavailableError:
        # Units tell what they hold without a leader; only where the log ends nobody can say.
        unconfirmed_tail = await log.tail(linearizable=False)
        if isinstance(place, Edge) or offset_of(place) < unconfirmed_tail:
            is_all = options.end is not None and end_of(options.end) <= unconfirmed_tail
            end = options.end if is_all else unconfirmed_tail
            await printing.print(_scan(log, place, end, options.on_lost, options.streams))
            if is_all or printing.is_done:
                await printing.end()
                return
            place = unconfirmed_tail
        tail = await _confirmed_tail(log, unconfirmed_tail)
    if not isinstance(place, Edge) and offset_of(place) > tail:
        # An empty answer would look as if nothing had been appended yet.
        raise UnwrittenError(offset_of(place), f"the tail is {tail}")
    await printing.print(_scan(log, place, options.end, options.on_lost, options.streams))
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
    """Prints records, in the form and as many as were wished for."""

    def __init__(self, options: ReadOptions) -> None:
        self._left = options.count
        self._form = options.form
        self._before = options.form.begin
        """What is to come before the next record."""
        self._output = Output(sys.stdout.fileno())

    @property
    def is_done(self) -> bool:
        """Tell whether no more is wanted."""
        return self._left == 0

    async def print(self, batches: Batches) -> None:
        """Print these records, and never keep one back because the next takes long."""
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

    async def end(self) -> None:
        """Print what comes after all records."""
        begin = self._form.begin if self._before is self._form.begin else b""
        await self._output.put((begin, self._form.end))
        await self._output.flush()

    async def _put(self, batches: Batches) -> None:
        """Print these records; those before a failure, too."""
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
        write, between = self._form.write, self._form.between
        for record in islice(batch, self._left):
            if self._before:
                yield self._before
            self._before = between
            yield write(record, record.time)

    async def _flush_regularly(self) -> None:
        while True:
            await asyncio.sleep(FLUSH_S)
            await self._output.flush()
