"""`corfu bench idle`: CPU usage and wake-ups of an idle development cluster."""

from __future__ import annotations

import contextlib
import json
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import click

from corfu.tools.cli.common.failure import STATUS_HELP, CommandError, Status
from corfu.tools.cli.common.options import copies_option, option, output_option
from corfu.tools.cli.common.tables import plain_table
from corfu.tools.cli.local.free_ports import free_base_port
from corfu.tools.cli.local.local_cluster import Shape
from corfu.tools.cli.local.processes import last_line, terminate_with_parent
from corfu.tools.lab.bench.options import seconds_option
from corfu.tools.lab.bench.report import print_report
from corfu.tools.lab.bench.stats.usage import PROC, cpu_s
from corfu.tools.lab.bench.target import temporary_folder

PARENT = "corfu dev"
"""Name under which the parent process of the servers is listed."""

EPILOG = f"""\
\b
Examples:
  corfu bench idle                                  3 replicas and 2 chains of 3 units, for 20 s
  corfu bench idle --seconds 60 -o json
  corfu bench idle --sequencers 1 --chains 1 --copies 1

Starts `corfu dev` in a temporary folder and sends it no requests. Reports each process's usage as a
percentage of one CPU, and its wake-ups per second.

{STATUS_HELP}"""


@dataclass(frozen=True, slots=True)
class ProcessCounters:
    """A process's CPU time and voluntary context switches since it started."""

    cpu_s: float
    sleeps: int


@dataclass(frozen=True, slots=True)
class IdleUsage:
    """A process's CPU usage and wake-up rate in the window. The field names are JSON keys."""

    process: str
    processor_percent: float
    wakeups_per_s: float


def idle_usage(
    before: Mapping[str, ProcessCounters], after: Mapping[str, ProcessCounters], seconds: float
) -> list[IdleUsage]:
    """Return each process's usage between two samples that are `seconds` apart.

    Raises:
        CommandError: A process exited between the samples.
    """
    gone = sorted(before.keys() - after.keys())
    if gone:
        raise CommandError(f"{', '.join(gone)} exited unexpectedly", Status.LOCAL)
    return [
        IdleUsage(
            name,
            100 * (after[name].cpu_s - first.cpu_s) / seconds,
            (after[name].sleeps - first.sleeps) / seconds,
        )
        for name, first in before.items()
    ]


def total(rows: list[IdleUsage]) -> IdleUsage:
    """Return the usage summed over all processes."""
    return IdleUsage(
        "all",
        sum(each.processor_percent for each in rows),
        sum(each.wakeups_per_s for each in rows),
    )


@click.command(epilog=EPILOG)
@option("--sequencers", type=int, default=3, help="Start N replicas.")
@option("--chains", type=int, default=2, help="Start N chains.")
@copies_option(type=int, default=3, help="Start N units per chain.")
@seconds_option("--seconds", 20.0, "Measure for N seconds.")
@seconds_option(
    "--warmup", 5.0, "Wait N seconds before measuring, so that startup work can finish.", minimum=0
)
@output_option
def idle(output: str, **settings: Any) -> None:
    """Start a cluster and measure its CPU usage while it is idle."""
    if sys.platform != "linux":
        raise CommandError(
            "corfu bench idle requires Linux to read process statistics", Status.LOCAL
        )
    counts = {name: settings[name] for name in ("sequencers", "chains", "replicas")}
    ports = counts["sequencers"] + counts["chains"] * counts["replicas"]
    shape = Shape(base_port=free_base_port(ports), **counts)
    with _running(shape) as pids:
        time.sleep(settings["warmup"])
        before, started = _sample_counters(pids), time.perf_counter()
        time.sleep(settings["seconds"])
        after, ended = _sample_counters(pids), time.perf_counter()
    rows = idle_usage(before, after, ended - started)
    table = plain_table("process", "% of a CPU", "wake-ups/s")
    for each in (*rows, total(rows)):
        table.add_row(each.process, f"{each.processor_percent:.2f}", f"{each.wakeups_per_s:.1f}")
    print_report("idle", settings, table, output, processes=rows, all=total(rows))


@contextlib.contextmanager
def _running(shape: Shape) -> Iterator[dict[str, int]]:
    """Run `corfu dev` in a temporary folder, and yield the process ids by name."""
    with temporary_folder(None) as folder:
        argv = [sys.executable, "-Pm", "corfu.tools", "dev", "--data", str(folder / "cluster")]
        argv += [f"--base-port={shape.base_port}", f"--sequencers={shape.sequencers}"]
        argv += [f"--chains={shape.chains}", f"--copies={shape.replicas}"]
        with (
            (folder / "stderr").open("w+b") as stderr,
            subprocess.Popen(  # noqa: S603 - our own command line
                argv, stdout=subprocess.PIPE, stderr=stderr, preexec_fn=terminate_with_parent()
            ) as parent,
        ):
            try:
                assert parent.stdout is not None
                # It prints its first line once the cluster is serving, and none if startup fails.
                if not parent.stdout.readline():
                    text = last_line((folder / "stderr").read_text(errors="replace"))
                    raise CommandError(f"the cluster did not start: {text}", Status.LOCAL)
                description = json.loads((folder / "cluster" / "cluster.json").read_text())
                yield {
                    f"{each['role']}-{each['id']}": each["pid"] for each in description["processes"]
                } | {PARENT: parent.pid}
            finally:
                parent.send_signal(signal.SIGTERM)


def _sample_counters(pids: Mapping[str, int]) -> dict[str, ProcessCounters]:
    """Return each process's counters so far, omitting processes that have exited."""
    found: dict[str, ProcessCounters] = {}
    for name, pid in pids.items():
        used = cpu_s(pid)
        if used is not None:
            with contextlib.suppress(OSError):  # it has just exited
                found[name] = ProcessCounters(used, _sleeps(pid))
    return found


def _sleeps(pid: int) -> int:
    """Return the number of voluntary context switches of all threads of a process."""
    return sum(
        int(line.split()[1])
        for thread in (PROC / str(pid) / "task").iterdir()
        for line in (thread / "status").read_text().splitlines()
        if line.startswith("voluntary_ctxt_switches:")
    )
