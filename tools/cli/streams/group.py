"""`corfu group`: show the slot assignments and lag of consumer groups, and move their cursors."""

from __future__ import annotations

import json
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from corfu.admin.group_client import GroupClient
from corfu.admin.group_starts import PassedStart
from corfu.admin.queue_client import queue_of_group
from corfu.admin.record_lag import count_text, lag_fields, record_lags
from corfu.backlog.statistics import RecordLag
from corfu.client.log_client import LogClient
from corfu.messages import GROUP_SLOTS, GroupIs, GroupSummary, MemberId, SlotMapping
from corfu.text.commands import command_text
from corfu.text.display import duration_text
from corfu.text.escaping import escape_name
from corfu.text.position_json import position_fields
from corfu.tools.cli.common.arguments import PLACE, PlaceArgument, position_of
from corfu.tools.cli.common.common_options import CommonOptions, change_options, common_options
from corfu.tools.cli.common.compression_options import dictionary_option
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import warn
from corfu.tools.cli.common.progress import spinner
from corfu.tools.cli.common.tables import (
    counted,
    first_names,
    name_cell,
    plain_table,
    print_sections,
    table_console,
)
from corfu.tools.cli.completion import complete_group
from corfu.tools.cli.reports.group_listing import (
    KAFKA,
    NATIVE,
    GroupListing,
    find_group,
    group_json,
    kafka_group_json,
    kafka_lag_text,
    kafka_summary_json,
    list_groups,
)
from corfu.types import Offset, Position

from .group_options import (
    ResetTarget,
    count_option,
    cursor_for,
    execute_change,
    lag_text,
    reset_target_option,
    run_with_groups,
    warn_if_incomplete,
)

if TYPE_CHECKING:
    from corfu.gateway.kafka.broker.monitor import KafkaGroupStatus

_WARNINGS_MAX = 10
"""More groups with the same problem share one warning."""


@click.group(
    epilog="""\
\b
Examples:
  corfu group ls
  corfu group show recommender
  corfu group reset recommender --to -1h --dry-run
  corfu group skip recommender 1742.3

A group is created by its first member: log.group(NAME, streams=[...]).
`ls` and `show` also cover the groups of Kafka consumers.
""",
)
def group() -> None:
    """Show consumer groups and their lag, and move their cursors."""


def _warn_if_trimmed(
    summary: GroupSummary, trim_mark: Offset, passed: Mapping[str, PassedStart]
) -> None:
    reset = partial(command_text, "corfu group reset", summary.name)
    if summary.cursor.offset < trim_mark:
        click.echo(
            f"group {summary.name} is at {summary.cursor}, but the log is trimmed below "
            f"{trim_mark}; to continue from there: {reset(options='--to beginning')}"
        )
    elif (found := passed.get(summary.name)) is not None:
        # A reset accepts the present starts, so it need not move the cursor.
        click.echo(
            f"group {summary.name} is at {summary.cursor}, but stream {found.stream} is trimmed "
            f"below {found.start}; to skip the deleted records: "
            + reset(options=f"--to {summary.cursor}")
        )


_kind_option = click.option(
    "--kind", type=click.Choice([NATIVE, KAFKA]), help="Consider only groups of this kind."
)


@group.command(epilog="\b\nExamples:\n  corfu group ls\n  corfu group ls --kind kafka -o json")
@_kind_option
@count_option
@dictionary_option
@common_options
def ls(kind: str | None, count_s: int, opts: CommonOptions) -> None:
    """List the native and Kafka consumer groups with their lag.

    A native group's lag is the distance from its oldest unprocessed record to the tail, in time and
    in offsets of the whole log. Its lag in records counts the unprocessed records of its own
    streams. Members report once a second, so a busy group lags by one or two seconds. The time
    omits an outage of all replicas, and up to a minute before it.

    A Kafka group's lag is the sum of the offsets from its commits to the ends of the partitions. It
    is read from the log, so no gateway has to be running.
    """

    async def find(log: LogClient) -> GroupListing:
        found = await list_groups(log, kind)
        return replace(found, lags=await _count(log, found.native, count_s))

    listing = opts.run(find)
    if opts.as_json:
        click.echo(json.dumps(listing.as_json()))
    elif listing.native or listing.kafka:
        _print_listing(listing)
    elif kind == KAFKA and not listing.problem:
        click.echo("there is no Kafka group yet: a consumer with a group.id creates one", err=True)
    elif not listing.problem:
        click.echo("there is no group yet: log.group(NAME, streams=[...]) creates one", err=True)
    if listing.problem:
        warn(listing.problem)


