"""`corfu bench large`: the latency of large appends, and the progress of concurrent writers."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import statistics
import sys
import time
from typing import Any

import click

import corfu
from corfu.formats.large import LARGE_BYTES_MAX
from corfu.tools.cli.common.failure import STATUS_HELP, CommandError, Status
from corfu.tools.cli.common.options import number_option, option, output_option
from corfu.tools.lab.bench.goals import Figures
from corfu.tools.lab.bench.options import target_options
from corfu.tools.lab.bench.report import figure_table, on_cluster, print_report, run_with_status
from corfu.tools.lab.bench.target import ClusterSpec, Target
from corfu.tools.lab.children import Child, run_module

EPILOG = f"""\
\b
Examples:
  corfu bench large                  one writer of 16 MiB records, then four at once
  corfu bench large --follow         the same beside a follower, which may fill their offsets
  corfu bench large --size 2000000 --writers 8 -o json

Each writer is a process that appends --records records to a stream, one at a time. It then reads
its last record back. The exit status is 1 if an append failed. With --cluster, the records and the
stream named bench-... are not removed.

{STATUS_HELP}"""

WriterReport = dict[str, list[float]]
"""The seconds of each successful append and of the read, and the CPU seconds of each attempt."""


async def _run_writers(cluster: str, count: int, *arguments: object) -> list[WriterReport]:
    """Start writer processes, let them begin together, and return their reports."""
    async with contextlib.AsyncExitStack() as stack:
        writers: list[Child] = []
        for _ in range(count):
            running = run_module(__name__, cluster, *arguments, shows_errors=True)
            writers.append(await stack.enter_async_context(running))
            await writers[-1].read_line()
        outputs = await asyncio.gather(*(each.process.communicate(b"\n") for each in writers))
    if not all(output for output, _ in outputs):
        raise CommandError("a writer exited unexpectedly", Status.LOCAL)
    return [json.loads(output) for output, _ in outputs]


def summarize(reports: list[WriterReport]) -> dict[str, float]:
    """Return the figures of one run from the reports of its writers."""
    appends, cpu, reads = (
        [seconds for report in reports for seconds in report[name]]
        for name in ("append_s", "cpu_s", "read_s")
    )
    figures: dict[str, float] = {
        "appended": len(appends),
        "failed": len(cpu) - len(appends),
        "fewest_of_a_writer": min(len(report["append_s"]) for report in reports),
    }
    if appends:
        figures["append_ms_p50"] = round(1e3 * statistics.median(appends), 1)
        figures["append_ms_max"] = round(1e3 * max(appends), 1)
        figures["writer_cpu_ms_p50"] = round(1e3 * statistics.median(cpu), 1)
        figures["read_ms_p50"] = round(1e3 * statistics.median(reads), 1)
    return figures


async def _measure(cluster: str, writers: int, options: dict[str, Any]) -> dict[str, float]:
    async def follow() -> None:
        async for _ in stream.follow_batches():
            pass

    async with corfu.connect(cluster, cache_bytes=0) as log:
        stream = log.stream(f"bench-{os.urandom(4).hex()}")
        await stream.create()
        following = [asyncio.create_task(follow())] if options["follow"] else []
        try:
            arguments = stream.name, options["size"], options["records"]
            return summarize(await _run_writers(cluster, writers, *arguments))
        finally:
            for task in following:
                task.cancel()
                with contextlib.suppress(asyncio.CancelledError):
                    await task


@click.command(epilog=EPILOG)
@number_option("--size", LARGE_BYTES_MAX, LARGE_BYTES_MAX, "Append records of N bytes.")
@option("--records", default=10, help="Let each writer append N records.")
@number_option("--writers", 64, 4, "Run N writers at once, after the run with one.")
@click.option("--follow", is_flag=True, help="Follow the stream during the appends.")
@target_options
@output_option
def large(spec: ClusterSpec, output: str, **options: Any) -> None:
    """Measure appends of large records, from one writer and from several."""

    async def measure_all(found: Target) -> dict[int, Figures]:
        results = {}
        for writers in sorted({1, options["writers"]}):
            found.show_status(f"writers: {writers}")
            results[writers] = await _measure(found.cluster, writers, options)
        return results

    results = run_with_status(on_cluster(spec, measure_all))
    print_report("large", options, figure_table("writers", results), output, results=results)
    if any(figures["failed"] for figures in results.values()):
        sys.exit(Status.NO)


async def _run_writer(cluster: str, name: str, size: str, records: str) -> None:
    """Run a writer process: print a line, wait for one from the parent, and print the report."""
    data = os.urandom(int(size))
    report: WriterReport = {"append_s": [], "cpu_s": [], "read_s": []}
    async with corfu.connect(cluster, cache_bytes=0) as log:
        stream, position = log.stream(name), None
        await stream.create()
        click.echo()
        await asyncio.to_thread(sys.stdin.readline)
        for _ in range(int(records)):
            began, cpu_began = time.monotonic(), time.process_time()
            try:
                position = await stream.append(data)
            except corfu.AppendError as error:
                click.echo(error, err=True)
            else:
                report["append_s"].append(time.monotonic() - began)
            report["cpu_s"].append(time.process_time() - cpu_began)
        if position is not None:
            began = time.monotonic()
            record = await log.read(position)
            report["read_s"].append(time.monotonic() - began)
            if record.data != data:
                sys.exit(f"the record at {position} differs from the one that was appended")
    click.echo(json.dumps(report))


if __name__ == "__main__":
    asyncio.run(_run_writer(*sys.argv[1:]))
