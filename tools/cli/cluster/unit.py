"""`corfu unit`: list, drain and replace storage units."""

from __future__ import annotations

import json

import click

from corfu.cluster.goals import GoalKind
from corfu.messages import StatusIs
from corfu.tools.cli.common.common_options import CommonOptions, common_options
from corfu.tools.cli.common.connections import cluster_health, new_goal
from corfu.tools.cli.common.tables import gigabytes, place_text, plain_table, short, table_console
from corfu.tools.cli.reports.unit_status import ChainPlace, chain_places, state_of

from .goals import GOAL_HELP, goal_options, run_goals

_ID = click.IntRange(0, 2**32 - 1)


@click.group(
    epilog="""\
\b
Examples:
  corfu unit ls                    list the units with their chain and state
  corfu unit drain 3               copy the data of unit 3 to other units
  corfu unit replace 3 7           the same, with unit 7 as the replacement
"""
)
def unit() -> None:
    """List, drain or replace storage units."""


@unit.command(
    "ls",
    epilog="""\
\b
Examples:
  corfu unit ls
  corfu unit ls -o json | python -m json.tool

The "chain" column shows a unit's chain number in the open segment and its role there. "+2 old"
means that it also stores entries of two closed segments. States: up, down (no response for 2 s),
spare, drained (a spare that is not used until --undo), rebuilding, restarted (waiting for a new
epoch), in doubt (has records that must be checked against its chain), conflict (rejects writes),
maintenance (see corfu maintenance ls), left (left the layout and has not returned).
""",
)
@common_options
def ls(opts: CommonOptions) -> None:
    """List the storage units with their state, chain position and progress."""
    status = cluster_health(opts).best
    if opts.as_json:
        click.echo(json.dumps(as_json(status), indent=2))
    else:
        _print(status)


def as_json(status: StatusIs) -> list[dict[str, object]]:
    """Return what `-o json` prints."""
    rows: list[dict[str, object]] = [
        {
            "id": each.unit,
            "incarnation": each.incarnation.hex(),
            "address": str(each.address),
            "state": state_of(status, each),
            "places": [
                {
                    "start": place.start,
                    "end": place.end,
                    "chain": place.number,
                    "index": place.index,
                    "units": list(place.chain),
                }
                for place in chain_places(status, each.unit)
            ],
            "holds_up_to": each.local_tail,
            "free_bytes": each.free_bytes,
            "epoch": each.epoch,
            "sync": None if each.sync is None else str(each.sync),
            "heard_ms": each.heard_ms,
        }
        for each in sorted(status.units, key=lambda each: each.unit)
    ]
    return rows + [{"id": id_, "state": "left", "places": []} for id_ in status.gone]


def _print(status: StatusIs) -> None:
    table = plain_table(
        *("unit", "incarnation", "address", "state", "chain", "holds up to", "free disk"),
        *("epoch", "sync"),
    )
    for each in sorted(status.units, key=lambda each: each.unit):
        heard = each.heard_ms is not None
        table.add_row(
            str(each.unit),
            short(each.incarnation),
            str(each.address),
            state_of(status, each),
            _places_text(chain_places(status, each.unit)),
            f"{each.local_tail:,}" if heard else "",
            gigabytes(each.free_bytes) if heard else "",
            str(each.epoch) if heard else "",
            "" if each.sync is None else str(each.sync),
        )
    for id_ in status.gone:
        table.add_row(str(id_), "", "", "left")
    table_console().print(table)


def _places_text(places: tuple[ChainPlace, ...]) -> str:
    opened = [place_text(p.number, p.index, p.chain) for p in places if p.end is None]
    old = sum(place.end is not None for place in places)
    return " ".join([*opened, *([f"+{old} old"] if old else [])])


@unit.command(
    short_help="Copy a unit's data to other units.",
    epilog=f"""\
\b
Examples:
  corfu unit drain 3 --dry-run     print the plan
  corfu unit drain 3               wait until unit 3 is no longer needed
  corfu unit drain 3 --undo        let unit 3 be used again

{GOAL_HELP}
""",
)
@click.argument("unit_id", type=_ID, metavar="UNIT")
@click.option("--undo", is_flag=True, help="Cancel the drain, or return a drained unit to use.")
@goal_options
def drain(unit_id: int, undo: bool, no_wait: bool, opts: CommonOptions) -> None:
    """Copy a unit's data to other units, so that it can be shut down.

    A spare takes over its new entries at once. The unit keeps serving its old entries until they
    have been copied. It is not used again until you run --undo, even if it returns with an empty
    disk.
    """
    run_goals([new_goal(GoalKind.DRAIN_UNIT, unit_id)], opts, undo=undo, no_wait=no_wait)


@unit.command(
    short_help="Replace a unit with a spare.",
    epilog=f"""\
\b
Examples:
  corfu unit replace 3 7 --dry-run
  corfu unit replace 3 7           replace unit 3 with the spare 7
  corfu unit replace 3 7 --undo    cancel, and let unit 3 be used again

{GOAL_HELP}
""",
)
@click.argument("old", type=_ID)
@click.argument("new", type=_ID)
@click.option("--undo", is_flag=True, help="Cancel the replacement, or return OLD to use.")
@goal_options
def replace(old: int, new: int, undo: bool, no_wait: bool, opts: CommonOptions) -> None:
    """Replace the unit OLD with the spare NEW. This is `drain` with a spare of your choice.

    If NEW is needed to replace a failed unit in the meantime, another spare is used. Placement
    repair does not move NEW until it fails, or until you undo the replacement.
    """
    run_goals([new_goal(GoalKind.REPLACE_UNIT, old, new)], opts, undo=undo, no_wait=no_wait)
