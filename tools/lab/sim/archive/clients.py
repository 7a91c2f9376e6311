"""The native writers and readers of a simulation with an archive."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress

from corfu.client.log_client import LogClient
from corfu.errors import (
    AppendError,
    JunkError,
    LostError,
    NotAppendedError,
    TrimmedError,
    UnavailableError,
    UnwrittenError,
)
from corfu.formats.labels import Label, NewRecord, encode_headers, slot_of
from corfu.places import EARLIEST, OnLost
from corfu.stream_records import StreamRecord
from corfu.tools.lab.sim.checks.invariants import RuleBroken
from corfu.tools.lab.sim.checks.watchdog import report_done
from corfu.tools.lab.sim.fault.client_processes import open_log
from corfu.tools.lab.sim.machine.randomness import generator
from corfu.tools.lab.sim.world import World
from corfu.types import Offset, Position, Record

from .files import NAME_HEADER
from .model import PLAIN, PLAIN_PREFIX, ArchiveModel, Scan, Written

STREAMS = ("archived-a", "archived-b", "archived-c")
GROUP_STREAMS = STREAMS[:2]
"""A stream that a group reads cannot be deleted, so the groups leave one out."""

DEAD_STREAM = "archived-dead"

KEYS = (None, b"k0", b"k1", b"k2", b"k3", b"long key " * 5)

_TIMEOUT_S = 4.0
_LARGE_SHARE = 0.06
_NULL_SHARE = 0.15
_KEYED_SHARE = 0.6
_FAILING_SHARE = 0.2


class Writer:
    """Appends plain, keyed, null and large records, alone and in entries of several streams."""

    def __init__(self, world: World, model: ArchiveModel, name: str) -> None:
        self._world = world
        self._model = model
        self._rng = generator(f"archive-{name}", world.seed)
        self.ends = False

    async def run(self) -> None:
        """Append until `ends` is set."""
        rng = self._rng
        async with await open_log(self._world) as log:
            while not self.ends:
                # The history checker reads raw entries, and the archive joins a large append.
                is_large = rng.random() < _LARGE_SHARE and not self._world.options.clients
                streams = STREAMS if is_large else (PLAIN, *STREAMS)
                names = rng.choices(streams, k=rng.choice((1, 1, 2, 6)))
                names = names if rng.random() < 0.6 else names[:1] * len(names)
                await self._append(log, [self._new(each) for each in names], is_large=is_large)
                await asyncio.sleep(rng.expovariate(1 / self._world.options.archive_append_gap_s))

    def _new(self, stream: str) -> Written:
        rng, name = self._rng, b"r%d" % len(self._model.written)
        data = name + b" " + b"padding" * rng.choice((0, 1, 10, 60))
        if stream == PLAIN:
            written = Written(name, stream, None, PLAIN_PREFIX + data)
        else:
            # A key of its own keeps some old records in compacted files.
            key = name if rng.random() < 0.1 else rng.choice(KEYS)
            written = Written(name, stream, key, None if rng.random() < _NULL_SHARE else data)
        self._model.written[name] = written
        return written

    async def _append(self, log: LogClient, records: list[Written], *, is_large: bool) -> None:
        try:
            if is_large:
                positions = await self._append_large(log, records)
            else:
                made = [_record_of(log, each) for each in records]
                positions = await log.append_many(made, timeout=_TIMEOUT_S)
        except AppendError as error:
            if isinstance(error, NotAppendedError):
                records[-1].is_refused = True
            return
        except UnavailableError:
            return
        for written, position in zip(records, positions, strict=True):
            self._model.place(written, position)
            written.acknowledged = self._world.loop.now

    async def _append_large(self, log: LogClient, records: list[Written]) -> list[Position]:
        labels = []
        for each in records:
            each.data = each.data and each.data + self._rng.randbytes(800)
            slot, headers = slot_of(each.key or b""), ((NAME_HEADER, each.name),)
            stream = self._model.ids[each.stream]
            labels.append(Label(stream, slot, each.key, headers, None, each.data is None))
        data, now_us = [each.data or b"" for each in records], int(log.endpoint.now() * 1e6)
        offset = await log.append_large(data, encode_headers(labels), now_us, timeout=_TIMEOUT_S)
        return [Position(offset, index) for index in range(len(records))]


def _record_of(log: LogClient, written: Written) -> bytes | NewRecord:
    if written.stream == PLAIN:
        return written.data or b""
    stream = log.stream(written.stream)
    return stream.record(written.data, key=written.key, headers={NAME_HEADER: written.name})


class Reader:
    """Scans, follows and reads positions. It sometimes pauses, so that files change meanwhile."""

    def __init__(self, world: World, model: ArchiveModel, name: str) -> None:
        self._world = world
        self._model = model
        self._rng = generator(f"archive-{name}", world.seed)

    async def run(self) -> None:
        """Read until cancelled, with a new client from time to time."""
        rng = self._rng
        while True:
            async with await open_log(self._world) as log:
                for _ in range(rng.choice((1, 4, 20))):
                    await asyncio.sleep(rng.expovariate(1 / self._world.options.archive_read_gap_s))
                    written = self._any_record()
                    if written is not None and rng.random() < 0.4:
                        await self._read(log, written)
                        continue
                    start = None if written is None or rng.random() < 0.5 else written.position
                    streams, key = self._any_filter()
                    if streams and key and rng.random() < 0.5:
                        await self._last(log, streams[0], key)
                    else:
                        await self.scan(log, streams, start, key=key, pause_share=0.02)

    async def follow(self) -> None:
        """Follow until cancelled, and continue after each deleted or lost range."""
        (streams, key), start = self._any_filter(), None
        pause_share = self._rng.choice((0.0, 0.03))
        async with await open_log(self._world) as log:
            while True:
                scan = await self.scan(
                    log, streams, start, key=key, pause_share=pause_share, follows=True
                )
                start = resume_position(scan)

    def _any_record(self) -> Written | None:
        known = [each for each in self._model.written.values() if each.position is not None]
        return self._rng.choice(known) if known else None

    def _any_filter(self) -> tuple[tuple[str, ...] | None, bytes | None]:
        """Draw some streams, or one stream and a key."""
        rng = self._rng
        if self._world.options.keyed_reads and rng.random() < _KEYED_SHARE:
            if (written := self._any_record()) is not None and written.key:
                return (written.stream,), written.key
            return (rng.choice(STREAMS),), rng.choice(KEYS)
        return tuple(rng.sample(STREAMS, rng.randint(0, len(STREAMS)))) or None, None

    async def scan(
        self,
        log: LogClient,
        streams: tuple[str, ...] | None,
        start: Position | None,
        *,
        key: bytes | None = None,
        pause_share: float = 0.0,
        follows: bool = False,
    ) -> Scan:
        """Run one scan, and add it to the model."""
        loop, model = self._world.loop, self._model
        # Starting again after each lost offset of a chain would take too long.
        skips_lost = model.has_losses and self._rng.random() < 0.5
        model.scans.append(scan := Scan(streams, start, loop.now, skips_lost, key))
        on_lost: OnLost = "skip" if skips_lost else "raise"
        records: AsyncGenerator[Record | StreamRecord, None]
        if streams and key:
            stream = log.stream(streams[0])
            read_key = stream.follow if follows else stream.scan
            records = read_key(start or EARLIEST, key=key, on_lost=on_lost)
        else:
            read = log.follow if follows else log.scan
            records = read(start or EARLIEST, streams=streams, on_lost=on_lost)
        try:
            async with aclosing(records):
                async for record in records:
                    scan.first_at = scan.first_at or loop.now
                    report_done("offsets read", record.position.offset)
                    if (written := model.observe(record, scan.began)) is not None:
                        scan.delivered.append((loop.now, written))
                    if self._rng.random() < pause_share:
                        await asyncio.sleep(self._rng.uniform(0, 1.5))
        except (TrimmedError, LostError) as error:
            scan.error = error
            self._world.count(f"scans with {type(error).__name__}")
            if isinstance(error, LostError):
                model.check_loss(error.offset, streams)
        except UnavailableError:
            return scan
        scan.ended = loop.now
        return scan

    async def _last(self, log: LogClient, stream: str, key: bytes) -> None:
        """Read a key's last record, and add it to the model as a scan from there to the tail."""
        scan = Scan((stream,), None, self._world.loop.now, key=key)
        try:
            record = await log.stream(stream).last(key=key)
        except LostError as error:
            self._model.check_loss(error.offset, scan.streams)
            return
        except UnavailableError:
            return
        scan.ended = self._world.loop.now
        if record is not None and (written := self._model.observe(record, scan.began)):
            scan.start, scan.delivered = record.position, [(scan.ended, written)]
        self._model.scans.append(scan)

    async def _read(self, log: LogClient, written: Written) -> None:
        model, position, began = self._model, written.position, self._world.loop.now
        assert position is not None
        try:
            with suppress(UnavailableError):
                record = await log.read(position, timeout=_TIMEOUT_S)
                if model.observe(record, began) is not written:
                    raise RuleBroken(f"position: {written} was read as {record}")
        except LostError as error:
            model.check_loss(error.offset)
        except (TrimmedError, JunkError, UnwrittenError) as error:
            is_gone = position.offset < model.start_of(written.stream)
            is_gone = is_gone or model.is_expired_loss(position)
            if not (isinstance(error, TrimmedError) and (is_gone or position in model.compacted())):
                raise RuleBroken(f"kept: a read of {written} gets {error!r}") from error


