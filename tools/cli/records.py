"""The commands on records: append, read, tail, trim, fill."""

from __future__ import annotations

import json
import re
import sys
import time
from datetime import datetime
from typing import BinaryIO, NoReturn

import click

import corfu
from corfu.client.directory import checked_name
from corfu.client.log_client import LogClient, Prefix
from corfu.health import moment_text
from corfu.messages import StatusIs, TrimReached
from corfu.places import OnLost, trim_end
from corfu.types import OFFSET_MAX, Offset, Position

from .appending import (
    Cut,
    Totals,
    append_records,
    compression_of_options,
    compression_options,
    dictionary_option,
    framed,
    lines,
    so_far,
    split,
)
from .connection import (
    STATUS_TIMEOUT_S,
    ask_health,
    cluster_option,
    output_option,
    run,
    timeout_option,
)
from .failure import CommandError, Status, text_of
from .reading import ReadWish, bytes_of, form_of, read_records
from .tables import counted, mebibytes

PlaceArgument = Offset | Position


def parse_place(text: str) -> PlaceArgument:
    """Return the offset, or the position, that a text names.

    Raises:
        ValueError: It names none: anything but decimal digits is refused.
    """
    found = re.fullmatch(r"([0-9]{1,19})(?:\.([0-9]{1,9}))?", text)
    if found is None or int(found[1]) >= OFFSET_MAX:
        raise ValueError(f"{text!r} is no offset (such as 17) or position (such as 17.3)")
    offset = Offset(int(found[1]))
    return offset if found[2] is None else Position(offset, int(found[2]))


class PlaceType(click.ParamType[PlaceArgument]):
    """An offset, or a position `offset.index`."""

    name = "place"

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> PlaceArgument:
        """Parse what the user typed."""
        try:
            return parse_place(str(value))
        except ValueError as error:
            self.fail(str(error), param, ctx)


_UNIT_S = {"s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}


def parse_time(text: str) -> float:
    """Return the moment that a text names, in seconds since 1970.

    Raises:
        ValueError: It names none. Without a zone it means this machine's.
    """
    ago = re.fullmatch(r"-([0-9]{1,9}(?:\.[0-9]{1,6})?)([smhd])", text)
    if ago is not None:
        return time.time() - float(ago[1]) * _UNIT_S[ago[2]]
    try:
        return datetime.fromisoformat(text).timestamp()
    except (ValueError, OverflowError):
        raise ValueError(
            f"{text!r} is no time (such as 2026-05-01T12:00, 2026-05-01T12:00Z or -5m)"
        ) from None


class TimeType(click.ParamType[float]):
    """A moment in ISO 8601, or how long ago it was (-5m); seconds since 1970."""

    name = "time"

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        """Parse what the user typed."""
        try:
            return parse_time(str(value))
        except ValueError as error:
            self.fail(str(error), param, ctx)


class OffsetType(click.ParamType[Offset]):
    """An offset."""

    name = "offset"

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> Offset:
        """Parse what the user typed; anything but decimal digits is refused."""
        if re.fullmatch(r"[0-9]{1,19}", str(value)) is None or int(str(value)) >= OFFSET_MAX:
            self.fail(f"{value!r} is no offset (0, 1, 2 ...)", param, ctx)
        return Offset(int(str(value)))


OFFSET = OffsetType()


class OffsetCommand(click.Command):
    """A command on an offset: a negative one is a wrong offset, not an unknown option."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Refuse what looks like a negative number and is not the value of an option."""
        for before, argument in zip(["", *args], args, strict=False):
            if re.fullmatch(r"-[0-9]+", argument) and not before.startswith("-"):
                OFFSET.convert(argument, None, ctx)
        return super().parse_args(ctx, args)


class InputFile(click.File):
    """A file to read; that it cannot be opened is no mistake in the command line."""

    def fail(
        self,
        message: str,
        param: click.Parameter | None = None,
        ctx: click.Context | None = None,
    ) -> NoReturn:
        """Report what `open` said."""
        raise CommandError(f"cannot read {message}", Status.LOCAL)


@click.command(
    epilog="""\
\b
Examples:
  corfu append access.log
  tail -f access.log | corfu append
  echo hello | corfu append -o json
  corfu append --compression zstd access.log
  corfu append --stream clicks --key-sep '\\t' clicks.tsv
  find . -print0 | corfu append --delimiter '\\0'
  corfu read -o frames --cluster A | corfu append --frames --cluster B

Lines become records without their line end, in their order, each exactly once. If the command
fails, it says on stderr how many are certainly in the log.
"""
)
@click.argument("file", type=InputFile("rb"), default="-")
@click.option("--stream", metavar="NAME", help="Append to this stream; it is created if need be.")
@click.option(
    "--key-sep",
    metavar="S",
    help="What stands before the first S is the key; a line without S has none.",
)
@click.option(
    "--delimiter", metavar="D", help=r"What ends a record, such as \0.  [default: a line end]"
)
@click.option("--frames", is_flag=True, help="Take what `corfu read -o frames` prints.")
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
    compression: str,
    level: int | None,
    dictionaries: tuple[bytes, ...],
    cluster: str,
    timeout: float,
    output: str,
) -> None:
    """Append each line of FILE (or of the standard input) as a record."""
    chosen = compression_of_options(compression, level, dictionaries)
    cut = _cut(delimiter, frames=frames)
    stream = None if stream is None else checked_name(stream)
    key_end = _key_end(key_sep, has_stream=stream is not None)
    totals = run(
        append_records(cluster, file, timeout, chosen, cut, stream=stream, key_end=key_end)
    )
    try:
        click.echo(json.dumps(totals.as_json()) if output == "json" else _sentence(totals))
    except BrokenPipeError:
        raise
    except OSError as error:
        # Nobody should append them again because of this.
        raise CommandError(f"{text_of(error)}; {so_far(totals)}", Status.LOCAL) from error


