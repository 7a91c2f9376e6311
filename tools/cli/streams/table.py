"""`corfu table`: list, read, change, watch and drop tables."""

from __future__ import annotations

import base64
import json
import os
import sys
from collections.abc import Iterable
from contextlib import aclosing

import click

from corfu.admin.group_client import GroupClient
from corfu.admin.table_client import apply_drop, find_table, plan_drop, table_names
from corfu.client.log_client import LogClient
from corfu.errors import TableDroppedError
from corfu.formats.large import LARGE_BYTES_MAX
from corfu.messages import QUEUE_GROUP_SUFFIX, GroupSummary
from corfu.text.escaping import escape_bytes, escape_key, escape_value
from corfu.text.position_json import position_fields
from corfu.tools.cli.common.common_options import CommonOptions, change_options, common_options
from corfu.tools.cli.common.compression_options import dictionary_option
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.lifecycle.deletion_progress import command_waiter
from corfu.transactional.tables import Table
from corfu.types import Position

from .group_options import execute_change

_skip_lost_option = click.option(
    "--skip-lost", is_flag=True, help="Load the table even if offsets were trimmed or lost."
)
_prefix_option = click.option(
    "--prefix", default="", metavar="TEXT", help="Print only the rows whose keys begin with TEXT."
)


@click.group(
    epilog="""\
\b
Examples:
  corfu table put stock mug 12
  corfu table get stock mug
  corfu table watch stock
"""
)
def table() -> None:
    """Read and change tables, which are key-value maps in the log."""


@table.command(epilog="\b\nExamples:\n  corfu table ls")
@common_options
def ls(opts: CommonOptions) -> None:
    """List the tables."""
    found = opts.run(table_names)
    if opts.as_json:
        click.echo(json.dumps([{"name": name} for name in found]))
    else:
        empty = "there is no table yet: corfu table put NAME KEY VALUE"
        click.echo("\n".join(found) or empty, err=not found)


@table.command(
    epilog="""\
\b
Examples:
  corfu table get stock mug    print one value; exit with 1 if there is no such row
  corfu table get stock        print all rows, with a tab between key and value
  corfu table get stock --prefix mug/
"""
)
@click.argument("name")
@click.argument("row", metavar="[KEY]", required=False)
@_prefix_option
@_skip_lost_option
@dictionary_option
@common_options
def get(name: str, row: str | None, prefix: str, skip_lost: bool, opts: CommonOptions) -> None:
    """Print a row's value, or all rows."""
    if prefix and row is not None:
        raise CommandError("pass either a KEY or --prefix, not both", Status.USAGE)

    async def rows(log: LogClient) -> list[tuple[bytes, bytes]]:
        found = await _existing(log, name, skip_lost=skip_lost)
        if row is None:
            return await found.items(os.fsencode(prefix))
        if (value := await found.get(os.fsencode(row))) is None:
            raise CommandError(f"the table {name} has no row {row!r}", Status.NO)
        return [(os.fsencode(row), value)]

    found = opts.run(rows)
    if opts.as_json:
        objects = [_row_json(*each) for each in found]
        click.echo(json.dumps(objects if row is None else objects[0]))
    elif row is None:
        _print_rows(found)
    else:
        _print_lines(escape_bytes(value) if sys.stdout.isatty() else value for _, value in found)


@table.command(
    epilog="\b\nExamples:\n  corfu table put stock mug 12\n  corfu table put files a - < a.png"
)
@click.argument("name")
@click.argument("row", metavar="KEY")
@click.argument("value")
@common_options
def put(name: str, row: str, value: str, opts: CommonOptions) -> None:
    """Set a row, and create the table if necessary. A VALUE of - is all of stdin, unchanged."""
    data = sys.stdin.buffer.read(LARGE_BYTES_MAX + 1) if value == "-" else os.fsencode(value)
    if len(data) > LARGE_BYTES_MAX:
        raise CommandError(
            f"the input has more than {LARGE_BYTES_MAX:,} bytes, the maximum size of a value: "
            "split it into several rows",
            Status.USAGE,
        )
    _report(opts.run(lambda log: log.table(name).put(os.fsencode(row), data)), opts)


