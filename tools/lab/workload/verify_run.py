"""One run of `corfu verify`: runs clients beside the cluster's other users, then checks them."""

from __future__ import annotations

import asyncio
import secrets
import statistics
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import corfu
from corfu.client.log_client import LogClient
from corfu.errors import CorfuError, UnavailableError
from corfu.formats.compression import CodecName
from corfu.runtime.event_loop import wait_until_set
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.runner import first_interrupt
from corfu.tools.lab.garbage_collection import without_gc
from corfu.tools.lab.history.checker import check
from corfu.tools.lab.history.operations import FinalLog, Operation
from corfu.tools.lab.history.options import CheckOptions
from corfu.tools.lab.history.own_entries import with_own_entries
from corfu.tools.lab.history.violations import Violation
from corfu.types import Offset

from .bank import Bank, BankOptions, audit_bank
from .final_log import FinalLogError, read_final_log
from .load import Clients, Load
from .options import WorkloadOptions
from .recorder import Recorder
from .workload import BURST_CALLS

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

    bank_clients: int = 0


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
        self._has_archive = False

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

    def to_check(self) -> tuple[list[Operation], FinalLog | None]:
        """Return the history and the final log, without the entries that an archive may remove."""
        if self.final is None or not self._has_archive:
            return self.history, self.final
        return with_own_entries(self.history, self.final)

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
            if self._request.bank_clients:
                # Fail now if the cluster refuses tables, and not in every client.
                await self._bank(log).create()
            with first_interrupt() as stop:
                await self._work(stop)
                await self._read(log)
            self.interrupted = stop.is_set()
        self._show_progress(f"checking {len(self.history):,} operations")
        with without_gc():
            self.violations = check(*self.to_check(), options=self.options)

    def _bank(self, log: corfu.Log) -> Bank:
        return Bank(log, self._recorder(), f"{self.prefix}admin", self.prefix)

    def _recorder(self) -> Recorder:
        return Recorder(time.monotonic, self.history.append)

    async def _work(self, stop: asyncio.Event) -> None:
        """Run the clients for the requested time, and collect their history."""
        request = self._request
        clients = Clients(
            request.clients,
            request.processes,
            f"{self.prefix}c",
            self._workload(),
            request.compression,
            self._dictionary_files(),
            bank_clients=request.bank_clients,
            bank=BankOptions(self.prefix),
        )
        load = Load(self._folder, request.cluster, request.seed, clients, sampling=False)
        try:
            await load.start()
            await self._watch(load, stop)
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
        # Half of the appends are single, and half come in bursts.
        gap_s = 2 * request.clients / request.rate
        return WorkloadOptions(
            appenders=APPENDERS,
            append_gap_s=APPENDERS * gap_s,
            burst_gap_s=statistics.mean(BURST_CALLS) * gap_s,
            burst_record_bytes_max=request.record_bytes,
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

    async def _watch(self, load: Load, stop: asyncio.Event) -> None:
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
            await wait_until_set(stop, min(POLL_S, self._request.seconds - elapsed))
            if stop.is_set():
                return

    async def _read(self, log: LogClient) -> None:
        """Read all entries appended since the start of the run, including those of others."""
        self._show_progress(f"reading the log from offset {self.start}")
        try:
            async with asyncio.timeout(FINAL_READ_S_MAX):
                if self._request.bank_clients:
                    self.problems += await audit_bank(
                        log, self._recorder(), self.prefix, self.start
                    )
                    await self._bank(log).close_accounts()
                final = await read_final_log(log, self.start)
                self.final, self._has_archive = final, await log.archive.is_on()
        except TimeoutError:
            self.unavailable = f"the log was not read in {FINAL_READ_S_MAX:.0f} s"
        except UnavailableError as error:
            self.unavailable = str(error)
        except (CorfuError, FinalLogError) as error:
            self.problems.append(f"reading the log: {error}")
