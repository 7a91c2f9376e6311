"""The commands `corfu append`, `read`, `tail` and `fill`."""

from __future__ import annotations

import json
from functools import partial
from typing import BinaryIO

import click

import corfu
from corfu.client.directory import checked_name
from corfu.entry import RECORD_BYTES_MAX
from corfu.large import LARGE_BYTES_MAX, LARGE_LABEL_BYTES_MAX
from corfu.places import OnLost
from corfu.types import Offset

from .appending import Totals, append_records, appended_text
from .arguments import OFFSET, InputFile, OffsetCommand, PlaceArgument, PlaceType, TimeType
from .compression_options import compression_of_options, compression_options, dictionary_option
from .failure import CommandError, Status, text_of
from .options import cluster_option, output_option, timeout_option
from .reading import ReadOptions, read_records
from .record_formats import record_format, unescape
from .runner import run
from .splitting import Splitter, lines, split, split_frames
from .tables import counted


@click.command(
    epilog="""\
\b
Examples:
  corfu append access.log
  tail -f access.log | corfu append
  echo hello | corfu append -o json
  corfu append --compression zstd access.log
  corfu append --stream clicks --key-sep '\\t' clicks.tsv
  corfu append --stream scans --large --frames scans.bin
  find . -print0 | corfu append --delimiter '\\0'
  corfu read -o frames --cluster A | corfu append --frames --cluster B

Each line becomes one record, without its line ending, in input order and exactly once. If the
command fails, it reports on stderr how many records are certainly in the log.
"""
)
@click.argument("file", type=InputFile("rb"), default="-")
@click.option("--stream", metavar="NAME", help="Append to this stream, creating it if necessary.")
@click.option(
    "--key-sep",
    metavar="S",
    help="Use the text before the first S as the key. A line without S has no key.",
)
@click.option(
    "--delimiter", metavar="D", help=r"Split records at D, such as \0.  [default: newline]"
)
@click.option("--frames", is_flag=True, help="Read the output of `corfu read -o frames`.")
@click.option("--large", is_flag=True, help="Allow records of up to 16 MiB. Needs --stream.")
@compression_options
@dictionary_option
@cluster_option
@timeout_option
@output_option
def append(
    file: BinaryIO,
    stream: str | None,
    key_sep: str | None,
    delimiter: str | None,
    frames: bool,
    large: bool,
    compression: str,
    level: int | None,
    dictionaries: tuple[bytes, ...],
    cluster: str,
    timeout: float,
    output: str,
) -> None:
    """Append each line of FILE, or of standard input, as a record."""
    chosen = compression_of_options(compression, level, dictionaries)
    if large and stream is None:
        raise click.UsageError("only the records of a stream can be large: add --stream")
    # A line may hold a key too. The client checks the key and the data separately.
    bytes_max = (
        LARGE_BYTES_MAX + LARGE_LABEL_BYTES_MAX * bool(key_sep) if large else RECORD_BYTES_MAX
    )
    splitter = _splitter(delimiter, bytes_max, frames=frames)
    stream = None if stream is None else checked_name(stream)
    key_separator = _key_separator(key_sep, has_stream=stream is not None)
    totals = run(
        append_records(
            cluster,
            file,
            timeout,
            chosen,
            splitter,
            stream=stream,
            key_separator=key_separator,
            large=large,
        )
    )
    try:
        click.echo(json.dumps(totals.as_json()) if output == "json" else _summary(totals))
    except BrokenPipeError:
        raise
    except OSError as error:
        # Report the totals, so that the user does not append the records again.
        raise CommandError(f"{text_of(error)}; {appended_text(totals)}", Status.LOCAL) from error


def _key_separator(key_sep: str | None, *, has_stream: bool) -> bytes | None:
    """Validate `--key-sep` and return it as bytes."""
    if key_sep is None:
        return None
    if not has_stream:
        raise click.UsageError("only the records of a stream have keys: add --stream")
    if not key_sep:
        raise click.UsageError("--key-sep must not be empty")
    return unescape(key_sep)


def _splitter(delimiter: str | None, bytes_max: int, *, frames: bool) -> Splitter:
    """Return the splitter that the options select."""
    if frames:
        if delimiter is not None:
            raise click.UsageError("--delimiter and --frames cannot be combined")
        return partial(split_frames, bytes_max=bytes_max)
    if delimiter is None:
        return partial(lines, bytes_max=bytes_max)
    end = unescape(delimiter)
    if not end:
        raise click.UsageError("--delimiter must not be empty")
    return partial(split, delimiter=end, bytes_max=bytes_max)


def _summary(totals: Totals) -> str:
    if totals.first is None:
        return "appended nothing"
    return (
        f"appended {counted(totals.records, 'record')} ({counted(totals.bytes, 'byte')}) "
        f"at {totals.first} to {totals.last} in {totals.seconds:.3f} s"
    )


