"""Clients that perform every kind of operation, including trims, and a check of their history."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import time
from dataclasses import replace
from functools import partial
from pathlib import Path

import corfu
from corfu.client.settings import ClientSettings
from corfu.cluster.addresses import parse_addresses
from corfu.config import LinkSettings
from corfu.errors import AppendUnknownError, NotAppendedError
from corfu.tools.cli.common.connections import connect_admin
from corfu.tools.cli.local.local_cluster import LocalCluster
from corfu.tools.cli.local.processes import pause_process, terminate_with_parent
from corfu.tools.lab.history.checker import check
from corfu.tools.lab.history.files import decode_history
from corfu.tools.lab.history.operations import Append, FinalLog, Operation, Outcome
from corfu.tools.lab.history.options import CheckOptions
from corfu.tools.lab.workload.clients import OPTIONS as PROCESS_OPTIONS
from corfu.tools.lab.workload.clients import Settings
from corfu.tools.lab.workload.final_log import compare_units, read_final_log
from corfu.tools.lab.workload.options import WorkloadOptions
from corfu.tools.lab.workload.recorder import Recorder
from corfu.tools.lab.workload.records import make_record
from corfu.tools.lab.workload.workload import Workload
from tests.integration.appending import RESUME_DEADLINE_S
from tests.integration.redundancy import status_of
from tests.integration.running import DEADLINE_S

OPTIONS = WorkloadOptions(
    append_gap_s=0.05,
    read_gap_s=0.1,
    append_timeout_s=10.0,
    trim_clients=1.0,
    trimmed_share=0.25,
)
"""All clients trim, but leave most of the log in place so that losses are detectable."""


class Clients:
    """Two clients, one of them ordered, that work for as long as the block lasts."""

    def __init__(
        self,
        cluster: LocalCluster,
        *,
        working: bool = True,
        trims: bool = True,
        large_share: float = OPTIONS.large_share,
        link: LinkSettings | None = None,
        settings: ClientSettings | None = None,
    ) -> None:
        """Create the clients.

        Args:
            cluster: The cluster to use.
            working: Whether they run a workload on their own.
            trims: Whether they trim.
            large_share: The fraction of their records that may need several datagrams.
            link: Link settings, or None for those that suit loopback.
            settings: Client settings, or None for the defaults.
        """
        self.history: list[Operation] = []
        self._connect = partial(corfu.connect, cluster.cluster, link=link, settings=settings)
        self._recorder = Recorder(time.monotonic, self.history.append)
        self._numbers = 0
        self._log: corfu.Log | None = None
        options = OPTIONS if trims else replace(OPTIONS, trim_clients=0.0)
        options = replace(options, large_share=large_share)
        names = (("plain", False), ("ordered", True)) if working else ()
        self._workloads = [
            Workload(
                name,
                partial(self._connect, ordered=ordered),
                self._recorder,
                options,
                seed=1,
                ordered=ordered,
            )
            for name, ordered in names
        ]
        self._tasks: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> Clients:
        self._log = await self._connect()
        self._tasks = [asyncio.create_task(each.run()) for each in self._workloads]
        if self._tasks:
            await self.more(10)
        return self

    async def __aexit__(self, *_: object) -> None:
        for workload in self._workloads:
            workload.end()
        await asyncio.gather(*self._tasks)
        assert self._log is not None
        await self._log.close()

    async def more(self, count: int = 10, budget_s: float = RESUME_DEADLINE_S) -> float:
        """Wait until `count` appends begun after now were acknowledged; return the seconds."""
        since = time.monotonic()
        async with asyncio.timeout(budget_s):
            while sum(map(_is_success, self._begun_after(since))) < count:
                for task in self._tasks:
                    if task.done():
                        task.result()
                await asyncio.sleep(0.01)
        return time.monotonic() - since

    def _begun_after(self, since: float) -> list[Operation]:
        return [each for each in self.history if each.invoked > since]

    async def append(
        self, budget_s: float = DEADLINE_S, *, length: int = 100
    ) -> corfu.Position | None:
        """Append one record and add it to the history. Returns None if its position is unknown."""
        assert self._log is not None
        self._numbers += 1
        key, data = make_record("single", self._numbers, length)
        invoked = self._recorder.now()
        position: corfu.Position | None = None
        outcome = Outcome.APPENDED
        try:
            position = await self._log.append(data, timeout=budget_s)
        except NotAppendedError:
            outcome = Outcome.NOT_APPENDED
        except AppendUnknownError:
            outcome = Outcome.UNKNOWN
        place = None if position is None else (position.offset, position.index)
        self._recorder.save(
            Append(invoked, self._recorder.now(), "single", (key,), (place,), outcome)
        )
        return position


def _is_success(operation: Operation) -> bool:
    return isinstance(operation, Append) and operation.outcome is Outcome.APPENDED


class ClientProcess:
    """One client that is a process, so that it can be stopped and killed."""

    def __init__(
        self,
        cluster: LocalCluster,
        name: str,
        folder: Path,
        large_share: float = OPTIONS.large_share,
    ) -> None:
        self._settings = Settings(replace(PROCESS_OPTIONS, large_share=large_share))
        self._cluster = cluster
        self._name = name
        self._history = folder / f"history-{name}.jsonl"
        self._log_path = folder / f"client-{name}.log"
        self._process: asyncio.subprocess.Process | None = None

    async def start(self) -> None:
        """Start it, and wait until it appends."""
        with self._log_path.open("wb") as log:
            self._process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-m", "corfu.tools.lab.workload.clients", str(self._history)),
                *(self._cluster.cluster, self._name, "1", self._settings.encode()),
                stdin=asyncio.subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                preexec_fn=terminate_with_parent(),
            )
        await self.more(5)

    async def more(self, count: int, budget_s: float = DEADLINE_S) -> None:
        """Wait until `count` appends begun after now were acknowledged."""
        assert self._process is not None
        since = time.monotonic()
        async with asyncio.timeout(budget_s):
            while sum(_is_success(each) and each.invoked > since for each in self.history()) < (
                count
            ):
                assert self._process.returncode is None, self._log_path.read_text()
                await asyncio.sleep(0.05)

    def pause(self) -> None:
        """Suspend it with SIGSTOP."""
        assert self._process is not None
        pause_process(self._process.pid)

    def resume(self) -> None:
        """Resume it with SIGCONT."""
        assert self._process is not None
        os.kill(self._process.pid, signal.SIGCONT)

    async def kill(self) -> None:
        """Kill it with SIGKILL."""
        if self._process is not None and self._process.returncode is None:
            self._process.kill()
            await self._process.wait()

    async def end(self) -> None:
        """Let it finish its operations. Fails if it does not, or if it reports an error."""
        assert self._process is not None
        self._process.send_signal(signal.SIGTERM)
        async with asyncio.timeout(DEADLINE_S):
            assert await self._process.wait() == 0, self._log_path.read_text()

    def history(self) -> list[Operation]:
        """Return what it has done so far."""
        if not self._history.exists():
            return []
        with self._history.open() as lines:
            # One that was killed may have written half a line.
            return decode_history(line for line in lines if line.endswith("\n"))[0]


async def findings(
    cluster: LocalCluster, history: list[Operation], *, options: CheckOptions | None = None
) -> tuple[FinalLog, list[str]]:
    """Return the current log, and the rules that a history violates against it."""
    async with corfu.connect(cluster.cluster) as log, asyncio.timeout(DEADLINE_S):
        final = await read_final_log(log)
    history.sort(key=lambda operation: operation.invoked)
    violations = check(history, final, options=options or CheckOptions())
    return final, [str(violation) for violation in violations]


async def judge(
    cluster: LocalCluster,
    history: list[Operation],
    *,
    options: CheckOptions | None = None,
    units: bool = True,
) -> None:
    """Check a history against the current log. Every operation must have ended.

    Args:
        cluster: A cluster that is serving.
        history: The clients' operations.
        options: Facts about the run, for the checker.
        units: Whether all units are up, so that they can be compared with the log.
    """
    final, violations = await findings(cluster, history, options=options)
    assert not violations, "\n".join(violations[:20])
    assert final.entries, "something must be left to be judged"
    keys = [key for records in final.entries.values() for key in records]
    assert len(set(keys)) == len(keys), "every record is there once"
    if units:
        layout = (await status_of(cluster)).layout
        async with connect_admin(parse_addresses(cluster.cluster), layout.cluster) as asker:
            await compare_units(asker.driver, layout, final)