def _key_end(key_sep: str | None, *, has_stream: bool) -> bytes | None:
    """Return what `--key-sep` stands for."""
    if key_sep is None:
        return None
    if not has_stream:
        raise click.UsageError("only the records of a stream have keys: add --stream")
    if not key_sep:
        raise click.UsageError("--key-sep needs a character, or more")
    return bytes_of(key_sep)


def _cut(delimiter: str | None, *, frames: bool) -> Cut:
    """Return what cuts the input into records."""
    if frames:
        if delimiter is not None:
            raise click.UsageError("--delimiter and --frames exclude each other")
        return framed
    if delimiter is None:
        return lines
    end = bytes_of(delimiter)
    if not end:
        raise click.UsageError("--delimiter needs a character, or more")
    return lambda chunks: split(chunks, end)


def _sentence(totals: Totals) -> str:
    if totals.first is None:
        return "appended nothing"
    return (
        f"appended {totals.records:,} records ({totals.bytes:,} bytes) "
        f"at {totals.first} to {totals.last} in {totals.seconds:.3f} s"
    )


@click.command(
    epilog="""\
\b
Examples:
  corfu read                         all that is there now
  corfu read --from 100 --to 200     entries 100 to 199
  corfu read --from 17.3 -n 1        one record
  corfu read --from-time -5m         what was appended in the last five minutes
  corfu read --last 10 --follow      the last ten, then what comes, until Ctrl-C
  corfu read -o jsonl                objects with position, time and data
  corfu read -f '%o %t %s\\n'         offset, time and data
  corfu read --stream clicks         one stream; with -o jsonl keys and headers, too
  corfu read --stream a --stream b   two streams, in the order of the log

Places are offsets (17) or positions (17.3); --to is exclusive. Times are in ISO 8601, in this
machine's zone if they name none, or -30s, -5m, -2h, -1d: so long ago. They are compared with
what the appending clients' clocks said: exact if those agree. Records are printed as lines.

\b
Forms (-o):  text     the data, each record ended by --delimiter
             jsonl    an object a line; data that is no text is in base64
             json     the same as one array
             frames   the data behind its length, 4 bytes big-endian: for `corfu append --frames`
Fields (-f): %s data  %S its length  %p position  %o offset  %i index in the entry
             %t time  %T the same in milliseconds since 1970  %% a percent sign
             with --stream: %n its name  %k key  %K its length  %h headers, as a=1,b=2
             what is null prints as nothing, and its length as -1

While a majority of the replicas is down, all that units hold is printed; while a whole chain is,
what stands before its first entry. Exit status 3 says in both cases that there may be more.
"""
)
@click.option(
    "--stream",
    "streams",
    multiple=True,
    metavar="NAME",
    help="Only this stream; may be given several times.",
)
@click.option("--key-sep", metavar="S", help="Print the key and S before the data.")
@click.option("--from", "start", type=PlaceType(), metavar="P", help="[default: the earliest]")
@click.option(
    "--from-time", "since", type=TimeType(), metavar="T", help="From the first entry not older."
)
@click.option("--last", type=click.IntRange(0), metavar="N", help="From the N-th last record on.")
@click.option("--to", "end", type=PlaceType(), metavar="P", help="[default: the tail]")
@click.option("-n", "count", type=click.IntRange(0), metavar="N", help="At most N records.")
@click.option("--follow", is_flag=True, help="Go on with new records as they come.")
@click.option(
    "-o",
    "--output",
    type=click.Choice(["text", "jsonl", "json", "frames"]),
    default="text",
    show_default=True,
    help="How to print records.",
)
@click.option("-f", "--format", "template", metavar="F", help="Print each record by a template.")
@click.option(
    "--delimiter", default=r"\n", show_default=True, metavar="D", help="What ends a record."
)
@click.option("--skip-lost", is_flag=True, help="Step over lost offsets instead of failing.")
@dictionary_option
@click.option("-v", "--verbose", is_flag=True, help="Say on stderr what it took.")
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
    skip_lost: bool,
    dictionaries: tuple[bytes, ...],
    verbose: bool,
    cluster: str,
    timeout: float,
) -> None:
    """Print records in log order, one a line."""
    if follow and end is not None:
        raise click.UsageError("--follow has no end: leave out --to")
    if sum(each is not None for each in (start, since, last)) > 1:
        raise click.UsageError("--from, --from-time and --last exclude each other")
    if follow and output == "json" and count is None:
        raise click.UsageError("an array has an end, and --follow none: use -o jsonl")
    on_lost: OnLost = "skip" if skip_lost else "raise"
    streams = tuple(map(checked_name, streams))
    key_end = _key_end(key_sep, has_stream=bool(streams))
    form = form_of(output, template, delimiter, of_streams=bool(streams), key_end=key_end)
    wish = ReadWish(
        start, since, last, end, count, follow, on_lost, verbose, dictionaries, form, streams
    )
    run(read_records(cluster, wish, timeout))


