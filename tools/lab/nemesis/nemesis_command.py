"""The `corfu nemesis` command: injects faults into a local cluster and checks for data loss."""

from __future__ import annotations

import json
import secrets
import shutil
import sys
import tempfile
import textwrap
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

import click

from corfu.errors import UnavailableError
from corfu.tools.cli.common.failure import STATUS_HELP, CommandError, SilentExit, Status
from corfu.tools.cli.common.options import POSITIVE, copies_option, option, output_option, use_key
from corfu.tools.cli.common.runner import run
from corfu.tools.cli.common.tables import new_console
from corfu.tools.cli.local.free_ports import free_base_port
from corfu.tools.cli.local.local_cluster import LocalCluster, Shape, open_cluster, set_option
from corfu.tools.lab.history.check_command import check_files
from corfu.tools.lab.history.recording import write_recording
from corfu.tools.lab.workload.load import Clients
from corfu.tools.lab.workload.verify_command import transactions_option
from corfu.types import SyncMode

from .plan import FaultKind, survivable_kinds
from .report import (
    STRICT,
    NemesisReport,
    as_json,
    delay_table,
    options_for,
    service_lines,
    totals_line,
)
from .run import NemesisRun, RunOptions
from .services import ARCHIVE_SETTINGS, require_extras

CYCLES = 20
BANK_CLIENTS = 4

KINDS_TEXT = "\n".join(
    f"  {line}" for line in textwrap.wrap(", ".join(FaultKind), 90, break_on_hyphens=False)
)

EPILOG = f"""\
\b
Fault kinds (kill: SIGKILL; restart: SIGTERM; stop: SIGSTOP for 2-10 s, or 5-16 s for members):
{KINDS_TEXT}

\b
Examples:
  corfu nemesis                                   20 cycles, drawn from a random seed
  corfu nemesis --cycles 60 --seed 7 --resume-leader-s 1 --resume-unit-s 2
  corfu nemesis --kind kill-leader --cycles 10    one kind of fault only
  corfu nemesis --members 0                       without streams and a group
  corfu nemesis --transactions 16                 also run a bank, whose total must not change
  corfu nemesis --require-keys                    encrypt all traffic and require keys
  corfu nemesis --kafka --kind kill-gateway       kill gateways under a Kafka client
  corfu nemesis --all-features --minutes 60       gateways, archive, bank and keys for an hour
  corfu nemesis --data run --history run.jsonl    keep the folder and the history
  corfu nemesis --set unit_dead_s=3               test a sequencer setting
  corfu nemesis --check run.jsonl                 check a saved history again

A seed always produces the same faults. Their victims depend on the current leader and layout.
Each cycle injects one fault that the log guarantees to survive. The nemesis restarts killed
processes and formats wiped units; the cluster must do all other recovery itself. At the end,
redundancy must be full, the consumer group must have caught up, and the history of all clients and
members must be free of violations. Clients also append in bursts, and each client's records must be
in the order of its calls: within each stream, or across streams with ordered=True.

Each gateway protocol gets a producer and a consumer from its usual Python library (extra `bench`).
Every acknowledged record must be consumed in the order of its key, both during the run and by a new
consumer at the end. Only Kinesis may store a record twice. No client trims if there are gateways.

Exit status 1 means that a rule was violated or the cluster did not recover. The folder and the
history are then kept.

{STATUS_HELP}"""


