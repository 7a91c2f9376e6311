"""`corfu chain`: list, compare, add, retire and abandon chains."""

from __future__ import annotations

import asyncio
import json
import time
from functools import partial

import click
from rich.table import Table

from corfu.admin.admin_client import AdminClient
from corfu.admin.archive_status import read_archive
from corfu.admin.chain_compare import ChainDifference, compare
from corfu.cluster.goals import GoalKind
from corfu.cluster.retirement import MOVE
from corfu.health.status import ClusterStatus
from corfu.health.summary import all_chains, percent, read_only_chains
from corfu.messages import RebuildStatus, StatusIs
from corfu.text.display import duration_text
from corfu.tools.cli.common.arguments import OFFSET, range_options
from corfu.tools.cli.common.common_options import CommonOptions, common_options
from corfu.tools.cli.common.connections import cluster_health, new_goal, run_admin
from corfu.tools.cli.common.failure import CommandError, SilentExit, Status
from corfu.tools.cli.common.progress import progress_bar
from corfu.tools.cli.common.prompts import prompt
from corfu.tools.cli.common.tables import (
    chain_text,
    counted,
    gigabytes,
    offsets_text,
    place_text,
    plain_table,
    table_console,
)
from corfu.tools.cli.reports.retirement_text import retired_chains
from corfu.tools.cli.reports.unit_status import Rebuilds, chain_units, rebuilds_of
from corfu.types import Offset, Range, UnitId

from .copies import copies
from .goals import GOAL_HELP, current_status, goal_options, run_goals

_ID = click.IntRange(0, 2**32 - 1)


@click.group(
    epilog="""\
\b
Examples:
  corfu chain ls                   list the chains that accept appends
  corfu chain show 0               show the units of chain 0
  corfu chain check                compare the units of each chain
  corfu chain add 7 8 9            add a chain of these spares
  corfu chain retire 1 --move      move the entries of unit 1's chain to the others
  corfu chain copies 3             keep every entry on three units
  corfu chain abandon 4 5 6        declare the data of these units lost
"""
)
def chain() -> None:
    """Inspect chains, add or retire a chain, or abandon one whose disks are lost."""


chain.add_command(copies)


@chain.command(
    "ls",
    epilog="""\
\b
Examples:
  corfu chain ls
  corfu chain ls -o json

"Behind" is the number of the chain's offsets that its slowest unit lacks, as last reported to the
leader. A few are normal while writes are in flight. `corfu layout show` also lists the chains of
older offsets.
""",
)
@common_options
def ls(opts: CommonOptions) -> None:
    """List the chains, head to tail. Those that accept appends come first."""
    status = cluster_health(opts).best
    if opts.as_json:
        numbers = range(len(all_chains(status)))
        click.echo(json.dumps([_as_json(status, each) for each in numbers]))
    else:
        table_console().print(chain_table(status))


def chain_table(status: StatusIs) -> Table:
    """Return a table of the chains."""
    table = plain_table("chain", "head to tail", "state", "holds up to>", "behind>", "free disk>")
    for number, ids in enumerate(all_chains(status)):
        units = chain_units(status, number)
        states = [f"{each.status.unit} {each.state}" for each in units if each.state != "up"]
        if ids not in status.layout.open_segment.chains:
            states.insert(0, "read-only" if ids in read_only_chains(status) else "lacks units")
        table.add_row(
            str(number),
            chain_text(ids),
            ", ".join(states) or "up",
            f"{max((each.status.local_tail for each in units), default=0):,}",
            f"{max((each.behind for each in units), default=0):,}",
            gigabytes(min((each.status.free_bytes for each in units), default=0)),
        )
    return table


def _as_json(status: StatusIs, number: int) -> dict[str, object]:
    units = chain_units(status, number)
    return {
        "chain": number,
        "takes_appends": number < len(status.layout.open_segment.chains),
        "units": [
            {
                "unit": each.status.unit,
                "address": str(each.status.address),
                "state": each.state,
                "holds_up_to": each.status.local_tail,
                "behind": each.behind,
                "free_bytes": each.status.free_bytes,
            }
            for each in units
        ],
    }


_RATE_INTERVAL_S = 1.0


