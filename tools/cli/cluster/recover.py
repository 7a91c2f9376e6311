"""`corfu recover`: recover from lost replicas, or from the power loss of a chain."""

from __future__ import annotations

import json
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

import click

from corfu.archiver.stores.store import ArchiveStore
from corfu.cluster.addresses import parse_addresses
from corfu.messages import OffsetRun
from corfu.runtime.key_files import find_cluster_keys
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state.archive import config_of
from corfu.tools.backup.stores import open_store, require_tls
from corfu.tools.cli.common.common_options import dry_run_option, yes_option
from corfu.tools.cli.common.failure import CommandError, SilentExit, Status
from corfu.tools.cli.common.options import output_option, replicas_option, warn
from corfu.tools.cli.common.progress import progress_line
from corfu.tools.cli.common.prompts import confirm_or_fail, on_terminal
from corfu.tools.cli.common.runner import run
from corfu.tools.cli.lifecycle.backup import writable_store
from corfu.tools.recovery.chains import ChainPlan, ChainRecovery
from corfu.tools.recovery.directory import FoundStream
from corfu.tools.recovery.replicas import ReplicaPlan, ReplicaRecovery
from corfu.tools.recovery.salvage import Salvage, SalvageResult
from corfu.tools.recovery.servers import ids_text
from corfu.tools.recovery.survivor import read_survivor

from .recover_sources import (
    DirectoryOptions,
    OnlineOptions,
    directory_options,
    online_options,
    open_folder,
    open_units,
    read_directory,
)

_RUNS_SHOWN = 20
_Report = tuple[dict[str, object], list[str]]
"""A result as JSON, and as lines of text."""


@click.group(
    epilog="""\
\b
Examples:
  corfu recover replicas /data/replica-1 --dry-run      most replicas are lost
  corfu recover salvage ./backup /mnt/unit-* --dry-run  all replicas are lost
  corfu recover chains --dry-run                        a chain lost power with --sync os

Keep all data folders, and format none. Each command has a dry run, says what may be lost, and can
be run again if it was interrupted. See docs/operate/runbooks.md.
"""
)
def recover() -> None:
    """Recover from lost replicas, or from the power loss of a chain."""


def _print(report: _Report, output: str, *, dry_run: bool, done: str) -> None:
    fields, lines = report
    if output == "json":
        click.echo(json.dumps({"dry_run": dry_run, **fields}))
    else:
        click.echo("\n".join([*lines, "dry run: nothing was changed" if dry_run else done]))


def _confirm(report: _Report, *, yes: bool) -> None:
    if yes:
        return
    click.echo("\n".join(report[1]), err=True)
    if not on_terminal():
        raise CommandError("a recovery cannot be undone: add --yes, or --dry-run", Status.USAGE)
    confirm_or_fail("Recover?", "nothing was changed")


def _directory_report(streams: Sequence[FoundStream], notes: Sequence[str]) -> _Report:
    lines = [
        f"stream {each.id} is named {each.name}: {each.sample or 'no sample'}" for each in streams
    ]
    if any(each.name == f"recovered-{each.id}" for each in streams):
        lines.append("to give streams their own names, use --stream, --table or --guarded ID=NAME")
    fields: dict[str, object] = {"streams": [each._asdict() for each in streams], "notes": notes}
    return fields, [*lines, *(f"note: {note}" for note in notes)]


def _lost_report(runs: Sequence[OffsetRun]) -> _Report:
    count = sum(len(each.offsets) for each in runs)
    lines = [f"offsets that are LOST: {count:,}"]
    for each in runs[:_RUNS_SHOWN]:
        steps = f", in steps of {each.step}" if each.step > 1 else ""
        lines.append(f"  {each.start} to {each.end - 1}{steps}")
    if len(runs) > _RUNS_SHOWN:
        lines.append("  and more: -o json lists all")
    if runs:
        lines.append("note: readers must skip LOST offsets, and older tables cannot be loaded")
    lost = [{"start": each.start, "end": each.end, "step": each.step} for each in runs]
    return {"lost_offsets": count, "lost": lost}, lines


