"""Parquet output of `corfu read`.

Records are written one row group at a time, which bounds the memory. Parquet readers refuse a file
without its footer, and the footer is written only after the last record. A named file also gets its
name only when it is complete.
"""

from __future__ import annotations

import asyncio
import io
import os
import sys
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import aclosing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from corfu.runtime.private_files import open_private
from corfu.scans.arrow import load_pyarrow, schema
from corfu.text.display import size_text
from corfu.tools.cli.common.output import Output
from corfu.tools.cli.common.progress import spinner
from corfu.tools.cli.common.tables import counted

if TYPE_CHECKING:
    from pyarrow import RecordBatch

ROW_GROUP_BYTES = 32 << 20
"""A row group ends with the record batch that takes it to this size in memory."""

_BATCH_OVERHEAD_BYTES = 4096
"""Memory of a record batch beyond its values. It matters for the small batches of `--follow`."""


@dataclass(frozen=True, slots=True)
class ParquetTarget:
    """The destination of Parquet output: a file, or standard output if `path` is None."""

    path: Path | None


def parquet_target(output: str, path: Path | None, others: dict[str, bool]) -> ParquetTarget | None:
    """Validate the options of `corfu read`, and return None unless they select Parquet.

    `others` tells for each option that Parquet does not support whether it was given.
    """
    if output != "parquet":
        if path is not None:
            raise click.UsageError(
                "--file applies only to -o parquet: redirect other output with >"
            )
        return None
    for option, is_given in others.items():
        if is_given:
            raise click.UsageError(f"-o parquet cannot be combined with {option}")
    if path is None and sys.stdout.isatty():
        raise click.UsageError("-o parquet is binary: add --file NAME, or redirect the output")
    load_pyarrow("pyarrow.parquet")
    return ParquetTarget(path)


async def write_parquet(
    batches: AsyncGenerator[RecordBatch, None], target: ParquetTarget, count: int | None
) -> None:
    """Write the first `count` records (None: all) as one Parquet file."""
    records = size = 0
    with _opened(target.path) as descriptor, spinner("reading") as show:
        output, encoder = Output(descriptor), _Encoder()

        async def write(encode: Callable[[], bytes]) -> None:
            nonlocal size
            # Encoding a row group would block the connection to the cluster for too long.
            data = await asyncio.to_thread(encode)
            size += len(data)
            await output.put((data,))

        async with aclosing(batches):
            while records != count and (batch := await anext(batches, None)) is not None:
                batch = batch if count is None else batch.slice(0, count - records)
                records += batch.num_rows
                show(f"read {counted(records, 'record')}, wrote {size_text(size)}")
                if encoder.add(batch):
                    await write(encoder.row_group)
        await write(encoder.finish)
        await output.flush()
    if target.path is not None:
        click.echo(
            f"wrote {counted(records, 'record')} ({size_text(size)}) to {target.path}", err=True
        )


class _Sink(io.RawIOBase):
    """Collects the bytes that pyarrow writes.

    pyarrow must not write to the destination itself, because it adds the footer whenever its writer
    is destroyed, also after an error.
    """

    def __init__(self) -> None:
        self.parts: list[bytes] = []

    def write(self, data: Any) -> int:
        self.parts.append(bytes(data))
        return len(self.parts[-1])

    def writable(self) -> bool:
        return True


class _Encoder:
    """Converts record batches to the bytes of a Parquet file."""

    def __init__(self) -> None:
        self._sink = _Sink()
        self._writer = load_pyarrow("pyarrow.parquet").ParquetWriter(
            self._sink,
            schema(),
            compression="zstd",
            # The footer stays in memory, so it must not hold values of the large columns.
            write_statistics=["offset", "index", "stream", "time", "append_time"],
        )
        self._batches: list[RecordBatch] = []
        self._bytes = 0
        self._has_row_group = False

    def add(self, batch: RecordBatch) -> bool:
        """Add records to the current row group. Return True if it is full."""
        self._batches.append(batch)
        self._bytes += batch.get_total_buffer_size() + _BATCH_OVERHEAD_BYTES
        return self._bytes >= ROW_GROUP_BYTES

    def row_group(self) -> bytes:
        """End the current row group, and return the next bytes of the file."""
        batches, self._batches, self._bytes = self._batches, [], 0
        # Some readers refuse a file without a row group, so an empty file gets an empty one.
        if batches or not self._has_row_group:
            self._writer.write_table(load_pyarrow().Table.from_batches(batches, schema()))
            self._has_row_group = True
        parts, self._sink.parts = self._sink.parts, []
        return b"".join(parts)

    def finish(self) -> bytes:
        """Return the rest of the file, including its footer."""
        last = self.row_group()
        self._writer.close()
        return b"".join([last, *self._sink.parts])


@contextmanager
def _opened(path: Path | None) -> Iterator[int]:
    """Yield the descriptor to write to. A regular file is replaced only if the block succeeds."""
    if path is None:
        yield sys.stdout.fileno()
    elif path.exists() and not path.is_file():
        # Renaming would replace the pipe or device itself.
        with open(path, "wb", opener=open_private) as file:
            yield file.fileno()
    else:
        with _replacing(path) as descriptor:
            yield descriptor


@contextmanager
def _replacing(path: Path) -> Iterator[int]:
    final = path.resolve()
    # Dataset readers ignore hidden files, which matters if this process is killed.
    partial = final.with_name(f".{final.name}.{os.urandom(4).hex()}.partial")
    try:
        with open(partial, "xb", opener=open_private) as file:
            yield file.fileno()
            os.fsync(file.fileno())
        partial.replace(final)
    except OSError as error:
        if error.errno is not None:
            error.filename = str(path)
        raise
    finally:
        partial.unlink(missing_ok=True)
