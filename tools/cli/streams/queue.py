"""`corfu queue`: show work queues and their unfinished jobs, and reset and remove them."""

from __future__ import annotations

import json
import time
from collections.abc import Awaitable, Callable

import click

from corfu.display import duration_text
from corfu.errors import AccessError
from corfu.keys import Role
from corfu.messages import GROUP_SLOTS, GroupIs
from corfu.tools.cli.clients.group_client import GroupClient
from corfu.tools.cli.clients.queue_client import (
    Progress,
    QueueStatus,
    find_queue,
    is_half_removed,
    list_queues,
    queue_status,
    remove_queue,
    reset_queue,
)
from corfu.tools.cli.common.common_options import CommonOptions, change_options, common_options
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import own_key
from corfu.tools.cli.common.position_json import position_fields
from corfu.tools.cli.common.progress import spinner
from corfu.tools.cli.common.tables import (
    counted,
    name_cell,
    plain_table,
    print_sections,
    table_console,
)
from corfu.tools.cli.completion import complete_queue
from corfu.types import Position

from .group_options import (
    ResetTarget,
    cursor_for,
    execute_change,
    lag_text,
    reset_target_option,
    run_with_groups,
)


@click.group(
    epilog="""\
\b
Examples:
  corfu queue ls
  corfu queue show mailer
  corfu queue reset mailer --to -1h --dry-run
  corfu queue rm trial

A queue is created by its first worker: log.queue(NAME, streams=[...]).
"""
)
def queue() -> None:
    """Show work queues and their unfinished jobs, and reset or remove them."""


@queue.command(epilog="\b\nExamples:\n  corfu queue ls\n  corfu queue ls -o json")
@common_options
def ls(opts: CommonOptions) -> None:
    """List the work queues with their lag and their parked jobs.

    The lag is the distance from the queue's cursor to the tail, as for a group. A parked job is an
    unfinished one below the cursor: it is delayed, waits for a retry, or is still in progress.
    Dropped jobs were deleted by retention while they were parked.
    """

    async def find(groups: GroupClient) -> list[QueueStatus]:
        return await list_queues(groups.log, await groups.all())

    queues = run_with_groups(opts, find)
    if opts.as_json:
        click.echo(json.dumps([each.as_json() for each in queues]))
    elif not queues:
        click.echo("there is no queue yet: log.queue(NAME, streams=[...]) creates one", err=True)
    else:
        table = plain_table(
            "queue", "streams", "workers", "lag", "parked", "delayed", "retried", "dropped"
        )
        for each in queues:
            group, counts = each.group, (each.parked, each.delayed, each.retried, each.dropped)
            table.add_row(
                *(each.name, ", ".join(group.streams), str(group.members)),
                lag_text(group.lag_offsets, group.lag_ms),
                *(f"{count:,}" for count in counts),
            )
        table_console().print(table)


@queue.command(
    epilog="\b\nExamples:\n  corfu queue show mailer\n  corfu queue show mailer --jobs 1000 -o json"
)
@click.argument("name", shell_complete=complete_queue)
@click.option(
    "--jobs",
    type=click.IntRange(0),
    default=20,
    show_default=True,
    metavar="N",
    help="List the N parked jobs that are due first.",
)
@common_options
def show(name: str, jobs: int, opts: CommonOptions) -> None:
    """Show a queue's workers and its parked jobs."""
    info, status = run_with_groups(opts, lambda groups: _find(groups, name, jobs))
    if not opts.as_json:
        _print_queue(info, status)
        return
    workers = [
        {"name": each.label, "slots": each.target._asdict(), "silent_s": each.silent_ms / 1000}
        for each in info.members
    ]
    parked = [
        {**position_fields(position), "due": job.due or None, "deliveries": job.deliveries}
        for position, job in status.first_due
    ]
    click.echo(json.dumps({**status.as_json(), "workers": workers, "jobs": parked}))


async def _find(groups: GroupClient, name: str, jobs: int = 0) -> tuple[GroupIs, QueueStatus]:
    info = await find_queue(groups, name)
    return info, await queue_status(groups.log, info.summary, jobs)


