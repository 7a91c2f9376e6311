"""The options `--restore` and `--to`, and the restore of a development cluster."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from itertools import takewhile
from pathlib import Path
from typing import NamedTuple, TypeVar

import click

from corfu.archiver.stores.store import ArchiveStore, check_store
from corfu.keys import ClusterKey
from corfu.runtime.disk import FileDisk
from corfu.sequencer.settings import SequencerSettings
from corfu.storage_units.process import format_unit
from corfu.storage_units.settings import UnitSettings
from corfu.tools.backup.catalog import Progress
from corfu.tools.backup.erasures import LaterErasures
from corfu.tools.backup.files import BackupFileError, RestorePoint
from corfu.tools.backup.gaps import names_text
from corfu.tools.backup.plan import first_offset_after
from corfu.tools.backup.restore import Restorer
from corfu.tools.backup.selection import Selector
from corfu.tools.backup.stores import SharedFolder, open_store, require_tls
from corfu.tools.cli.common.arguments import ParsedType, parse_place, parse_time, position_of
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import Command, warn
from corfu.tools.cli.common.progress import progress_line
from corfu.tools.cli.common.runner import run
from corfu.tools.cli.lifecycle.backup import open_backup
from corfu.types import ClusterId, Incarnation, Offset, UnitId

from .formatting import new_bootstrap, new_disk
from .local_cluster import Restore, Shape

PAUSED_TEXT = "retention and compaction are paused: check the data, and then run corfu archive on"


class RestoreEnd(NamedTuple):
    """Where a restore stops: below an offset, at a Unix time, or with neither, at the end."""

    offset: Offset | None = None
    time: float | None = None
    ambiguous: str = ""
    """The text of a Unix time from JSON output. In a very long log, it is also a position."""
    skips_lost: bool = False
    """Whether the operator accepts that records before this end are missing."""


def parse_end(text: str) -> RestoreEnd:
    """Parse any form in which commands print an offset or a time. Raises ValueError."""
    if re.fullmatch(r"[0-9]{10}\.[0-9]{1,9}", text):
        return RestoreEnd(time=float(text), ambiguous=text)
    try:
        place = parse_place(text)
    except ValueError:
        try:
            return RestoreEnd(time=parse_time(text))
        except ValueError as error:
            raise ValueError(f"{error}, nor an offset") from None
    offset, index = position_of(place)
    if index:
        raise ValueError(
            f"a restore cannot end within an entry: give {offset} to leave out the entry of "
            f"position {text}, or {offset + 1} to include it"
        )
    return RestoreEnd(offset=offset)


def restore_options(command: Command) -> Command:
    """Add `--restore` and `--to`, passed as `restore_url` and `restore_end`, and `--skip-lost`."""
    command = click.option(
        "--skip-lost",
        is_flag=True,
        help="Restore although the backup lacks records from before the requested end.",
    )(command)
    command = click.option(
        "--to",
        "restore_end",
        type=ParsedType("end", parse_end),
        metavar="OFFSET|TIME",
        help="Restore only the records below this offset, or up to this time.  [default: all]",
    )(command)
    return click.option(
        "--restore",
        "restore_url",
        metavar="URL",
        help="Create the cluster from this backup (see corfu backup).",
    )(command)


def requested_end(url: str | None, end: RestoreEnd | None, *, skip_lost: bool) -> RestoreEnd:
    """Combine `--to` and `--skip-lost`. Raises CommandError for either without `--restore`."""
    if url is None and (end is not None or skip_lost):
        raise CommandError(f"{'--to' if end else '--skip-lost'} needs --restore URL", Status.USAGE)
    return (end or RestoreEnd())._replace(skips_lost=skip_lost)


async def plan_restore(url: str, end: RestoreEnd, progress: Progress) -> Restorer:
    """Open a backup, and decide what to restore. Raises CommandError and UsageError."""
    progress("reading the backup")
    store, catalog = await open_backup(url, progress)
    for problem in catalog.problems:
        warn(f"{problem}, so the restore points and entries that only it lists cannot be used")
    selector, (offset, end_time, ambiguous, skips_lost) = Selector(store, catalog, progress), end
    if ambiguous and float(ambiguous) < catalog.points()[-1].end + 1:
        raise CommandError(
            f"--to {ambiguous} can be a position or a Unix time: give an offset, or a time such as "
            "2026-05-01T12:00",
            Status.USAGE,
        )
    if end_time is not None:
        found = await selector.to_time(round(end_time * 1e6))
    else:
        found = selector.to_end() if offset is None else await selector.to_offset(offset)
    progress("")
    for text in found.warnings:
        warn(text)
    if skips_inputs := await selector.may_skip_inputs(found.plan):
        warn("groups that use process may skip records whose outputs are not restored")
    if (found.gaps or skips_inputs or catalog.problems) and not skips_lost:
        raise CommandError(
            "the restored cluster may lack records, and its readers would get no error: choose an "
            "intact restore point (see corfu backup show), or accept that with --skip-lost",
            Status.NO,
        )
    first_offset = first_offset_after(catalog.points(), time.time())
    newest = await _newest_intact(store, found.plan.point, catalog.points())
    restorer = Restorer(store, replace(found.plan, newest=newest), first_offset, progress)
    if await restorer.repeats_erasures():
        click.echo("clients are admitted once the archivers have repeated the erasures", err=True)
    if await restorer.has_unknown_erasures():
        warn(
            "erased records may return, because a cluster lists its erasures only after corfu "
            f"sequencer upgrade: repeat those that finished after {found.plan.point.time_text}"
        )
    if await restorer.overflows_pulsar_ids():
        warn(
            f"new records begin at offset {first_offset:,}, where programs that pack Pulsar's "
            "message ids into 64 bits overflow: check this machine's clock, and those programs"
        )
    if await restorer.has_paused_idle_archive():
        warn(f"{PAUSED_TEXT} --when-needed")
    return restorer


async def _newest_intact(
    store: ArchiveStore, own: RestorePoint, points: Sequence[RestorePoint]
) -> RestorePoint:
    """Return the newest point whose erasures can be read. Damage must not prevent every restore."""
    for point in takewhile(lambda each: each != own, reversed(points)):
        try:
            await LaterErasures.read(store, own, point)
        except BackupFileError as error:
            warn(f"{error}: repeat the erasures that only the point of {point.time_text} has seen")
        else:
            return point
    return own


def plan_text(restorer: Restorer) -> str:
    """Describe what is restored."""
    plan = restorer.plan
    return (
        f"the records below offset {plan.end}, with the groups and policies of "
        f"{plan.point.time_text}; new records begin at offset {restorer.first_offset}"
    )


async def report_access(restorer: Restorer, *, has_keys: bool, remedy: str) -> None:
    """Print how access to the new cluster differs. `remedy` tells how to get one with keys."""
    required = restorer.plan.requires_keys
    if not has_keys and required is not False:
        was = "required keys" if required else "may have required keys"
        warn(f"the backed-up cluster {was}, but anyone can read and delete the new one: {remedy}")
    if labels := await restorer.labels_with_rights():
        click.echo(
            "access keys are not restored; a new key gets the rules, quotas and gateway mark of "
            f"its name (corfu key create): {names_text(labels)}",
            err=True,
        )
    elif await restorer.lacks_rights():
        warn(
            "this restore point lacks the rules and quotas of tenants: set them again "
            "with corfu key allow and corfu key quota"
        )


async def restore_archive_into(restorer: Restorer, url: str, cluster: ClusterId) -> None:
    """Check the new cluster's object store, and copy the archive into it."""
    store = open_store(url)
    await check_store(store, f"check-{cluster.hex()}")
    await restorer.copy_archive([store], cluster)


