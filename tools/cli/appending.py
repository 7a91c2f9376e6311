"""Appending the lines of a file or a pipe: as they come, in order, many at once."""

from __future__ import annotations

import asyncio
import sys
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import BinaryIO

import click

import corfu
from corfu.compression import Compression
from corfu.errors import AppendError, CorfuError, UsageError
from corfu.runtime.standard_streams import read_patiently
from corfu.types import Position

from .failure import CommandError, Status, status_of
from .splitting import Cut, Lines

CALLS_MAX = 8
"""Calls under way: enough that the client always finds the next entry waiting."""

CHUNK_BYTES = 256 << 10
PROGRESS_S = 0.1


@dataclass(slots=True)
class Totals:
    """What is certainly in the log so far."""

    records: int = 0
    bytes: int = 0
    first: Position | None = None
    last: Position | None = None
    seconds: float = 0.0

    def count(self, lines: Lines, positions: Sequence[Position]) -> None:
        """Add the first `len(positions)` of `lines`, which stand at `positions`."""
        if not positions:
            return
        self.records += len(positions)
        self.bytes += sum(len(line) for line in lines[: len(positions)])
        self.first = self.first or positions[0]
        self.last = positions[-1]

    def as_json(self) -> dict[str, object]:
        """Return what `-o json` prints."""
        return {
            "records": self.records,
            "bytes": self.bytes,
            "first": None if self.first is None else str(self.first),
            "last": None if self.last is None else str(self.last),
            "seconds": round(self.seconds, 6),
        }


async def append_records(
    cluster: str,
    source: BinaryIO,
    timeout_s: float,
    compression: Compression,
    cut: Cut,
    *,
    stream: str | None = None,
    key_end: bytes | None = None,
) -> Totals:
    """Append each record that `cut` finds in `source`, in order.

    In a `stream`, what stands before the first `key_end` is a record's key.

    Raises:
        UsageError: what `compression` needs is missing.
        CommandError: an append failed; its text says how many lines are certainly in the log.
    """
    totals = Totals()
    begun = time.monotonic()
    # ordered: the log order of the lines is theirs also if a leader fails meanwhile.
    async with corfu.connect(
        cluster, ordered=True, timeout=timeout_s, compression=compression
    ) as log:
        make = None if stream is None else partial(keyed, log.stream(stream), key_end)
        with _typing() if source.isatty() else _progress(totals, begun):
            try:
                await append_batches(log, batches(source, cut), totals, make)
            except CorfuError as error:
                raise CommandError(f"{error}; {so_far(totals)}", status_of(error)) from error
            except CommandError as error:
                raise CommandError(f"{error}; {so_far(totals)}", error.status) from error
            except asyncio.CancelledError:
                click.echo(f"interrupted; {so_far(totals)}", err=True)
                raise
    totals.seconds = time.monotonic() - begun
    return totals


def keyed(stream: corfu.Stream, key_end: bytes | None, line: bytes) -> corfu.NewRecord:
    """Return a line as a record of a stream; without `key_end` in it, it has no key."""
    if key_end is None or key_end not in line:
        return stream.record(line)
    key, _, data = line.partition(key_end)
    return stream.record(data, key=key)


def so_far(totals: Totals) -> str:
    """Say how much is certainly in the log."""
    last = "" if totals.last is None else f", the last at {totals.last}"
    return f"{totals.records:,} records are certainly in the log{last}"


async def append_batches(
    log: corfu.Log,
    batches: AsyncIterator[Lines],
    totals: Totals,
    make: Callable[[bytes], corfu.NewRecord] | None = None,
) -> None:
    """Append each batch by one call, several under way; `totals` counts what is in the log.

    `make` turns a line into a record of a stream. What it or `batches` raises is raised after the
    calls before it have ended.

    Raises:
        CorfuError: what the first call that failed raised; those behind it were given up.
    """
    room = asyncio.Semaphore(CALLS_MAX)
    refused: CommandError | None = None
    seen = 0

    async def append(lines: Lines, records: Sequence[bytes | corfu.NewRecord]) -> None:
        try:
            totals.count(lines, await log.append_many(records))
        except AppendError as error:
            totals.count(lines, error.appended)
            raise
        finally:
            room.release()

    try:
        async with asyncio.TaskGroup() as calls:
            try:
                async for lines in batches:
                    await room.acquire()
                    # Tasks begin in the order they are made: calls reach the log in line order.
                    calls.create_task(append(lines, lines if make is None else [*map(make, lines)]))
                    seen += len(lines)
            except UsageError as error:
                # A line that is too long for anything is alone in its batch.
                refused = CommandError(f"line {seen + 1:,}: {error}", Status.USAGE)
            except CommandError as error:
                refused = error
    except ExceptionGroup as failures:
        raise failures.exceptions[0] from failures
    if refused is not None:
        raise refused


async def batches(source: BinaryIO, cut: Cut) -> AsyncIterator[Lines]:
    """Yield the records of `source` in groups, as soon as they can be read."""
    loop = asyncio.get_running_loop()
    queue: asyncio.Queue[Lines | CommandError | None] = asyncio.Queue()
    room = threading.Semaphore(CALLS_MAX)

    def hand_over(item: Lines | CommandError | None) -> None:
        room.acquire()
        loop.call_soon_threadsafe(queue.put_nowait, item)

    # A daemon: a read of a terminal or pipe cannot be ended, and must not keep us from exiting.
    threading.Thread(target=_read_source, args=(source, cut, hand_over), daemon=True).start()
    while (item := await queue.get()) is not None:
        room.release()
        if isinstance(item, CommandError):
            raise item
        yield item


def _read_source(
    source: BinaryIO, cut: Cut, hand_over: Callable[[Lines | CommandError | None], None]
) -> None:
    try:
        # Not by the file object: it holds its lock in a read, and Python aborts when it exits
        # while this thread waits there.
        descriptor = source.fileno()
        chunks = iter(lambda: read_patiently(descriptor, CHUNK_BYTES), b"")
        for lines in cut(chunks):
            hand_over(lines)
    except CommandError as error:
        hand_over(error)
    except OSError as error:
        name = "standard input" if source is sys.stdin.buffer else str(source.name)
        hand_over(CommandError(f"{name}: {error.strerror}", Status.LOCAL))
    else:
        hand_over(None)


@contextmanager
def _typing() -> Iterator[None]:
    """Tell who types the lines what becomes of them; nothing is drawn over them."""
    click.echo("each line you type is appended; Ctrl-D ends", err=True)
    yield


@contextmanager
def _progress(totals: Totals, begun: float) -> Iterator[None]:
    """Show on stderr how far we are, if a person is looking."""
    if not sys.stderr.isatty():
        yield
        return
    from rich.console import Console

    console = Console(stderr=True)
    with console.status("appending") as shown:

        async def update() -> None:
            while True:
                rate = totals.records / max(time.monotonic() - begun, 0.001)
                size = totals.bytes / 1e6
                shown.update(f"{totals.records:,} records, {size:,.1f} MB, {rate:,.0f} records/s")
                await asyncio.sleep(PROGRESS_S)

        task = asyncio.create_task(update())
        try:
            yield
        finally:
            task.cancel()
