"""What `corfu read` does: prints records in log order, as far and in the form somebody wants."""

from __future__ import annotations

import asyncio
import base64
import json
import queue
import re
import sys
import threading
import time
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from itertools import islice
from typing import cast

import click

import corfu
from corfu.errors import CorfuError, TrimmedError, UnavailableError, UnwrittenError, UsageError
from corfu.places import Edge, OnLost, Place, end_of, offset_of
from corfu.runtime.standard_streams import write_whole
from corfu.streams import StreamRecord
from corfu.types import Offset, Position, Record

from .failure import CommandError, Status

# The forms in which records are printed: lines, JSON, frames, or what a template says.

FRAME_BYTES = 4
"""The length before each record of `frames`, big-endian."""

Printed = Record | StreamRecord
Batches = AsyncGenerator[Sequence[Printed], None]

Write = Callable[[Printed, float], bytes]
"""A record, and when it was appended in seconds since 1970, to what is printed for it."""

_ESCAPES = {"n": b"\n", "t": b"\t", "r": b"\r", "0": b"\0", "\\": b"\\"}

_FIELDS: dict[str, Write] = {
    "s": lambda record, _: record.data or b"",
    "S": lambda record, _: _length(record.data),
    "p": lambda record, _: str(record.position).encode(),
    "o": lambda record, _: b"%d" % record.position.offset,
    "i": lambda record, _: b"%d" % record.position.index,
    "t": lambda _, time: time_text(time).encode(),
    "T": lambda _, time: b"%d" % round(time * 1e3),
    "%": lambda _, __: b"%",
}

_STREAM_FIELDS: dict[str, Callable[[StreamRecord, float], bytes]] = {
    "n": lambda record, _: record.stream.encode(),
    "k": lambda record, _: record.key or b"",
    "K": lambda record, _: _length(record.key),
    "h": lambda record, _: b",".join(
        name.encode() + (b"" if value is None else b"=" + value) for name, value in record.headers
    ),
}


def _length(data: bytes | None) -> bytes:
    return b"-1" if data is None else b"%d" % len(data)


@dataclass(frozen=True, slots=True)
class Form:
    """How records are printed: each by `write`, with `between` them, and what frames them all."""

    write: Write
    begin: bytes = b""
    between: bytes = b""
    end: bytes = b""


def time_text(seconds: float) -> str:
    """Return a moment in ISO 8601, in UTC."""
    return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%dT%H:%M:%S.%f}Z"


def bytes_of(text: str) -> bytes:
    r"""Return the bytes that a text with escapes (\n \t \r \0 \\) stands for.

    Raises:
        UsageError: There is another escape.
    """
    found = b""
    for part in re.findall(r"\\.?|[^\\]+", text, re.DOTALL):
        if part[0] != "\\":
            found += part.encode()
        elif part[1:] in _ESCAPES:
            found += _ESCAPES[part[1:]]
        else:
            raise UsageError(rf"{part} is no escape: \n, \t, \r, \0 and \\ are")
    return found


def template(text: str, *, of_streams: bool = False) -> Write:
    r"""Return what prints records by a template such as `%o %t %s\n`.

    Raises:
        UsageError: It names something else than a field or an escape.
    """
    parts: list[Write] = []
    for part in re.findall(r"%.?|[^%]+", text, re.DOTALL):
        if part[0] != "%":
            fixed = bytes_of(part)
            parts.append(lambda _, __, fixed=fixed: fixed)  # type: ignore[misc]
        elif part[1:] in _FIELDS:
            parts.append(_FIELDS[part[1:]])
        elif part[1:] in _STREAM_FIELDS:
            if not of_streams:
                raise UsageError(f"only the records of a stream have {part}: add --stream")
            parts.append(cast("Write", _STREAM_FIELDS[part[1:]]))
        else:
            names = " ".join(f"%{name}" for name in (*_FIELDS, *_STREAM_FIELDS))
            raise UsageError(f"{part} is no field: {names} are")
    return lambda record, time: b"".join([write(record, time) for write in parts])


