"""Demo that appends the standard library's sources, kills the leader and verifies the log.

    python -m corfu.tools.lab.demo        (make demo)
    python -m corfu.tools.lab.demo produce CLUSTER NUMBER PRODUCERS     (its clients)
    python -m corfu.tools.lab.demo follow CLUSTER PRODUCERS

Two producers divide the standard library's `.py` files between them and append every line, while
a follower reads the log. The leader is killed half-way through. The exit status is 0 only if the
follower read exactly what each producer appended, with the same count, digest and order.
"""

from __future__ import annotations

import asyncio
import json
import shutil
import signal
import sys
import tempfile
import time
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import click
from rich.console import Console, Group
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from corfu.cluster.addresses import parse_addresses
from corfu.errors import CorfuError
from corfu.fastpath import native
from corfu.health.summary import leader_of
from corfu.tools.cli.common.connections import ask_replicas
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import use_key
from corfu.tools.cli.common.tables import new_console
from corfu.tools.cli.local.free_ports import free_base_port
from corfu.tools.cli.local.local_cluster import LocalCluster, Shape, open_cluster
from corfu.tools.cli.local.processes import last_line, terminate_with_parent

from .demo_clients import follow, lines_of, produce, sources
from .demo_records import MismatchError

PRODUCERS = 2
SECONDS_MAX = 240.0
"""Timeout of the whole demo. On two cores it takes well under 90 s."""

REFRESH_S = 0.2
TEXT_REFRESH_S = 3.0
"""Interval between progress lines when the output is not a terminal."""


@dataclass(slots=True)
class DemoClient:
    """A producer or follower process, and its latest report."""

    name: str
    process: asyncio.subprocess.Process
    report: dict[str, Any] = field(default_factory=dict)

    @property
    def records(self) -> int:
        """Records appended (or read) so far."""
        return int(self.report.get("records", 0))

    async def listen(self) -> None:
        """Read the process's reports until it exits.

        Raises:
            CommandError: The process failed.
        """
        assert self.process.stdout is not None
        assert self.process.stderr is not None
        stderr = asyncio.create_task(self.process.stderr.read())
        async for line in self.process.stdout:
            self.report = json.loads(line)
        message = (await stderr).decode(errors="replace")
        status = await self.process.wait()
        if status != 0 or not self.report.get("done"):
            raise CommandError(f"{self.name} failed ({status}): {last_line(message)}", Status.NO)


class Demo:
    """One run of the demo: starts the clients, kills the leader and compares their reports."""

    def __init__(self, console: Console, cluster: LocalCluster, lines: int) -> None:
        self.console = console
        self.cluster = cluster
        self.lines = lines
        self.workers: list[DemoClient] = []
        self.killed: str | None = None
        self.started = time.monotonic()

    @property
    def producers(self) -> list[DemoClient]:
        """The producer processes."""
        return self.workers[:PRODUCERS]

    @property
    def follower(self) -> DemoClient:
        """The follower process."""
        return self.workers[PRODUCERS]

    async def run(self) -> None:
        """Run the clients to completion, and kill the leader half-way through.

        Raises:
            CommandError: A client failed, or there was no leader to kill.
        """
        try:
            await self._spawn_all()
            async with asyncio.TaskGroup() as tasks:
                showing = tasks.create_task(self._show())
                killing = tasks.create_task(self._kill_leader_half_way())
                listening = [tasks.create_task(worker.listen()) for worker in self.workers]
                await asyncio.wait({*listening}, return_when=asyncio.ALL_COMPLETED)
                await killing
                showing.cancel()
        except ExceptionGroup as failures:
            # All clients fail when the cluster does, and the first error gives the reason.
            raise failures.exceptions[0] from failures
        finally:
            for worker in self.workers:
                if worker.process.returncode is None:
                    worker.process.kill()
                await worker.process.wait()

    async def _spawn_all(self) -> None:
        cluster, producers = self.cluster.cluster, str(PRODUCERS)
        for number in range(PRODUCERS):
            await self._spawn(f"producer {number}", "produce", cluster, str(number), producers)
        await self._spawn("follower", "follow", cluster, producers)

    async def _spawn(self, name: str, *arguments: str) -> None:
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-Pm", "corfu.tools.lab.demo", *arguments),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            start_new_session=True,
            preexec_fn=terminate_with_parent(),
        )
        self.workers.append(DemoClient(name, process))

    async def _kill_leader_half_way(self) -> None:
        while sum(worker.records for worker in self.producers) < self.lines / 2:  # noqa: ASYNC110
            await asyncio.sleep(0.02)  # there is no event for the clients' reports
        leader = leader_of(await ask_replicas(parse_addresses(self.cluster.cluster), 5))
        if leader is None:
            raise CommandError("the cluster had no leader to kill half-way", Status.NO)
        await self.cluster.process("sequencer", leader.replica).kill()
        self.killed = f"replica {leader.replica}, the leader of epoch {leader.layout.epoch}"
        self.console.print(f"killed {self.killed} with SIGKILL", style="bold red")

    async def _show(self) -> None:
        if not self.console.is_terminal:
            while True:
                await asyncio.sleep(TEXT_REFRESH_S)
                self.console.print(
                    ", ".join(f"{worker.name} {worker.records:,}" for worker in self.workers)
                )
        with Live(console=self.console, refresh_per_second=1 / REFRESH_S) as live:
            while True:
                live.update(self._render())
                await asyncio.sleep(REFRESH_S)

    def _render(self) -> Group:
        table = Table.grid(padding=(0, 2))
        for worker in self.workers:
            total = self.lines if worker is self.follower else self.lines / PRODUCERS
            table.add_row(
                worker.name,
                ProgressBar(total=total, completed=worker.records, width=40),
                f"{worker.records:>9,} records",
            )
        state = f"killed {self.killed}" if self.killed else "the leader will be killed half-way"
        return Group(table, Text(state, style="dim"))

    def differences(self) -> list[str]:
        """Return every difference between the records appended and those read back."""
        found: list[str] = []
        for producer, read in zip(self.producers, self.follower.report["streams"], strict=True):
            found.extend(
                f"{producer.name} appended {what} {producer.report[what]}, read back {read[what]}"
                for what in ("records", "digest")
                if producer.report[what] != read[what]
            )
        if self.follower.records != self.lines:
            found.append(f"{self.lines} lines to append, {self.follower.records} read back")
        if self.killed is None:
            found.append("the leader was never killed")
        return found

    def summary(self) -> Table:
        """Return the table of record counts and digests that is printed at the end."""
        table = Table(title="appended and read back", title_justify="left")
        for heading in ("client", "records", "MB", "longest wait", "SHA-256"):
            table.add_column(heading, justify="left" if heading == "client" else "right")
        for producer in self.producers:
            report = producer.report
            table.add_row(
                producer.name,
                f"{report['records']:,}",
                f"{report['bytes'] / 1e6:.1f}",
                f"{report['longest_s']:.2f} s",
                report["digest"][:16],
            )
        for number, stream in enumerate(self.follower.report["streams"]):
            table.add_row(
                f"follower (producer {number})",
                f"{stream['records']:,}",
                "",
                "",
                stream["digest"][:16],
            )
        return table


