"""`corfu archive rebuild`: replace a lost manifest, and copy missing files from a backup."""

from __future__ import annotations

from collections.abc import Iterator

import click

from corfu.admin.erasures import ErasureClient
from corfu.admin.placement import absent_folder_warnings
from corfu.archiver.rebuild import ManifestRebuild, RebuildPlan, Source
from corfu.archiver.stores.store import ArchiveStore
from corfu.client.log_client import LogClient
from corfu.errors import UsageError
from corfu.keys import Role
from corfu.text.escaping import escape_name
from corfu.tools.backup.files import PREFIX
from corfu.tools.backup.stores import open_store, require_tls
from corfu.tools.cli.common.common_options import (
    CommonOptions,
    common_options,
    repairing,
)
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import own_key, require_role, warn
from corfu.tools.cli.common.progress import progress_line
from corfu.tools.cli.common.prompts import confirm_or_fail, on_terminal
from corfu.tools.cli.common.tables import counted, offset_range_text

from .deletion_progress import command_waiter


@click.command(
    epilog="""\
\b
Examples:
  corfu archive rebuild --dry-run
  corfu archive rebuild
  corfu archive rebuild --from s3://bucket/backups

Start every archiver first. If the files are exactly those that the lost manifest listed, the
command needs no confirmation. Otherwise it names the offsets that may lack records, for which
readers then get LostError, and the streams in which deleted or erased records may return. Offsets
that the storage units still have are not lost, because the archivers copy them again.

With --from, missing data files are copied from the backup, also if the manifest is intact. The exit
status is 1 if a file is still missing. An interrupted rebuild can be repeated.
"""
)
@click.option("--from", "url", metavar="URL", help="Also use the files of this backup.")
@click.option(
    "--assume-complete",
    is_flag=True,
    help="Mark no offsets as lost if the command cannot check that the files are complete.",
)
@click.option("--dry-run", is_flag=True, help="Check the files, and change nothing.")
@click.option("--yes", is_flag=True, help="Accept that records may be lost or may return.")
@common_options
@repairing
def rebuild(url: str | None, opts: CommonOptions, *, assume_complete: bool) -> None:
    """Rebuild a lost manifest from the archive's data files, or from a backup."""
    require_role(Role.ADMIN, "rebuilding the archive")
    rebuild_archive(opts, url, assumes_complete=assume_complete)


def rebuild_archive(opts: CommonOptions, url: str | None, *, assumes_complete: bool) -> None:
    """Plan a rebuild, have its risks confirmed, apply it and report it."""

    async def make_plan(log: LogClient) -> tuple[RebuildPlan, list[str], list[str]]:
        if own_key():
            await require_tls(url)
        backup = None if url is None else await backup_source(open_store(url), log.cluster)
        with progress_line() as progress:
            plan = await ManifestRebuild(log, backup, progress).plan(
                assumes_complete=assumes_complete
            )
        absent = await absent_folder_warnings(log, log.internals.deadline(None))
        return plan, await _names(log, plan), absent

    async def apply(log: LogClient) -> None:
        backup = None if url is None else await backup_source(open_store(url), log.cluster)
        with progress_line() as progress:
            await ManifestRebuild(log, backup, progress).apply(plan)
        if plan.manifest.repeats_after is not None:
            with command_waiter(log) as waiter:
                await ErasureClient(log.archive, waiter).wait_until_repeated()

    plan, revived, absent = opts.run(make_plan)
    risks = list(_risks(plan, revived, absent, has_backup=url is not None))
    for risk in risks:
        warn(risk)
    if risks and not (opts.dry_run or opts.yes):
        if not on_terminal():
            effect = "replaces the manifest" if _is_on_units(plan) else "may lose or revive records"
            raise CommandError(f"this {effect}: confirm with --yes", Status.USAGE)
        confirm_or_fail("Rebuild the manifest?", "the archive is unchanged")
    if not opts.dry_run:
        opts.run(apply)
    _report(opts, plan, revived)
    if plan.missing:
        for warning in absent:
            warn(warning)
        raise CommandError(
            f"the archive still lacks {counted(len(plan.missing), 'data file')}, such as "
            f"{plan.missing[0]}: give --from a backup that has them, or run corfu archive abandon",
            Status.NO,
        )


