"""The options `--restore` and `--to`, and the restore of a development cluster."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple, TypeVar

import click

from corfu.archiver.store import ArchiveStore, check_store
from corfu.display import timestamp_text
from corfu.keys import ClusterKey
from corfu.runtime.disk import FileDisk
from corfu.sequencer.settings import SequencerSettings
from corfu.storage_units.process import format_unit
from corfu.storage_units.settings import UnitSettings
from corfu.tools.backup.catalog import Progress
from corfu.tools.backup.plan import Planner, RestorePlan
from corfu.tools.backup.restore import Restorer
from corfu.tools.backup.stores import SharedFolder, open_store
from corfu.tools.cli.common.arguments import ParsedType, parse_time
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import Command, warn
from corfu.tools.cli.common.progress import progress_line
from corfu.tools.cli.common.runner import run
from corfu.tools.cli.lifecycle.backup import open_backup
from corfu.types import OFFSET_MAX, ClusterId, Incarnation, Offset, UnitId

from .formatting import new_bootstrap, new_disk
from .local_cluster import Restore, Shape

PAUSED_TEXT = "retention and compaction are paused: check the data, and then run corfu archive on"


class RestoreEnd(NamedTuple):
    """Where a restore stops: below an offset, at a Unix time, or with neither, at the end."""

    offset: Offset | None = None
    time: float | None = None


def _parse_end(text: str) -> RestoreEnd:
    if re.fullmatch(r"[0-9]{1,19}", text) and int(text) < OFFSET_MAX:
        return RestoreEnd(offset=Offset(int(text)))
    try:
        return RestoreEnd(time=parse_time(text))
    except ValueError as error:
        raise ValueError(f"{error}, nor an offset") from None


def restore_options(command: Command) -> Command:
    """Add `--restore`, passed as `restore_url`, and `--to`, passed as `restore_end`."""
    command = click.option(
        "--to",
        "restore_end",
        type=ParsedType("end", _parse_end),
        metavar="OFFSET|TIME",
        help="Restore only the records below this offset, or up to this time.  [default: all]",
    )(command)
    return click.option(
        "--restore",
        "restore_url",
        metavar="URL",
        help="Create the cluster from this backup (see corfu backup).",
    )(command)


def check_restore_options(url: str | None, end: RestoreEnd | None) -> None:
    """Raise CommandError for `--to` without `--restore`."""
    if url is None and end is not None:
        raise CommandError("--to needs --restore URL", Status.USAGE)


async def plan_restore(url: str, end: RestoreEnd | None, progress: Progress) -> Restorer:
    """Open a backup, and decide what to restore. Raises CommandError and UsageError."""
    progress("reading the backup")
    store, catalog = await open_backup(url)
    for problem in catalog.problems:
        warn(f"{problem}, so the restore points that only it lists cannot be used")
    planner, (offset, time) = Planner(catalog), end or RestoreEnd()
    if time is not None:
        plan = await planner.to_time(store, int(time * 1000))
    else:
        plan = planner.to_end() if offset is None else planner.to_offset(offset)
    progress("")
    return Restorer(store, plan, progress)


def plan_text(plan: RestorePlan) -> str:
    """Describe what a plan restores."""
    return (
        f"the records below offset {plan.end:,}, with the groups and policies of "
        f"{timestamp_text(plan.point.time_ms / 1000)}"
    )


async def restore_archive_into(restorer: Restorer, url: str, cluster: ClusterId) -> None:
    """Check the new cluster's object store, and copy the archive into it."""
    store = open_store(url)
    await check_store(store, f"check-{cluster.hex()}")
    await restorer.copy_archive([store], cluster)


def local_restore(
    url: str | None, end: RestoreEnd | None, store: str | None, archivers: int
) -> Restore | None:
    """Return what formats the folder of `corfu dev` from a backup; None without a `url`."""
    check_restore_options(url, end)
    return None if url is None else _LocalRestore(url, end, store, archivers).format


@dataclass
class _LocalRestore:
    """The restore of a backup into the folder of `corfu dev`.

    Attributes:
        url: The backup.
        end: Where the restore stops.
        store: The new archive's object store; None for the archivers' folders.
        archivers: The number of archivers, if the backup has an archive.
        has_archive: Set by `format`: whether the backup has an archive.
    """

    url: str
    end: RestoreEnd | None
    store: str | None
    archivers: int
    has_archive: bool = False

    def format(self, folder: Path, shape: Shape, key: ClusterKey | None) -> int:
        """Format all data folders from the backup. Return the number of archivers they need."""
        with progress_line() as progress:
            plan = run(self._format(folder, shape, key, progress))
        click.echo(f"restored {plan_text(plan)}", err=True)
        if self.has_archive:
            click.echo(PAUSED_TEXT, err=True)
        return self.archivers if self.has_archive else 0

    async def _format(
        self, folder: Path, shape: Shape, key: ClusterKey | None, progress: Progress
    ) -> RestorePlan:
        restorer, required = await plan_restore(self.url, self.end, progress), key is not None
        bootstrap = new_bootstrap(
            sequencers=shape.sequencer_addresses(),
            units=shape.unit_addresses(),
            chains=shape.chain_units(),
            sync=shape.sync,
            key=key,
        )
        self.has_archive = await restorer.has_archive()
        if self.has_archive and self.store:
            await restore_archive_into(restorer, self.store, bootstrap.cluster)
        elif self.has_archive:
            await restorer.copy_archive(self._archiver_folders(folder), bootstrap.cluster)
        settings = UnitSettings(journal_file_bytes=shape.journal_mb << 20)
        with _new_disks(folder, "storage", map(UnitId, shape.unit_addresses())) as units:
            await restorer.format_units(units, bootstrap, settings, required=required)
            for spare in units.keys() - {unit.id for unit in bootstrap.units}:
                format_unit(
                    units[spare], cluster=bootstrap.cluster, unit=spare, sync=shape.sync,
                    incarnation=Incarnation(os.urandom(16)), settings=settings, required=required,
                )  # fmt: skip
        with _new_disks(folder, "sequencer", (each.id for each in bootstrap.replicas)) as replicas:
            archive = self.store or "", self.archivers
            await restorer.format_replicas(
                replicas, bootstrap, SequencerSettings(), archive, required=required
            )
        return restorer.plan

    def _archiver_folders(self, folder: Path) -> list[ArchiveStore]:
        paths = [folder / f"archiver-{id_}" for id_ in range(1, self.archivers + 1)]
        for path in paths:
            path.mkdir()
        return list(map(SharedFolder, paths))


_Id = TypeVar("_Id", bound=int)


@contextmanager
def _new_disks(folder: Path, role: str, ids: Iterable[_Id]) -> Iterator[dict[_Id, FileDisk]]:
    with ExitStack() as stack:
        yield {id_: stack.enter_context(new_disk(folder / f"{role}-{id_}")) for id_ in ids}
