"""`corfu queue`: show work queues and their jobs, and reset and remove them."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable

import click

from corfu.admin.group_client import GroupClient
from corfu.admin.queue_client import (
    Progress,
    QueueReport,
    find_queue,
    list_queues,
    queue_of_group,
    queue_status,
    reset_queue,
)
from corfu.admin.record_lag import count_text
from corfu.errors import AccessError
from corfu.keys import Role
from corfu.messages import GroupIs, GroupSummary
from corfu.queues.context import queue_group
from corfu.queues.stream_change import RemovedStream, removed_streams
from corfu.text.display import duration_text
from corfu.text.position_json import position_fields
from corfu.tools.cli.common.common_options import CommonOptions, change_options, common_options
from corfu.tools.cli.common.compression_options import dictionary_option
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import option, own_key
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
    count_option,
    cursor_for,
    execute_change,
    reset_target_option,
    run_with_groups,
    warn_if_incomplete,
)
from .queue_jobs import cancel, replay

_STATES = ("waiting", "running", "delayed", "dead")


@click.group(
    epilog="""\
\b
Examples:
  corfu queue ls
  corfu queue show mailer
  corfu queue cancel mailer 1742.3
  corfu queue replay mailer
  corfu queue reset mailer --to -1h --dry-run
  corfu queue drop trial

