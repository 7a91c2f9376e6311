"""`corfu archive`: turn the archive on, inspect it and operate it."""

from __future__ import annotations

import json

import click
from msgspec.structs import replace

from corfu.admin.archive_settings import (
    ArchiveChange,
    ArchivePlan,
    HotLimits,
    apply_plan,
    plan_change,
)
from corfu.admin.erasures import ErasureClient
from corfu.admin.move import wait_until_moved
from corfu.client.directory.client import checked_name
from corfu.client.log_client import LogClient
from corfu.health.archive import PAUSED
from corfu.keys import Role
from corfu.messages import ARCHIVERS_MAX, ArchiveStatus
from corfu.tools.cli.common.aliases import AliasedGroup
from corfu.tools.cli.common.common_options import (
    CommonOptions,
    common_options,
    repairing,
    yes_option,
)
from corfu.tools.cli.common.options import require_role, warn
from corfu.tools.cli.common.progress import progress_line
from corfu.tools.cli.common.prompts import confirm_or_fail
from corfu.tools.cli.common.tables import counted
from corfu.tools.cli.completion import complete_stream
from corfu.tools.cli.reports.stream_policy import read_state, warn_of_few_copies

from .archive_abandon import abandon
from .archive_adopt import adopt
from .archive_members import rebalance, retire
from .archive_rebuild import rebuild
from .archive_settings import archive_options, config_json, hot_text, store_text
from .archive_show import show
from .archive_start import start
from .deletion_progress import (
    command_waiter,
    warn_of_backup,
    warn_of_skipped_archivers,
    wiped_option,
)

_EVERY_STREAM = "*"

_WARNING = (
    "the archive cannot be turned off again, and clients without archive support cannot read "
    "the offsets that the storage units have dropped"
)


@click.group(
    cls=AliasedGroup,
    aliases={"serve": "start"},
    epilog="""\
\b
Examples:
  corfu archive start --data /data/archive     on each machine that is to store files
  corfu archive on --hot 1h,4G
  corfu archive show
  corfu archive run --purge clicks
""",
)
def archive() -> None:
    """Move old entries from the storage units into files, in folders or S3.

    Clients read across the archive and the units at the same positions. Each
    stream can have its own retention, and can be compacted, trimmed and deleted.
    """


for _command in (start, show, adopt, abandon, rebuild, rebalance, retire):
    archive.add_command(_command)


@archive.command(
    epilog="""\
\b
Examples:
  corfu archive on --dry-run                  check the archivers, and change nothing
  corfu archive on --hot 1h,4G
  corfu archive on --store s3://bucket/shop   also moves an archive that is on
  corfu archive on --store folders            cancel an unfinished move
  corfu archive on --hot 10m --copies 2       change an archive that is on
  corfu archive on --when-needed --store s3://bucket/shop

The cluster turns its archive on by itself when a policy or a deletion first needs it, and then
applies the retention configs of existing Kafka topics. If you turn it on with this command instead,
those topics keep their records until you run `corfu archive adopt`.

Start the archivers before you turn the archive on. All servers and gateways must support it. Each
archiver first writes, reads and deletes a file in the store. Nothing changes if that fails.

The archive cannot be turned off. If it is already on, an omitted option keeps its value, and
retention and compaction resume if a restore has paused them.

An archive can move from the folders to S3, once, while the cluster serves. The command waits for
that. If no archiver can work for --timeout seconds, it exits with status 4. After that, or after
Ctrl-C, the archivers continue the move: repeat the command to wait again.
"""
)
@archive_options()
@click.option(
    "--copies",
    type=click.IntRange(1, ARCHIVERS_MAX),
    metavar="N",
    help="Expect N archivers to be running, and keep at least N copies of each file. A number "
    "below the copies of a chain accepts that archived records have fewer.  "
    "[default: the number that is running now; up to 3 in the folders of a new cluster]",
)
@click.option(
    "--when-needed",
    is_flag=True,
    help="Only store the settings, and leave the archive idle until it is needed.",
)
@click.option("--dry-run", is_flag=True, help="Run the checks, and change nothing.")
@yes_option
@common_options
@repairing
def on(
    hot: HotLimits | None,
    store: str | None,
    copies: int | None,
    when_needed: bool,
    opts: CommonOptions,
) -> None:
    """Turn the archive on, or change its settings."""
    require_role(Role.ADMIN, "configuring the archive")
    change = ArchiveChange(hot, store, copies, resumes=True, when_needed=when_needed)
    plan = opts.run(lambda log: plan_change(log, change, opts.timeout))
    for warning in _warnings(plan):
        warn(warning)
    if opts.must_confirm and (plan.old is None or plan.old.is_paused):
        question = "Turn the archive on?" if plan.old is None else "Resume them?"
        confirm_or_fail(question, "the archive is unchanged")
    if opts.must_confirm and plan.new_move not in ("", plan.old_move):
        confirm_or_fail(f"Move the archive to {plan.new_move}?", "the archive is unchanged")
    if not opts.dry_run:
        opts.run(lambda log: apply_plan(log, plan, opts.timeout))
    if copies and not opts.dry_run:
        opts.run(lambda log: log.archive.choose_copies(copies, log.internals.deadline(None)))
    if plan.new_move:
        if not opts.dry_run:
            _wait_for_move(plan.new_move, opts)
        plan = plan._replace(new=replace(plan.new, store=plan.new_move))
    if opts.as_json:
        was_on = plan.old is not None and plan.old.revision > 0
        report = {"dry_run": opts.dry_run, "was_on": was_on, **config_json(plan.new)}
        click.echo(json.dumps(report))
        return
    is_, keep = ("would be", "would keep") if opts.dry_run else ("is", "keep")
    copies_text = counted(plan.new.copies, "archiver")
    if plan.new.revision:
        click.echo(f"the archive {is_} on, in {store_text(plan.new)}, with {copies_text}")
    else:
        click.echo(f"the archive is idle; once it is needed, it {is_} in {store_text(plan.new)}")
    click.echo(f"the storage units {keep} {hot_text(plan.new)}")


