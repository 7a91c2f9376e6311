"""`corfu group`: show the slot assignments and lag of consumer groups, and move their cursors."""

from __future__ import annotations

import json
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing, suppress
from dataclasses import dataclass
from typing import Any

import click

import corfu
from corfu.client.log_client import LogClient
from corfu.display import duration_text
from corfu.messages import (
    GROUP_SLOTS,
    NO_MEMBER,
    GroupIs,
    GroupSummary,
    MemberId,
    SlotMapping,
)
from corfu.types import Offset, Position

from .arguments import PlaceArgument, PlaceType, parse_place, parse_time
from .failure import CommandError, Status
from .group_client import GroupClient
from .options import Command, cluster_option, output_option, timeout_option
from .position_json import position_fields
from .prompts import on_terminal, prompt
from .runner import Result, run
from .tables import counted, plain_table, table_console


@dataclass(frozen=True, slots=True)
class _Options:
    cluster: str
    timeout: float
    output: str
    dry_run: bool = False
    yes: bool = False

    def run(self, work: Callable[[GroupClient], Awaitable[Result]]) -> Result:
        async def connected() -> Result:
            async with corfu.connect(self.cluster, timeout=self.timeout) as log:
                return await work(GroupClient(log))

        return run(connected())

    def execute(
        self,
        work: Callable[[GroupClient], Awaitable[None]],
        verbs: tuple[str, str],
        what: str,
        result: dict[str, object],
    ) -> None:
        """Confirm, run `work` and print the result. `verbs` are the infinitive and past tense."""
        plan = f"would {verbs[0]} {what}"
        if not self.dry_run:
            must_confirm = not self.yes and on_terminal()
            if must_confirm and prompt(f"This {plan}.\nContinue? [y/N]").lower() not in (
                "y",
                "yes",
            ):
                raise CommandError("not confirmed: nothing was changed", Status.NO)
            self.run(work)
        self.print_result(plan if self.dry_run else f"{verbs[1]} {what}", result)

    def print_result(self, sentence: str, result: dict[str, object]) -> None:
        as_json = json.dumps({"dry_run": self.dry_run, **result})
        click.echo(as_json if self.output == "json" else sentence)


def _query_options(command: Command) -> Command:
    return cluster_option(timeout_option(output_option(command)))


def _change_options(command: Command) -> Command:
    dry = click.option("--dry-run", is_flag=True, help="Print the effect without applying it.")
    yes = click.option("--yes", is_flag=True, help="Skip the confirmation prompt.")
    return dry(yes(_query_options(command)))


@click.group(
    epilog="""\
\b
Examples:
  corfu group ls
  corfu group show recommender
  corfu group reset recommender --to -1h --dry-run
  corfu group skip recommender 1742.3

A group is created by its first member: log.group(NAME, streams=[...]).
"""
)
def group() -> None:
    """Show consumer groups and their lag, and move their cursors."""


def summary_json(summary: GroupSummary, trim_mark: Offset) -> dict[str, Any]:
    """Return a group's summary as JSON values."""
    return {
        "name": summary.name,
        "id": summary.group,
        "streams": list(summary.streams),
        "member_count": summary.members,
        "run_count": summary.ranges,
        **position_fields(summary.cursor, "cursor"),
        "lag_offsets": summary.lag_offsets,
        "lag_s": summary.lag_ms / 1000,
        "in_hand_s": summary.in_progress_ms / 1000,
        "trimmed": summary.cursor.offset < trim_mark,
    }


def _lag_text(offsets: int, lag_ms: int) -> str:
    return f"{counted(offsets, 'offset')}, {duration_text(lag_ms / 1000)}" if offsets else "none"


def _warn_if_trimmed(summary: GroupSummary, trim_mark: Offset) -> None:
    if summary.cursor.offset < trim_mark:
        click.echo(
            f"group {summary.name} is at {summary.cursor}, but the log is trimmed below "
            f"{trim_mark}; to continue from there: corfu group reset {summary.name} --to beginning"
        )


@group.command(epilog="\b\nExamples:\n  corfu group ls\n  corfu group ls -o json")
@_query_options
def ls(**given: Any) -> None:
    """List the consumer groups with their lag.

    Lag is the distance from a group's oldest unprocessed record to the tail, in time and in offsets
    of the whole log. Members report once a second, so a busy group lags by one or two seconds.
    """
    options = _Options(**given)

    async def listed(groups: GroupClient) -> tuple[list[GroupSummary], Offset]:
        return await groups.all(), groups.trim_mark

    found, trim_mark = options.run(listed)
    if options.output == "json":
        click.echo(json.dumps([summary_json(each, trim_mark) for each in found]))
    elif not found:
        click.echo("there is no group yet: log.group(NAME, streams=[...]) creates one", err=True)
    else:
        table = plain_table("group", "streams", "members", "cursor", "lag", "oldest in progress")
        for each in found:
            table.add_row(
                *(each.name, ", ".join(each.streams), str(each.members), str(each.cursor)),
                _lag_text(each.lag_offsets, each.lag_ms),
                duration_text(each.in_progress_ms / 1000) if each.in_progress_ms >= 1000 else "",
            )
        table_console().print(table)
        for each in found:
            _warn_if_trimmed(each, trim_mark)


