"""Appending the lines of a file or a pipe: as they come, in order, many at once."""

from __future__ import annotations

import asyncio
import codecs
import itertools
import sys
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import BinaryIO, TypeVar, cast

import click

import corfu
from corfu.compression import LEVELS_MAX, CodecName, Compression
from corfu.entry import RECORD_BYTES_MAX
from corfu.errors import AppendError, CorfuError, UsageError
from corfu.runtime.opening import dictionaries_of
from corfu.runtime.standard_streams import read_patiently
from corfu.types import Position

from .failure import CommandError, Status, status_of
from .reading import FRAME_BYTES

BATCH_BYTES = 48 << 10
"""Lines of one call: an entry that still leaves in one burst, with its record lengths."""

BATCH_LINES = 2048
CALLS_MAX = 8
"""Calls under way: enough that the client always finds the next entry waiting."""

CHUNK_BYTES = 256 << 10
PROGRESS_S = 0.1

_WIDE_TEXTS = (
    (codecs.BOM_UTF32_LE, "UTF-32"),
    (codecs.BOM_UTF32_BE, "UTF-32"),
    (codecs.BOM_UTF16_LE, "UTF-16"),
    (codecs.BOM_UTF16_BE, "UTF-16"),
)
"""How such text begins; the first mark is longer, and begins as the third."""

Lines = list[bytes]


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


Cut = Callable[[Iterator[bytes]], Iterator[Lines]]
"""What makes groups of records of the bytes that were read."""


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


def cuttable(chunks: Iterator[bytes]) -> Iterator[bytes]:
    """Hand chunks on, unless they begin as text whose line ends are no single bytes.

    Raises:
        CommandError: It is such text: cut at each newline byte, no line could be read again.
    """
    first = next(chunks, b"")
    name = next((name for mark, name in _WIDE_TEXTS if first.startswith(mark)), None)
    if name is not None:
        text = codecs.getincrementaldecoder(name)("replace").decode(first)
        if "\n" in text and "\ufffd" not in text:
            raise CommandError(
                f"this is {name} text, in which a line end is more than one byte: convert it "
                f"first (iconv -f {name} -t UTF-8 FILE | corfu append)",
                Status.USAGE,
            )
    yield first
    yield from chunks


def lines(chunks: Iterator[bytes]) -> Iterator[Lines]:
    """Cut text into groups of whole lines, as `split` does; see `cuttable`."""
    return split(cuttable(chunks))


def framed(chunks: Iterator[bytes]) -> Iterator[Lines]:
    """Take records that stand behind their lengths, as `corfu read -o frames` prints them.

    Raises:
        CommandError: There is no such record; those before it were yielded.
    """
    rest, seen = b"", 0
    for chunk in chunks:
        rest += chunk
        found: Lines = []
        at = 0
        while (begin := at + FRAME_BYTES) <= len(rest):
            length = int.from_bytes(rest[at:begin], "big")
            if length > RECORD_BYTES_MAX:
                yield from groups(found)
                raise CommandError(
                    f"record {seen + len(found) + 1:,} would have {length:,} bytes: these are no "
                    "frames of `corfu read -o frames`",
                    Status.USAGE,
                )
            if begin + length > len(rest):
                break
            found.append(rest[begin : begin + length])
            at = begin + length
        yield from groups(found)
        rest, seen = rest[at:], seen + len(found)
    if rest:
        raise CommandError(f"the input ends within record {seen + 1:,}", Status.USAGE)


def split(chunks: Iterator[bytes], delimiter: bytes = b"\n") -> Iterator[Lines]:
    """Cut bytes into groups of whole lines; a last line without a line end counts.

    A group is at most BATCH_BYTES long, or one line.

    Raises:
        CommandError: a line is longer than any record can be; those before it were yielded.
    """
    rest = b""
    handed_over = 0
    for chunk in chunks:
        *lines, rest = (rest + chunk).split(delimiter)
        if max(map(len, (*lines, rest))) > RECORD_BYTES_MAX:
            fitting = list(itertools.takewhile(lambda line: len(line) <= RECORD_BYTES_MAX, lines))
            yield from groups(fitting)
            raise CommandError(
                f"line {handed_over + len(fitting) + 1:,} has more than {RECORD_BYTES_MAX:,} "
                "bytes, the most that a record can have",
                Status.USAGE,
            )
        yield from groups(lines)
        handed_over += len(lines)
    if rest:
        yield [rest]


def groups(lines: Iterable[bytes]) -> Iterator[Lines]:
    """Collect lines into groups of at most BATCH_BYTES, or one line."""
    group: Lines = []
    size = 0
    for line in lines:
        if group and (size + len(line) > BATCH_BYTES or len(group) == BATCH_LINES):
            yield group
            group, size = [], 0
        group.append(line)
        size += len(line) + 4
    if group:
        yield group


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


# The options of commands that append compressed entries, and of those that read such.

Command = TypeVar("Command", bound=Callable[..., object])


class DictionaryFile(click.ParamType[bytes]):
    """A file that holds a dictionary; that it cannot be read is no mistake in the command line."""

    name = "file"

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> bytes:
        """Read the file."""
        if isinstance(value, bytes):
            return value
        try:
            return dictionaries_of(Path(str(value)))[0]
        except UsageError as error:
            raise CommandError(f"cannot read {error}", Status.LOCAL) from error


def compression_options(command: Command) -> Command:
    """Add `--compression` and `--level`."""
    codec = click.option(
        "--compression",
        type=click.Choice(["none", *LEVELS_MAX]),
        default="none",
        show_default=True,
        help="Compress entries: worth it where the network is the limit.",
    )
    level = click.option(
        "--level",
        type=click.IntRange(1, max(LEVELS_MAX.values())),
        metavar="N",
        help="How hard: zstd 1 to 22, lz4 1 to 12.  [default: 1 of zstd, lz4's fast mode]",
    )
    return codec(level(command))


def compression_of_options(
    codec: str, level: int | None, dictionaries: tuple[bytes, ...]
) -> Compression:
    """Return what those options mean."""
    try:
        # The choice was checked by its option.
        return Compression(
            None if codec == "none" else cast("CodecName", codec), level, None, dictionaries
        )
    except ValueError as error:
        raise click.UsageError(str(error)) from error


def dictionary_option(command: Command) -> Command:
    """Add `--dictionary`, which may be given more than once."""
    return click.option(
        "--dictionary",
        "dictionaries",
        type=DictionaryFile(),
        multiple=True,
        metavar="FILE",
        help="A trained zstd dictionary (`corfu dict train`); may be given several times.",
    )(command)
