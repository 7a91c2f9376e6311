"""The `corfu verify` command: runs a workload on a live cluster and checks its history."""

from __future__ import annotations

import asyncio
import json
import secrets
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import click
from rich.console import Console

import corfu
from corfu.compression import LEVELS_MAX, CodecName
from corfu.errors import CorfuError, UnavailableError
from corfu.keys import Role
from corfu.tools.cli.compression_options import compression_of_options, dictionary_option
from corfu.tools.cli.failure import STATUS_HELP, CommandError, Status
from corfu.tools.cli.options import cluster_option, output_option, require_role
from corfu.tools.cli.runner import run
from corfu.tools.lab.history.check_command import (
    NO_VIOLATIONS,
    TABLE_COLUMNS,
    describe_violation,
    summary_json,
    summary_of,
    summary_table,
    violation_json,
)
from corfu.tools.lab.history.checker import CheckOptions, Violation, check
from corfu.tools.lab.history.files import without_gc, write_recording
from corfu.tools.lab.history.operations import FinalLog, Operation
from corfu.types import Offset

from .clients import Clients, Load
from .workload import FinalLogError, WorkloadOptions, read_final_log

EPILOG = f"""\
\b
Examples:
  corfu verify --seconds 60
  corfu verify --seconds 600 --clients 8 --rate 500 -o json
  corfu verify --seconds 10 --history run.jsonl && corfu check run.jsonl

The command is safe to run beside other users of the log. It starts at the tail and reads nothing
older. It trims, or fills other users' holes, only with --trim or --fill. Its records (`verify-...`)
stay in the log, so choose --rate and --seconds with care on a production cluster. Records that
others append during the run are read too, and must never change. The appends, reads, scans,
follows, tails and fills of all clients are checked together. A cancelled or unanswered call may or
may not take effect.

Ctrl-C ends the workload early and checks the history so far; the exit status is then 130 if no
rule was violated. Status 1 means that a rule was violated, or that a client or its follower did
not finish. Status 4 means that the cluster stopped answering, so the final log could not be read.

{STATUS_HELP}"""


@click.command(epilog=EPILOG)
@cluster_option
@click.option(
    "--seconds",
    type=click.FloatRange(min=0, min_open=True),
    default=10.0,
    show_default=True,
    metavar="N",
    help="Run the clients for N seconds.",
)
@click.option(
    "--clients",
    type=click.IntRange(1, 256),
    default=4,
    show_default=True,
    metavar="N",
    help="Run N clients; half of them use ordered appends.",
)
@click.option(
    "--processes",
    type=click.IntRange(1, 64),
    default=2,
    show_default=True,
    metavar="N",
    help="Distribute the clients over N processes.",
)
@click.option(
    "--rate",
    type=click.FloatRange(min=0, min_open=True),
    default=100.0,
    show_default=True,
    metavar="N",
    help="Make at most N appends per second in total, plus about as many other calls.",
)
@click.option(
    "--record-bytes",
    type=click.IntRange(1, 1_000_000),
    default=300,
    show_default=True,
    metavar="N",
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
@click.option(
    "--seed", type=click.IntRange(0), metavar="N", help="Draw the calls from this seed.  [random]"
)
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
    cluster: str,
    seconds: float,
    clients: int,
    processes: int,
    rate: float,
    record_bytes: int,
    trim: bool,
    fill: bool,
    seed: int | None,
    history_path: Path | None,
    compression: str,
    dictionaries: tuple[bytes, ...],
    output: str,
) -> None:
    """Run a workload against a live cluster and check the log's guarantees."""
    require_role(Role.ADMIN if trim else Role.WRITER, "--trim" if trim else "verifying")
    if history_path is not None:
        # Fail now if the file is not writable, and not after the run.
        history_path.open("w").close()
    request = VerifyRequest(
        cluster=cluster,
        seconds=seconds,
        clients=clients,
        processes=processes,
        rate=rate,
        record_bytes=record_bytes,
        trim=trim,
        fill=fill,
        seed=secrets.randbelow(1_000_000) if seed is None else seed,
        compression=compression_of_options(compression, None, dictionaries).codec,
        dictionaries=dictionaries,
    )
    folder = Path(tempfile.mkdtemp(prefix="corfu-verify-"))
    try:
        with Console(stderr=True).status("") as status:
            verification = VerifyRun(request, folder, status.update)
            run(verification.run())
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    if history_path is not None:
        write_recording(
            history_path, verification.history, verification.final, verification.options
        )
    if output == "json":
        click.echo(json.dumps(_as_json(verification, request), indent=2))
    else:
        _show(verification)
    sys.exit(verification.status)


def _show(verification: VerifyRun) -> None:
    console = Console(highlight=False, width=TABLE_COLUMNS)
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


# One run of `corfu verify`: runs clients beside the cluster's other users, then checks them.

POLL_S = 0.2
END_S_MAX = 60.0
"""Time limit for clients to exit: 30 s for an operation, plus `CATCH_UP_S` for the follower."""

CATCH_UP_S = 20.0
FINAL_READ_S_MAX = 600.0
CONNECT_TIMEOUT_S = 10.0
"""Time after which a cluster that does not answer this command counts as unavailable."""

APPENDERS = 2
LARGE_BYTES_MAX = 150_000
"""Maximum size of the occasional large record, which is sent in fragments."""

LARGE_SHARE = 0.001