@recover.command(
    epilog="""\
\b
Examples:
  corfu recover replicas /data/replica-1 --dry-run
  corfu recover replicas /data/replica-1 --key cluster.key --archive /data/archiver-1
  corfu recover replicas /data/replica-1 --without 2 --without 5 --stream 17=orders

Stop the surviving replica, and leave the units running. They are fenced against the old replicas,
and tell the survivor what it has missed. Then start it: it is the only replica until you replace
the others with corfu sequencer replace.
"""
)
@click.argument("folder", type=click.Path(path_type=Path))
@directory_options
@online_options
def replicas(folder: Path, sources: DirectoryOptions, options: OnlineOptions) -> None:
    """Make the replica in FOLDER the only one, after a majority of the replicas was lost."""
    settings = SequencerSettings()
    with open_folder(folder, read_only=options.dry_run) as disk, progress_line() as progress:
        survivor = read_survivor(disk, settings)
        config, state = config_of(survivor.directory), survivor.state
        urls = sources.archives or ((config.store,) if config and config.store else ())
        peers = (*options.units, *(unit.address for unit in state.active.units))

        async def work(plan: ReplicaPlan | None) -> ReplicaPlan:
            if find_cluster_keys(options.key, warn):
                await require_tls(*urls)
            async with options.connect(peers, state.cluster) as servers:
                stores = list(map(open_store, urls))
                recovery = ReplicaRecovery(
                    servers, survivor, stores, sources.hints, settings, progress
                )
                if plan is None:
                    return await recovery.plan(options.units)
                return await recovery.carry_out(plan, disk, options.without)

        plan = run(work(None))
        if not options.dry_run:
            progress("")
            _confirm(_replica_report(plan), yes=options.yes)
            plan = run(work(plan))
    done = "recovered: start this replica, and restart the archivers, gateways and clients"
    _print(_replica_report(plan), options.output, dry_run=options.dry_run, done=done)


def _replica_report(plan: ReplicaPlan) -> _Report:
    state, view = plan.state, plan.view
    removed = [each.id for each in state.vacancies]
    fields, lines = _directory_report(plan.streams, plan.notes)
    fields |= {
        "replica": state.replicas[0].id,
        "replicas_to_replace": removed,
        "epoch": state.last_epoch,
        "tail": state.reserved_until,
        "units": sorted(view.members),
        "missing_units": view.missing,
    }
    return fields, [
        f"replica {state.replicas[0].id} becomes the only replica; to be replaced afterwards: "
        f"{ids_text(removed) or 'none'}",
        f"units that keep their entries: {ids_text(view.members)}",
        f"units that are missing: {ids_text(view.missing) or 'none'}",
        f"appends continue at offset {state.reserved_until:,}",
        *lines,
    ]


@recover.command(
    epilog="""\
\b
Examples:
  corfu recover chains --dry-run
  corfu recover chains --key cluster.key
  corfu recover chains --without 6      the disk of unit 6 is lost too

Start the replicas and the units first. Every entry that is intact at any unit of its chain is kept.
Offsets that may have been acknowledged, and that no unit has, become LOST.
"""
)
@replicas_option(required=True)
@online_options
def chains(cluster: str, options: OnlineOptions) -> None:
    """Recover each chain whose units have all lost power while running with --sync os."""
    addresses = parse_addresses(cluster)
    with progress_line() as progress:

        async def work(plan: ChainPlan | None) -> ChainPlan:
            async with options.connect(addresses, None) as servers:
                recovery = ChainRecovery(servers, addresses, progress)
                if plan is None:
                    return await recovery.plan(options.units)
                await recovery.carry_out(plan, options.without)
                return plan

        plan = run(work(None))
        if not plan.resuming:
            raise CommandError(
                "no chain waits after a power loss. If units do not answer, start them, upgrade "
                "them, or give their new addresses with --unit",
                Status.NO,
            )
        if not options.dry_run:
            progress("")
            _confirm(_chain_report(plan), yes=options.yes)
            run(work(plan))
    done = "recovered: the units serve again"
    _print(_chain_report(plan), options.output, dry_run=options.dry_run, done=done)


