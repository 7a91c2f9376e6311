"""`corfu dict`: train a zstd dictionary on records, and identify dictionary files."""

from __future__ import annotations

import json
import sys
from collections.abc import AsyncGenerator, Iterable
from contextlib import aclosing
from pathlib import Path
from typing import BinaryIO

import click

import corfu
from corfu.errors import UsageError
from corfu.formats.compression import (
    DICTIONARY_BYTES_MAX,
    LEVELS_MAX,
    ZSTD_LEVEL,
    Compression,
    EntryCodec,
    compression_of,
    dictionary_id,
)
from corfu.runtime.portability import sync_file
from corfu.runtime.private_files import open_private
from corfu.tools.cli.common.arguments import PLACE, InputFile, PlaceArgument, range_options
from corfu.tools.cli.common.compression_options import dictionary_option
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import (
    json_option,
    key_option,
    output_option,
    replicas_option,
    timeout_option,
)
from corfu.tools.cli.common.runner import run
from corfu.tools.cli.common.tables import counted, plain_table, table_console

from .appending import CHUNK_BYTES
from .dictionary_training import TrainedDictionary, train
from .splitting import split
from .text_input import plain_text

RECORDS_MAX = 20_000
SAMPLE_BYTES_MAX = 64 << 20
"""Limit on the sample, which is held in memory all at once."""

DICTIONARY_BYTES_MIN = 256
"""The smallest dictionary that zstd can train."""


@click.group(
    name="dict",
    epilog="""\
\b
Examples:
  corfu dict train --file clicks.zdict
  corfu dict show clicks.zdict
  corfu append --compression zstd --dictionary clicks.zdict access.log
  corfu read --dictionary clicks.zdict

A dictionary holds the content that records have in common, so that small entries compress well.
Keep the file: entries compressed with a dictionary cannot be read without it.
""",
)
def dictionary_group() -> None:
    """Train zstd dictionaries for logs of small records."""


@dictionary_group.command(
    name="train",
    epilog="""\
\b
Examples:
  corfu dict train --file clicks.zdict
  corfu dict train --from 1000 -n 5000         only report the gain
  corfu dict train --input clicks.jsonl --file clicks.zdict --size 65536
  corfu dict train --file clicks.zdict --json   print the id and the gain as JSON

The dictionary is trained on the first four fifths of the records and evaluated on the last fifth,
so the reported gain is for unseen records. An existing file is never overwritten, because entries
may depend on it.
""",
)
@range_options(PLACE, "the earliest", "the tail")
@click.option(
    "-n",
    "count",
    type=click.IntRange(1),
    default=RECORDS_MAX,
    show_default=True,
    metavar="N",
    help=f"Use at most N records and {SAMPLE_BYTES_MAX >> 20} MiB.",
)
@click.option(
    "--input",
    "source",
    type=InputFile("rb"),
    metavar="FILE",
    help="Train on the lines of FILE (- for standard input) instead of the log.",
)
@click.option(
    "--file",
    "target",
    type=click.Path(path_type=Path, dir_okay=False),
    metavar="FILE",
    help="Write the dictionary to this new file. Without it, only the gain is reported.",
)
@click.option(
    "--size",
    type=click.IntRange(DICTIONARY_BYTES_MIN, DICTIONARY_BYTES_MAX),
    default=16 << 10,
    show_default=True,
    metavar="BYTES",
    help="Limit the dictionary to this size.",
)
@click.option(
    "--level",
    type=click.IntRange(1, LEVELS_MAX["zstd"]),
    default=ZSTD_LEVEL,
    show_default=True,
    metavar="N",
    help="Use this zstd level for training and evaluation.",
)
@replicas_option(required=False)
@key_option
@dictionary_option
@timeout_option
@json_option
def train_command(
    start: PlaceArgument | None,
    end: PlaceArgument | None,
    count: int,
    source: BinaryIO | None,
    target: Path | None,
    size: int,
    level: int,
    cluster: str | None,
    dictionaries: tuple[bytes, ...],
    timeout: float,
    as_json: bool,
) -> None:
    """Train a zstd dictionary on the records of a log or the lines of a file."""
    if source is not None and (start is not None or end is not None):
        raise click.UsageError(
            "--from and --to apply to the log, and cannot be combined with --input"
        )
    if target is not None and target.exists():
        raise CommandError(_exists_message(target), Status.LOCAL)
    if source is not None:
        records = _lines(source, count)
    elif cluster is not None:
        records = run(_read(cluster, start, end, count, dictionaries, timeout))
    else:
        raise click.UsageError("Missing option '--cluster' (env var: 'CORFU_CLUSTER') or '--input'")
    trained = train(records, size, level)
    if target is not None:
        _write(target, trained.dictionary)
    if as_json:
        click.echo(json.dumps(_as_json(trained, target)))
        return
    _show(trained)
    name = f"dictionary {trained.id:016x}, {counted(len(trained.dictionary), 'byte')}"
    if target is None:
        click.echo(f"{name}: not written (add --file FILE)")
    else:
        click.echo(f"{name}: written to {target}")