@click.command(
    epilog="""\
\b
Example:
  corfu tail      prints 1042 if entries stand at 0 to 1041
"""
)
@cluster_option
@timeout_option
@output_option
def tail(cluster: str, timeout: float, output: str) -> None:
    """Print the tail: the first offset not yet granted. Confirmed by a majority of replicas."""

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

Readers fill holes by themselves; this is for people who look into one.
""",
)
@click.argument("offset", type=OFFSET)
@cluster_option
@timeout_option
@output_option
def fill(offset: int, cluster: str, timeout: float, output: str) -> None:
    """Close OFFSET for ever, if nothing was written there.

    Prints what it holds now. An offset at or above the tail is refused.
    """

    async def procedure() -> str:
        async with corfu.connect(cluster, timeout=timeout) as log:
            return (await log.fill(Offset(offset))).name.lower()

    state = run(procedure())
    click.echo(json.dumps({"offset": offset, "state": state}) if output == "json" else state)


# `corfu trim`: deletes a prefix, and says what that freed.

# Asking the person at the terminal before something is done for ever.


def on_terminal() -> bool:
    """Tell whether somebody is there to read a question and to answer it."""
    return all(stream is not None and stream.isatty() for stream in (sys.stdin, sys.stderr))


def answer(question: str) -> str:
    """Ask on stderr; return what was typed, "" if nothing was or the input has ended."""
    try:
        return str(click.prompt(question, err=True, default="", show_default=False))
    except click.Abort as aborted:
        if isinstance(aborted.__context__, KeyboardInterrupt):
            raise KeyboardInterrupt from None
        return ""


@click.command(
    cls=OffsetCommand,
    epilog="""\
\b
Examples:
  corfu trim 1000                  entries 0 to 999 are gone; on a terminal it asks before
  corfu trim 1000 --yes            without a question
  corfu trim 1000 --dry-run        how far it would go; changes nothing
  corfu trim $(corfu tail) --yes   all that is there now
  corfu trim 1000 -o json

Units free whole journal files (32 MiB) once all in them is trimmed, so a small trim may free none.
"at least" is said if a unit goes on freeing, or was not there to be asked.