def _wait_for_move(store: str, opts: CommonOptions) -> None:
    try:
        with progress_line() as show:
            down = opts.run(lambda log: wait_until_moved(log, store, opts.timeout, show))
    except KeyboardInterrupt:
        click.echo("the move continues: repeat this command to wait for it", err=True)
        raise
    for address in down:
        warn(f"the archiver at {address} is down: it deletes its files when it starts again")


def _warnings(plan: ArchivePlan) -> list[str]:
    warnings, running = list(plan.room_warnings), len(plan.archivers)
    if plan.old is None:
        warnings.append(_WARNING)
    elif plan.old.is_paused:
        warnings.append("retention and compaction are paused, and delete records once they resume")
    if plan.old_move not in ("", plan.new_move):
        warnings.append(f"the files that were copied to {plan.old_move} stay there: delete them")
    if plan.new_move not in ("", plan.old_move):
        warnings.append("once the archive has moved, it cannot leave that store")
    if plan.new.copies == 1 and running <= 1 and not (plan.new.store or plan.new_move):
        warnings.append("with one archiver, its folder has the only copy of the older entries")
    if running < plan.new.copies:
        warnings.append(f"only {running} of {plan.new.copies} archivers are running")
    return warnings


@archive.command(
    "run",
    epilog="""\
\b
Examples:
  corfu archive run                   archive everything, and apply the policies
  corfu archive run --purge           also remove every deleted record from the files
  corfu archive run --purge clicks    the same, for the deleted records of one stream

The archivers do this work by themselves, but later. With --purge the units evict all offsets now,
whatever --hot says. Every unit and archiver must also confirm that its folder no longer holds the
deleted records.

The command waits for as long as the work takes. After --timeout seconds without progress, it names
the obstacle and exits with status 4. The archivers still carry out the run, also after Ctrl-C.
""",
)
@click.option(
    "--purge",
    is_flag=False,
    flag_value=_EVERY_STREAM,
    metavar="[STREAM]",
    shell_complete=complete_stream,
    help="Evict everything, and rewrite each file that has deleted records of this or any stream.",
)
@wiped_option
@common_options
@repairing
def run_(purge: str | None, wiped: tuple[str, ...], opts: CommonOptions) -> None:
    """Archive the log up to its tail, and apply retention and compaction now."""
    require_role(Role.ADMIN, "starting a run")
    if wiped and purge is None:
        raise click.UsageError("--wiped needs --purge")
    status = opts.run(lambda log: _run(log, purge, wiped))
    if status.config.is_paused:
        warn(PAUSED)
    opts.report(
        {"archived_until": status.archived, "evicted_until": status.trim_mark},
        f"archived below {status.archived:,}, evicted below {status.trim_mark:,}",
    )


async def _run(log: LogClient, purge: str | None, wiped: tuple[str, ...]) -> ArchiveStatus:
    stream = None
    if purge is not None and purge != _EVERY_STREAM:
        stream = (await read_state(log, checked_name(purge))).stream
    if purge is not None:
        await warn_of_few_copies(log)
    with command_waiter(log) as waiter:
        client = ErasureClient(log.archive, waiter)
        if purge is None:
            await client.run_policies()
        else:
            for warning in await client.wiped_warnings(wiped):
                warn(warning)
            await client.purge_deleted(stream, wiped)
    if purge is not None:
        await warn_of_skipped_archivers(log, wiped)
        await warn_of_backup(log)
    return await log.archive.status(log.internals.deadline(None))
