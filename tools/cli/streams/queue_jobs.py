"""`corfu queue cancel` and `corfu queue replay`."""

from __future__ import annotations

import asyncio
import json

import click

from corfu.admin.group_client import GroupClient
from corfu.admin.queue_client import find_queue
from corfu.backlog.cancellation import CancelResult, cancel_job
from corfu.backlog.editor import QueueEditor
from corfu.backlog.queue_lookup import queue_info
from corfu.backlog.replay import Replay
from corfu.client.directory.client import checked_name
from corfu.errors import CorfuError
from corfu.text.position_json import position_fields
from corfu.tools.cli.common.arguments import PLACE, PlaceArgument, position_of
from corfu.tools.cli.common.common_options import CommonOptions, change_options
from corfu.tools.cli.common.compression_options import dictionary_option
from corfu.tools.cli.common.failure import CommandError, SilentExit, Status
from corfu.tools.cli.common.options import warn
from corfu.tools.cli.common.progress import progress_line
from corfu.tools.cli.common.prompts import confirm_or_fail
from corfu.tools.cli.common.tables import counted
from corfu.tools.cli.completion import complete_queue, complete_stream
from corfu.types import Position

from .group_options import run_with_groups

_NOT_CANCELLED = {
    CancelResult.RUNNING: "a worker is running it",
    CancelResult.FINISHED: "it is already finished or cancelled",
    CancelResult.UNKNOWN: "the queue's streams have no record at that position",
}


async def _editor(groups: GroupClient, name: str, *, is_dry_run: bool) -> QueueEditor:
    await find_queue(groups, name)
    log = groups.log.internals
    return QueueEditor(log, await queue_info(log, name), is_dry_run=is_dry_run)


@click.command(
    epilog="""\
\b
Examples:
  corfu read --stream jobs -f '%p %s\\n'     find the positions of jobs
  corfu queue cancel mailer 1742.3 1750.0
  corfu queue cancel mailer 1742.3 --dry-run
"""
)
@click.argument("name", shell_complete=complete_queue)
@click.argument("places", metavar="POSITION...", type=PLACE, nargs=-1, required=True)
@dictionary_option
@change_options
def cancel(name: str, places: tuple[PlaceArgument, ...], opts: CommonOptions) -> None:
    """Cancel waiting or delayed jobs, so that no worker of this queue starts them.

    Their records remain, and other queues still run them. The exit status is 1 if a job could not
    be cancelled because it is running, is finished or does not exist.
    """
    positions = list(dict.fromkeys(map(position_of, places)))
    if opts.must_confirm:
        plan = f"This would cancel {counted(len(positions), 'job')} of queue {name}."
        confirm_or_fail(f"{plan}\nContinue?", "nothing was changed")

    async def cancel_all(groups: GroupClient) -> dict[Position, CancelResult]:
        editor, results = await _editor(groups, name, is_dry_run=opts.dry_run), {}
        for position in positions:
            result = results[position] = await cancel_job(editor, position)
            if result in _NOT_CANCELLED:
                warn(f"cannot cancel job {position}: {_NOT_CANCELLED[result]}")
            elif not opts.as_json:
                click.echo(f"{'would cancel' if opts.dry_run else 'cancelled'} job {position}")
        return results

    results = run_with_groups(opts, cancel_all)
    if opts.as_json:
        jobs = [{**position_fields(at), "result": each.value} for at, each in results.items()]
        click.echo(json.dumps({"dry_run": opts.dry_run, "name": name, "jobs": jobs}))
    if any(each in _NOT_CANCELLED for each in results.values()):
        raise SilentExit(Status.NO)


@click.command(
    epilog="""\
\b
Examples:
  corfu queue replay mailer --dry-run            count the letters
  corfu queue replay mailer
  corfu read --stream mailer.dead -f '%p %h\\n'   find a letter's position and error
  corfu queue replay mailer 1802.0               replay only that letter
"""
)
@click.argument("name", shell_complete=complete_queue)
@click.argument("places", metavar="[POSITION]...", type=PLACE, nargs=-1)
@click.option(
    "--dead",
    metavar="STREAM",
    shell_complete=complete_stream,
    help="Read this dead-letter stream, instead of those that the workers have recorded.",
)
@dictionary_option
@change_options
def replay(
    name: str, places: tuple[PlaceArgument, ...], dead: str | None, opts: CommonOptions
) -> None:
    """Run the jobs of a queue's dead letters again, each with all its tries.

    Each letter is replayed only once, so you can repeat the command after Ctrl-C or a failure. A
    job that fails again gets a new letter. Other queues and groups of the streams are not affected.
    """
    positions = list(map(position_of, places)) or None
    dead = None if dead is None else checked_name(dead)

    def execute(*, is_dry_run: bool) -> Replay:
        return run_with_groups(
            opts, lambda g: _replay(g, name, positions, dead, is_dry_run=is_dry_run)
        )

    def letters(result: Replay) -> str:
        return f"{counted(result.replayed, 'dead letter')} of queue {name}"

    result = execute(is_dry_run=opts.dry_run or opts.must_confirm)
    if opts.must_confirm and result.replayed:
        confirm_or_fail(f"This would replay {letters(result)}.\nContinue?", "nothing was changed")
        result = execute(is_dry_run=False)
    counts = {"replayed": result.replayed, "unrecoverable": list(map(str, result.unrecoverable))}
    opts.report(
        {"dry_run": opts.dry_run, "name": name, **counts},
        f"{'would replay' if opts.dry_run else 'replayed'} {letters(result)}",
    )
    if result.problem:
        raise CommandError(result.problem, Status.NO)


async def _replay(
    groups: GroupClient,
    name: str,
    positions: list[Position] | None,
    dead: str | None,
    *,
    is_dry_run: bool,
) -> Replay:
    editor, verb = (
        await _editor(groups, name, is_dry_run=is_dry_run),
        "found" if is_dry_run else "replayed",
    )
    with progress_line() as show:
        work = Replay(editor, lambda count: show(f"{verb} {counted(count, 'dead letter')}"))
        try:
            await work.run(positions, dead)
        except (asyncio.CancelledError, CorfuError):
            if work.replayed and not is_dry_run:
                show("")
                done = counted(work.replayed, "dead letter")
                warn(f"replayed at least {done}: repeat the command to replay the others")
            raise
    return work