Kafka gateways keep their commits and configs in the log: let one of them run while you trim.
""",
)
@click.argument("offset", type=OFFSET)
@click.option("--dry-run", is_flag=True, help="Say how far it would go, and change nothing.")
@click.option("--yes", is_flag=True, help="Do not ask, on a terminal either.")
@cluster_option
@timeout_option
@output_option
def trim(offset: int, dry_run: bool, yes: bool, cluster: str, timeout: float, output: str) -> None:
    """Delete every entry below OFFSET, for ever; say what that freed.

    An OFFSET above the tail is refused. The trim mark never goes back.
    """
    if dry_run:
        status = run(ask_health(cluster, min(timeout, STATUS_TIMEOUT_S))).best
        before, mark = planned(status, Offset(offset))
        told: dict[str, object] = {"dry_run": True, "mark_before": before, "mark": mark}
        sentence = plan_sentence(before, mark)
        run(_warn(cluster, timeout))
    else:
        if not yes and on_terminal():
            run(_warn(cluster, timeout))
            confirm(run(_prefix(cluster, Offset(offset), timeout)))
        reached = run(_trim(cluster, Offset(offset), timeout))
        told, sentence = as_json(reached), reached_sentence(reached)
    click.echo(json.dumps(told) if output == "json" else sentence)


async def _trim(cluster: str, offset: Offset, timeout_s: float) -> TrimReached:
    async with corfu.connect(cluster, timeout=timeout_s) as log:
        return await log.trim_counting(offset)


async def _prefix(cluster: str, offset: Offset, timeout_s: float) -> Prefix:
    async with corfu.connect(cluster, timeout=timeout_s) as log:
        return await log.prefix(offset)


async def _warn(cluster: str, timeout_s: float) -> None:
    async with corfu.connect(cluster, timeout=timeout_s) as log:
        for warning in await trim_warnings(log, timeout_s):
            click.echo(f"warning: {warning}", err=True)


async def trim_warnings(log: LogClient, timeout_s: float) -> list[str]:
    """Return what a trim does to Kafka's clients; nothing in a cluster without gateways."""
    directory, deadline = log.directory, log.endpoint.now() + timeout_s
    try:
        if not await directory.has_gateways(deadline):
            return []
    except corfu.OldReplicaError:
        # A cluster that cannot have streams has no gateways.
        return []
    await directory.refresh_shapes(deadline)
    await directory.streams(deadline)
    warnings = ["keep a Kafka gateway running during a trim, or groups may lose their commits"]
    if names := sorted(name for name, shape in directory.shapes.items() if shape.compacted):
        more = f" and {len(names) - 1:,} more" if len(names) > 1 else ""
        warnings.append(
            f"a trim also cuts compacted Kafka topics ({names[0]}{more}), "
            "in which programs keep their state"
        )
    return warnings


def confirm(prefix: Prefix) -> None:
    """Say what would be deleted, and ask; nothing is asked where nothing would be.

    Raises:
        CommandError: The answer is not yes.
    """
    if prefix.start == prefix.end:
        return
    if answer(f"{prefix_sentence(prefix)}\nDelete them? [y/N]").lower() not in ("y", "yes"):
        raise CommandError("not confirmed: nothing was trimmed", Status.NO)


def prefix_sentence(prefix: Prefix) -> str:
    """Say what a trim would delete, in this machine's time zone."""
    count, last = prefix.end - prefix.start, prefix.end - 1
    entries = f"up to {count:,} entries ({prefix.start} to {last})"
    if count == 1:
        entries = f"the entry at {last}"
    times = ""
    if prefix.times is not None:
        first, newest = (moment_text(time // 10**6) for time in prefix.times)
        times = f"appended {first} to {newest}, "
    return f"This deletes for ever: {entries}, {times}on {counted(prefix.units, 'unit')}."


def planned(status: StatusIs, offset: Offset) -> tuple[Offset, Offset]:
    """Return the trim mark now, and where a trim would bring it, by the leader's own word.

    Raises:
        CommandError: No leader answered: only it knows the tail.
        UsageError: The offset is above the tail.
    """
    if status.tail is None:
        raise CommandError("no replica leads, so nobody knows the tail", Status.UNAVAILABLE)
    return status.trim_mark, max(status.trim_mark, trim_end(offset, status.trim_mark, status.tail))


def plan_sentence(before: Offset, mark: Offset) -> str:
    """Say what a trim would do."""
    if mark == before:
        return f"would change nothing: trimmed below {before:,} already"
    return (
        f"would trim below {mark:,} (now below {before:,}): {counted(mark - before, 'offset')}, "
        "holes and junk included"
    )


def as_json(reached: TrimReached) -> dict[str, object]:
    """Return what `-o json` prints."""
    return {
        "dry_run": False,
        "mark_before": reached.mark_before,
        "mark": reached.mark,
        "freed_files": reached.freed_files,
        "freed_bytes": reached.freed_bytes,
        "units": reached.units,
        "at_least": reached.at_least,
    }


def reached_sentence(reached: TrimReached) -> str:
    """Say what a trim did."""
    least = "at least " if reached.at_least else ""
    return (
        f"trimmed below {reached.mark:,}: freed {least}"
        f"{counted(reached.freed_files, 'journal file')} ({mebibytes(reached.freed_bytes)}) "
        f"on {counted(reached.units, 'unit')}"
    )