def local_restore(
    url: str | None, end: RestoreEnd, store: str | None, archivers: int
) -> Restore | None:
    """Return what formats the folder of `corfu dev` from a backup; None without a `url`."""
    return None if url is None else _LocalRestore(url, end, store, archivers)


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
    end: RestoreEnd
    store: str | None
    archivers: int
    has_archive: bool = False
    _planned: Restorer | None = None

    def prepare(self, shape: Shape) -> Shape:
        """Decide what to restore. Return the shape, with keys if the old cluster required them."""
        if shape.keys:
            run(require_tls(self.url, self.store))
        with progress_line() as progress:
            self._planned = run(plan_restore(self.url, self.end, progress))
        if not self._planned.plan.requires_keys or shape.keys:
            return shape
        run(require_tls(self.store))
        click.echo("the backed-up cluster required keys, so the new one does too", err=True)
        return replace(shape, keys=True)

    def format(self, folder: Path, shape: Shape, key: ClusterKey | None) -> int:
        """Format all data folders from the backup. Return the number of archivers they need."""
        with progress_line() as progress:
            restorer = run(self._format(folder, shape, key, progress))
        click.echo(f"restored {plan_text(restorer)}", err=True)
        if self.has_archive:
            click.echo(PAUSED_TEXT, err=True)
        return self.archivers if self.has_archive else 0

    async def _format(
        self, folder: Path, shape: Shape, key: ClusterKey | None, progress: Progress
    ) -> Restorer:
        assert self._planned is not None
        plan, first_offset = self._planned.plan, self._planned.first_offset
        restorer = Restorer(open_store(self.url), plan, first_offset, progress)
        required = key is not None
        await report_access(
            restorer, has_keys=required, remedy="restore with --require-keys to avoid that"
        )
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
            folders = dict(enumerate(self._archiver_folders(folder)))
            await restorer.fill_archivers(folders, bootstrap, self.archivers)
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
        return restorer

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