@click.command(epilog=EPILOG)
@option(
    "--cycles",
    help=f"Inject this many faults, one after another.  [default: {CYCLES} without --minutes]",
)
@option(
    "--minutes", type=POSITIVE, help="Inject faults for N minutes, or until --cycles is reached."
)
@option("--seed", type=click.IntRange(0), help="Draw the faults from this seed.  [default: random]")
@click.option(
    "--kind",
    "kinds",
    multiple=True,
    type=click.Choice([kind.value for kind in FaultKind]),
    metavar="KIND",
    help="Inject only faults of this kind; can be repeated.  [default: all]",
)
@option("--sequencers", type=int, default=3, help="Run N sequencer replicas.")
@option("--chains", type=int, default=2, help="Run N chains.")
@copies_option(type=int, default=3, help="Put N units in each chain.")
@option("--spares", type=int, default=2, help="Run N spare units.")
@click.option(
    "--sync",
    type=click.Choice([mode.value for mode in SyncMode]),
    default=SyncMode.ALWAYS.value,
    show_default=True,
    help="Acknowledge appends after fsync (always) or once they are in the page cache (os).",
)
@option(
    "--clients",
    type=click.IntRange(1, 64),
    default=4,
    help="Run N client processes that append, read, follow, fill and trim. Half of them use "
    "ordered=True, and half use the append paths for distant hosts.",
)
@option(
    "--members",
    type=click.IntRange(0, 64),
    default=3,
    help="Run N consumer group members that share the records of two streams.",
)
@transactions_option
@click.option(
    "--other-python",
    type=click.Path(exists=True, dir_okay=False, executable=True),
    metavar="FILE",
    help="Run every second native client and member with this Python, in which another release "
    "of corfu-log is installed.",
)
@option(
    "--base-port",
    type=click.IntRange(1, 65535),
    help="Use UDP ports from N upwards.  [default: free ports]",
)
@click.option(
    "--require-keys",
    "keys",
    is_flag=True,
    help="Create keys for the cluster and require them.",
)
@click.option("--kafka", is_flag=True, help="Also run two Kafka gateways, with confluent-kafka.")
@click.option("--kinesis", is_flag=True, help="Also run a Kinesis gateway, with boto3.")
@click.option("--pulsar", is_flag=True, help="Also run two Pulsar gateways, with pulsar-client.")
@click.option(
    "--archive",
    is_flag=True,
    help="Also run two archivers, and let the units evict entries after 10 s.",
)
@click.option(
    "--maintenance",
    is_flag=True,
    help="Also draw the faults maintenance, restart-leader, restart-machine, change-copies and "
    "retire-chain.",
)
@click.option(
    "--all-features",
    is_flag=True,
    help="Use --kafka --kinesis --pulsar --archive --maintenance --require-keys "
    f"--transactions {BANK_CLIENTS}.",
)
@set_option
@click.option(
    "--data",
    "folder",
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="Create the cluster in DIR and keep it.  [default: a temporary folder]",
)
@click.option(
    "--history",
    type=click.Path(path_type=Path, dir_okay=False),
    metavar="FILE",
    help="Save the history of all clients to FILE, as JSON lines.",
)
@click.option(
    "--resume-leader-s",
    type=POSITIVE,
    metavar="SECONDS",
    help="Fail if appends take longer (p99) to resume when a leader is lost.",
)
@click.option(
    "--resume-unit-s",
    type=POSITIVE,
    metavar="SECONDS",
    help="Fail if appends take longer (p99) to resume when a storage unit is lost.",
)
@click.option(
    "--check",
    "kept",
    type=click.Path(path_type=Path, exists=True, dir_okay=False),
    metavar="FILE",
    help="Check the history in FILE instead of running a cluster.",
)
@output_option
def nemesis(
    cycles: int | None,
    minutes: float | None,
    seed: int | None,
    kinds: tuple[str, ...],
    sequencers: int,
    chains: int,
    replicas: int,
    spares: int,
    sync: str,
    clients: int,
    members: int,
    bank_clients: int,
    base_port: int | None,
    keys: bool,
    kafka: bool,
    kinesis: bool,
    pulsar: bool,
    archive: bool,
    maintenance: bool,
    all_features: bool,
    settings: tuple[str, ...],
    other_python: str | None,
    folder: Path | None,
    history: Path | None,
    resume_leader_s: float | None,
    resume_unit_s: float | None,
    kept: Path | None,
    output: str,
) -> None:
    """Kill, pause and wipe the servers of a local cluster under load, and check the log."""
    if kept is not None:
        # A nemesis history is always checked strictly, whatever options the file records.
        sys.exit(
            check_files((kept,), lambda found: options_for(found.history), output, needs_final=True)
        )
    count_ = sequencers + chains * replicas + spares
    shape = Shape(
        base_port=base_port or free_base_port(count_),
        sequencers=sequencers,
        chains=chains,
        replicas=replicas,
        spares=spares,
        sync=SyncMode(sync),
        keys=keys or all_features,
    )
    wanted = {"kafka": kafka, "kinesis": kinesis, "pulsar": pulsar}
    protocols = tuple(name for name, is_wanted in wanted.items() if is_wanted or all_features)
    require_extras(protocols)
    bank_clients = bank_clients or (BANK_CLIENTS if all_features else 0)
    options = RunOptions(
        seed=secrets.randbelow(1_000_000) if seed is None else seed,
        kinds=tuple(map(FaultKind, kinds)),
        cycles=cycles or (None if minutes else CYCLES),
        minutes=minutes,
        # A trim would remove the gateways' records and tables.
        clients=Clients(
            clients,
            members=members,
            bank_clients=bank_clients,
            trims=not protocols,
            other_python=other_python,
        ),
        protocols=protocols,
        archive=archive or all_features,
        leader_s=resume_leader_s,
        unit_s=resume_unit_s,
    )
    options = replace(options, kinds=_kinds(shape, options, maintenance or all_features))
    if history is not None:
        # Fail now if the file is not writable, and not after a long run.
        history.open("w").close()
    # With -o json, stdout carries only the report.
    echo = partial(click.echo, err=output == "json")
    report = _run_in(folder, partial(_run, shape, options, settings, history, echo))
    _show(report, output)
    sys.exit(report.status)