def _lines(source: BinaryIO, count: int) -> list[bytes]:
    records: list[bytes] = []
    size = 0
    chunks = iter(lambda: source.read(CHUNK_BYTES), b"")
    # The lines must be those that `corfu append` stores, which also explains the conversions.
    for lines in split(plain_text(chunks, lambda _: None)):
        for line in lines:
            if len(records) == count or size + len(line) > SAMPLE_BYTES_MAX:
                return records
            records.append(line)
            size += len(line)
    return records


async def _read(
    cluster: str,
    start: PlaceArgument | None,
    end: PlaceArgument | None,
    count: int,
    dictionaries: tuple[bytes, ...],
    timeout_s: float,
) -> list[bytes]:
    async with corfu.connect(cluster, timeout=timeout_s, dictionary=dictionaries) as log:
        place = corfu.EARLIEST if start is None else start
        # A lost entry makes no real difference to the dictionary.
        return await _first(log.scan_batches(place, end, on_lost="skip"), count)


async def _first(batches: AsyncGenerator[Iterable[corfu.Record], None], count: int) -> list[bytes]:
    records: list[bytes] = []
    size = 0
    async with aclosing(batches):
        async for batch in batches:
            for record in batch:
                if len(records) == count or size + len(record.data) > SAMPLE_BYTES_MAX:
                    return records
                records.append(record.data)
                size += len(record.data)
    return records


def _write(target: Path, dictionary: bytes) -> None:
    """Write a new file and sync it: entries compressed with it are unreadable without it."""
    try:
        with open(target, "xb", opener=open_private) as file:
            file.write(dictionary)
            file.flush()
            sync_file(file.fileno())
    except FileExistsError as error:
        raise CommandError(_exists_message(target), Status.LOCAL) from error


def _exists_message(target: Path) -> str:
    return f"{target} already exists and entries may depend on it: choose another file"


def _as_json(trained: TrainedDictionary, target: Path | None) -> dict[str, object]:
    return {
        "id": f"{trained.id:016x}",
        "bytes": len(trained.dictionary),
        "file": None if target is None else str(target),
        "records": trained.records,
        "record_bytes": trained.record_bytes,
        "held_out": trained.held_out,
        "bytes_per_record": [
            {
                "entry_bytes": gain.entry_bytes or None,
                "plain": gain.plain,
                "zstd": gain.compressed,
                "with_dictionary": gain.with_dictionary,
            }
            for gain in trained.gains
        ],
    }


def _show(trained: TrainedDictionary) -> None:
    click.echo(
        f"trained on {counted(trained.records, 'record')} ({trained.record_bytes:,} bytes), "
        f"evaluated on the next {trained.held_out:,}; bytes per record:"
    )
    table = plain_table("entry size", "uncompressed", "zstd", "with dictionary", "saving")
    for gain in trained.gains:
        saved = 1 - gain.with_dictionary / gain.compressed
        table.add_row(
            f"{gain.entry_bytes:,} bytes" if gain.entry_bytes else "one record",
            f"{gain.plain:,.1f}",
            f"{gain.compressed:,.1f}",
            f"{gain.with_dictionary:,.1f}",
            f"{saved:.0%}",
        )
    sys.stdout.flush()
    table_console().print(table)


@dictionary_group.command(
    name="show",
    epilog="""\
\b
Example:
  corfu dict show *.zdict      find the dictionary that an error mentions
  corfu dict show -o json clicks.zdict
""",
)
@click.argument("files", type=InputFile("rb"), nargs=-1, required=True, metavar="FILE...")
@output_option
def show_command(files: tuple[BinaryIO, ...], output: str) -> None:
    """Print the id of each dictionary, as it appears in entries and error messages."""
    found = []
    for file in files:
        data = file.read(DICTIONARY_BYTES_MAX + 1)
        try:
            EntryCodec(compression_of(Compression(), None, (data,)))
        except UsageError as error:
            raise CommandError(f"{file.name}: {error}", Status.LOCAL) from error
        found.append((f"{dictionary_id(data):016x}", len(data), file.name))
    if output == "json":
        click.echo(json.dumps([{"id": i, "bytes": size, "file": at} for i, size, at in found]))
        return
    for id_, size, name in found:
        click.echo(f"{id_}  {size:,} bytes  {name}")