class _BackupFiles:
    """Reads a backup's copies of archive files by their original names."""

    def __init__(self, store: ArchiveStore) -> None:
        self._store = store

    async def get(self, name: str, position: int, length: int) -> bytes:
        return await self._store.get(PREFIX + name, position, length)


async def backup_source(store: ArchiveStore, cluster: str) -> Source:
    """Return the archive files in a backup. Raises UsageError if it is not of this cluster."""
    if not (sizes := await store.sizes(PREFIX + cluster)):
        raise UsageError(f"--from names no backup of cluster {cluster}: see corfu backup show")
    return Source(_BackupFiles(store), {k.removeprefix(PREFIX): v for k, v in sizes.items()})


async def _names(log: LogClient, plan: RebuildPlan) -> list[str]:
    backend, deadline = log.internals.backend, log.internals.deadline(None)
    names = await backend.list_streams(deadline)
    names |= {each.id: each.name for each in await log.guarded.list_all(deadline)}
    return [names.get(stream, f"stream {stream}") for stream in plan.revived]


def _is_on_units(plan: RebuildPlan) -> bool:
    """Return True if nothing was evicted, and the units supply whatever the files may lack."""
    return plan.recut is not None and not plan.status.trim_mark and not plan.revived


def _risks(
    plan: RebuildPlan, revived: list[str], absent: list[str], *, has_backup: bool
) -> Iterator[str]:
    if _is_on_units(plan):
        yield "the files are not known to be complete, but the units have evicted nothing"
    elif not plan.is_verified:
        yield (
            "the files are not known to be those of the lost manifest: some may be missing, and "
            "some may have records that compaction has removed"
        )
        for warning in absent:
            yield f"{warning}. If it starts after the rebuild, it deletes those files"
        if plan.unlisted:
            yield f"{counted(len(plan.unlisted), 'older file')} would be deleted as replaced"
    if plan.has_lost_cutoffs:
        yield (
            "records that a topic's retention.bytes or DeleteRecords has deleted may return until "
            "it applies again"
        )
    if plan.may_lack_starts:
        yield "Kafka's consumers may skip records that were already deleted, without an error"
    if revived:
        yield f"deleted or erased records may return in {', '.join(map(escape_name, revived))}"
    if plan.lost is not None:
        yield (
            f"readers get LostError for {offset_range_text(*plan.lost)}, and can read the "
            "remaining records there with --skip-lost"
        )
        if has_backup:
            yield (
                "a rebuild uses only a backup's archive files: its other entries may have more of "
                "those records, so consider restoring it instead"
            )


def _report(opts: CommonOptions, plan: RebuildPlan, revived: list[str]) -> None:
    outcome = "rebuilt" if plan.is_new else "restored" if plan.original else "intact"
    is_ = "would be" if opts.dry_run and outcome != "intact" else "is"
    text = f"the manifest {is_} {outcome}, with {counted(len(plan.manifest.files), 'data file')}"
    if plan.copied:
        text += f"; {len(plan.copied):,} {'to copy' if opts.dry_run else 'copied'} from the backup"
    if plan.recut is not None:
        text += f"; the archivers copy {offset_range_text(*plan.recut)} from the units again"
    report = {
        "dry_run": opts.dry_run,
        "manifest": outcome,
        "files": len(plan.manifest.files),
        "verified": plan.is_verified,
        "copied": [file.name for file in plan.copied],
        "missing": list(plan.missing),
        "unlisted": list(plan.unlisted),
        "lost": None if plan.lost is None else {"start": plan.lost.start, "end": plan.lost.end},
        "revived": revived,
    }
    opts.report(report, text)
