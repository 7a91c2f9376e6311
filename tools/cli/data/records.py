"""The commands `corfu read`, `tail` and `fill`."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import click

from corfu.client.directory.client import checked_name
from corfu.places import OnLost
from corfu.tools.cli.common.arguments import (
    OFFSET,
    PLACE,
    POINT_IN_TIME,
    OffsetCommand,
    PlaceArgument,
    range_options,
)
from corfu.tools.cli.common.common_options import CommonOptions, common_options
from corfu.tools.cli.common.compression_options import dictionary_option
from corfu.tools.cli.common.options import cluster_option, own_key_explained, timeout_option
from corfu.tools.cli.common.runner import run
from corfu.tools.cli.completion import complete_group, complete_stream
from corfu.types import Offset

from .parquet import parquet_target
from .reading import ReadOptions, read_records
from .record_formats import key_separator_of, record_format

_COUNT = click.IntRange(0, 10**18)


@click.command(
    epilog="""\
\b
Examples:
  corfu read                         everything in the log now
  corfu read --from 100 --to 200     entries 100 to 199
  corfu read --from 17.3 -n 1        one record
  corfu read --from-time -5m         records of the last five minutes
  corfu read --to-time -1h           records older than an hour
  corfu read --last 10 --follow      the last ten, then new records, until Ctrl-C
  corfu read -o jsonl                objects with position, time, stream, key, headers and data
  corfu read -f '%o %t %s\\n'         offset, time and data
  corfu read --stream clicks         one stream
  corfu read --stream a --stream b   two streams, in the order of the log
  corfu read -o parquet --file F     a Parquet file for pandas, Polars or DuckDB
  corfu read --stream a --group g    the records that group g has not read yet
  corfu read --stream orders --record-key order-7            the records of one key
  corfu read --stream orders --record-key order-7 --last 1   its last record

--from and --to take the offset of an entry (17), or the position of a record (17.3 is the record
with index 3 in entry 17). --to and --to-time are exclusive. Times are ISO 8601, in the local zone
by default, or relative: -30s, -5m, -2h, -1d. They are compared with the append times, not event
times.

With --group, a record is committed once it has been written to standard output, which includes a
pipe's buffer: use -n, not `| head`. The command ends when the group has reached the tail, unless
--follow is given. --stream, --from and --from-time are needed only to create the group.

\b
Output (-o): text     the data, each record ended by --delimiter
             jsonl    one object per line, for `corfu append --jsonl`; binary data is in base64
             json     the same as one array
             frames   the data after a 4-byte big-endian length, for `corfu append --frames`
             parquet  offset, index, stream, key, headers, time, append_time and data; needs pyarrow
Fields (-f): %s data  %S its length  %p position  %o offset  %i index in the entry
             %t time  %T the same in milliseconds since 1970  %% a percent sign
             with --stream: %n its name  %k key  %K its length  %h headers, as a=1,b=2
             a null value prints as nothing, and its length as -1

On a terminal, control characters, except the tabs in values, are printed as escapes such as \\x0a.
A pipe or file gets the exact bytes. Only --raw prints the internal records of queues, groups,
mirrors and gateways.

