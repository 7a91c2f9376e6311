"""`corfu backup`: back up a cluster, and inspect or verify a backup."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import click

from corfu.archiver.stores.s3_environment import http_endpoints
from corfu.archiver.stores.store import ArchiveStore
from corfu.client.log_client import LogClient
from corfu.cluster.addresses import parse_addresses
from corfu.keys import Role
from corfu.messages import StoredFile
from corfu.runtime.listen_check import listening
from corfu.runtime.serving import locked
from corfu.text.display import duration_text, exact_time_text, size_text, timestamp_text
from corfu.tools.backup.catalog import Catalog, Progress, read_catalog, verify
from corfu.tools.backup.files import PREFIX, RestorePoint
from corfu.tools.backup.gaps import gaps_text
from corfu.tools.backup.plan import Planner
from corfu.tools.backup.stores import SharedFolder, folder_of, open_store, require_tls
from corfu.tools.backup.writer import BackupSettings, BackupWriter
from corfu.tools.cli.common.arguments import TIME
from corfu.tools.cli.common.common_options import CommonOptions, common_options
from corfu.tools.cli.common.failure import CommandError, SilentExit, Status
from corfu.tools.cli.common.options import output_option, own_key, require_role, warn
from corfu.tools.cli.common.progress import progress_line
from corfu.tools.cli.common.runner import run
from corfu.tools.cli.common.tables import counted, offset_range_text

_SKEW_S = 60


class _BackupGroup(click.Group):
    """The group of backup commands, in which `create` may be omitted."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Insert `create` unless the first argument is a command or asks for help."""
        if args and args[0] not in (*self.commands, *ctx.help_option_names):
            args = ["create", *args]
        return super().parse_args(ctx, args)


@click.group(
    cls=_BackupGroup,
    epilog="""\
\b
Examples:
  corfu backup /mnt/backup/shop                          short for corfu backup create
  corfu backup s3://bucket/shop --follow --keep 7d       stay at most 90 s behind
  corfu backup show s3://bucket/shop
  corfu backup verify s3://bucket/shop
  corfu dev --data drill --restore s3://bucket/shop      restore into a new cluster
  corfu deploy init new.toml --restore s3://bucket/shop --to 2026-05-01T12:00
""",
)
def backup() -> None:
    """Back up the cluster to a folder or to S3, and check backups."""


@backup.command(
    epilog="""\
\b
Examples:
  corfu backup /mnt/backup/shop                       copy what is new, and exit
  corfu backup s3://bucket/shop --follow --keep 7d    add a restore point every 30 s

URL is a folder or s3://BUCKET/PREFIX, and belongs to one cluster. S3 is configured with the usual
AWS_* variables. Run one backup for a URL at a time. An interrupted backup leaves the earlier
restore points valid, and the next run continues with what was copied. Key files and compression
dictionaries are not backed up. Only --keep needs the right to delete.

Trims and retention do not wait for a backup. If they have deleted records before they were copied,
the command adds the new point, names those offsets, and exits with 1. With --follow it goes on, and
also waits through outages of the cluster and the store. The cluster then expects it to run, until
corfu service remove. It also does after three runs at equal intervals of 10 minutes or more.
"""
)
@click.argument("url")
@click.option("--follow", is_flag=True, help="Keep adding restore points until interrupted.")
@click.option(
    "--keep",
    "keep_s",
    type=TIME,
    metavar="TIME",
    help="Keep the restore points of this period, such as 7d, and delete the files that only "
    "older ones need.  [default: keep all]",
)
@click.option(
    "--recheck",
    is_flag=True,
    help="Look for missing files now, and copy them again.  [default: hourly in S3, else at once]",
)
@common_options
def create(url: str, follow: bool, keep_s: int | None, recheck: bool, opts: CommonOptions) -> None:
    """Copy everything that is new since the last backup, and add a restore point."""
    require_role(Role.ADMIN, "a backup")
    rechecks = recheck or folder_of(url) is not None
    settings = BackupSettings(keep_s=keep_s, timeout_s=opts.timeout, rechecks=rechecks)
    name = str(folder.absolute()) if (folder := folder_of(url)) is not None else url
    key = own_key()
    endpoints = http_endpoints("backup") if key and folder_of(url) is None else []

    async def work(log: LogClient) -> bool:
        replicas = parse_addresses(opts.cluster)
        async with listening(endpoints, replicas, key, partial(click.echo, err=True), opts.timeout):
            return await _back_up(log, store, settings, progress, opts, name=name, follow=follow)

    with writable_store(url) as store, progress_line() as progress:
        progress("connecting")
        is_done = opts.run(work)
    if not is_done:
        raise SilentExit(Status.NO)