@chain.command(
    epilog="""\
\b
Examples:
  corfu chain show 0
  corfu chain show 0 -o json

During a rebuild, this command takes a second longer to estimate the remaining time.
""",
)
@click.argument("number", type=click.IntRange(0), metavar="N")
@common_options
def show(number: int, opts: CommonOptions) -> None:
    """Show each unit of chain N: its progress, free disk space and rebuilds."""
    status, rebuilds = run_admin(opts, partial(_status_with_rebuilds, opts))
    chains = all_chains(status)
    if number >= len(chains):
        raise CommandError(
            f"there is no chain {number}: the cluster has {counted(len(chains), 'chain')}",
            Status.NO,
        )
    units = chain_units(status, number)
    if opts.as_json:
        members = set(chains[number])
        rebuild_rows = [
            {"unit": each.unit, "start": each.start, "end": each.end, "reached": each.reached}
            | {"left_s": left}
            for each, left in rebuilds
            if each.unit in members
        ]
        click.echo(json.dumps(_as_json(status, number) | {"rebuilds": rebuild_rows}))
        return
    console = table_console()
    table = plain_table("unit", "place", "address", "state", "holds up to", "behind", "free disk")
    for index, each in enumerate(units):
        table.add_row(
            str(each.status.unit),
            place_text(number, index, chains[number]),
            str(each.status.address),
            each.state,
            f"{each.status.local_tail:,}",
            f"{each.behind:,}",
            gigabytes(each.status.free_bytes),
        )
    console.print(table)
    for rebuild, left in rebuilds:
        if rebuild.unit in chains[number]:
            console.print(rebuild_text(rebuild, left), soft_wrap=True)


def rebuild_text(rebuild: RebuildStatus, left: float | None) -> str:
    """Describe the progress of a rebuild."""
    done = percent(rebuild.reached - rebuild.start, rebuild.end - rebuild.start)
    span = offsets_text(rebuild.start, rebuild.end)
    if rebuild.reached >= rebuild.end:
        rest = "waiting for the next layout"
    elif left is None:
        rest = "no progress at the moment"
    else:
        rest = f"about {duration_text(left)} to go"
    return f"unit {rebuild.unit} is being rebuilt: offsets {span}, {done} %, {rest}"


async def _status_with_rebuilds(
    opts: CommonOptions, client: AdminClient, health: ClusterStatus
) -> tuple[StatusIs, Rebuilds]:
    """Return the status and the rebuilds. Polls twice if a rebuild needs a time estimate."""
    if not health.best.rebuilds:
        return health.best, []
    began = time.monotonic()
    await asyncio.sleep(_RATE_INTERVAL_S)
    after = (await client.health(opts.cluster, opts.status_timeout_s)).best
    return after, rebuilds_of(health.best, after, time.monotonic() - began)


CHECKED_OFFSETS = 100_000


@chain.command(
    epilog=f"""\
\b
Examples:
  corfu chain check                        the newest {CHECKED_OFFSETS:,} closed offsets, all chains
  corfu chain check 0 --from 0             all offsets of chain 0
  corfu chain check --from 5000 --to 6000

Units report their stored digests without reading the records; `corfu scrub` reads them all. Exit
status: 1 the units differ or one has a damaged entry, 3 a unit did not respond.
""",
)
@click.argument("number", type=click.IntRange(0), metavar="[N]", required=False)
@range_options(OFFSET, None, "the end of the closed, fully replicated offsets")
@common_options
def check(
    number: int | None, start: Offset | None, end: Offset | None, opts: CommonOptions
) -> None:
    """Compare the units of each chain, or of chain N, offset by offset."""
    span, found, silent = run_admin(opts, partial(_check, number, start, end))
    if opts.as_json:
        rows = [
            {"offset": each.offset, "chain": each.chain, "units": each.by_unit} for each in found
        ]
        click.echo(
            json.dumps({"looked_at": list(span), "silent_units": silent, "differences": rows})
        )
    else:
        for each in found:
            units = ", ".join(f"unit {id_}: {text}" for id_, text in each.by_unit.items())
            click.echo(f"offset {each.offset} (chain {each.chain}): {units}")
        compared = offsets_text(*span) if span.start < span.end else "none"
        click.echo(f"compared offsets {compared}: {counted(len(found), 'difference')}")
    if found:
        raise SilentExit(Status.NO)
    if silent:
        names = ", ".join(map(str, silent))
        raise CommandError(
            f"the comparison is incomplete; units that did not respond: {names}", Status.UNAVAILABLE
        )


async def _check(
    number: int | None,
    start: Offset | None,
    end: Offset | None,
    client: AdminClient,
    health: ClusterStatus,
) -> tuple[Range, list[ChainDifference], list[UnitId]]:
    status, archive = health.best, await read_archive(client, health)
    last = min(status.closed_until, status.closed_until if end is None else end)
    newest = Offset(max(0, last - CHECKED_OFFSETS))
    first = max(status.trim_mark, newest if start is None else start)
    if archive is not None and first < archive.status.trim_mark:
        first = archive.status.trim_mark
        click.echo(f"offsets below {first:,} are not compared: only the archive has them", err=True)
    # Only a leader knows the tail. Without one, there may be more offsets.
    if all(last < limit for limit in (status.tail, end) if limit is not None):
        click.echo(f"offsets from {last:,} on are not compared: they are not closed yet", err=True)
    span = Range(first, max(first, last))
    with progress_bar("querying the units", status.layout.count_unskipped(*span)) as advance:
        found, silent = await compare(client, status.layout, span, number, advance)
    return span, found, sorted(silent)


