"""`corfu archive rebalance` and `corfu archive retire`: move files between archivers."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import click

from corfu.admin.placement import (
    MoveProgress,
    OnProgress,
    former_members,
    only_copy_warnings,
    retire_archivers,
    set_retiring,
    start_placement,
    stores_files,
    wait_until_placed,
    with_retired,
)
from corfu.client.log_client import LogClient
from corfu.cluster.addresses import parse_reachable
from corfu.cluster.stopped_archivers import stopped_members
from corfu.keys import Role
from corfu.messages import ARCHIVERS_MAX, ArchiveIs
from corfu.text.escaping import escape_name
from corfu.tools.cli.common.common_options import (
    CommonOptions,
    common_options,
    yes_option,
)
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import require_role, warn
from corfu.tools.cli.common.progress import progress_bars
from corfu.tools.cli.common.prompts import confirm_or_fail
from corfu.tools.cli.common.tables import counted
from corfu.types import Address

_NO_FILES = "the archivers store no files, because the archive is not in use or is in S3"


@click.command(
    epilog="""\
\b
Examples:
  corfu archive rebalance
  corfu archive rebalance --copies 3    keep three copies of each file

Files move by themselves when archivers are added or lost, so this command usually only waits for
that. If the archive keeps every file on every archiver, the command turns spreading on, which all
replicas and archivers must support.

If no file moves for --timeout seconds (at least 10, or 180 without a reported problem), the command
exits with status 4. After that, or after Ctrl-C, the files still move.
"""
)
@click.option(
    "--copies",
    type=click.IntRange(1, ARCHIVERS_MAX),
    metavar="N",
    help="Keep N copies of each file, or as many as the chains have if that is more and the "
    "archivers suffice. The status then accepts N copies.  "
    "[default: unchanged; at the first rebalance, as many as the chains have]",
)
@yes_option
@common_options
def rebalance(copies: int | None, opts: CommonOptions) -> None:
    """Spread the archive's files over the archivers, and wait until they have moved."""
    require_role(Role.ADMIN, "rebalancing the archive")
    if (reply := opts.run(lambda log: _members(log, opts))) is None:
        raise CommandError(_NO_FILES, Status.NO)
    old, wanted = reply.members.placement, max(copies or 1, reply.members.chain_copies)
    if copies and copies < wanted:
        warn(f"the chains have {wanted} copies, so the archive keeps as many if it can")
    if opts.must_confirm and (old is None or (copies and wanted < old.copies)):
        question = f"Keep each file on only {counted(wanted, 'archiver')}?"
        confirm_or_fail(question, "the archive is unchanged")
    opts.run(lambda log: start_placement(log, opts.timeout, copies))
    if copies:
        opts.run(lambda log: log.archive.choose_copies(copies, log.internals.deadline(None)))
    with _progress() as show:
        new = opts.run(lambda log: wait_until_placed(log, opts.timeout, show))
    if new.owner_count < new.copies:
        warn(f"{new.copies} copies need as many archivers: start more with corfu archive start")
    opts.report(
        {"copies": new.owner_count, "archivers": len(new.active)},
        f"each file is on {new.owner_count} of {counted(len(new.active), 'archiver')}",
    )