async def _count(
    log: LogClient, groups: Sequence[GroupSummary], seconds: float
) -> dict[str, RecordLag]:
    with spinner("counting records"):
        lags = await record_lags(log, groups, seconds)
    by_problem: dict[str, list[str]] = {}
    for name, lag in lags.items():
        by_problem.setdefault(lag.problem, []).append(name)
    for problem, names in by_problem.items():
        for subject in names if len(names) <= _WARNINGS_MAX else [first_names(names)]:
            warn_if_incomplete(f"group {subject}", problem)
    return lags


def _print_listing(listing: GroupListing) -> None:
    native = plain_table(
        "group", "streams", "members", "cursor", "lag", "lag in records", "oldest in progress"
    )
    for each in listing.native:
        native.add_row(
            *(each.name, ", ".join(each.streams), str(each.members), str(each.cursor)),
            lag_text(each.lag_offsets, each.lag_ms),
            count_text(*listing.lags[each.name]),
            duration_text(each.in_progress_ms / 1000) if each.in_progress_ms >= 1000 else "",
        )
    kafka = plain_table("Kafka group", "topics", "members", "state", "lag")
    for one in map(kafka_summary_json, listing.kafka):
        kafka.add_row(
            *(
                name_cell(one["name"]),
                ", ".join(one["streams"]),
                str(one["member_count"]),
                one["state"],
            ),
            kafka_lag_text(one["lag_offsets"]),
        )
    console = table_console()
    for number, table in enumerate(table for table in (native, kafka) if table.rows):
        if number:
            console.line()
        console.print(table)
    for each in listing.native:
        _warn_if_trimmed(each, listing.trim_mark, listing.passed)


@group.command(
    epilog="\b\nExamples:\n  corfu group show recommender\n  corfu group show mail -o json"
)
@click.argument("name", shell_complete=complete_group)
@_kind_option
@count_option
@dictionary_option
@common_options
def show(name: str, kind: str | None, count_s: int, opts: CommonOptions) -> None:
    """Show a group's members, and its lag in each slot range or Kafka partition.

    If a native group and a Kafka group have the same name, add --kind kafka for the second.
    """

    async def find(
        groups: GroupClient,
    ) -> tuple[GroupIs | KafkaGroupStatus, dict[str, PassedStart], dict[str, RecordLag]]:
        info = await find_group(groups.log, name, kind)
        native = [info.summary] if isinstance(info, GroupIs) else []
        return info, await groups.passed_starts(native), await _count(groups.log, native, count_s)

    info, passed, lags = run_with_groups(opts, find)
    details = (
        group_json(info, passed) | lag_fields(lags[name])
        if isinstance(info, GroupIs)
        else kafka_group_json(info)
    )
    if opts.as_json:
        click.echo(json.dumps(details))
    elif isinstance(info, GroupIs):
        _print_group(info, passed, lags[name])
    else:
        _print_kafka_group(details)


def _print_kafka_group(details: dict[str, Any]) -> None:
    click.echo(
        f"Kafka group {escape_name(details['name'])}: {details['state']}, "
        f"{details['protocol']} protocol; {counted(details['member_count'], 'member')}; "
        f"lag: {kafka_lag_text(details['lag_offsets'])}"
    )
    members = plain_table("member", "client", "host")
    for each in details["members"]:
        members.add_row(*(name_cell(each[field]) for field in ("id", "name", "host")))
    partitions = plain_table(
        "topic", "partition", "committed offset", "end offset", "lag", "member"
    )
    for each in details["partitions"]:
        numbers = (each[name] for name in ("partition", "committed", "end", "lag_offsets"))
        partitions.add_row(
            name_cell(each["topic"]),
            *("" if number is None else f"{number:,}" for number in numbers),
            name_cell(each["member"] or "unassigned"),
        )
    print_sections(members, partitions)


async def _native_group(groups: GroupClient, name: str) -> GroupIs:
    """Return the group that a command is about to change."""
    info = await find_group(groups.log, name)
    if not isinstance(info, GroupIs):
        text = f"{name!r} is a Kafka group: change it with Kafka's kafka-consumer-groups.sh"
        raise CommandError(text, Status.NO)
    if queue := await queue_of_group(groups.log, name):
        text = f"{name!r} is the group of queue {queue}: change it with corfu queue reset or drop"
        raise CommandError(text, Status.NO)
    return info


def _slots_text(first: int, end: int) -> str:
    return {0: "none (leaving)", 1: str(first)}.get(end - first, f"{first}-{end - 1}")