@contextmanager
def writable_store(url: str, *, leaves_room: bool = True) -> Iterator[ArchiveStore]:
    """Yield the store at a URL. A folder is created and locked."""
    if (folder := folder_of(url)) is None:
        yield open_store(url)
        return
    _make_folder(folder)
    with locked(folder, CommandError(f"another backup is writing to {folder}", Status.LOCAL)):
        store = SharedFolder(folder, leaves_room=leaves_room)
        store.remove_temporary_files(PREFIX)
        if exposed := store.make_files_private(PREFIX):
            warn(
                f"other users have access to {counted(exposed, 'file')} in {folder}, whose mode "
                "cannot be changed: run chmod 700 on the folder, or restrict its mount"
            )
        yield store


def _make_folder(folder: Path) -> None:
    if folder.exists() and not folder.is_dir():
        raise CommandError(f"cannot use {folder}: it is not a folder", Status.LOCAL)
    # It will hold every record, whatever the access keys allow.
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)


async def _back_up(
    log: LogClient,
    store: ArchiveStore,
    settings: BackupSettings,
    progress: Progress,
    opts: CommonOptions,
    *,
    name: str,
    follow: bool,
) -> bool:
    """Add restore points. Return False if one has a gap, or expired ones were not deleted.

    `name` identifies the backup as a service.
    """
    writer = BackupWriter(
        log, store, settings, wall=log.internals.wall_time, progress=progress, warn=_warn
    )
    if follow:
        await writer.follow(name, partial(_print_point, writer, opts, progress))
    point = await writer.add_point()
    _print_point(writer, opts, progress, point)
    await writer.report_run(name)
    has_gap = point.missed_from is not None or not all(gap.is_deleted for gap in point.gaps)
    return not has_gap and (settings.keep_s is None or writer.cleanup_error is None)


def _warn(text: str) -> None:
    click.echo(f"{timestamp_text(time.time())} warning: {text}", err=True)


def _print_point(
    writer: BackupWriter, opts: CommonOptions, progress: Progress, point: RestorePoint
) -> None:
    written, writer.bytes_written = writer.bytes_written, 0
    progress("")
    for text in _gap_lines(point):
        _warn(text)
    found = {"time": point.time_ms / 1000, "offset": point.end, "written_bytes": written}
    opts.report(
        {**found, "missed": _missed_json(point), "gaps": _gaps_json(point)},
        f"{point.time_text} backed up the log below offset "
        f"{point.end}, and wrote {size_text(written)}",
    )


def _gap_lines(point: RestorePoint) -> Iterator[str]:
    ending = "before a backup included them: back up more often, or lengthen the retention"
    if point.missed_from is not None:
        offsets = offset_range_text(point.missed_from, point.log_start)
        yield f"THE BACKUP HAS A GAP: a trim deleted {offsets} {ending}"
    if expired := gaps_text([gap for gap in point.gaps if not gap.is_deleted]):
        yield f"THE BACKUP HAS A GAP: the cluster deleted the records of {expired} {ending}"
    if deleted := gaps_text([gap for gap in point.gaps if gap.is_deleted]):
        yield f"the backup has a gap in deleted streams, and lacks any records of {deleted}"


def _gaps_json(point: RestorePoint) -> list[dict[str, object]]:
    return [
        {
            "stream": gap.stream or None,
            "start": gap.start,
            "end": gap.end,
            "deleted": gap.is_deleted,
        }
        for gap in point.gaps
    ]


def _missed_json(point: RestorePoint) -> dict[str, int] | None:
    if point.missed_from is None:
        return None
    return {"start": point.missed_from, "end": point.log_start}


@backup.command(
    epilog="""\
\b
Examples:
  corfu backup show s3://bucket/shop
  corfu backup show /mnt/backup/shop -o json

A restore to offset N has the records below N. This command needs no cluster, and reads only the
backup's indexes; corfu backup verify reads everything. It exits with 1 if a file is missing.
"""
)
@click.argument("url")
@output_option
def show(url: str, output: str) -> None:
    """Show the offsets and times to which a backup can be restored."""
    with progress_line() as progress:
        catalog = run(open_backup(url, progress))[1]
    missing = sorted(catalog.missing.union(problem.name for problem in catalog.problems))
    if output == "json":
        click.echo(json.dumps(_as_json(catalog, missing)))
    else:
        click.echo("\n".join(_lines(catalog, missing)))
    if missing:
        raise SilentExit(Status.NO)