@group.command(
    epilog="\b\nExamples:\n  corfu group show recommender\n  corfu group show mail -o json"
)
@click.argument("name")
@_query_options
def show(name: str, **given: Any) -> None:
    """Show a group's members, its slot ranges and its oldest records in progress."""
    options = _Options(**given)
    info = options.run(lambda groups: groups.one(name))
    if options.output == "json":
        click.echo(json.dumps(_group_json(info)))
    else:
        _print_group(info)


def _member_id(member: MemberId) -> str | None:
    return None if member == NO_MEMBER else f"{member:016x}"


def _group_json(info: GroupIs) -> dict[str, object]:
    members = [
        {
            "id": _member_id(each.member),
            "name": each.label,
            "stretch": each.target._asdict(),
            "silent_s": each.silent_ms / 1000,
            "in_hand": [
                {"slot": slot, **position_fields(position), "for_s": for_ms / 1000}
                for slot, position, for_ms in each.in_progress
            ],
        }
        for each in info.members
    ]
    runs = [
        {
            **each.slots._asdict(),
            **position_fields(each.slots.cursor, "cursor"),
            "member": _member_id(each.member),
            "lag_offsets": each.lag_offsets,
            "lag_s": each.lag_ms / 1000,
        }
        for each in info.ranges
    ]
    summary = summary_json(info.summary, info.trim_mark)
    return {**summary, "tail": info.tail, "members": members, "runs": runs}


def _slots_text(first: int, end: int) -> str:
    return {0: "none (leaving)", 1: str(first)}.get(end - first, f"{first}-{end - 1}")


def _print_group(info: GroupIs) -> None:
    from rich.markup import escape

    summary, console = info.summary, table_console()
    click.echo(
        f"group {summary.name} reads {', '.join(summary.streams)}; "
        f"{counted(summary.members, 'member')}; "
        f"lag: {_lag_text(summary.lag_offsets, summary.lag_ms)}"
    )
    _warn_if_trimmed(summary, info.trim_mark)
    members = plain_table("member", "assigned slots", "last heartbeat")
    runs = plain_table("slots", "member", "fence", "cursor", "lag")
    in_progress = plain_table("record in progress", "for", "slot", "member")
    names: dict[MemberId, str] = {}
    for each in info.members:
        label = escape("".join(filter(str.isprintable, each.label)))
        name = names[each.member] = f"{label} ({each.member >> 40:06x})".lstrip()
        members.add_row(name, _slots_text(*each.target), f"{each.silent_ms / 1000:.1f} s ago")
        for slot, position, for_ms in each.in_progress:
            if for_ms >= 1000:
                in_progress.add_row(str(position), duration_text(for_ms / 1000), str(slot), name)
    for one in info.ranges:
        first, end, fence, cursor = one.slots
        owner, lag = names.get(one.member, "unassigned"), _lag_text(one.lag_offsets, one.lag_ms)
        runs.add_row(_slots_text(first, end), owner, str(fence), str(cursor), lag)
    for table in (members, runs, in_progress):
        if table.rows:
            console.line()
            console.print(table)


_ResetTarget = str | Position | float
"""Target of a reset: "beginning" or "end", a position, or a Unix time."""


def _position(place: PlaceArgument) -> Position:
    return place if isinstance(place, Position) else Position(place, 0)


def _parse_target(_context: click.Context, _option: click.Parameter, text: str) -> _ResetTarget:
    if text in ("beginning", "end"):
        return text
    with suppress(ValueError):
        return _position(parse_place(text))
    with suppress(ValueError):
        return parse_time(text)
    raise click.BadParameter(
        f"{text!r} is not beginning, end, a position (17, 17.3) or a time (-5m, 2026-05-01T12:00)"
    )


async def _cursor_for(log: LogClient, info: GroupIs, target: _ResetTarget) -> Position:
    if isinstance(target, str):
        return Position(info.trim_mark if target == "beginning" else await log.tail(), 0)
    if not isinstance(target, Position):
        return Position(await log.seek(target), 0)
    if not Position(info.trim_mark, 0) <= target <= Position(info.tail, 0):
        text = f"{target} is outside the log, which spans {info.trim_mark} to its tail {info.tail}"
        raise CommandError(text, Status.USAGE)
    return target


