"""Appending records from a file or pipe as they arrive, in order and pipelined."""

from __future__ import annotations

import asyncio
import sys
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import repeat
from typing import BinaryIO

import click

import corfu
from corfu.compression import Compression
from corfu.errors import AppendError, CorfuError, UsageError
from corfu.runtime.standard_streams import read_blocking
from corfu.types import Position

from .failure import CommandError, Status, status_of
from .position_json import position_fields
from .splitting import Lines, Splitter
from .tables import counted

CALLS_MAX = 8
"""Append calls in flight: enough that the client always has the next entry ready."""

CHUNK_BYTES = 256 << 10
PROGRESS_S = 0.1


@dataclass(slots=True)
class Totals:
    """Totals of the records whose appends have been acknowledged."""

    records: int = 0
    bytes: int = 0
    first: Position | None = None
    last: Position | None = None
    seconds: float = 0.0

    def count(self, lines: Lines, positions: Sequence[Position]) -> None:
        """Count the first `len(positions)` of `lines`, which were appended at `positions`."""
        if not positions:
            return
        self.records += len(positions)
        self.bytes += sum(map(len, lines[: len(positions)]))
        self.first = self.first or positions[0]
        self.last = positions[-1]

    def as_json(self) -> dict[str, object]:
        """Return what `-o json` prints."""
        return {
            "records": self.records,
            "bytes": self.bytes,
            **position_fields(self.first, "first"),
            **position_fields(self.last, "last"),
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
    large: bool = False,
) -> Totals:
    """Append each record that `splitter` finds in `source`, in order.

    With a `stream`, the bytes before the first `key_separator` are the record key, and `large`
    allows large appends.

    Raises:
        UsageError: A library that `compression` needs is missing.
        CommandError: An append failed. The message states how many records were acknowledged.
    """
    totals = Totals()
    started_at = time.monotonic()
    # `ordered` keeps the input order in the log, even across a leader failure.
    async with corfu.connect(
        cluster, ordered=True, large=large, timeout=timeout_s, compression=compression
    ) as log:
        make_records = (
            None if stream is None else partial(keyed_records, log.stream(stream), key_separator)
        )
        with _terminal_hint() if source.isatty() else _progress(totals, started_at):
            try:
                await append_batches(log, batches(source, splitter), totals, make_records)
            except CorfuError as error:
                raise CommandError(f"{error}; {appended_text(totals)}", status_of(error)) from error
            except CommandError as error:
                raise CommandError(f"{error}; {appended_text(totals)}", error.status) from error
            except asyncio.CancelledError:
                click.echo(f"interrupted; {appended_text(totals)}", err=True)
                raise
    totals.seconds = time.monotonic() - started_at
    return totals


def keyed_records(
    stream: corfu.Stream, key_separator: bytes | None, lines: Lines
) -> list[corfu.NewRecord]:
    """Convert lines to stream records. A line without `key_separator` has no key."""
    record = stream.record
    if key_separator is None:
        return list(map(record, lines))
    parts = map(bytes.partition, lines, repeat(key_separator))
    return [record(rest, key=first) if found else record(first) for first, found, rest in parts]


def appended_text(totals: Totals) -> str:
    """Describe how many records were acknowledged, for error messages."""
    last = "" if totals.last is None else f", the last at {totals.last}"
    verb = "is" if totals.records == 1 else "are"
    return f"{counted(totals.records, 'record')} {verb} certainly in the log{last}"


async def append_batches(
    log: corfu.Log,
    batches: AsyncIterator[Lines],
    totals: Totals,
    make_records: Callable[[Lines], list[corfu.NewRecord]] | None = None,
) -> None:
    """Append each batch with one call, several in flight, and count the results in `totals`.

    `make_records` converts lines to stream records. An error from it or from `batches` is raised
    after the earlier calls have finished.

    Raises:
        CorfuError: The error of the first failed call. Later calls were cancelled.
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
                    # Tasks start in creation order, so the calls reach the log in line order.
                    calls.create_task(
                        append(lines, lines if make_records is None else make_records(lines))
                    )
                    seen += len(lines)
            except UsageError as error:
                # An oversized line is always alone in its batch, so this is its number.
                input_error = CommandError(f"line {seen + 1:,}: {error}", Status.USAGE)
            except CommandError as error:
                input_error = error
    except ExceptionGroup as failures:
        raise failures.exceptions[0] from failures
    if input_error is not None:
        raise input_error


async def batches(source: BinaryIO, splitter: Splitter) -> AsyncIterator[Lines]:
    """Yield the records of `source` in batches, as soon as they can be read."""
    loop = asyncio.get_running_loop()
    queue: asyncio.Queue[Lines | CommandError | None] = asyncio.Queue()
    capacity = threading.Semaphore(CALLS_MAX)

    def enqueue(item: Lines | CommandError | None) -> bool:
        capacity.acquire()
        try:
            loop.call_soon_threadsafe(queue.put_nowait, item)
        except RuntimeError:
            # The loop is closed: the command has failed or was interrupted, and has reported that.
            return False
        return True

    # A daemon thread: a read from a terminal or pipe cannot be interrupted, and must not block
    # exit.
    threading.Thread(target=_read_source, args=(source, splitter, enqueue), daemon=True).start()
    while (item := await queue.get()) is not None:
        capacity.release()
        if isinstance(item, CommandError):
            raise item
        yield item


def _read_source(
    source: BinaryIO, splitter: Splitter, enqueue: Callable[[Lines | CommandError | None], bool]
) -> None:
    """Pass the batches of `source` to `enqueue` while it returns True, then None or an error."""
    try:
        # Bypass the file object: it holds its lock during a read, and Python aborts if it exits
        # while this thread is blocked there.
        descriptor = source.fileno()
        chunks = iter(lambda: read_blocking(descriptor, CHUNK_BYTES), b"")
        for lines in splitter(chunks):
            if not enqueue(lines):
                return
    except CommandError as error:
        enqueue(error)
    except OSError as error:
        name = "standard input" if source is sys.stdin.buffer else str(source.name)
        enqueue(CommandError(f"{name}: {error.strerror}", Status.LOCAL))
    else:
        enqueue(None)


@contextmanager
def _terminal_hint() -> Iterator[None]:
    """Print a hint for interactive input. No progress display is drawn over the typing."""
    click.echo("each line you type is appended; press Ctrl-D to finish", err=True)
    yield


@contextmanager
def _progress(totals: Totals, started_at: float) -> Iterator[None]:
    """Show progress on stderr if it is a terminal."""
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