If a majority of the replicas is down, everything that the units have is printed, unless the output
needs the names of streams. If a whole chain is down, the records before its first entry are
printed. In both cases, exit status 3 indicates that there may be more.
"""
)
@click.option(
    "--stream",
    "streams",
    multiple=True,
    metavar="NAME",
    shell_complete=complete_stream,
    help="Read only this stream. Can be repeated.",
)
@click.option(
    "--group",
    metavar="NAME",
    shell_complete=complete_group,
    help="Read as a member of this consumer group, and commit what is printed.",
)
@click.option(
    "--record-key",
    "record_keys",
    multiple=True,
    metavar="KEY",
    help="Read only the records of --stream that have this key. Can be repeated.",
)
@click.option("--key-sep", metavar="S", help="Print the key and S before the data.")
@range_options(PLACE, "the earliest", "the tail")
@click.option(
    "--from-time",
    "since",
    type=POINT_IN_TIME,
    metavar="T",
    help="Start at the first entry not older than T.",
)
@click.option("--last", type=_COUNT, metavar="N", help="Start N records before the tail.")
@click.option(
    "--to-time",
    "until",
    type=POINT_IN_TIME,
    metavar="T",
    help="Stop before the first entry not older than T.",
)
@click.option("-n", "count", type=_COUNT, metavar="N", help="Print at most N records.")
@click.option("--follow", is_flag=True, help="Keep printing new records as they are appended.")
@click.option(
    "-o",
    "--output",
    type=click.Choice(["text", "jsonl", "json", "frames", "parquet"]),
    default="text",
    show_default=True,
    help="Print records in this format.",
)
@click.option(
    "--file",
    type=click.Path(dir_okay=False, path_type=Path),
    metavar="F",
    help="Write -o parquet to F, which is created or replaced only if the command succeeds.",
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
    help="Print entries as stored: with all internal records, Kafka batches undecoded "
    "(including aborted ones), and large records in parts.",
)
@click.option("--skip-lost", is_flag=True, help="Skip lost offsets instead of failing.")
@dictionary_option
@click.option("-v", "--verbose", is_flag=True, help="Print the elapsed time on stderr.")
@cluster_option
@timeout_option
def read(
    streams: tuple[str, ...],
    group: str | None,
    record_keys: tuple[str, ...],
    key_sep: str | None,
    start: PlaceArgument | None,
    since: float | None,
    last: int | None,
    end: PlaceArgument | None,
    until: float | None,
    count: int | None,
    follow: bool,
    output: str,
    file: Path | None,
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
    own_key_explained("to read the records of one key, use --record-key KEY")
    if follow and output == "json" and count is None:
        raise click.UsageError("-o json prints one array, which --follow never ends: use -o jsonl")
    conflicts = {
        "--raw": raw,
        "--group": group is not None,
        "--key-sep": key_sep is not None,
        "-f": template is not None,
        "--follow without -n": follow and count is None,
    }
    parquet = parquet_target(output, file, conflicts)
    on_lost: OnLost = "skip" if skip_lost else "raise"
    streams = tuple(map(checked_name, streams))
    key_separator = key_separator_of(key_sep, has_stream=bool(streams or group))
    form = record_format(
        output,
        template,
        delimiter,
        of_streams=bool(streams or group),
        key_separator=key_separator,
        terminal_encoding=sys.stdout.encoding if sys.stdout.isatty() else None,
    )
    options = ReadOptions(
        start,
        since,
        last,
        end,
        count,
        follow,
        on_lost,
        verbose,
        dictionaries,
        form,
        streams,
        raw,
        until,
        parquet=parquet,
        keys=tuple(map(os.fsencode, record_keys)) or None,
        labelled=output in ("json", "jsonl") and template is None and not raw,
        group=None if group is None else checked_name(group, "group"),
    )
    _check_selection(options)
    run(read_records(cluster, options, timeout))


def _check_selection(options: ReadOptions) -> None:
    """Raise UsageError if the options that select records contradict each other."""
    if options.follow and (options.end is not None or options.until is not None):
        raise click.UsageError("--follow cannot be combined with --to or --to-time")
    if options.end is not None and options.until is not None:
        raise click.UsageError("--to and --to-time cannot be combined")
    if options.since is not None and options.until is not None and options.until < options.since:
        raise click.UsageError("--to-time must not be earlier than --from-time")
    if sum(each is not None for each in (options.start, options.since, options.last)) > 1:
        raise click.UsageError("--from, --from-time and --last cannot be combined")
    if options.keys and options.group is not None:
        raise click.UsageError("--record-key cannot be combined with --group, which reads all keys")
    if options.keys and not options.streams:
        raise click.UsageError("--record-key needs --stream: only records of streams have keys")
    if options.raw and options.streams:
        raise click.UsageError("--raw prints the whole log, and cannot be combined with --stream")
    if options.group is not None and (
        options.raw or options.end is not None or options.until is not None
    ):
        raise click.UsageError("--group cannot be combined with --to, --to-time or --raw")


@click.command(
    epilog="""\
\b
Example:
  corfu tail      prints 1042 if offsets 0 to 1041 have been granted
"""
)
@common_options
def tail(opts: CommonOptions) -> None:
    """Print the tail of the log, which is the offset that the next entry will get.

    A majority of the replicas confirms the result.
    """
    found = opts.run(lambda log: log.tail())
    opts.report({"tail": found}, str(found))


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
@common_options
def fill(offset: int, opts: CommonOptions) -> None:
    """Permanently mark an unwritten OFFSET as junk, which readers skip.

    Prints the resulting state of the offset. An offset at or above the tail is rejected.
    """
    state = opts.run(lambda log: log.fill(Offset(offset))).name.lower()
    opts.report({"offset": offset, "state": state}, state)
