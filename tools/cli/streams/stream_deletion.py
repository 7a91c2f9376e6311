"""`corfu stream trim` and `corfu stream drop`: delete the records of one stream."""

from __future__ import annotations

import click
from msgspec.structs import replace

from corfu import LATEST
from corfu.admin.deletion import Deletion
from corfu.client.directory.client import checked_name
from corfu.client.log_client import LogClient
from corfu.errors import TrimHeldError
from corfu.keys import Role
from corfu.messages import KEEP_FOREVER, PolicyOwner
from corfu.refusals import PolicyChangedError
from corfu.text.display import size_text
from corfu.tools.cli.common.arguments import OFFSET, OffsetCommand
from corfu.tools.cli.common.common_options import (
    CommonOptions,
    change_options,
    repairing,
)
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import require_role, warn
from corfu.tools.cli.common.prompts import confirm_or_fail
from corfu.tools.cli.completion import complete_stream
from corfu.tools.cli.lifecycle.deletion_progress import command_waiter
from corfu.tools.cli.reports.room_checks import check_deletion_room
from corfu.tools.cli.reports.stream_policy import (
    StreamBytes,
    measure,
    warn_of_few_copies,
)
from corfu.types import Offset

from .deletion_warnings import deletion_warnings

_EPILOG = """\
This needs a running archiver. The command returns once the storage units have evicted those
offsets, so that no reader gets the records any more. After --timeout seconds without progress, it
names the obstacle and exits with status 4; a stored deletion continues. If a hold needs the
records, nothing is deleted, and the status is 1.

A file of the archive is rewritten once half of it is deleted; `corfu archive run --purge NAME`
rewrites all files that have deleted records of the stream.
"""

_force_option = click.option("--force", is_flag=True, help="Also delete records that are held.")


@click.command(
    cls=OffsetCommand,
    epilog=f"""\
\b
Examples:
  corfu stream trim clicks 1700              asks first on a terminal
  corfu stream trim clicks 1700 --dry-run    show the effect without applying it
  corfu stream trim clicks $(corfu tail) --yes

{_EPILOG}""",
)
@click.argument("name", shell_complete=complete_stream)
@click.argument("offset", type=OFFSET)
@_force_option
@change_options
@repairing
def trim(name: str, offset: Offset, force: bool, opts: CommonOptions) -> None:
    """Permanently delete a stream's records below the log offset OFFSET."""
    _delete(name, offset, opts, force=force)


@click.command(
    epilog=f"""\
\b
Examples:
  corfu stream drop scratch              asks first on a terminal
  corfu stream drop scratch --dry-run    show the effect without applying it

This is refused while a group or a queue reads the stream. A later append creates it again.

{_EPILOG}"""
)
@click.argument("name", shell_complete=complete_stream)
@_force_option
@change_options
@repairing
def drop(name: str, force: bool, opts: CommonOptions) -> None:
    """Permanently delete a stream, with its records and its policy."""
    _delete(name, None, opts, force=force)


def _delete(name: str, offset: Offset | None, opts: CommonOptions, *, force: bool) -> None:
    async def prepare(log: LogClient) -> tuple[Deletion, Offset, int | None, str]:
        plan = await _plan(log, checked_name(name), offset, force=force)
        return plan, *await _describe(log, plan)

    if not opts.dry_run:
        require_role(Role.ADMIN, "deleting records")
    plan, before, size, text = opts.run(prepare)
    is_change = plan.hides or plan.start > before
    if is_change and opts.must_confirm:
        confirm_or_fail(f"This permanently deletes {text}.\nDelete them?", "nothing was deleted")
    if not opts.dry_run:
        # Even without a change, an earlier deletion may still wait for the eviction.
        opts.run(lambda log: _apply(log, plan))
    starts = {"start_before": before, "start": max(before, plan.start)}
    opts.report(
        {"dry_run": opts.dry_run, "stream": name, **starts, "archived_bytes": size},
        f"{'would delete' if opts.dry_run else 'deleted'} {text}"
        if is_change
        else f"nothing to delete: stream {name} already begins at offset {before:,}",
    )


async def _plan(log: LogClient, name: str, offset: Offset | None, *, force: bool) -> Deletion:
    """Plan a trim at `offset`, or the stream's deletion if that is None."""
    await check_deletion_room(log)
    deadline = log.internals.deadline(None)
    end = await log.internals.trim_end(LATEST if offset is None else offset, deadline)
    return await log.deleter.plan_deletion(name, end, deadline, hides=offset is None, force=force)


async def _describe(log: LogClient, plan: Deletion) -> tuple[Offset, int | None, str]:
    """Print the warnings. Return the present start, the deleted bytes, and what is deleted."""
    for warning in await deletion_warnings(log, plan.name, plan.start, hides=plan.hides):
        warn(warning)
    await warn_of_few_copies(log)
    status = await log.archive.planned_status(log.internals.deadline(None))
    before = max(plan.state.start, status.log_start)
    # Without a policy, the measurement counts only what this deletion removes.
    start = max(before, plan.start)
    trial = replace(plan.state, owner=PolicyOwner.ADMIN, policy=KEEP_FOREVER, start=start)
    size = StreamBytes.of(await measure(log, trial), trial.stream).due
    text = f"the records of stream {plan.name} below offset {start:,}"
    if plan.hides:
        text = f"stream {plan.name} with all its records"
    if size is not None:
        more = "" if start <= status.archived else ", and those that are not archived yet"
        text += f": {size_text(size)} in the archive{more}"
    return before, size, text


async def _apply(log: LogClient, plan: Deletion) -> None:
    try:
        with command_waiter(log) as waiter:
            await log.deleter.apply(plan, waiter)
    except (TrimHeldError, PolicyChangedError) as error:
        raise CommandError(str(error), Status.NO) from error