def _print_group(info: GroupIs, passed: Mapping[str, PassedStart], records: RecordLag) -> None:
    summary = info.summary
    click.echo(
        f"group {summary.name} reads {', '.join(summary.streams)}; "
        f"{counted(summary.members, 'member')}; "
        f"lag: {lag_text(summary.lag_offsets, summary.lag_ms)}; "
        f"lag in records: {count_text(*records)}"
    )
    _warn_if_trimmed(summary, info.trim_mark, passed)
    members = plain_table("member", "assigned slots", "last heartbeat")
    runs = plain_table("slots", "member", "fence", "cursor", "lag")
    in_progress = plain_table("record in progress", "for", "slot", "member")
    names: dict[MemberId, str] = {}
    for each in info.members:
        label = "".join(filter(str.isprintable, each.label))
        name = names[each.member] = f"{label} ({each.member >> 40:06x})".lstrip()
        members.add_row(name, _slots_text(*each.target), f"{each.silent_ms / 1000:.1f} s ago")
        for slot, position, for_ms in each.in_progress:
            if for_ms >= 1000:
                in_progress.add_row(str(position), duration_text(for_ms / 1000), str(slot), name)
    for one in info.ranges:
        first, end, fence, cursor = one.slots
        owner, lag = names.get(one.member, "unassigned"), lag_text(one.lag_offsets, one.lag_ms)
        runs.add_row(_slots_text(first, end), owner, str(fence), str(cursor), lag)
    print_sections(members, runs, in_progress)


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
@click.argument("name", shell_complete=complete_group)
@reset_target_option
@change_options
def reset(name: str, to: ResetTarget, opts: CommonOptions) -> None:
    """Move all cursors of a group backwards or forwards.

    Members can keep running: they continue from the new position.
    """

    async def plan(groups: GroupClient) -> tuple[GroupIs, Position, PassedStart | None]:
        info = await _native_group(groups, name)
        passed = await groups.passed_starts([info.summary])
        return info, await cursor_for(groups.log, info, to), passed.get(name)

    info, cursor, passed = run_with_groups(opts, plan)
    lowest, highest = info.summary.cursor, max(each.slots.cursor for each in info.ranges)
    effects = [f"records from there up to {highest} are redelivered"] if cursor < highest else []
    if lowest < cursor:
        effects.append(f"records from {lowest} up to there are skipped")
    if passed is not None and cursor.offset < passed.start:
        effects.append(f"the deleted records of stream {passed.stream} are skipped")
    execute_change(
        opts,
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
        batches = log.internals.scanner.read_streams(
            streams, start, end, follow=False, slots=slots, mapping=mapping
        )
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
@click.argument("name", shell_complete=complete_group)
@click.argument("position", type=PLACE)
@click.option(
    "--with-earlier",
    is_flag=True,
    help="Also skip earlier records of its slot that are not known to be done.",
)
@change_options
def skip(name: str, position: PlaceArgument, with_earlier: bool, opts: CommonOptions) -> None:
    """Skip one record on which a group hangs or crashes.

    A group divides its records by key into hash slots. The cursor of this record's slot moves past
    the record, and other slots are not affected. Members can keep running.
    """
    at = position_of(position)

    async def plan(groups: GroupClient) -> tuple[GroupIs, SlotMapping, int, int]:
        info, mapping = await _native_group(groups, name), await groups.mapping(name)
        return info, mapping, *await _skipped(groups.log, info, at, mapping)

    info, mapping, slot, count = run_with_groups(opts, plan)
    result = {"name": name, **position_fields(at), "slot": slot, "records": count}
    if not count:
        opts.report({"dry_run": opts.dry_run, **result}, f"group {name} is past {at} already")
        return
    earlier = counted(count - 1, "earlier record")
    if count > 1 and not with_earlier:
        text = f"{earlier} of slot {slot} may not be done, and would be skipped too"
        raise CommandError(f"{text}: add --with-earlier if that is intended", Status.NO)
    execute_change(
        opts,
        lambda groups: groups.reset(info, Position(at.offset, at.index + 1), slot, mapping),
        ("skip", "skipped"),
        f"{at}{f' and {earlier}' if count > 1 else ''} in slot {slot} of group {name}",
        result,
    )


@group.command(epilog="\b\nExamples:\n  corfu group drop trial --dry-run\n  corfu group drop trial")
@click.argument("name", shell_complete=complete_group)
@change_options
def drop(name: str, opts: CommonOptions) -> None:
    """Delete a group that has no members, with its cursors. The records stay."""
    info = run_with_groups(opts, lambda groups: _native_group(groups, name)).summary
    if info.members:
        raise CommandError(
            f"group {name} has {counted(info.members, 'member')}: stop all members first (a killed "
            "member counts until its lease expires)",
            Status.NO,
        )
    execute_change(
        opts,
        lambda groups: groups.remove(info),
        ("remove", "removed"),
        f"group {name}, with its cursor at {info.cursor}",
        {"name": name, **position_fields(info.cursor, "cursor")},
    )
