"""`corfu stream`: create, list, show, trim and delete streams."""

from __future__ import annotations

import json
import sys
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from typing import Any

import click

from corfu.admin.stream_stats import UNLIMITED, ReadBudget, StreamMeter, StreamReport
from corfu.client.directory.client import checked_name
from corfu.client.log_client import LogClient
from corfu.errors import TrimmedError, UnknownStreamError
from corfu.messages import PolicyOwner, Shape, StreamState
from corfu.scans.scanner import ScanOptions
from corfu.stream_records import StreamRecord
from corfu.text.display import duration_text, exact_time_text, retention_text, size_text
from corfu.text.escaping import escape_name
from corfu.text.position_json import position_fields
from corfu.tools.cli.common.common_options import CommonOptions, common_options
from corfu.tools.cli.common.compression_options import dictionary_option
from corfu.tools.cli.common.options import warn
from corfu.tools.cli.common.progress import progress_bars
from corfu.tools.cli.common.tables import counted, plain_table, table_console
from corfu.tools.cli.completion import complete_stream
from corfu.tools.cli.reports.group_listing import (
    KAFKA,
    NATIVE,
    GroupListing,
    kafka_lag_text,
    list_groups,
)
from corfu.tools.cli.reports.stream_policy import policy_json, policy_text, read_state
from corfu.types import Offset

from .stream_deletion import drop, trim
from .stream_erasure import erase

_SEARCH_S, _STEP_MAX = 2.0, 8192
_NO_STREAMS = "there is no stream yet: corfu stream create NAME"


@click.group(
    epilog="""\
\b
Examples:
  corfu stream create clicks orders
  corfu stream ls
  corfu stream show clicks
  corfu stream trim clicks 1700
  corfu stream drop scratch
""",
)
def stream() -> None:
    """Create, list, show and delete streams, which are named parts of the log."""


stream.add_command(trim)
stream.add_command(drop)
stream.add_command(erase)


@stream.command(epilog="\b\nExamples:\n  corfu stream create clicks orders")
@click.argument("names", nargs=-1, required=True)
@common_options
def create(names: tuple[str, ...], opts: CommonOptions) -> None:
    """Create streams, so that they can be read before their first append.

    An existing stream is left unchanged. A name has up to 249 letters, digits, '.', '_' or '-'.
    Streams cannot be renamed.
    """
    checked = [checked_name(name) for name in dict.fromkeys(names)]
    made = opts.run(lambda log: _create(log, checked))
    lines = (f"stream {each['name']} {'created' if each['created'] else 'exists'}" for each in made)
    opts.report(made, "\n".join(lines))


async def _create(log: LogClient, names: Sequence[str]) -> list[dict[str, object]]:
    before = set(await log.streams())
    deadline = log.internals.deadline(None)
    ids = await log.directory.stream_ids(names, deadline, create=True)
    return [
        {"name": name, "id": id_, "created": name not in before}
        for name, id_ in zip(names, ids, strict=True)
    ]


@stream.command(
    epilog="""\
\b
Examples:
  corfu stream ls
  corfu stream ls --exact
  corfu stream ls --long | less
  corfu stream ls -o json
"""
)
@click.option(
    "--long", "-l", "is_long", is_flag=True, help="Print the table to a pipe or file too."
)
@click.option("--exact", is_flag=True, help="Read the whole log, so that no figure is an estimate.")
@dictionary_option
@common_options
def ls(is_long: bool, exact: bool, opts: CommonOptions) -> None:
    """List the streams with their record counts, sizes and rates.

    A pipe or file gets only the names, one per line, unless --long, --exact or -o json is given.

    A size is that of the untrimmed records' values, before compression and replication. Rates are
    averages over the last minute. The figures come from the indexes of the storage units and
    the archive. Estimates are marked with ~. The table also shows what each stream keeps.
    """

    async def measured(log: LogClient) -> StreamReport:
        meter = StreamMeter(log, log.internals.wall_time)
        return await (_measure_exactly(meter) if exact else meter.measure(ReadBudget()))

    if not (is_long or exact or opts.as_json or sys.stdout.isatty()):
        found = opts.run(lambda log: log.streams())
        click.echo("\n".join(found) or _NO_STREAMS, err=not found)
        return
    report = opts.run(measured)
    if opts.as_json:
        rows = report.streams_json()
        for row in rows if report.states is not None else ():
            row["policy"] = policy_json(report.state_of(row["id"]))
        click.echo(json.dumps(rows))
    elif report.streams:
        _print_streams(report)
    else:
        click.echo(_NO_STREAMS, err=True)
    for problem in report.problems if report.streams else ():
        warn(problem)