def _kinds(shape: Shape, options: RunOptions, maintenance: bool) -> tuple[FaultKind, ...]:
    """Return the requested kinds of fault, or else all that are possible."""
    wanted = options.kinds or tuple(FaultKind)
    found = survivable_kinds(
        wanted,
        sequencers=shape.sequencers,
        replicas=shape.replicas,
        spares=shape.spares,
        members=options.clients.members,
        bank_clients=options.clients.bank_clients,
        gateways=bool(options.protocols),
        archive=options.archive,
        chains=shape.chains,
        maintenance=maintenance or bool(options.kinds),
    )
    if options.kinds and (excluded := sorted(set(wanted) - set(found))):
        raise CommandError(
            f"a cluster of this shape cannot survive or does not support {', '.join(excluded)}: "
            "increase --sequencers, --copies, --spares, --members or --transactions, or add a "
            "gateway or --archive",
            Status.USAGE,
        )
    return found


def _run_in(folder: Path | None, run_at: Callable[[Path], NemesisReport]) -> NemesisReport:
    """Run in `folder`, or in a temporary folder that is kept only after a violation."""
    if folder is not None:
        return run_at(folder.absolute())
    temporary = Path(tempfile.mkdtemp(prefix="corfu-nemesis-"))
    try:
        report = run_at(temporary)
    except (KeyboardInterrupt, SilentExit, CommandError, UnavailableError):
        shutil.rmtree(temporary, ignore_errors=True)
        raise
    if report.violations:
        return report
    shutil.rmtree(temporary, ignore_errors=True)
    return replace(report, kept=None)


def _run(
    shape: Shape,
    options: RunOptions,
    settings: tuple[str, ...],
    history: Path | None,
    echo: Callable[[str], None],
    folder: Path,
) -> NemesisReport:
    began = time.monotonic()
    settings = (*ARCHIVE_SETTINGS, *settings) if options.archive else settings
    cluster = open_cluster(
        folder, lambda known: _require_new_cluster(folder, known, shape), settings
    )
    # Also for a cluster without keys: a key in the environment belongs to another cluster.
    use_key(cluster.key)
    echo(_announcement(cluster, options))
    nemesis_run = NemesisRun(cluster, options, echo)
    try:
        run(nemesis_run.run())
    finally:
        cluster.close()
    report = nemesis_run.report(time.monotonic() - began)
    path = history or (folder / "history.jsonl" if report.violations else None)
    if path is not None:
        used = options_for(nemesis_run.history)
        stored = None if used == STRICT else used
        write_recording(path, nemesis_run.history, nemesis_run.final, stored)
        echo(f"history: {path}")
    return replace(report, kept=str(folder))


def _require_new_cluster(folder: Path, known: Shape | None, shape: Shape) -> Shape:
    if known is not None:
        raise CommandError(
            f"{folder} already contains a cluster, whose records would fail the check: "
            "pass a new folder to --data",
            Status.USAGE,
        )
    return shape


def _announcement(cluster: LocalCluster, options: RunOptions) -> str:
    shape, clients = cluster.shape, options.clients
    parts = (
        options.cycles and f"{options.cycles} cycles",
        options.minutes and f"{options.minutes:g} minutes",
        f"{shape.sequencers} replicas, {shape.chains} chains of {shape.replicas} units",
        f"{shape.spares} spares",
        shape.keys and "keys required",
        f"sync {shape.sync}, {clients.count} clients, {clients.members} members",
        clients.bank_clients and f"{clients.bank_clients} bank clients",
        *options.protocols,
        options.archive and "archive",
    )
    listed = ", ".join(str(part) for part in parts if part)
    return f"seed {options.seed}: {listed}, in {cluster.folder}"


def _show(report: NemesisReport, output: str) -> None:
    if output == "json":
        click.echo(json.dumps(as_json(report), indent=2))
        return
    console = new_console(highlight=False)
    if report.faults:
        console.print(delay_table(report.faults), soft_wrap=True)
    if report.totals is not None:
        console.print(totals_line(report.totals), soft_wrap=True)
    for line in service_lines(report):
        console.print(line, soft_wrap=True)
    for violation in report.violations:
        console.print(f"VIOLATION: {violation}", style="bold red", soft_wrap=True, markup=False)
    if report.kept is not None:
        console.print(f"folder: {report.kept}", soft_wrap=True)
    if not report.violations:
        console.print(
            f"{len(report.faults)} faults in {report.seconds:.0f} s: no records lost, duplicated "
            "or reordered; redundancy is full",
            style="bold green",
            soft_wrap=True,
        )