def _print_queue(info: GroupIs, status: QueueStatus) -> None:
    group, now = info.summary, time.time()
    click.echo(
        f"queue {status.name} reads {', '.join(group.streams)}; {counted(group.members, 'worker')}"
        f"; cursor {group.cursor}; lag: {lag_text(group.lag_offsets, group.lag_ms)}\n"
        f"{counted(status.parked, 'parked job')}: {status.delayed:,} delayed, {status.retried:,} "
        f"retried; {status.dropped:,} dropped by retention"
    )
    workers = plain_table("worker", "share of the jobs", "last heartbeat")
    for each in info.members:
        share = (each.target.end - each.target.first) / GROUP_SLOTS
        workers.add_row(name_cell(each.label), f"{share:.0%}", f"{each.silent_ms / 1000:.1f} s ago")
    jobs = plain_table("parked job", "due", "tries used")
    for position, job in status.first_due:
        due = f"in {duration_text(job.due - now)}" if job.due > now else "now"
        jobs.add_row(str(position), due, f"{job.deliveries:,}")
    print_sections(workers, jobs)
    if jobs.rows and (more := status.parked - len(status.first_due)):
        click.echo(f"and {more:,} more: raise --jobs to list them")


def _with_progress(
    work: Callable[[GroupClient, Progress], Awaitable[None]],
) -> Callable[[GroupClient], Awaitable[None]]:
    async def shown(groups: GroupClient) -> None:
        # A writer's key could change the queue's table, and would then fail on its group.
        if (key := own_key()) is not None and key.role < Role.ADMIN:
            raise AccessError("only an admin key may reset or remove a queue: pass it with --key")
        with spinner("") as show:
            await work(groups, lambda at, total: show(f"deleting rows: {at:,} of {total:,}"))

    return shown


@queue.command(
    epilog="""\
\b
Examples:
  corfu queue reset mailer --to beginning     deliver every record again
  corfu queue reset mailer --to end           discard all unfinished jobs
  corfu queue reset mailer --to -1h --dry-run
"""
)
@click.argument("name", shell_complete=complete_queue)
@reset_target_option
@change_options
def reset(name: str, to: ResetTarget, opts: CommonOptions) -> None:
    """Make every record from some point on a new job, and discard all earlier jobs.

    Acknowledgements, retry delays and tries are forgotten. Workers can keep running.
    """

    async def plan(groups: GroupClient) -> tuple[GroupIs, QueueStatus, Position]:
        info, status = await _find(groups, name)
        return info, status, await cursor_for(groups.log, info, to)

    info, status, cursor = run_with_groups(opts, plan)
    execute_change(
        opts,
        _with_progress(lambda groups, progress: reset_queue(groups, info, cursor, progress)),
        ("reset", "reset"),
        f"queue {name}, with {counted(status.parked, 'parked job')}, from {info.summary.cursor} to "
        f"{cursor}: all records from there on are delivered, and no earlier ones",
        {
            "name": name,
            **position_fields(cursor, "cursor"),
            **position_fields(info.summary.cursor, "cursor_before"),
            "parked_before": status.parked,
        },
    )


@queue.command(epilog="\b\nExamples:\n  corfu queue rm trial --dry-run\n  corfu queue rm trial")
@click.argument("name", shell_complete=complete_queue)
@change_options
def rm(name: str, opts: CommonOptions) -> None:
    """Remove a queue that has no workers, and its parked jobs. No records are deleted."""

    async def plan(groups: GroupClient) -> QueueStatus | None:
        return None if await is_half_removed(groups, name) else (await _find(groups, name))[1]

    status = run_with_groups(opts, plan)
    group, parked = (None, 0) if status is None else (status.group, status.parked)
    if group is not None and group.members:
        raise CommandError(
            f"queue {name} has {counted(group.members, 'worker')}: stop all workers first (a "
            "killed worker counts until its lease expires)",
            Status.NO,
        )
    execute_change(
        opts,
        _with_progress(lambda groups, progress: remove_queue(groups, name, group, progress)),
        ("remove", "removed"),
        f"queue {name}, with {counted(parked, 'parked job')}",
        {"name": name, "parked": parked},
    )