async def _measure_exactly(meter: StreamMeter) -> StreamReport:
    with progress_bars() as progress:
        task = progress.add_task("reading the log", total=None)
        return await meter.measure(
            UNLIMITED, lambda done, total: progress.update(task, completed=done, total=total)
        )


def _print_streams(report: StreamReport) -> None:
    def figure(value: float | None, is_estimate: bool, text: Callable[[float], str]) -> str:
        if value is None:
            return "unknown"
        # More than three digits of an estimate would suggest a precision that it does not have.
        return "~" + text(float(f"{value:.3g}")) if is_estimate else text(value)

    def number(value: float) -> str:
        return f"{value:.2g}" if 0 < value < 10 else f"{value:,.0f}"

    def size(value: float) -> str:
        return size_text(round(value))

    table = plain_table("stream", "records>", "size>", "records/s>", "bytes/s>")
    if report.states is not None:
        table.add_column("keeps", overflow="fold")
    for each in report.streams:
        table.add_row(
            each.name,
            figure(each.records, each.records_estimated, number),
            figure(each.bytes, each.estimated, size),
            figure(each.records_s, each.rate_estimated, number),
            figure(each.bytes_s, each.rate_estimated, size),
            *([] if report.states is None else [policy_text(report.state_of(each.id))]),
        )
    table_console().print(table)
    for note in report.notes:
        click.echo(note, err=True)


@stream.command(
    epilog="\b\nExamples:\n  corfu stream show clicks\n  corfu stream show clicks --count"
)
@click.argument("name", shell_complete=complete_stream)
@click.option("--count", is_flag=True, help="Read the whole stream, to count records and bytes.")
@common_options
def show(name: str, count: bool, opts: CommonOptions) -> None:
    """Show a stream's last record, and the groups that read it."""
    checked_name(name)
    details, state = opts.run(lambda log: _show(log, name, count=count))
    if opts.as_json:
        click.echo(json.dumps(details))
        return
    kept = details["retention"]
    click.echo(f"stream {name}, id {details['id']}")
    if shape := details.get("kafka"):
        compacted = ", compacted" if shape["compacted"] else ""
        partitions = counted(shape["partitions"], "partition")
        click.echo(f"for Kafka: {partitions}, keys by {shape['hash']}{compacted}")
    if count:
        click.echo(
            f"{counted(details['records'], 'record')}, {size_text(details['bytes'])} of data"
        )
    if last := details["last"]:
        click.echo(f"last record at {last['position']}, of {_time_text(last['time'])}")
    else:
        click.echo(f"no record from offset {details['looked_from']:,} on")
    if state is not None and state.owner is not PolicyOwner.NOBODY:
        click.echo(f"it keeps {policy_text(state)}")
    if state is None or state.policy.inherits:
        click.echo(f"the log keeps {retention_text(kept['time_s'] or 0, kept['bytes'] or 0)}")
    if state is not None and state.start:
        click.echo(f"its records below offset {state.start:,} are deleted")
    for group in details["groups"]:
        members = counted(group["members"], "member")
        if group["kind"] == KAFKA:
            lag = kafka_lag_text(group["lag_offsets"])
            click.echo(f"Kafka group {escape_name(group['name'])} reads it: {members}, lag: {lag}")
        else:
            lag = duration_text(group["lag_s"])
            click.echo(f"group {group['name']} reads it: {members}, {lag} behind")
    if not details["groups"]:
        click.echo("no group reads it")


