"""Appending records from a file or pipe as they arrive, in order and pipelined."""

from __future__ import annotations

import asyncio
import sys
import threading
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator, Sized
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from dataclasses import dataclass
from typing import BinaryIO, Generic, TypeVar

import click

import corfu
from corfu.client.appends.packing import Submitted
from corfu.errors import AccessError, AppendError, CorfuError, UsageError
from corfu.runtime.standard_streams import read_blocking
from corfu.text.position_json import position_fields
from corfu.tools.cli.common.failure import CommandError, Status, status_of
from corfu.tools.cli.common.progress import spinner
from corfu.tools.cli.common.tables import counted
from corfu.types import Position

from .record_writers import RecordWriter

PENDING_BYTES_MAX = 384 << 10
"""Unacknowledged bytes at which input waits: enough that the next entry is always ready."""

_ITEM_BYTES = 32
"""Counted for each item beyond its length, so that the limit holds for empty lines too."""

_INTERRUPTED_WAIT_S = 1.0
"""Time that the submitted records get after Ctrl-C."""

_SUBMIT_ITEMS = 128
"""Items submitted per iteration of the event loop.

Grants and replies wait for the loop meanwhile, and the cluster may be idle.
"""

_READ_AHEAD_BATCHES = 4

CHUNK_BYTES = 128 << 10
"""Most bytes per read of the input, and so about the largest batch."""

PROGRESS_S = 0.1

Item = TypeVar("Item", bound=Sized)
"""A line or JSON object of the input, which becomes one record."""

Parser = Callable[[Iterator[bytes]], Iterator[list[Item]]]
"""A function that turns chunks of input into batches of items."""


@dataclass(frozen=True, slots=True)
class InputFormat(Generic[Item]):
    """The conversion of input to records. `noun` names an item in error messages."""

    parse: Parser[Item]
    writer: Callable[[corfu.Log], RecordWriter[Item]]
    noun: str


@dataclass(slots=True)
class Totals:
    """Totals of the records whose appends have been acknowledged."""

    records: int = 0
    bytes: int = 0
    first: Position | None = None
    last: Position | None = None
    seconds: float = 0.0

    def count(self, records: int, size: int, first: Position, last: Position) -> None:
        """Count records of `size` bytes in all, at the positions from `first` to `last`."""
        self.records += records
        self.bytes += size
        self.first = self.first or first
        self.last = last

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
    opener: AbstractAsyncContextManager[corfu.Log], source: BinaryIO, form: InputFormat[Item]
) -> Totals:
    """Open an ordered log, and append each record that `form` finds in `source`.

    Raises:
        CommandError: An append failed. The message states how many records were acknowledged.
    """
    totals = Totals()
    started_at = time.monotonic()
    async with opener as log:
        pipeline = AppendPipeline(form.writer(log), totals, form.noun)
        with _terminal_hint() if source.isatty() else _progress(totals, started_at):
            try:
                await pipeline.append_all(batches(source, form.parse))
            except CorfuError as error:
                raise CommandError(f"{error}; {appended_text(totals)}", status_of(error)) from error
            except CommandError as error:
                raise CommandError(f"{error}; {appended_text(totals)}", error.status) from error
            except asyncio.CancelledError:
                await _close_interrupted(log, pipeline, totals)
                raise
    totals.seconds = time.monotonic() - started_at
    return totals


async def _close_interrupted(
    log: corfu.Log, pipeline: AppendPipeline[Item], totals: Totals
) -> None:
    """Give the submitted records a moment to complete, and print how many have."""
    try:
        # The pipeline counts the failed records below.
        with suppress(AppendError):
            await log.close(timeout=_INTERRUPTED_WAIT_S)
    finally:
        with suppress(CorfuError):
            await pipeline.confirm_all()
        text = f"interrupted; {appended_text(totals)}"
        if pipeline.failed:
            verb = "is" if pipeline.failed == 1 else "are"
            text += f"; {counted(pipeline.failed, 'later record')} {verb} not confirmed"
        click.echo(text, err=True)


def appended_text(totals: Totals) -> str:
    """Describe how many records were acknowledged, for error messages."""
    last = "" if totals.last is None else f", the last at {totals.last}"
    verb = "is" if totals.records == 1 else "are"
    return f"{counted(totals.records, 'record')} {verb} certainly in the log{last}"


