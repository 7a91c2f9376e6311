"""The `corfu verify` command: runs a workload on a live cluster and checks its history."""

from __future__ import annotations

import json
import secrets
import shutil
import sys
import tempfile
from pathlib import Path
from typing import Any

import click

from corfu.formats.compression import LEVELS_MAX
from corfu.keys import Role
from corfu.tools.cli.common.compression_options import compression_of_options, dictionary_option
from corfu.tools.cli.common.failure import STATUS_HELP, CommandError, Status
from corfu.tools.cli.common.options import (
    POSITIVE,
    cluster_option,
    number_option,
    option,
    output_option,
    require_role,
)
from corfu.tools.cli.common.runner import run
from corfu.tools.cli.common.tables import new_console
from corfu.tools.lab.history.recording import write_recording
from corfu.tools.lab.history.summary import (
    NO_VIOLATIONS,
    TABLE_COLUMNS,
    describe_violation,
    summary_json,
    summary_of,
    summary_table,
    violation_json,
)

from .bank import ACCOUNTS
from .verify_run import VerifyRequest, VerifyRun

EPILOG = f"""\
\b
Examples:
  corfu verify --seconds 60
  corfu verify --seconds 600 --clients 8 --rate 500 -o json
  corfu verify --seconds 60 --transactions 16
  corfu verify --seconds 10 --history run.jsonl && corfu check run.jsonl

The command is safe to run beside other users of the log. It starts at the tail and reads nothing
older. It trims, or fills other users' holes, only with --trim or --fill. Its records (`verify-...`)
stay in the log, so choose --rate and --seconds with care on a production cluster. Records that
others append during the run are read too. They must never change, unless the archive is on, which
may compact or delete them. The appends, reads, scans, follows, tails and fills of all clients are
checked together. A cancelled or unanswered call may or may not take effect. Half of the appends
come in bursts, and each client's records must be in the order of its calls.

--transactions creates two tables (`verify.accounts-...`), which stay until you delete them with
`corfu table drop`.

Ctrl-C ends the workload early and checks the history so far; the exit status is then 130 if no
rule was violated. Status 1 means that a rule was violated, or that a client or its follower did
not finish. Status 4 means that the cluster stopped answering, so the final log could not be read.

{STATUS_HELP}"""

transactions_option = click.option(
    "--transactions",
    "bank_clients",
    type=click.IntRange(0, 256),
    default=0,
    metavar="N",
    help=f"Also run N clients that transfer money between {ACCOUNTS} accounts, and check their "
    "transactions for strict serializability. No client trims then.",
)


@click.command(epilog=EPILOG)
@cluster_option
@option("--seconds", type=POSITIVE, default=10.0, help="Run the clients for N seconds.")
@number_option("--clients", 256, 4, "Run N clients; half of them use ordered=True.")
@number_option("--processes", 64, 2, "Distribute the clients over N processes.")
@option(
    "--rate",
    type=POSITIVE,
    default=100.0,
    help="Make about N appends per second in total, plus about as many other calls.",
)
@option(
    "--record-bytes",
    type=click.IntRange(1, 1_000_000),
    default=300,
    help="Limit records to N bytes, except for one large record in a thousand.",
)
@click.option(
    "--trim",
    is_flag=True,
    help="Also trim. This deletes ALL records older than the run, including those of other users, "
    "and some of the run's own.",
)
@click.option(
    "--fill",
    is_flag=True,
    help="Also fill other users' offsets, which may force their in-flight appends to retry.",
)
@transactions_option
@option("--seed", type=click.IntRange(0), help="Draw the calls from this seed.  [default: random]")
@click.option(
    "--history",
    "history_path",
    type=click.Path(path_type=Path, dir_okay=False),
    metavar="FILE",
    help="Save the history to FILE, for `corfu check`.",
)
@click.option(
    "--compression",
    type=click.Choice(["none", *LEVELS_MAX]),
    default="none",
    show_default=True,
    help="Compress the appended entries with this codec.",
)
@dictionary_option
@output_option
def verify(
    trim: bool,
    bank_clients: int,
    seed: int | None,
    history_path: Path | None,
    compression: str,
    dictionaries: tuple[bytes, ...],
    output: str,
    **options: Any,
) -> None:
    """Run a workload against a live cluster and check the log's guarantees."""
    if trim and bank_clients:
        raise CommandError(
            "--trim would remove records that --transactions checks: pass only one", Status.USAGE
        )
    require_role(Role.ADMIN if trim else Role.WRITER, "--trim" if trim else "verifying")
    if history_path is not None:
        # Fail now if the file is not writable, and not after the run.
        history_path.open("w").close()
    request = VerifyRequest(
        trim=trim,
        bank_clients=bank_clients,
        seed=secrets.randbelow(1_000_000) if seed is None else seed,
        compression=compression_of_options(compression, None, dictionaries).codec,
        dictionaries=dictionaries,
        **options,
    )
    folder = Path(tempfile.mkdtemp(prefix="corfu-verify-"))
    try:
        with new_console(stderr=True).status("") as status:
            verification = VerifyRun(request, folder, status.update)
            run(verification.run())
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    if history_path is not None:
        write_recording(history_path, *verification.to_check(), verification.options)
    if output == "json":
        click.echo(json.dumps(_as_json(verification, request), indent=2))
    else:
        _show(verification)
    sys.exit(verification.status)


def _show(verification: VerifyRun) -> None:
    console = new_console(highlight=False, width=TABLE_COLUMNS)
    summary = summary_of(verification.history)
    console.print(summary_table(summary), soft_wrap=True)
    for problem in verification.problems:
        click.echo(f"PROBLEM: {problem}")
    for violation in verification.violations:
        for line in describe_violation(violation, verification.history, lambda _index: None):
            click.echo(line)
    final = verification.final
    if final is not None:
        records = [key for entry in final.entries.values() for key in entry]
        own = sum(key.startswith(verification.prefix) for key in records)
        click.echo(
            f"offsets {verification.start} to {final.tail}: {own:,} records of this run "
            f"({verification.prefix}...), {len(records) - own:,} of others, "
            f"{len(final.junk):,} holes filled"
        )
    if verification.unavailable is not None:
        click.echo(f"the cluster stopped answering, no final log: {verification.unavailable}")
    if verification.status in (Status.OK, Status.INTERRUPTED):
        click.echo(f"{summary.operations:,} operations in {summary.seconds:.1f} s: {NO_VIOLATIONS}")


def _as_json(verification: VerifyRun, request: VerifyRequest) -> dict[str, object]:
    final = verification.final
    return {
        "sound": verification.status in (Status.OK, Status.INTERRUPTED),
        "interrupted": verification.interrupted,
        "seed": request.seed,
        "prefix": verification.prefix,
        "start": verification.start,
        "tail": None if final is None else final.tail,
        **summary_json(summary_of(verification.history)),
        "problems": verification.problems,
        "unavailable": verification.unavailable,
        "violations": [violation_json(each) for each in verification.violations],
    }