def resume_position(scan: Scan) -> Position | None:
    """Return where a reader continues after a scan has failed."""
    if isinstance(scan.error, LostError):
        return Position(Offset(scan.error.offset + 1), 0)
    if isinstance(scan.error, TrimmedError):
        return Position(scan.error.trim_mark, 0)
    last = scan.delivered[-1][1].position if scan.delivered else None
    return scan.start if last is None else Position(last.offset, last.index + 1)


class FailingMember:
    """The only member of a group that turns some records into dead letters, after a delay."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = generator("archive-failing", world.seed)

    async def run(self) -> None:
        """Handle records until cancelled."""
        async with await open_log(self._world) as log:
            while True:
                member = log.group(
                    "archive-failing", streams=GROUP_STREAMS, on_lost="skip", on_trimmed="skip"
                )
                with suppress(UnavailableError):
                    async with member:
                        await member.run(self._handle, tries=1, dead=DEAD_STREAM)

    async def _handle(self, record: StreamRecord) -> None:
        if record.key is not None and self._rng.random() < _FAILING_SHARE:
            await asyncio.sleep(self._rng.choice((0, 0, 0.1, 1.5)))
            self._world.count("dead letters")
            raise ValueError("a simulated failure")


class GroupReader:
    """The only member of a group. It is often away, so that deletions pass its cursor."""

    def __init__(self, world: World, model: ArchiveModel, on_trimmed: OnLost) -> None:
        self._world = world
        self._model = model
        self._name = f"archive-{on_trimmed}"
        self._rng = generator(self._name, world.seed)
        self._on_trimmed = on_trimmed
        self._delivered: set[Written] = set()

    async def create(self, log: LogClient) -> None:
        """Create the group, before anything is deleted."""
        async with log.group(self._name, streams=GROUP_STREAMS):
            pass

    async def run(self) -> None:
        """Join and leave until cancelled."""
        async with await open_log(self._world) as log:
            while True:
                await asyncio.sleep(self._rng.uniform(0, 4))
                await self._consume(log, self._rng.choice((5, 50, 1000)), idle_s=0.5)

    async def _consume(self, log: LogClient, count_max: int, idle_s: float) -> None:
        model, began = self._model, self._world.loop.now
        member = log.group(
            self._name, streams=GROUP_STREAMS, on_lost="skip", on_trimmed=self._on_trimmed,
            idle_timeout=idle_s,
        )  # fmt: skip
        try:
            with suppress(UnavailableError):
                async with member:
                    async for record in member:
                        self._delivered.update(filter(None, [model.observe(record, began)]))
                        if (count_max := count_max - 1) <= 0:
                            break
        except TrimmedError as error:
            if self._on_trimmed == "skip" or error.trim_mark > max(
                map(model.start_of, GROUP_STREAMS)
            ):
                raise RuleBroken(f"start: {self._name} gets: {error}") from error
            self._on_trimmed = "skip"

    async def finish(self, log: LogClient, kept: set[Written]) -> None:
        """Read until every kept record was delivered, and check the others."""
        # A unit that has not learnt the trim mark yet still serves what compaction has removed.
        compacted = self._model.compacted()
        wanted = {e for e in kept if e.stream in GROUP_STREAMS and e.position not in compacted}
        for idle_s in (0.3, 1, 2, 4, 8, 16):
            await self._consume(log, len(self._model.written), idle_s)
            if wanted <= self._delivered:
                break
        else:
            names = sorted(each.name for each in wanted - self._delivered)
            raise RuleBroken(f"kept: {self._name} never gets {names[:3]}")
        if self._on_trimmed == "skip" or self._model.has_losses or not wanted:
            return
        # The group has not reported a deletion, so it must have missed nothing.
        compacted, last = self._model.compacted(), max(e.position for e in wanted if e.position)
        for position, written in self._model.placed():
            is_wanted = written.stream in GROUP_STREAMS and position < last
            if is_wanted and position not in compacted and written not in self._delivered:
                raise RuleBroken(f"kept: {self._name} skips {written.name!r} without an error")
