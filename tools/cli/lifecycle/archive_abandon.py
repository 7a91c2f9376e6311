"""`corfu archive abandon`: declare a missing or damaged archive file lost."""

from __future__ import annotations

import click

from corfu.admin.placement import absent_folder_warnings
from corfu.admin.waiting import DeletionWait, unfinished
from corfu.archiver.copies.copies import copies_at, read_file
from corfu.archiver.copies.damaged_copies import assemble_file
from corfu.archiver.files.manifest import DataFile, Manifest
from corfu.archiver.files.manifest_loader import read_manifest
from corfu.archiver.stores.store import BadFileError, StoreError
from corfu.archiver_connection import NO_ARCHIVER
from corfu.client.log_client import LogClient
from corfu.keys import Role
from corfu.messages import StoredFile
from corfu.ports import UnansweredError
from corfu.tools.cli.common.common_options import (
    CommonOptions,
    common_options,
    repairing,
)
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import require_role, warn
from corfu.tools.cli.common.prompts import confirm_or_fail, on_terminal
from corfu.tools.cli.common.tables import offset_range_text
from corfu.types import Address

from .archive_rebuild import rebuild_archive
from .deletion_progress import command_waiter


@click.command(
    epilog="""\
\b
Examples:
  corfu archive abandon 8f3a6c11d2e94b07-000000000042-5d1c09e7a3b2f644.data --dry-run
  corfu archive abandon 8f3a6c11d2e94b07-000000000042-5d1c09e7a3b2f644.data --yes

Reads that need a missing or damaged file fail with an error that names it. If you have a copy, put
it into an archiver's folder or into the store, and restart an archiver; `corfu archive rebuild
--from` copies missing files from a backup. Otherwise abandon the file. Readers of its streams then
get LostError, which `corfu read --skip-lost` skips. A file of which a running archiver has an
intact copy cannot be abandoned. Abandoning a lost manifest runs `corfu archive rebuild`.

Only evicted records are given up. The archivers copy the others from the storage units again, and
need no command if the units have all offsets of the file.
"""
)
@click.argument("name", metavar="FILE")
@click.option("--dry-run", is_flag=True, help="Check the file, and change nothing.")
@click.option("--yes", is_flag=True, help="Confirm that no copy of the file exists.")
@common_options
@repairing
def abandon(name: str, opts: CommonOptions) -> None:
    """Permanently give up the records of an archive file that is missing or damaged."""
    require_role(Role.ADMIN, "abandoning a file")

    async def apply(log: LogClient) -> None:
        await log.archive.abandon(name, log.internals.deadline(None))
        with command_waiter(log) as waiter, unfinished("the request is stored"):
            wait = DeletionWait(log.connection, waiter)
            while name in (await log.archive.status(waiter.request_deadline())).abandoned:
                await wait.pause("replacing the file", rewrites=True)

    if (file := opts.run(lambda log: _find_lost_file(log, name))) is None:
        rebuild_archive(opts, None, assumes_complete=False)
        return
    if isinstance(file, DataFile):
        offsets = offset_range_text(file.start, file.end)
        bounds = {"start": file.start, "end": file.end}
        records = f"the records that {name} had, within {offsets}, unless the units still have them"
    else:
        records, bounds = f"the erasures that {name} listed, which copies no longer apply", {}
    if not (opts.dry_run or opts.yes):
        if not on_terminal():
            raise CommandError(f"this would lose {records}: confirm with --yes", Status.USAGE)
        confirm_or_fail(f"This permanently loses {records}.\nAbandon it?", "nothing was abandoned")
    if not opts.dry_run:
        opts.run(apply)
    opts.report(
        {"dry_run": opts.dry_run, "file": name, **bounds},
        f"{'would abandon' if opts.dry_run else 'abandoned'} {records}",
    )


async def _find_lost_file(log: LogClient, name: str) -> DataFile | StoredFile | None:
    """Return the manifest's entry for a file, after checking that no live archiver can read it.

    Returns None if the file is the manifest itself, or one of its pages.
    """
    status = await log.archive.status(log.internals.deadline(None))
    if not (archivers := [each.address for each in log.archive.archivers]):
        raise CommandError(NO_ARCHIVER, Status.UNAVAILABLE)
    try:
        manifest = await _read_manifest(log, archivers, status.manifest)
    except BadFileError as error:
        if error.name == name:
            return None
        raise CommandError(
            f"no archiver has the manifest {error.name}: try again in case it was just replaced, "
            "or else run corfu archive rebuild",
            Status.UNAVAILABLE,
        ) from error
    listed: list[DataFile | StoredFile] = [*manifest.files, *manifest.erasures]
    if (file := next((each for each in listed if each.name == name), None)) is None:
        raise CommandError(
            f"the archive has no data file {name!r}: use the name from the error of a read, or "
            "from corfu archive show",
            Status.USAGE,
        )
    stored = file.stored if isinstance(file, DataFile) else file
    for archiver in archivers:
        if await _read(log, archiver, stored) is not None:
            raise CommandError(
                f"the archiver at {archiver} has an intact copy of {name}: nothing was abandoned",
                Status.NO,
            )
    # An object store has only one copy.
    has_copies = not status.config.store
    if has_copies and isinstance(file, DataFile) and await _can_assemble(log, archivers, file):
        raise CommandError(
            f"each block of {name} is intact in some copy, so the archivers can repair it: nothing "
            "was abandoned",
            Status.NO,
        )
    for warning in await absent_folder_warnings(log, log.internals.deadline(None)):
        warn(warning)
    return file


async def _can_assemble(log: LogClient, archivers: list[Address], file: DataFile) -> bool:
    try:
        await assemble_file(file, copies_at(log, archivers))
    except BadFileError:
        return False
    return True


async def _read_manifest(
    log: LogClient, archivers: list[Address], file: StoredFile | None
) -> Manifest:
    async def read(part: StoredFile) -> bytes:
        for archiver in archivers:
            if (data := await _read(log, archiver, part)) is not None:
                return data
        raise BadFileError(part.name, "is missing or damaged")

    return Manifest() if file is None else await read_manifest(file, read)


async def _read(log: LogClient, archiver: Address, file: StoredFile) -> bytes | None:
    """Return a file; None if the archiver reports that it is missing or damaged."""
    try:
        return await read_file(log, archiver, file)
    except BadFileError:
        return None
    except (StoreError, UnansweredError) as error:
        why = str(error) or "it did not answer"
        raise CommandError(
            f"cannot check {file.name} at the archiver at {archiver}: {why}", Status.UNAVAILABLE
        ) from error
