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
from corfu.runtime.standard_streams import read_blocking
from corfu.types import Position

from .failure import CommandError, Status, status_of
from .splitting import Lines, Splitter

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
    splitter: Splitter,
    *,
    stream: str | None = None,
    key_separator: bytes | None = None,
) -> Totals:
    """Append each record that `splitter` finds in `source`, in order.

    In a `stream`, what stands before the first `key_separator` is a record's key.

    Raises:
        UsageError: what `compression` needs is missing.
        CommandError: an append failed; its text says how many lines are certainly in the log.
    """
    totals = Totals()
    started_at = time.monotonic()
    # ordered: the log order of the lines is theirs also if a leader fails meanwhile.
    async with corfu.connect(
        cluster, ordered=True, timeout=timeout_s, compression=compression
    ) as log:
        make_record = (
            None if stream is None else partial(keyed_record, log.stream(stream), key_separator)
        )
        with _terminal_hint() if source.isatty() else _progress(totals, started_at):
            try:
                await append_batches(log, batches(source, splitter), totals, make_record)
            except CorfuError as error:
                raise CommandError(f"{error}; {appended_text(totals)}", status_of(error)) from error
            except CommandError as error:
                raise CommandError(f"{error}; {appended_text(totals)}", error.status) from error
            except asyncio.CancelledError:
                click.echo(f"interrupted; {appended_text(totals)}", err=True)
                raise
    totals.seconds = time.monotonic() - started_at
    return totals


def keyed_record(stream: corfu.Stream, key_separator: bytes | None, line: bytes) -> corfu.NewRecord:
    """Return a line as a record of a stream; without `key_separator` in it, it has no key."""
    if key_separator is None or key_separator not in line:
        return stream.record(line)
    key, _, data = line.partition(key_separator)
    return stream.record(data, key=key)


def appended_text(totals: Totals) -> str:
    """Say how much is certainly in the log."""
    last = "" if totals.last is None else f", the last at {totals.last}"
    return f"{totals.records:,} records are certainly in the log{last}"


async def append_batches(
    log: corfu.Log,
    batches: AsyncIterator[Lines],
    totals: Totals,
    make_record: Callable[[bytes], corfu.NewRecord] | None = None,
) -> None:
    """Append each batch by one call, several under way; `totals` counts what is in the log.

    `make_record` turns a line into a record of a stream. What it or `batches` raises is raised after the
    calls before it have ended.

    Raises:
        CorfuError: what the first call that failed raised; those behind it were given up.
    """
    capacity = asyncio.Semaphore(CALLS_MAX)
    input_error: CommandError | None = None
    seen = 0

    async def append(lines: Lines, records: Sequence[bytes | corfu.NewRecord]) -> None:
        try:
            totals.count(lines, await log.append_many(records))
        except AppendError as error:
            totals.count(lines, error.appended)
            raise
        finally:
            capacity.release()

    try:
        async with asyncio.TaskGroup() as calls:
            try:
                async for lines in batches:
                    await capacity.acquire()
                    # Tasks begin in the order they are made: calls reach the log in line order.
                    calls.create_task(
                        append(lines, lines if make_record is None else [*map(make_record, lines)])
                    )
                    seen += len(lines)
            except UsageError as error:
                # A line that is too long for anything is alone in its batch.
                input_error = CommandError(f"line {seen + 1:,}: {error}", Status.USAGE)
            except CommandError as error:
                input_error = error
    except ExceptionGroup as failures:
        raise failures.exceptions[0] from failures
    if input_error is not None:
        raise input_error


async def batches(source: BinaryIO, splitter: Splitter) -> AsyncIterator[Lines]:
    """Yield the records of `source` in groups, as soon as they can be read."""
    loop = asyncio.get_running_loop()
    queue: asyncio.Queue[Lines | CommandError | None] = asyncio.Queue()
    capacity = threading.Semaphore(CALLS_MAX)

    def enqueue(item: Lines | CommandError | None) -> None:
        capacity.acquire()
        loop.call_soon_threadsafe(queue.put_nowait, item)

    # A daemon: a read of a terminal or pipe cannot be ended, and must not keep us from exiting.
    threading.Thread(target=_read_source, args=(source, splitter, enqueue), daemon=True).start()
    while (item := await queue.get()) is not None:
        capacity.release()
        if isinstance(item, CommandError):
            raise item
        yield item


def _read_source(
    source: BinaryIO, splitter: Splitter, enqueue: Callable[[Lines | CommandError | None], None]
) -> None:
    try:
        # Not by the file object: it holds its lock in a read, and Python aborts when it exits
        # while this thread waits there.
        descriptor = source.fileno()
        chunks = iter(lambda: read_blocking(descriptor, CHUNK_BYTES), b"")
        for lines in splitter(chunks):
            enqueue(lines)
    except CommandError as error:
        enqueue(error)
    except OSError as error:
        name = "standard input" if source is sys.stdin.buffer else str(source.name)
        enqueue(CommandError(f"{name}: {error.strerror}", Status.LOCAL))
    else:
        enqueue(None)


@contextmanager
def _terminal_hint() -> Iterator[None]:
    """Tell who types the lines what becomes of them; nothing is drawn over them."""
    click.echo("each line you type is appended; Ctrl-D ends", err=True)
    yield


@contextmanager
def _progress(totals: Totals, started_at: float) -> Iterator[None]:
    """Show on stderr how far we are, if a person is looking."""
    if not sys.stderr.isatty():
        yield
        return
    from rich.console import Console

    console = Console(stderr=True)
    with console.status("appending") as spinner:

        async def update() -> None:
            while True:
                rate = totals.records / max(time.monotonic() - started_at, 0.001)
                size = totals.bytes / 1e6
                spinner.update(f"{totals.records:,} records, {size:,.1f} MB, {rate:,.0f} records/s")
                await asyncio.sleep(PROGRESS_S)

        task = asyncio.create_task(update())
        try:
            yield
        finally:
            task.cancel()