def as_json(record: Printed, time: float) -> bytes:
    """Return a record as an object; data that is no text stands in base64."""
    told: dict[str, object] = {"position": str(record.position), "time": time_text(time)}
    if isinstance(record, StreamRecord):
        headers = [{"name": name, **_told("value", value)} for name, value in record.headers]
        key = _told("key", record.key, "key_base64")
        told |= {"stream": record.stream, **key, "slot": record.slot, "headers": headers}
    told |= _told("data", record.data)
    return json.dumps(told, ensure_ascii=False).encode()


def _told(name: str, data: bytes | None, otherwise: str = "base64") -> dict[str, object]:
    if data is None:
        return {name: None}
    try:
        return {name: data.decode()}
    except UnicodeDecodeError:
        return {otherwise: base64.b64encode(data).decode()}


def frame(record: Printed, _time: float) -> bytes:
    """Return a record behind its length."""
    data = record.data or b""
    return len(data).to_bytes(FRAME_BYTES, "big") + data


def _keyed_line(key_end: bytes, end: bytes, record: Printed, _time: float) -> bytes:
    key = record.key if isinstance(record, StreamRecord) else None
    return (b"" if key is None else key + key_end) + (record.data or b"") + end


def form_of(
    output: str,
    text: str | None,
    delimiter: str,
    *,
    of_streams: bool = False,
    key_end: bytes | None = None,
) -> Form:
    """Return the form that the options of `corfu read` name.

    Raises:
        UsageError: They make no sense.
    """
    if key_end is not None:
        if text is not None or output != "text":
            raise UsageError("--key-sep is for lines of text: leave it out, or -o and -f")
        return Form(partial(_keyed_line, key_end, bytes_of(delimiter)))
    if text is not None:
        return Form(template(text, of_streams=of_streams))
    match output:
        case "json":
            return Form(as_json, b"[", b",\n", b"]\n")
        case "jsonl":
            return Form(lambda record, time: as_json(record, time) + b"\n")
        case "frames":
            return Form(frame)
        case _:
            end = bytes_of(delimiter)
            return Form(lambda record, _: (record.data or b"") + end)


# The output of a command that prints much, for a reader who may take his time.
#
# It is written by a thread, so that a page that somebody reads for an hour holds up neither the
# connection to the cluster nor Ctrl-C.

_CHUNK_BYTES = 256 << 10
"""Written at once: few calls for many records, and little memory."""

_Job = tuple[bytes, asyncio.Future[None]]


class Output:
    """Bytes for one descriptor, in the order in which they were put."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._parts: list[bytes] = []
        self._bytes = 0
        self._turn = asyncio.Lock()
        self._loop = asyncio.get_running_loop()
        self._jobs: queue.SimpleQueue[_Job] = queue.SimpleQueue()
        # A daemon: a write to a reader who pauses cannot be ended, and must not keep us from it.
        threading.Thread(target=self._work, name="output", daemon=True).start()

    async def put(self, parts: Iterable[bytes]) -> None:
        """Take more to be written; waits while there is much.

        Raises:
            OSError: It cannot be written.
        """
        for part in parts:
            self._parts.append(part)
            self._bytes += len(part)
            if self._bytes >= _CHUNK_BYTES:
                await self.flush()

    async def flush(self) -> None:
        """Wait until all that was put is written.

        Raises:
            OSError: It cannot be written.
        """
        async with self._turn:
            if not self._parts:
                return
            data, self._parts, self._bytes = b"".join(self._parts), [], 0
            written = self._loop.create_future()
            self._jobs.put((data, written))
            await written

    def _work(self) -> None:
        while True:
            data, written = self._jobs.get()
            failure: OSError | None = None
            try:
                write_whole(self._descriptor, data)
            except OSError as error:
                failure = error
            try:
                self._loop.call_soon_threadsafe(_settle, written, failure)
            except RuntimeError:
                # The command has ended meanwhile, and its loop with it.
                return


def _settle(written: asyncio.Future[None], failure: OSError | None) -> None:
    if written.done():
        return
    if failure is None:
        written.set_result(None)
    else:
        written.set_exception(failure)


# Which records, and in which form.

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