async def open_backup(
    url: str, progress: Progress = lambda _: None, *, allows_only_damage: bool = False
) -> tuple[ArchiveStore, Catalog]:
    """Return a backup's store and contents. Raises CommandError if it has no restore point."""
    store = open_store(url)
    catalog = await read_catalog(store, progress)
    if any(point.requires_keys for point in catalog.points()):
        await require_tls(url)
    if catalog.points() or (allows_only_damage and catalog.problems):
        return store, catalog
    why = "its first backup has not finished" if catalog.listing.count else "check the URL"
    raise CommandError(
        f"{url} has no restore point: {next(iter(catalog.problems), why)}", Status.NO
    )


def _lines(catalog: Catalog, missing: list[str]) -> Iterator[str]:
    points = catalog.points()
    newest = points[-1].time_ms / 1000
    yield (
        f"backup of cluster {catalog.cluster.hex()}: {counted(len(points), 'restore point')}, "
        f"{size_text(catalog.listing.size)} in {counted(catalog.listing.count, 'file')}"
    )
    age = duration_text(max(0.0, time.time() - newest))
    yield f"newest: offset {points[-1].end}, at {points[-1].time_text}, {age} ago"
    yield "it can be restored to:"
    for first, last, first_ms, last_ms in Planner(catalog).ranges():
        offsets = f"offset {first}" if first == last else f"offsets {first} to {last}"
        times = dict.fromkeys(exact_time_text(each / 1000) for each in (first_ms, last_ms))
        yield f"  {offsets}, backed up {' to '.join(times)}"
    for start, end in Planner(catalog).evicted_ranges():
        yield f"  offsets {start} to {end}, from archive files: the restore checks what they lack"
    yield from (line for point in points for line in _gap_lines(point))
    if future := [point for point in points if point.time_ms / 1000 > time.time() + _SKEW_S]:
        count = counted(len(future), "restore point")
        yield f"{count} in the future, from {future[0].time_text}: a clock is wrong, or was then"
    if missing:
        yield f"{counted(len(missing), 'file')} missing or damaged: run corfu backup verify"


def _as_json(catalog: Catalog, missing: list[str]) -> dict[str, object]:
    points = catalog.points()
    return {
        "cluster": catalog.cluster.hex(),
        "points": len(points),
        "offset": points[-1].end,
        "time": points[-1].time_ms / 1000,
        "bytes": catalog.listing.size,
        "ranges": [
            {"first": first, "last": last, "first_time": since / 1000, "last_time": until / 1000}
            for first, last, since, until in Planner(catalog).ranges()
        ],
        "missed": list(filter(None, map(_missed_json, points))),
        "gaps": [gap for point in points for gap in _gaps_json(point)],
        "evicted_ranges": [
            {"first": first, "last": last} for first, last in Planner(catalog).evicted_ranges()
        ],
        "bad_files": missing,
    }


@backup.command(
    "verify",
    epilog="""\
\b
Examples:
  corfu backup verify s3://bucket/shop
  corfu backup verify /mnt/backup/shop -o json

It needs no cluster, and exits with 1 if a file is missing or damaged. Delete a damaged file, and
run corfu backup --recheck: that copies again what the new restore point needs.
""",
)
@click.argument("url")
@output_option
def verify_(url: str, output: str) -> None:
    """Read every file of a backup, and name those that are missing or damaged."""
    with progress_line() as progress:
        run(_verify(url, output, progress))


async def _verify(url: str, output: str, progress: Progress) -> None:
    store, catalog = await open_backup(url, progress, allows_only_damage=True)
    count = size = 0

    def on_file(file: StoredFile) -> None:
        nonlocal count, size
        progress(f"verifying: {size_text(size)} of about {size_text(catalog.listing.size)}")
        count += 1
        size += file.size

    problems = await verify(store, catalog, on_file)
    progress("")
    if output == "json":
        found = [{"file": problem.name, "problem": str(problem)} for problem in problems]
        click.echo(json.dumps({"files": count, "bytes": size, "problems": found}))
    else:
        for problem in problems:
            click.echo(problem)
        result = counted(len(problems), "problem") if problems else "all are intact"
        click.echo(f"verified {counted(count, 'file')} with {size_text(size)}: {result}")
    if problems:
        raise SilentExit(Status.NO)
