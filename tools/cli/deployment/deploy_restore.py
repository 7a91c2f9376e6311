"""Restoring a backup with `corfu deploy`.

`corfu deploy init` decides what to restore, and records that in the bootstrap. Each server is then
restored on its own machine by `corfu deploy format`, and gets the same prefix as the others.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from dataclasses import replace

import click
import msgspec

from corfu.tools.backup.catalog import Progress
from corfu.tools.backup.plan import Planner
from corfu.tools.backup.restore import Restorer
from corfu.tools.backup.stores import folder_of, require_tls
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.progress import progress_line
from corfu.tools.cli.common.runner import run
from corfu.tools.cli.lifecycle.backup import open_backup
from corfu.tools.cli.local.restoring import (
    RestoreEnd,
    plan_restore,
    plan_text,
    report_access,
    restore_archive_into,
)
from corfu.types import ClusterId, Offset

from .deploy_plan import ClusterPlan, Placement

_KEYS_REFUSAL = (
    "the backed-up cluster required keys: run corfu deploy init with keys = true in the cluster "
    "file, or with keys = false to let anyone read and delete the restored data"
)


class RestoreSource(msgspec.Struct, frozen=True):
    """The key `restore` of a bootstrap.

    Attributes:
        url: The backup.
        point_ms: The time of its restore point.
        end: The first offset whose records are not restored.
        store: The new archive's object store, or "" for the archivers' folders.
        archivers: The number of archivers; 0 if the backup has no archive.
        archive_digest: The digest of the archive, if the restore builds one.
        allows_open: Whether the cluster file has `keys = false`.
        first_offset: The offset at which the new log continues; None if release 0.6 has planned it.
        newest_ms: The time of the restore point whose erasures are repeated; None likewise.
    """

    url: str
    point_ms: int
    end: Offset
    store: str
    archivers: int
    archive_digest: str | None = None
    allows_open: bool = False
    first_offset: Offset | None = None
    newest_ms: int | None = None

    @property
    def is_from_s3(self) -> bool:
        """Whether the machines need credentials for S3 to read the backup."""
        return folder_of(self.url) is None

    @property
    def fills_archivers(self) -> bool:
        """Whether the archive is restored into the archivers' folders."""
        return bool(self.archivers) and not self.store


def with_restore(bootstrap_text: str, source: RestoreSource | None) -> str:
    """Return the text of a bootstrap, with the restore if there is one."""
    if source is None:
        return bootstrap_text
    return json.dumps(
        {**json.loads(bootstrap_text), "restore": msgspec.to_builtins(source)}, indent=2
    )


def restore_in(bootstrap_text: str) -> RestoreSource | None:
    """Return the restore in the text of an otherwise valid bootstrap, if it has one."""
    try:
        return msgspec.convert(json.loads(bootstrap_text).get("restore"), RestoreSource | None)
    except msgspec.ValidationError as error:
        raise CommandError(f"bootstrap: its restore is invalid: {error}", Status.USAGE) from error


async def choose_restore(
    url: str, end: RestoreEnd, plan: ClusterPlan, placement: Placement, how: str
) -> RestoreSource:
    """Decide what to restore. Raises CommandError if the planned cluster cannot take it."""
    if (folder := folder_of(url)) is not None and how != "systemd":
        raise CommandError(
            f"containers cannot read the folder {url}: copy its files to S3, and restore those",
            Status.USAGE,
        )
    if plan.keys:
        await require_tls(url, plan.archive_store)
    with progress_line() as progress:
        restorer = await plan_restore(url, end, progress)
        archive_digest = await restorer.archive_digest()
    await report_access(restorer, has_keys=bool(plan.keys), remedy="set keys = true to avoid that")
    has_archive = await restorer.has_archive()
    if has_archive and not placement.archivers:
        raise CommandError(
            "the backup has an archive: set archiver = true for at least one machine", Status.USAGE
        )
    if has_archive and not plan.archive_store and how != "systemd":
        raise CommandError(
            f'--platform {how} restores an archive only into S3: set archive_store = "s3://..."',
            Status.USAGE,
        )
    click.echo(f"the cluster will have {plan_text(restorer)}", err=True)
    return RestoreSource(
        url if folder is None else str(folder.absolute()),
        restorer.plan.point.time_ms,
        restorer.plan.end,
        plan.archive_store or "",
        len(placement.archivers) if has_archive else 0,
        archive_digest,
        plan.keys is False,
        restorer.first_offset,
        restorer.plan.newest.time_ms,
    )


def restore_with(
    source: RestoreSource, work: Callable[[Restorer], Awaitable[object]], *, is_open: bool = False
) -> None:
    """Open the backup, and let `work` restore a part of it, with a progress line.

    `is_open` indicates that the part is a server that will accept clients without a key.
    """

    async def opened(progress: Progress) -> None:
        if source.first_offset is None:
            raise CommandError(
                "an earlier release has planned this restore: run corfu deploy init again",
                Status.USAGE,
            )
        if not source.allows_open:
            await require_tls(source.url)
        store, catalog = await open_backup(source.url)
        planner = Planner(catalog)
        plan = planner.repeat(source.point_ms, source.end)
        if source.newest_ms is not None:
            # The backup may have grown, but all machines must build the same manifest.
            plan = replace(plan, newest=planner.point_at(source.newest_ms))
        if is_open and plan.requires_keys and not source.allows_open:
            raise CommandError(_KEYS_REFUSAL, Status.USAGE)
        await work(Restorer(store, plan, source.first_offset, progress, source.archive_digest))

    with progress_line() as progress:
        run(opened(progress))


def restore_store(source: RestoreSource, cluster: ClusterId) -> None:
    """Copy the archive into the new cluster's object store, if it has one."""
    if source.store and source.archivers:
        restore_with(source, lambda restorer: restore_archive_into(restorer, source.store, cluster))