@table.command(epilog="\b\nExamples:\n  corfu table rm stock mug")
@click.argument("name")
@click.argument("row", metavar="KEY")
@common_options
def rm(name: str, row: str, opts: CommonOptions) -> None:
    """Delete a row, if it exists."""

    async def delete(log: LogClient) -> Position:
        return await (await _existing(log, name)).delete(os.fsencode(row))

    _report(opts.run(delete), opts)


@table.command(epilog="\b\nExamples:\n  corfu table watch stock\n  corfu table watch stock -o json")
@click.argument("name")
@_prefix_option
@_skip_lost_option
@dictionary_option
@common_options
def watch(name: str, prefix: str, skip_lost: bool, opts: CommonOptions) -> None:
    """Print all rows, and then each change, until Ctrl-C.

    A line has a key, a tab and the value, or only the key if the row was deleted. With -o json,
    each line is an object, whose value is null for a deletion. If the table is dropped, the exit
    status is 1.
    """

    async def follow(log: LogClient) -> None:
        found = await _existing(log, name, skip_lost=skip_lost)
        async with aclosing(found.watch(os.fsencode(prefix))) as changes:
            try:
                async for change in changes:
                    if opts.as_json:
                        _print_lines([json.dumps(_row_json(*change)).encode()])
                    else:
                        _print_rows([change])
            except TableDroppedError as error:
                raise CommandError(str(error), Status.NO) from error

    opts.run(follow)


@table.command(epilog="\b\nExamples:\n  corfu table drop trial --dry-run\n  corfu table drop trial")
@click.argument("name")
@click.option("--force", is_flag=True, help="Stop the groups and queues that read the table.")
@change_options
def drop(name: str, force: bool, opts: CommonOptions) -> None:
    """Delete a table with all its rows, and free its name. This needs an admin key.

    A program that still writes to the table creates a new, empty one. With --force, the members of
    the groups that read it end with an error. A group keeps its progress in its other streams, or
    is deleted if it has none. That waits up to 10 s for their leases to end.
    """
    planned = opts.run(lambda log: plan_drop(log, name, force=force))

    async def apply(groups: GroupClient) -> None:
        with command_waiter(groups.log) as waiter:
            await apply_drop(groups.log, planned, waiter)

    what = f"table {name}, with all its rows{''.join(map(_reader_text, planned.readers))}"
    readers = {"readers": [each.name for each in planned.readers]} if force else {}
    execute_change(opts, apply, ("drop", "dropped"), what, {"name": name, **readers})


def _reader_text(group: GroupSummary) -> str:
    name = group.name.removesuffix(QUEUE_GROUP_SUFFIX)
    outcome = "is deleted" if len(group.streams) == 1 else "keeps its other streams"
    return f"; the {'group' if name == group.name else 'queue'} {name} is stopped and {outcome}"


async def _existing(log: LogClient, name: str, *, skip_lost: bool = False) -> Table:
    """Return a table, without creating it for a mistyped name."""
    await find_table(log, name)
    return log.table(name, on_lost="skip" if skip_lost else "raise")


def _report(position: Position, opts: CommonOptions) -> None:
    opts.report(position_fields(position), str(position))


def _row_json(key: bytes, value: bytes | None) -> dict[str, str | None]:
    """Return a row's fields. Bytes that are not UTF-8 go to a field that ends in `_base64`."""
    fields: dict[str, str | None] = {}
    for name, data in (("key", key), ("value", value)):
        try:
            fields[name] = None if data is None else data.decode()
        except UnicodeDecodeError:
            fields[f"{name}_base64"] = base64.b64encode(data or b"").decode()
    return fields


def _print_rows(rows: Iterable[tuple[bytes, bytes | None]]) -> None:
    """Write a line for each row. Control characters are escaped only on a terminal."""
    if sys.stdout.isatty():
        rows = ((escape_key(key), value and escape_value(value)) for key, value in rows)
    _print_lines(key if value is None else key + b"\t" + value for key, value in rows)


def _print_lines(lines: Iterable[bytes]) -> None:
    sys.stdout.buffer.writelines(line + b"\n" for line in lines)
    sys.stdout.buffer.flush()
