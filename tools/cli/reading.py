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
from .record_formats import Form, Printed

Batches = AsyncGenerator[Sequence[Printed], None]


FLUSH_S = 0.05
"""A record is on its way to the reader of our output within this time."""

SOON_S = 1.0
"""So long a confirmed tail is waited for before what units hold is printed without one."""


@dataclass(frozen=True, slots=True)
class ReadWish:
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
    form: Form
    streams: tuple[str, ...] = ()


async def read_records(cluster: str, wish: ReadWish, timeout_s: float) -> None:
    """Print what was wished for."""
    async with corfu.connect(cluster, timeout=timeout_s, dictionary=wish.dictionaries) as log:
        began = time.monotonic()
        try:
            if wish.follow:
                await _follow(log, wish)
            else:
                await _read(log, wish, timeout_s)
        finally:
            if wish.verbose:
                stats = log.stats
                looked = stats.cache_hits + stats.cache_misses
                click.echo(
                    f"{time.monotonic() - began:.3f} s; {stats.cache_hits:,} of {looked:,} "
                    f"offsets ({stats.cache_hit_ratio:.0%}) were in memory",
                    err=True,
                )


def _scan(
    log: corfu.Log, start: Place | Edge, end: Place | None, on_lost: OnLost, streams: Sequence[str]
) -> Batches:
    if streams:
        return log.scan_batches(start, end, streams=streams, on_lost=on_lost)
    return log.scan_batches(start, end, on_lost=on_lost)


async def _place(log: corfu.Log, wish: ReadWish) -> Place | Edge:
    if wish.since is not None:
        return await log.seek(wish.since)
    if wish.last is not None:
        return await last_place(log, wish.last, wish.on_lost, wish.streams)
    return corfu.EARLIEST if wish.start is None else wish.start


_BACK_OFFSETS = 64
"""So many are looked at, at least, for the last records."""


async def last_place(
    log: corfu.Log, count: int, on_lost: OnLost, streams: Sequence[str] = ()
) -> Place | Edge:
    """Return the place from which `count` records are there; EARLIEST if there are fewer."""
    try:
        end = await log.tail(timeout=SOON_S)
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


async def _follow(log: corfu.Log, wish: ReadWish) -> None:
    place = await _place(log, wish)
    batches = log.follow_batches(place, streams=wish.streams or None, on_lost=wish.on_lost)
    printing = _Printing(wish)
    await printing.print(batches)
    await printing.end()


async def _read(log: corfu.Log, wish: ReadWish, timeout_s: float) -> None:
    place, printing = await _place(log, wish), _Printing(wish)
    try:
        tail = await log.tail(timeout=min(timeout_s, SOON_S))
    except UnavailableError:
        # Units tell what they hold without a leader; only where the log ends nobody can say.
        held = await log.tail(linearizable=False)
        if isinstance(place, Edge) or offset_of(place) < held:
            is_all = wish.end is not None and end_of(wish.end) <= held
            end = wish.end if is_all else held
            await printing.print(_scan(log, place, end, wish.on_lost, wish.streams))
            if is_all or printing.is_done:
                await printing.end()
                return
            place = held
        tail = await _confirmed_tail(log, held)
    if not isinstance(place, Edge) and offset_of(place) > tail:
        # An empty answer would look as if nothing had been appended yet.
        raise UnwrittenError(offset_of(place), f"the tail is {tail}")
    await printing.print(_scan(log, place, wish.end, wish.on_lost, wish.streams))
    await printing.end()


async def _confirmed_tail(log: corfu.Log, held: Offset) -> Offset:
    try:
        return await log.tail()
    except UnavailableError as error:
        text = (
            f"the end is not confirmed: no majority of the replicas answers. Units hold entries "
            f"below offset {held}; whether more were appended is not known"
        )
        raise CommandError(text, Status.UNAVAILABLE) from error


class _Printing:
    """Prints records, in the form and as many as were wished for."""

    def __init__(self, wish: ReadWish) -> None:
        self._left = wish.count
        self._form = wish.form
        self._before = wish.form.begin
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
                    await self._output.put(self._written(batch))
                    if self._left is not None:
                        self._left -= min(self._left, len(batch))
        except CorfuError:
            await self._output.flush()
            raise
        await self._output.flush()

    def _written(self, batch: Sequence[Printed]) -> Iterator[bytes]:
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