async def _show(
    log: LogClient, name: str, *, count: bool
) -> tuple[dict[str, Any], StreamState | None]:
    """Return what `-o json` prints, and the stream's state if the archive is on."""
    deadline = log.internals.deadline(None)
    (id_,) = await log.directory.stream_ids([name], deadline, create=False)
    kept = await log.directory.retention(deadline)
    state = await read_state(log, name) if await log.archive.is_on() else None
    if state is not None and state.is_hidden:
        raise UnknownStreamError(name, None)
    start = kept.trim_mark if state is None else max(kept.trim_mark, state.start)
    details = {
        "name": name,
        "id": id_,
        **({} if state is None else {"policy": policy_json(state)}),
        **_shape_json(log.directory.placements.get(name)),
        "retention": {
            "time_s": kept.retention.time_s or None,
            "bytes": kept.retention.size_bytes or None,
        },
        "groups": _groups_json(await list_groups(log), name),
        **await (_count(log, name, start) if count else _last(log, name, start)),
    }
    return details, state


def _groups_json(listing: GroupListing, name: str) -> list[dict[str, Any]]:
    """Return the groups that read a stream. A Kafka group's lag is that in this topic."""
    if listing.problem:
        warn(listing.problem)
    found: list[dict[str, Any]] = [
        {"name": each.name, "kind": NATIVE, "members": each.members, "lag_s": each.lag_ms / 1000}
        for each in listing.native
        if name in each.streams
    ]
    for group in listing.kafka:
        if lags := [lag for (topic, _), lag in group.lag.items() if topic == name]:
            fields = {"name": group.name, "kind": KAFKA, "members": len(group.members)}
            found.append({**fields, "lag_s": None, "lag_offsets": sum(lags)})
    return found


def _shape_json(shape: Shape | None) -> dict[str, Any]:
    if shape is None:
        return {}
    hash_ = shape.hash.name.lower()
    return {"kafka": {"partitions": shape.partitions, "hash": hash_, "compacted": shape.compacted}}


def _scan_kept(
    log: LogClient, name: str, start: int, end: int | None
) -> AsyncGenerator[Sequence[StreamRecord], None]:
    """Scan a stream without the records that it or its partitions have deleted so far."""
    options = ScanOptions(start, end, "skip", accepts_starts=True)
    return log.internals.scanner.stream_batches([name], options)


async def _count(log: LogClient, name: str, start: int, end: int | None = None) -> dict[str, Any]:
    while True:
        records, size, last = 0, 0, None
        try:
            async for batch in _scan_kept(log, name, start, end):
                records += len(batch)
                size += sum(len(record.data or b"") for record in batch)
                last = {**position_fields(batch[-1].position), "time": batch[-1].time}
        except TrimmedError as error:
            # A deletion overtook the scan. Unless it was a trim, earlier records may remain.
            if error.stream is not None:
                continue
            if end is None or error.trim_mark < end:
                start = error.trim_mark
                continue
            records, size, last = 0, 0, None
        return {"records": records, "bytes": size, "last": last, "looked_from": start}


async def _last(log: LogClient, name: str, trim_mark: int) -> dict[str, Any]:
    """Search backwards from the tail for the last record, in growing steps, with a time limit."""
    end: int = await log.tail()
    step, deadline, last = 16, log.endpoint.now() + _SEARCH_S, None
    while last is None and end > trim_mark and log.endpoint.now() < deadline:
        if log.archive.may_have(Offset(end - 1)):
            return {
                "last": await _last_archived(log, name, trim_mark, end),
                "looked_from": trim_mark,
            }
        start = max(trim_mark, end - step)
        last = (await _count(log, name, start, end))["last"]
        end, step = start, min(2 * step, _STEP_MAX)
    return {"last": last, "looked_from": end}


async def _last_archived(log: LogClient, name: str, start: int, end: int) -> object:
    """Find the last record by binary search. The archive finds a stream's next record quickly."""
    found: int | None = None
    while start < end:
        middle = (start + end) // 2
        try:
            async with aclosing(_scan_kept(log, name, middle, end)) as scan:
                batch = await anext(scan, None)
        except TrimmedError as error:
            if error.stream is None:
                found, start = None, error.trim_mark
            continue
        if batch is None:
            end = middle
        else:
            found = batch[-1].position.offset
            start = found + 1
    return None if found is None else (await _count(log, name, found, found + 1))["last"]


def _time_text(seconds: float) -> str:
    try:
        return exact_time_text(seconds)
    except (ValueError, OverflowError):
        # A writer can set any timestamp on a record.
        return f"{seconds:g} s since 1970"