@group.command(
    epilog="""\
\b
Examples:
  corfu group reset recommender --to beginning
  corfu group reset recommender --to -1h --dry-run
  corfu group reset recommender --to 2026-05-01T12:00Z
  corfu group reset recommender --to 1742.3
"""
)
@click.argument("name")
@click.option(
    "--to",
    required=True,
    callback=_parse_target,
    metavar="WHERE",
    help="Deliver records from here on: beginning, end, a position or a time.",
)
@_change_options
def reset(name: str, to: _ResetTarget, **given: Any) -> None:
    """Move all cursors of a group backwards or forwards.

    Members can keep running: they continue from the new position, under a new fence.
    """
    options = _Options(**given)

    async def plan(groups: GroupClient) -> tuple[GroupIs, Position]:
        info = await groups.one(name)
        return info, await _cursor_for(groups.log, info, to)

    info, cursor = options.run(plan)
    lowest, highest = info.summary.cursor, max(each.slots.cursor for each in info.ranges)
    effects = [f"records from there up to {highest} are redelivered"] if cursor < highest else []
    if lowest < cursor:
        effects.append(f"records from {lowest} up to there are skipped")
    options.execute(
        lambda groups: groups.reset(info, cursor),
        ("reset", "reset"),
        f"group {name} to {cursor}: {'; '.join(effects) or 'no change'}",
        {
            "name": name,
            **position_fields(cursor, "cursor"),
            **position_fields(lowest, "lowest_before"),
            **position_fields(highest, "highest_before"),
        },
    )


async def _skipped(
    log: LogClient, info: GroupIs, position: Position, mapping: SlotMapping
) -> tuple[int, int]:
    """Return a record's hash slot, and how many of the slot's records a skip would pass over."""
    for member in info.members:
        for pending in member.in_progress:
            if pending.position == position:
                # The records of a slot are delivered one at a time, so all earlier ones are done.
                return pending.slot, 1
    streams, end = info.summary.streams, Position(position.offset, position.index + 1)

    async def slots_from(start: Position) -> AsyncGenerator[int, None]:
        slots = range(GROUP_SLOTS)
        batches = log._read_streams(streams, start, end, follow=False, slots=slots, mapping=mapping)
        async with aclosing(batches):
            async for batch in batches:
                for record in batch.records:
                    yield record.slot

    slots: list[int] = []
    if position.offset < info.tail:
        slots = [slot async for slot in slots_from(position)]
    if not slots:
        raise CommandError(f"{position} is not a record of {' or '.join(streams)}", Status.NO)
    cursor = next(each.slots.cursor for each in info.ranges if slots[0] < each.slots.end)
    count = 0
    if cursor < end:
        async for slot in slots_from(max(cursor, info.summary.cursor)):
            count += slot == slots[0]
    return slots[0], count


@group.command(
    epilog="""\
\b
Examples:
  corfu group show recommender              list the records in progress
  corfu group skip recommender 1742.3
"""
)
@click.argument("name")
@click.argument("position", type=PlaceType())
@click.option(
    "--with-earlier",
    is_flag=True,
    help="Also skip earlier records of its slot that are not known to be done.",
)
@_change_options
def skip(name: str, position: PlaceArgument, with_earlier: bool, **given: Any) -> None:
    """Skip one record on which a group hangs or crashes.

    The record's hash slot continues after it, and other slots are not affected. Members can keep
    running.
    """
    options, at = _Options(**given), _position(position)

    async def plan(groups: GroupClient) -> tuple[GroupIs, SlotMapping, int, int]:
        info, mapping = await groups.one(name), await groups.mapping(name)
        return info, mapping, *await _skipped(groups.log, info, at, mapping)

    info, mapping, slot, count = options.run(plan)
    result = {"name": name, **position_fields(at), "slot": slot, "records": count}
    if not count:
        options.print_result(f"group {name} is past {at} already", result)
        return
    earlier = counted(count - 1, "earlier record")
    if count > 1 and not with_earlier:
        text = f"{earlier} of slot {slot} may not be done, and would be skipped too"
        raise CommandError(f"{text}: add --with-earlier if that is intended", Status.NO)
    options.execute(
        lambda groups: groups.reset(info, Position(at.offset, at.index + 1), slot, mapping),
        ("skip", "skipped"),
        f"{at}{f' and {earlier}' if count > 1 else ''} in slot {slot} of group {name}",
        result,
    )


@group.command(epilog="\b\nExamples:\n  corfu group rm trial --dry-run\n  corfu group rm trial")
@click.argument("name")
@_change_options
def rm(name: str, **given: Any) -> None:
    """Remove a group that has no members, and its cursors. No records are deleted."""
    options = _Options(**given)
    info = options.run(lambda groups: groups.one(name)).summary
    if info.members:
        raise CommandError(
            f"group {name} has {counted(info.members, 'member')}: stop all members first (a killed "
            "member counts until its lease expires)",
            Status.NO,
        )
    options.execute(
        lambda groups: groups.remove(info),
        ("remove", "removed"),
        f"group {name}, with its cursor at {info.cursor}",
        {"name": name, **position_fields(info.cursor, "cursor")},
    )