@click.command(
    epilog="""\
\b
Examples:
  corfu archive retire 10.0.0.7:9900           move its files; then stop it
  corfu archive retire 10.0.0.7:9900 --undo    give it a share of the files again

Use the addresses that `corfu status` shows. An archiver that is down can be retired too: the others
then copy its files now, instead of after ten minutes.

If no file moves for --timeout seconds (at least 10, or 180 without a reported problem), the command
exits with status 4. After that, or after Ctrl-C, the files still move: run the command again before
you stop the archiver.
"""
)
@click.argument("archivers", metavar="HOST:PORT...", nargs=-1, required=True)
@click.option(
    "--force",
    is_flag=True,
    help="Accept that fewer archivers than copies remain, or that they lack space.",
)
@click.option("--undo", is_flag=True, help="Cancel the retirement.")
@click.option("--no-wait", is_flag=True, help="Return once the request is stored.")
@click.option("--dry-run", is_flag=True, help="Run the checks, and change nothing.")
@yes_option
@common_options
def retire(
    archivers: tuple[str, ...], force: bool, undo: bool, no_wait: bool, opts: CommonOptions
) -> None:
    """Move the files of archivers to the others, so that they can be stopped permanently."""
    require_role(Role.ADMIN, "retiring an archiver")
    addresses = [parse_reachable(each) for each in archivers]
    names = ", ".join(map(str, addresses))
    report = {"dry_run": opts.dry_run, "archivers": list(map(str, addresses)), "retired": False}
    if (reply := opts.run(lambda log: _members(log, opts))) is None:
        opts.report(report, f"nothing needs to move: {_NO_FILES}")
        return
    former: list[Address] = []
    if not undo:
        former = opts.run(
            lambda log: former_members(log, reply, addresses, log.internals.deadline(None))
        )
    members = [each for each in addresses if each not in former]
    new = with_retired(reply, members, force=force, undo=undo)
    owners = f"{new.owner_count} of {counted(len(new.active), 'archiver')}"
    if not undo:
        for warning in retirement_warnings(reply, addresses):
            warn(warning)
    if opts.dry_run:
        opts.report(report, f"each file would be on {owners}")
    elif undo:
        opts.run(lambda log: set_retiring(log, addresses, opts.timeout, undo=True))
        opts.report(report, f"files are placed on {names} again")
    else:
        if opts.must_confirm and new.owner_count < new.copies:
            confirm_or_fail(f"Keep each file on only {owners}?", "nothing was retired")
        if former:
            opts.run(
                lambda log: log.archive.declare_wiped((), former, log.internals.deadline(None))
            )
        if no_wait:
            opts.run(lambda log: set_retiring(log, members, opts.timeout, force=force))
            warn(f"the files of {names} are not deleted yet: repeat this without --no-wait")
            opts.report(report, f"files are moving off {names}: see corfu status")
            return
        with _progress() as show:
            opts.run(
                lambda log: retire_archivers(
                    log, members, opts.timeout, force=force, on_progress=show
                )
            )
        after = opts.run(lambda log: log.archive.report_members(log.internals.deadline(None)))
        for warning in unconfirmed_warnings(after, addresses):
            warn(warning)
        opts.report(report | {"retired": True}, f"{names} can be stopped: each file is on {owners}")


def retirement_warnings(reply: ArchiveIs, addresses: list[Address]) -> list[str]:
    """Return the warnings about stopped archivers. None advises wiping what may be needed."""
    return only_copy_warnings(reply) or [
        f"archiver {each.address} is down, so its folder keeps its files, and later purges skip "
        "it: wipe the folder once the retirement has finished"
        for each in stopped_members(reply.members.placement, reply.archivers)
        if each.address in addresses
    ]


def unconfirmed_warnings(reply: ArchiveIs, addresses: list[Address]) -> list[str]:
    """Name the archivers that do not report an empty folder after their retirement has finished."""
    reports = ((each.address, reply.members.report_of(each.id)) for each in reply.archivers)
    empty = {address for address, report in reports if report and not report.surplus_files}
    return [
        f"archiver {address} has not confirmed that it deleted its files, and later purges skip "
        "it: wipe its folder"
        for address in addresses
        if address not in empty
    ]


async def _members(log: LogClient, opts: CommonOptions) -> ArchiveIs | None:
    """Return the archive's state with its members; None if the archivers store no files."""
    if not await stores_files(log, opts.timeout):
        return None
    return await log.archive.report_members(log.internals.deadline(None))


@contextmanager
def _progress() -> Iterator[OnProgress]:
    with progress_bars() as bars:
        task, total = bars.add_task("moving files", total=None), 0

        def show(progress: MoveProgress) -> None:
            nonlocal total
            total = max(total, progress.files_left)
            bars.update(task, completed=total - progress.files_left, total=total or None)
            if progress.problem:
                warn(escape_name(progress.problem))

        yield show