def _chain_report(plan: ChainPlan) -> _Report:
    fields, lines = _lost_report(plan.lost)
    missing = sorted(plan.missing)
    fields |= {"units": sorted(plan.resuming), "missing_units": missing, "kept_offsets": plan.kept}
    return fields, [
        f"units that have lost power: {ids_text(plan.resuming)}",
        f"units that are missing: {ids_text(missing) or 'none'}",
        f"offsets that are kept: {plan.kept:,}",
        *lines,
    ]


@recover.command(
    epilog="""\
\b
Examples:
  corfu recover salvage ./salvaged /mnt/storage-1 /mnt/storage-4 --dry-run
  corfu recover salvage ./salvaged /mnt/storage-* --archive s3://bucket/archive
  corfu recover salvage ./salvaged /mnt/storage-* --directory s3://bucket/backup

Stop the units, and give at least one folder of each chain. The folders are only read. Restore the
result like any backup, with corfu deploy init --restore or corfu dev --restore.

Without --yes, it reads the folders twice, and needs a confirmation before it writes records that
may have been erased or deleted.

The exit status is 1 if offsets are LOST or a chain is missing. That backup can be restored too.
"""
)
@click.argument("url")
@click.argument("folders", nargs=-1, required=True, type=click.Path(path_type=Path))
@click.option(
    "--directory",
    metavar="URL|FOLDER",
    help="Take names, groups and policies from this older backup, or folder of a replica.",
)
@click.option("--skip-lost", is_flag=True, help="Store LOST offsets as junk, which readers skip.")
@directory_options
@dry_run_option
@yes_option
@output_option
def salvage(
    url: str,
    folders: tuple[Path, ...],
    directory: str | None,
    skip_lost: bool,
    sources: DirectoryOptions,
    dry_run: bool,
    yes: bool,
    output: str,
) -> None:
    """Write a backup to URL from the FOLDERS of units, after all replicas were lost."""
    with ExitStack() as stack:
        progress = stack.enter_context(progress_line())
        units = open_units(stack, folders, progress)
        target = None if dry_run else stack.enter_context(writable_store(url, leaves_room=False))

        async def work(store: ArchiveStore | None) -> SalvageResult:
            if units.requires_keys:
                await require_tls(url, directory, *sources.archives)
            known = await read_directory(directory, units.layout.cluster) if directory else None
            stores, time_ms = list(map(open_store, sources.archives)), int(1000 * time.time())
            job = Salvage(units, store, progress, skips_lost=skip_lost, warn=warn)
            return await job.run(known, stores, sources.hints, time_ms)

        if not (dry_run or yes) and (plan := run(work(None))).may_revive:
            progress("")
            _confirm(_salvage_report(plan), yes=False)
        result = run(work(target))
    _print(_salvage_report(result), output, dry_run=dry_run, done=f"the backup is in {url}")
    if result.lost or units.missing_chains():
        raise SilentExit(Status.NO)


def _salvage_report(result: SalvageResult) -> _Report:
    start, end = result.offsets
    fields, lines = _directory_report(result.streams, result.notes)
    lost, lost_lines = _lost_report([OffsetRun(*each, 1) for each in result.lost])
    counts = {"entries": result.entries, "archive_files": result.archive_files}
    return {"start": start, "end": end, **counts, **lost, **fields}, [
        f"the log has the offsets from {start:,} to below {end:,}",
        f"entries from the units: {result.entries:,}",
        f"files from the archive: {result.archive_files:,}",
        *lost_lines,
        *lines,
    ]