async def _demo(console: Console, cluster: LocalCluster) -> Status:
    lines = sum(1 for _ in lines_of(sources()))
    shape = cluster.shape
    console.print(
        f"starting {shape.sequencers} replicas and {shape.chains} chains of {shape.replicas} "
        f"storage units in {cluster.folder}"
    )
    try:
        async with asyncio.timeout(SECONDS_MAX):
            await cluster.start()
            await cluster.serving()
            console.print(f"appending {lines:,} lines from {PRODUCERS} producers")
            demo = Demo(console, cluster, lines)
            await demo.run()
            seconds = time.monotonic() - demo.started
            await _print_chains(console, cluster)
    except TimeoutError as error:
        raise CommandError(
            f"did not finish within {SECONDS_MAX:.0f} s", Status.UNAVAILABLE
        ) from error
    finally:
        await cluster.stop()
    console.print(demo.summary())
    differences = demo.differences()
    for difference in differences:
        console.print(f"MISMATCH: {difference}", style="bold red")
    if differences:
        return Status.NO
    console.print(
        f"{lines:,} records appended, read back and verified in {seconds:.1f} s, "
        f"despite killing {demo.killed}",
        style="bold green",
    )
    if native() is None:
        console.print(
            "This run used the Python fallback. To measure speed, build the Rust fast path\n"
            "with `make setup`, and then run `.venv/bin/corfu bench`.",
            style="dim",
        )
    return Status.OK


async def _print_chains(console: Console, cluster: LocalCluster) -> None:
    leader = leader_of(await ask_replicas(parse_addresses(cluster.cluster), 5))
    if leader is None:
        raise CommandError("the cluster had no leader at the end", Status.NO)
    tails = {unit.unit: unit.local_tail for unit in leader.units}
    for number, chain in enumerate(leader.layout.open_segment.chains):
        units = " -> ".join(f"unit {id_} (tail {tails.get(id_, 0):,})" for id_ in chain)
        console.print(f"chain {number}: {units}")
    console.print(f"epoch {leader.layout.epoch}, tail {leader.tail:,} entries")


def run_demo() -> None:
    """Run the demo in a temporary folder, remove the folder and exit with the demo's status."""
    # Treat SIGTERM like Ctrl-C, so that the clean-up below runs.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    console = new_console(highlight=False)
    folder = Path(tempfile.mkdtemp(prefix="corfu-demo-"))
    try:
        base_port = free_base_port(Shape().sequencers + Shape().units)
        with closing(open_cluster(folder, lambda _: Shape(base_port=base_port))) as cluster:
            use_key(cluster.key)
            status = asyncio.run(_demo(console, cluster))
    except CommandError as error:
        click.echo(f"demo: {error}", err=True)
        status = error.status
    except KeyboardInterrupt:
        status = Status.INTERRUPTED
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    sys.exit(status)


def main() -> None:
    """Run the demo, or one of its clients."""
    match sys.argv[1:]:
        case []:
            run_demo()
            return
        case ["produce", cluster, number, producers]:
            work = produce(cluster, int(number), int(producers))
        case ["follow", cluster, producers]:
            work = follow(cluster, int(producers))
        case _:
            sys.exit(__doc__)
    try:
        asyncio.run(work)
    except (CorfuError, MismatchError) as error:
        sys.exit(f"{sys.argv[1]}: {error}")
    except KeyboardInterrupt:
        sys.exit(130)


if __name__ == "__main__":
    main()