@click.command(
    epilog="""\
\b
Examples:
  corfu read                         everything in the log now
  corfu read --from 100 --to 200     entries 100 to 199
  corfu read --from 17.3 -n 1        one record
  corfu read --from-time -5m         records of the last five minutes
  corfu read --last 10 --follow      the last ten, then new records, until Ctrl-C
  corfu read -o jsonl                objects with position, offset, index, time and data
  corfu read -f '%o %t %s\\n'         offset, time and data
  corfu read --stream clicks         one stream; with -o jsonl keys and headers, too
  corfu read --stream a --stream b   two streams, in the order of the log

--from and --to take an offset (17) or a position (17.3); --to is exclusive. Times are ISO 8601, in
the local zone by default, or relative: -30s, -5m, -2h, -1d. They are compared with the timestamps
of the appending clients, so the result is exact if those clocks agree.

\b
Output (-o): text     the data, each record ended by --delimiter
             jsonl    one object per line; data that is not UTF-8 is in base64
             json     the same as one array
             frames   the data after a 4-byte big-endian length, for `corfu append --frames`
Fields (-f): %s data  %S its length  %p position  %o offset  %i index in the entry
             %t time  %T the same in milliseconds since 1970  %% a percent sign
             with --stream: %n its name  %k key  %K its length  %h headers, as a=1,b=2
             a null value prints as nothing, and its length as -1

If a majority of the replicas is down, everything that the units have is printed. If a whole chain
is down, the records before its first entry are printed. In both cases, exit status 3 indicates that
there may be more.
"""
)
@click.option(
    "--stream",
    "streams",
    multiple=True,
    metavar="NAME",
    help="Read only this stream. Can be repeated.",
)
@click.option("--key-sep", metavar="S", help="Print the key and S before the data.")
@click.option(
    "--from",
    "start",
    type=PlaceType(),
    metavar="P",
    help="Start at this offset or position.  [default: the earliest]",
)
@click.option(
    "--from-time",
    "since",
    type=TimeType(),
    metavar="T",
    help="Start at the first entry not older than T.",
)
@click.option(
    "--last", type=click.IntRange(0), metavar="N", help="Start N records before the tail."
)
@click.option(
    "--to",
    "end",
    type=PlaceType(),
    metavar="P",
    help="Stop before this offset or position.  [default: the tail]",
)
@click.option("-n", "count", type=click.IntRange(0), metavar="N", help="Print at most N records.")
@click.option("--follow", is_flag=True, help="Keep printing new records as they are appended.")
@click.option(
    "-o",
    "--output",
    type=click.Choice(["text", "jsonl", "json", "frames"]),
    default="text",
    show_default=True,
    help="Print records in this format.",
)
@click.option(
    "-f", "--format", "template", metavar="F", help="Print each record with this template."
)
@click.option(
    "--delimiter", default=r"\n", show_default=True, metavar="D", help="Print D after each record."
)
@click.option(
    "--raw",
    is_flag=True,
    help="Print entries as stored: with the gateways' internal records, Kafka batches undecoded "
    "(including aborted ones), and large records in parts.",
)
@click.option("--skip-lost", is_flag=True, help="Skip lost offsets instead of failing.")
@dictionary_option
@click.option(
    "-v", "--verbose", is_flag=True, help="Print the time and cache statistics on stderr."
)
@cluster_option
@timeout_option
def read(
    streams: tuple[str, ...],
    key_sep: str | None,
    start: PlaceArgument | None,
    since: float | None,
    last: int | None,
    end: PlaceArgument | None,
    count: int | None,
    follow: bool,
    output: str,
    template: str | None,
    delimiter: str,
    raw: bool,
    skip_lost: bool,
    dictionaries: tuple[bytes, ...],
    verbose: bool,
    cluster: str,
    timeout: float,
) -> None:
    """Print records in log order, one per line."""
    if follow and end is not None:
        raise click.UsageError("--follow cannot be combined with --to")
    if sum(each is not None for each in (start, since, last)) > 1:
        raise click.UsageError("--from, --from-time and --last cannot be combined")
    if follow and output == "json" and count is None:
        raise click.UsageError("-o json prints one array, which --follow never ends: use -o jsonl")
    if raw and streams:
        raise click.UsageError("--raw prints the whole log, and cannot be combined with --stream")
    on_lost: OnLost = "skip" if skip_lost else "raise"
    streams = tuple(map(checked_name, streams))
    key_separator = _key_separator(key_sep, has_stream=bool(streams))
    form = record_format(
        output, template, delimiter, of_streams=bool(streams), key_separator=key_separator
    )
    options = ReadOptions(
        start, since, last, end, count, follow, on_lost, verbose, dictionaries, form, streams, raw
    )
    run(read_records(cluster, options, timeout))


@click.command(
    epilog="""\
\b
Example:
  corfu tail      prints 1042 if offsets 0 to 1041 have been granted
"""
)
@cluster_option
@timeout_option
@output_option
def tail(cluster: str, timeout: float, output: str) -> None:
    """Print the tail: the first offset not yet granted, confirmed by a majority of replicas."""

    async def procedure() -> int:
        async with corfu.connect(cluster, timeout=timeout) as log:
            return await log.tail()

    found = run(procedure())
    click.echo(json.dumps({"tail": found}) if output == "json" else found)


@click.command(
    cls=OffsetCommand,
    epilog="""\
\b
Example:
  corfu fill 17      prints data if an entry is at 17, else junk

Readers fill holes automatically. This command is for investigating one by hand.
""",
)
@click.argument("offset", type=OFFSET)
@cluster_option
@timeout_option
@output_option
def fill(offset: int, cluster: str, timeout: float, output: str) -> None:
    """Fill OFFSET with junk permanently, if it is unwritten.

    Prints the resulting state of the offset. An offset at or above the tail is rejected.
    """

    async def procedure() -> str:
        async with corfu.connect(cluster, timeout=timeout) as log:
            return (await log.fill(Offset(offset))).name.lower()

    state = run(procedure())
    click.echo(json.dumps({"offset": offset, "state": state}) if output == "json" else state)
