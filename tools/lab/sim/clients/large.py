"""Large appends in `corfu simulate`: their writers, readers and invariants.

The history checker sees the entries of a large append as they are stored. This module checks what
readers get after joining them. Most appends here have only a few parts, to keep runs short.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from itertools import groupby

from corfu.client.log_client import LogClient
from corfu.errors import (
    AppendUnknownError,
    ConflictError,
    NotAppendedError,
    TrimmedError,
    UnavailableError,
    UsageError,
)
from corfu.formats.labels import HEADERS_BYTES_MAX, Label, encode_headers
from corfu.places import EARLIEST, Edge
from corfu.streams import StreamRecord
from corfu.tools.lab.history.operations import FinalLog
from corfu.tools.lab.sim.checks.invariants import RuleBroken
from corfu.tools.lab.sim.fault.client_processes import start_task
from corfu.tools.lab.sim.machine.randomness import generator
from corfu.tools.lab.sim.world import World
from corfu.types import Offset, Record

from .cancellation import Canceller

RULES = {
    "large": "readers get a large append whole and once, or not at all, as its writer was told",
}

STREAMS = ("large-a", "large-b")

_MARK = b"<large>"
"""Repeated throughout the data, so that a reader recognizes every piece of it."""

_APPEND_GAP_S = 0.1
_KEYED_SHARE = 0.1
"""Fraction of the appends that go through `append_many`, with a key too long for one entry."""

_ABORT_SHARE = 0.1
"""Fraction of the appends during which the writer closes its log without waiting."""

_Batches = AsyncGenerator[Sequence[Record | StreamRecord], None]


@dataclass(slots=True)
class _Append:
    """One large append, and what its writer and the readers have observed."""

    records: list[bytes]
    is_refused: bool = False
    offset: Offset | None = None


class LargeWorkload:
    """Runs the large writers of a simulation and their followers. Does nothing without writers."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._canceller = Canceller(world, "large appends")
        self._rng = generator("large-appends", world.seed)
        self._appends: dict[bytes, _Append] = {}
        """Every append, by its first record."""
        self._is_ending = False
        self._writers: list[asyncio.Task[None]] = []
        self._followers: list[asyncio.Task[None]] = []
        self._scans: list[set[Offset]] = []
        """The offsets of the appends in each final scan."""

    async def begin(self) -> None:
        """Create the streams, and start the writers and the followers."""
        if not self._world.options.large_writers:
            return
        async with await self._open():
            pass
        count = self._world.options.large_writers
        self._writers = [
            start_task(self._world, self._write(), "large writer") for _ in range(count)
        ]
        self._followers = [
            start_task(self._world, self._follow(whole_log=each), "large follower")
            for each in (False, True)
        ]

    async def finish(self) -> None:
        """After healing, stop the writers and followers, and scan the streams and the whole log."""
        if not self._writers:
            return
        self._is_ending = True
        await asyncio.gather(*self._writers)
        for task in self._followers:
            task.cancel()
        await asyncio.wait(self._followers)
        self._world.check()
        async with await self._open() as log:
            self._scans = [await self._scan(log, whole_log=each) for each in (False, True)]

    def check(self, final: FinalLog) -> None:
        """Raise RuleBroken if a final scan lacks an append that is neither trimmed nor lost."""
        # The parts of an append are above its main entry, so any later loss may include one.
        first = max([final.trimmed_below, *(end for _, end in final.lost)])
        for append in self._appends.values():
            offset = append.offset
            if offset is None:
                continue
            if append.is_refused:
                raise RuleBroken(f"large: the append at {offset} was reported as not appended")
            if offset >= first and not all(offset in scan for scan in self._scans):
                raise RuleBroken(f"large: the append at {offset} is missing from a final scan")
            self._world.count("large appends")

    async def _open(self) -> LogClient:
        """Open a client that knows the streams, however long that takes."""
        while True:
            log = self._world.client(ordered=self._rng.random() < 0.3)[0]
            try:
                await log.open(timeout=5)
                for name in STREAMS:
                    await log.stream(name).create(timeout=5)
            except UnavailableError:
                await log.close()
            else:
                return log

    # Writing.

    async def _write(self) -> None:
        rng = self._rng
        while not self._is_ending:
            async with await self._open() as log:
                is_aborted = False
                while not (self._is_ending or is_aborted):
                    appending = asyncio.create_task(self._canceller.run(self._append(log)))
                    if is_aborted := rng.random() < _ABORT_SHARE:
                        await asyncio.sleep(rng.expovariate(1 / 0.005))
                        await log.close(timeout=0)
                    await appending
                    await asyncio.sleep(rng.expovariate(1 / _APPEND_GAP_S))

    async def _append(self, log: LogClient) -> None:
        rng, number = self._rng, len(self._appends)
        names = sorted(rng.choices(STREAMS, k=rng.randint(1, 3)))
        records = [b"%s%d.%d" % (_MARK, number, n) * rng.randint(1, 400) for n in range(len(names))]
        append = self._appends[records[0]] = _Append(records)
        timeout = rng.choice((rng.uniform(0.005, 1.0), 30.0))
        try:
            if rng.random() < _KEYED_SHARE and len({*names}) > 1:
                keys = [bytes(HEADERS_BYTES_MAX), None, None]
                rows = zip(names, records, keys, strict=False)
                made = [log.stream(name).record(data, key=key) for name, data, key in rows]
                offset = (await log.append_many(made, timeout=timeout))[0].offset
            else:
                headers = encode_headers([Label(log.directory.known[name]) for name in names])
                now_us = int(log.endpoint.now() * 1e6)
                offset = await log.append_large(records, headers, now_us, timeout=timeout)
        except AppendUnknownError:
            self._world.count("large appends unknown")
        except (NotAppendedError, UsageError):
            # UsageError: the log was closed first.
            append.is_refused = True
        else:
            _observe(append, offset)

    # Reading.

    async def _follow(self, *, whole_log: bool) -> None:
        start: Offset | Edge = EARLIEST
        async with await self._open() as log:
            while True:
                batches = log.follow_batches(
                    start, streams=None if whole_log else STREAMS, on_lost="skip"
                )
                try:
                    await self._check_all(batches)
                except TrimmedError as error:
                    start = error.trim_mark
                except UnavailableError:
                    continue

    async def _scan(self, log: LogClient, *, whole_log: bool) -> set[Offset]:
        while True:
            batches: _Batches = (
                log.scan_batches(on_lost="skip")
                if whole_log
                else log.scan_batches(streams=STREAMS, on_lost="skip")
            )
            try:
                return await self._check_all(batches)
            except (TrimmedError, UnavailableError):
                continue

    async def _check_all(self, batches: _Batches) -> set[Offset]:
        """Check that each large append is delivered whole, and return their offsets."""
        offsets: set[Offset] = set()
        try:
            async with aclosing(batches):
                async for batch in batches:
                    for offset, same in groupby(batch, lambda record: record.position.offset):
                        records = [record.data or b"" for record in same]
                        if any(_MARK in data for data in records):
                            self._check_entry(offset, records)
                            offsets.add(offset)
        except ConflictError as error:
            raise RuleBroken(f"large: {error}") from error
        return offsets

    def _check_entry(self, offset: Offset, records: list[bytes]) -> None:
        append = self._appends.get(records[0])
        if append is None or append.records != records:
            raise RuleBroken(f"large: offset {offset} was read as a fragment of an append")
        _observe(append, offset)


def _observe(append: _Append, offset: Offset) -> None:
    if append.offset not in (None, offset):
        raise RuleBroken(f"large: one append is at both {append.offset} and {offset}")
    append.offset = offset