A queue is created by its first worker: log.queue(NAME, streams=[...]).
"""
)
def queue() -> None:
    """Show and manage work queues, their jobs and their dead letters."""


queue.add_command(cancel)
queue.add_command(replay)


@queue.command(epilog="\b\nExamples:\n  corfu queue ls\n  corfu queue ls -o json")
@count_option
@dictionary_option
@common_options
def ls(count_s: int, opts: CommonOptions) -> None:
    """List the work queues with the numbers of their jobs.

    A waiting job is due, but no live worker has claimed it. A delayed job is not yet due. Dead jobs
    are the dead letters that have not been replayed. "oldest due" is the time since the oldest
    waiting job became due. No worker has to be running.
    """

    async def find(groups: GroupClient) -> list[QueueReport]:
        return await list_queues(groups.log, await groups.all(), count_s)

    with spinner("counting jobs"):
        queues = run_with_groups(opts, find)
    if opts.as_json:
        click.echo(json.dumps([each.as_json() for each in queues]))
    elif not queues:
        click.echo("there is no queue yet: log.queue(NAME, streams=[...]) creates one", err=True)
    else:
        table = plain_table("queue", "streams", "workers", *_STATES, "oldest due", "dropped")
        for each in queues:
            table.add_row(
                *(each.name, ", ".join(each.group.streams), str(each.group.members)),
                *(count_text(getattr(each.stats, state), each.problem) for state in _STATES),
                duration_text(each.stats.oldest_due_s) if each.stats.waiting else "",
                f"{each.dropped:,}",
            )
        table_console().print(table)
    for each in queues:
        warn_if_incomplete(f"queue {each.name}", each.problem)


@queue.command(
    epilog="\b\nExamples:\n  corfu queue show mailer\n  corfu queue show mailer --jobs 1000 -o json"
)
@click.argument("name", shell_complete=complete_queue)
@option(
    "--jobs",
    type=click.IntRange(0),
    default=20,
    help="List up to N of the jobs that workers have started or found delayed.",
)
@count_option
@dictionary_option
@common_options
def show(name: str, jobs: int, count_s: int, opts: CommonOptions) -> None:
    """Show a queue's counts, its workers, and its running, delayed and retried jobs.

    The jobs that have run longest come first, each with its duration. A worker is stuck if calls
    that have timed out hold all its slots: restart it, and run its handler with processes=True.
    """

    async def find(groups: GroupClient) -> tuple[GroupIs, QueueReport, list[RemovedStream]]:
        log, found = groups.log.internals, await _find(groups, name, jobs, count_s)
        return *found, await removed_streams(log, name, log.now() + count_s)

    with spinner("counting jobs"):
        info, status, removed = run_with_groups(opts, find)
    warn_if_incomplete(f"queue {name}", status.problem)
    names: dict[int, str] = {each.member: each.label for each in info.members}
    if not opts.as_json:
        _print_queue(info, status, names)
        for stream in removed:
            click.echo(f"note: {stream.text}")
        return
    workers = [
        {
            "name": each.label,
            "slots": each.target._asdict(),
            "silent_s": each.silent_ms / 1000,
            "stuck": bool(each.in_progress),
        }
        for each in info.members
    ]
    parked = [each.as_json(names) for each in status.first_due]
    left = {each.name: each.unfinished for each in removed}
    details = {"workers": workers, "jobs": parked, "removed_streams": left}
    click.echo(json.dumps(status.as_json() | details))


async def _find(
    groups: GroupClient, name: str, jobs: int = 0, count_s: float = 0
) -> tuple[GroupIs, QueueReport]:
    info = await find_queue(groups, name)
    return info, await queue_status(groups.log, info.summary, jobs, count_s)


def _print_queue(info: GroupIs, status: QueueReport, names: dict[int, str]) -> None:
    group, stats, now = info.summary, status.stats, status.now
    counts = (f"{count_text(getattr(stats, state), status.problem)} {state}" for state in _STATES)
    dead = f"; dead letters in {', '.join(status.dead_streams)}" if status.dead_streams else ""
    oldest = f"; the oldest has been due for {duration_text(stats.oldest_due_s)}"
    click.echo(
        f"queue {status.name} reads {', '.join(group.streams)}; {counted(group.members, 'worker')}"
        f"; cursor {group.cursor}{dead}\n"
        f"jobs: {', '.join(counts)}{oldest if stats.waiting else ''}\n"
        f"{status.retried:,} retried; {status.dropped:,} dropped by deletions"
    )
    workers = plain_table("worker", "last heartbeat", "state")
    for each in info.members:
        # The heartbeats of a queue's worker name jobs only if it is stuck.
        state = "stuck" if each.in_progress else "ok"
        workers.add_row(name_cell(each.label), f"{each.silent_ms / 1000:.1f} s ago", state)
    jobs = plain_table("job", "state", "tries used", "worker")
    for position, due, deliveries, worker, running_s in status.first_due:
        state = f"due in {duration_text(due - now)}" if due > now else "waiting"
        state = state if worker is None else "running"
        state += "" if running_s is None else f" for {duration_text(running_s)}"
        name = "" if worker is None else names.get(worker, "")
        jobs.add_row(str(position), state, f"{deliveries:,}", name_cell(name))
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

    async def plan(groups: GroupClient) -> tuple[GroupIs, QueueReport, Position]:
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


@queue.command(epilog="\b\nExamples:\n  corfu queue drop trial --dry-run\n  corfu queue drop trial")
@click.argument("name", shell_complete=complete_queue)
@change_options
def drop(name: str, opts: CommonOptions) -> None:
    """Delete a queue that has no workers, with the state of its jobs.

    The records of its streams stay. The queue's table is dropped, which needs an admin key.
    """

    async def plan(groups: GroupClient) -> GroupIs | None:
        if await queue_of_group(groups.log, queue_group(name)):
            return await groups.find(queue_group(name))
        return await find_queue(groups, name)

    info = run_with_groups(opts, plan)
    _require_no_workers(name, None if info is None else info.summary)
    what = (
        f"the removed queue {name}" if info is None else f"queue {name}, with its unfinished jobs"
    )
    execute_change(
        opts, lambda groups: groups.log.drop_queue(name), ("drop", "dropped"), what, {"name": name}
    )


def _require_no_workers(name: str, group: GroupSummary | None) -> None:
    if group is not None and group.members:
        raise CommandError(
            f"queue {name} has {counted(group.members, 'worker')}: stop all workers first (a "
            "killed worker counts until its lease expires)",
            Status.NO,
        )