@dataclass(frozen=True, slots=True, kw_only=True)
class VerifyRequest:
    """Command-line options of one verification run."""

    cluster: str
    seconds: float
    clients: int
    processes: int
    rate: float
    """Appends per second, over all clients. About as many other calls are made in addition."""

    record_bytes: int
    trim: bool
    fill: bool
    seed: int
    compression: CodecName | None = None
    dictionaries: tuple[bytes, ...] = ()
    """Compression dictionaries, used by this run or by other users of the log."""


class VerifyRun:
    """One verification run. Its attributes hold the results."""

    def __init__(
        self, request: VerifyRequest, folder: Path, show_progress: Callable[[str], None]
    ) -> None:
        """Prepare a run.

        Args:
            request: The command-line options.
            folder: Folder for the clients' histories.
            show_progress: Called with a status line for the user.
        """
        self.history: list[Operation] = []
        self.final: FinalLog | None = None
        self.violations: list[Violation] = []
        self.problems: list[str] = []
        """Problems other than rule violations, such as a dead client or a stalled follower."""

        self.unavailable: str | None = None
        """Reason why there is no final log, if the cluster stopped answering."""

        self.start = Offset(0)
        self.interrupted = False
        self.prefix = f"verify-{secrets.token_hex(4)}-"
        """Unique prefix of the keys of this run's records."""

        self._request = request
        self._folder = folder
        self._show_progress = show_progress
        self._stop = asyncio.Event()

    @property
    def status(self) -> Status:
        """Exit status of the command."""
        if self.violations:
            return Status.NO
        if self.unavailable is not None:
            # Clients cannot be expected to finish while the cluster is unavailable.
            return Status.UNKNOWN
        if self.problems:
            return Status.NO
        return Status.INTERRUPTED if self.interrupted else Status.OK

    @property
    def options(self) -> CheckOptions:
        """Checker options: other users may append and trim, but never append our records."""
        return CheckOptions(appends_complete=False, own_prefix=self.prefix, trims_complete=False)

    async def run(self) -> None:
        """Run the workload and the check. One Ctrl-C ends the workload early, a second aborts.

        Raises:
            CorfuError: The cluster does not answer at all.
        """
        self._show_progress("connecting")
        async with corfu.connect(
            self._request.cluster, timeout=CONNECT_TIMEOUT_S, dictionary=self._request.dictionaries
        ) as log:
            # Older entries belong to other users and are not read.
            self.start = await log.tail()
            loop = asyncio.get_running_loop()
            loop.add_signal_handler(signal.SIGINT, self._interrupt)
            try:
                await self._work()
                await self._read(log)
            finally:
                loop.remove_signal_handler(signal.SIGINT)
        self._show_progress(f"checking {len(self.history):,} operations")
        with without_gc():
            self.violations = check(self.history, self.final, options=self.options)

    def _interrupt(self) -> None:
        self.interrupted = True
        self._stop.set()
        asyncio.get_running_loop().remove_signal_handler(signal.SIGINT)

    async def _work(self) -> None:
        """Run the clients for the requested time, and collect their history."""
        request = self._request
        clients = Clients(
            request.clients,
            request.processes,
            f"{self.prefix}c",
            self._workload(),
            request.compression,
            self._dictionary_files(),
        )
        load = Load(self._folder, request.cluster, request.seed, clients, sampling=False)
        try:
            await load.start()
            await self._watch(load)
            self._show_progress("waiting for operations in progress")
            self.problems += await load.end(END_S_MAX)
        finally:
            await load.kill()
        self.history = load.history()

    def _dictionary_files(self) -> tuple[str, ...]:
        """Write the dictionaries to files for the client processes, and return the paths."""
        paths: list[str] = []
        for number, dictionary in enumerate(self._request.dictionaries):
            path = self._folder / f"dictionary-{number}"
            path.write_bytes(dictionary)
            paths.append(str(path))
        return tuple(paths)

    def _workload(self) -> WorkloadOptions:
        request = self._request
        return WorkloadOptions(
            appenders=APPENDERS,
            append_gap_s=APPENDERS * request.clients / request.rate,
            read_gap_s=request.clients / request.rate,
            append_timeout_s=10.0,
            record_bytes_max=request.record_bytes,
            large_share=LARGE_SHARE,
            large_bytes_max=max(request.record_bytes, LARGE_BYTES_MAX),
            trim_clients=1.0 if request.trim else 0.0,
            # Even a run of a few seconds should include trims.
            trim_share=1.0,
            trimmed_share=0.5,
            first=self.start,
            fill_own_only=not request.fill,
            to_tail_share=0.3,
            cancel_share=0.02,
            catch_up_s=CATCH_UP_S,
        )

    async def _watch(self, load: Load) -> None:
        began = time.monotonic()
        while (elapsed := time.monotonic() - began) < self._request.seconds:
            try:
                load.require_all()
            except CommandError as error:
                self.problems.append(str(error))
                return
            self._show_progress(
                f"{elapsed:.0f} of {self._request.seconds:.0f} s: {load.operations:,} operations"
            )
            try:
                async with asyncio.timeout(min(POLL_S, self._request.seconds - elapsed)):
                    await self._stop.wait()
                    return
            except TimeoutError:
                continue

    async def _read(self, log: corfu.Log) -> None:
        """Read all entries appended since the start of the run, including those of others."""
        self._show_progress(f"reading the log from offset {self.start}")
        try:
            async with asyncio.timeout(FINAL_READ_S_MAX):
                self.final = await read_final_log(log, self.start)
        except TimeoutError:
            self.unavailable = f"the log was not read in {FINAL_READ_S_MAX:.0f} s"
        except UnavailableError as error:
            self.unavailable = str(error)
        except (CorfuError, FinalLogError) as error:
            self.problems.append(f"reading the log: {error}")