@chain.command(
    short_help="Add a chain for new entries.",
    epilog=f"""\
\b
Examples:
  corfu chain add 7 8 9 --dry-run
  corfu chain add 7 8 9            stripe new entries over this chain too

{GOAL_HELP}
""",
)
@click.argument("units", type=_ID, nargs=-1, required=True, metavar="UNIT...")
@click.option("--force", is_flag=True, help="Allow fewer units than the other chains have.")
@click.option("--undo", is_flag=True, help="Cancel a pending chain addition.")
@goal_options
def add(
    units: tuple[int, ...], force: bool, undo: bool, no_wait: bool, opts: CommonOptions
) -> None:
    """Add a chain of spare units and stripe new entries over it too.

    Existing entries are not moved. The first unit becomes the head, and the last one serves reads.
    """
    wanted = len(units) if force or undo else current_status(opts).wanted_replicas
    if len(units) < wanted:
        raise CommandError(
            f"refused: chains in this cluster have {wanted} units, not {len(units)}: "
            "name more units, or add --force",
            Status.NO,
        )
    run_goals([new_goal(GoalKind.ADD_CHAIN, *units)], opts, undo=undo, no_wait=no_wait)


@chain.command(
    short_help="Retire a chain, so that its machines can be removed.",
    epilog=f"""\
\b
Examples:
  corfu chain retire 1                     stop appending to the chain of unit 1
  corfu chain retire 1 --move --dry-run    check that its entries fit on the other chains
  corfu chain retire 1 4 --move            move the entries of two chains
  corfu chain retire 1 --undo

{GOAL_HELP}
""",
)
@click.argument("units", type=_ID, nargs=-1, required=True, metavar="UNIT...")
@click.option("--move", is_flag=True, help="Copy the chain's entries to the remaining chains.")
@click.option("--undo", is_flag=True, help="Let a chain that still has entries take appends again.")
@goal_options
def retire(
    units: tuple[int, ...], move: bool, undo: bool, no_wait: bool, opts: CommonOptions
) -> None:
    """Stop appending to the chains of these units. Any one unit names its chain.

    The units serve their entries until those are trimmed, evicted to the archive, or moved. They
    then leave the layout and are not used again. `corfu status` shows when they can be removed, and
    with --move, this command waits until then.
    """
    goal = new_goal(GoalKind.RETIRE_CHAIN, *units, parameters=(MOVE,) if move else ())
    run_goals([goal], opts, undo=undo, no_wait=no_wait)
    if not (opts.as_json or opts.dry_run or undo):
        for each in retired_chains(cluster_health(opts).best):
            click.echo(each)


@chain.command(
    short_help="Abandon a chain whose disks are lost.",
    epilog=f"""\
\b
Examples:
  corfu chain abandon 4 5 6 --dry-run     show which offsets would be lost
  corfu chain abandon 4 5 6               confirm by typing the ids again
  corfu chain abandon 4 5 6 --yes

{GOAL_HELP}
""",
)
@click.argument("units", type=_ID, nargs=-1, required=True, metavar="UNIT...")
@click.option("--yes", is_flag=True, help="Confirm that the units are off and their disks lost.")
@goal_options
def abandon(units: tuple[int, ...], no_wait: bool, opts: CommonOptions) -> None:
    """Abandon the data that only these units stored, because their disks are lost.

    Use this when no unit of a chain will ever return. Its entries then read as LOST, and the log
    continues on the other chains or on spares. Make sure that the units are off: one that still
    serves a client would not learn that it was abandoned. They must be formatted before they
    rejoin. Entries that the archive or another unit has stay readable, so first start every unit
    that was once in the chain. Its last entries are given up if they cannot be proven final: the
    plan names the unit and the offset. If the disks exist, as after a power loss with --sync os,
    use corfu recover instead.
    """
    ids = " ".join(map(str, units))

    def confirm() -> None:
        if opts.yes:
            return
        typed = prompt(
            f"Their data will be LOST permanently. To confirm that the units are off and will not "
            f"return, type their ids ({ids})"
        )
        if typed.split() != ids.split():
            raise CommandError("not confirmed: nothing was done", Status.NO)

    run_goals([new_goal(GoalKind.ABANDON_CHAIN, *units)], opts, no_wait=no_wait, confirm=confirm)