class AppendPipeline(Generic[Item]):
    """Submits batches of items to an ordered log, and counts those that are acknowledged.

    In an ordered log, a failed append fails all records that are queued behind it. The pipeline
    submits nothing after a failure, so the log always holds a prefix of the input.
    """

    def __init__(self, writer: RecordWriter[Item], totals: Totals, noun: str = "line") -> None:
        """`noun` names an item in error messages."""
        self._writer = writer
        self._totals = totals
        self._noun = noun
        self._pending: deque[tuple[list[Item], int, list[Submitted]]] = deque()
        """The submitted items, their total length, and their results."""
        self._pending_bytes = 0
        self.failed = 0
        """The number of submitted items whose append has failed."""

    async def append_all(self, batches: AsyncIterator[list[Item]]) -> None:
        """Append all items.

        Raises:
            CorfuError: The error of the first append that failed.
            CommandError: The input is invalid. All earlier items have been appended.
        """
        try:
            while (items := await self._next_batch(batches)) is not None:
                for start in range(0, len(items), _SUBMIT_ITEMS):
                    await self._submit(items[start : start + _SUBMIT_ITEMS])
                    await asyncio.sleep(0)
        except CommandError:
            await self.confirm_all()
            raise
        await self.confirm_all()

    async def confirm_all(self) -> None:
        """Wait for all submitted items and count them. Raises the error of the first failure."""
        while self._pending:
            await self._confirm_oldest()

    async def _next_batch(self, batches: AsyncIterator[list[Item]]) -> list[Item] | None:
        """Return the next batch when there is room for it. Meanwhile, confirm earlier ones."""
        reading = asyncio.ensure_future(anext(batches, None))
        try:
            await asyncio.sleep(0)
            while self._pending and (
                self._pending_bytes >= PENDING_BYTES_MAX or not reading.done()
            ):
                await self._confirm_oldest()
            return await reading
        finally:
            if not reading.cancel() and not reading.cancelled():
                # If an append and the input have both failed, only the append is reported.
                reading.exception()

    async def _submit(self, items: list[Item]) -> None:
        # Nothing may suspend between this check for a failure and the next `submit`.
        if self._pending and self._pending[-1][2][-1].done():
            await self.confirm_all()
        while items := items[self._submit_some(items) :]:
            await self.confirm_all()
            items = items[await self._append_some(items) :]

    def _submit_some(self, items: list[Item]) -> int:
        """Submit items up to the first one that is refused, and return their number."""
        submitted: list[Submitted] = []
        # The refused item may be a table's row. If not, `_append_some` raises the error again.
        with suppress(UsageError):
            submitted += self._writer.submit_each(items)
        if submitted:
            accepted = items if len(submitted) == len(items) else items[: len(submitted)]
            size = sum(map(len, accepted))
            self._pending.append((accepted, size, submitted))
            self._pending_bytes += size + _ITEM_BYTES * len(accepted)
        return len(submitted)

    async def _append_some(self, items: list[Item]) -> int:
        """Append at least the first item, and return the number of appended ones."""
        try:
            positions = await self._writer.append(items)
        except AccessError:
            raise
        except UsageError as error:
            text = f"{self._noun} {self._totals.records + 1:,}: {error}"
            raise CommandError(text, Status.USAGE) from error
        count = len(positions)
        self._totals.count(count, sum(map(len, items[:count])), positions[0], positions[-1])
        return count

    async def _confirm_oldest(self) -> None:
        items, size, submitted = self._pending[0]
        try:
            last = await submitted[-1]
        except CorfuError as error:
            raise await self._first_failure() or error from None
        self._totals.count(len(items), size, await submitted[0], last)
        self._pending.popleft()
        self._pending_bytes -= size + _ITEM_BYTES * len(items)

    async def _first_failure(self) -> CorfuError | None:
        """Count the items before the first one that failed, and return its error."""
        failure = None
        while self._pending:
            # Await every record, because closing the log raises any failure that is left.
            items, _, results = self._pending.popleft()
            for item, submitted in zip(items, results, strict=True):
                try:
                    position = await submitted
                except CorfuError as error:
                    failure = failure or error
                    self.failed += 1
                else:
                    self._totals.count(1, len(item), position, position)
        return failure


async def batches(source: BinaryIO, parse: Parser[Item]) -> AsyncIterator[list[Item]]:
    """Yield the items of `source` in batches, as soon as they can be read."""
    loop = asyncio.get_running_loop()
    queue: asyncio.Queue[list[Item] | CommandError | None] = asyncio.Queue()
    capacity = threading.Semaphore(_READ_AHEAD_BATCHES)

    def enqueue(item: list[Item] | CommandError | None) -> bool:
        capacity.acquire()
        try:
            loop.call_soon_threadsafe(queue.put_nowait, item)
        except RuntimeError:
            # The loop is closed: the command has failed or was interrupted, and has reported that.
            return False
        return True

    # A daemon thread: a read from a terminal or pipe cannot be interrupted, and must not block
    # exit.
    threading.Thread(target=_read_source, args=(source, parse, enqueue), daemon=True).start()
    while (item := await queue.get()) is not None:
        capacity.release()
        if isinstance(item, CommandError):
            raise item
        yield item


def _read_source(
    source: BinaryIO,
    parse: Parser[Item],
    enqueue: Callable[[list[Item] | CommandError | None], bool],
) -> None:
    """Pass the batches of `source` to `enqueue` while it returns True, then None or an error."""
    try:
        # Bypass the file object: it holds its lock during a read, and Python aborts if it exits
        # while this thread is blocked there.
        descriptor = source.fileno()
        chunks = iter(lambda: read_blocking(descriptor, CHUNK_BYTES), b"")
        for items in parse(chunks):
            if not enqueue(items):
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
    with spinner("appending") as show:

        async def update() -> None:
            while True:
                rate = totals.records / max(time.monotonic() - started_at, 0.001)
                size = totals.bytes / 1e6
                show(f"{totals.records:,} records, {size:,.1f} MB, {rate:,.0f} records/s")
                await asyncio.sleep(PROGRESS_S)

        task = asyncio.create_task(update())
        try:
            yield
        finally:
            task.cancel()
