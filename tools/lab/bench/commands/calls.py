"""`corfu bench calls`: Python function calls per append, with the fast path disabled."""

from __future__ import annotations

import asyncio
import json
import sys
from collections import Counter
from types import CodeType, FrameType

import click

from corfu.client.log_client import LogClient
from corfu.tools.cli.common.failure import STATUS_HELP
from corfu.tools.cli.common.options import number_option, option, output_option
from corfu.tools.cli.common.tables import plain_table, table_console
from corfu.tools.lab.bench.options import sync_option
from corfu.tools.lab.garbage_collection import without_gc
from corfu.tools.lab.sim.machine.loop import GROUP
from corfu.tools.lab.sim.options import Options
from corfu.tools.lab.sim.world import World
from corfu.types import SyncMode

EPILOG = f"""\
\b
Examples:
  corfu bench calls                     calls in the client, the leader and three units
  corfu bench calls --functions 40      also list the most frequently called functions

The appends run one at a time in a simulated cluster, so the counts are the same in every run and on
every machine. Functions of the simulator, the standard library and other packages are not counted.
A coroutine counts once each time it resumes.

{STATUS_HELP}"""

_WARMUP = 200
_RECORD_BYTES = 1024

Calls = Counter[tuple[str, CodeType]]
"""Number of calls per (simulated process, function)."""


def count_calls(appends: int, sync: SyncMode) -> Calls:
    """Count the function calls of serial appends in a simulated cluster, after a warm-up."""
    options = Options(
        replicas=1,
        chains=1,
        units_per_chain=3,
        spares=0,
        native_share=0.0,
        sync=sync,
        unit_journal_bytes=64 << 20,
        datagram_bytes_max=32 << 10,
        window_offsets_min=4096,
    )
    world = World(1, options)
    world.checks_timers = False
    calls: Calls = Counter()

    def count(frame: FrameType, event: str, _: object) -> None:
        group = GROUP.get()
        module = frame.f_globals.get("__name__", "")
        is_library = module.startswith("corfu.") and not module.startswith("corfu.tools.")
        if event == "call" and is_library and group is not None:
            calls[group.name.partition("#")[0], frame.f_code] += 1

    async def append(log: LogClient) -> None:
        await log.open()
        for _ in range(_WARMUP):
            await log.append(bytes(_RECORD_BYTES))
        sys.setprofile(count)
        try:
            for _ in range(appends):
                await log.append(bytes(_RECORD_BYTES))
        finally:
            sys.setprofile(None)
        await log.close()

    async def run() -> None:
        world.start()
        log, _, client = world.client()
        await client.run(asyncio.get_running_loop().create_task, append(log))

    try:
        with without_gc():
            world.loop.run(run())
        world.check()
    finally:
        world.loop.close()
    return calls


@click.command(epilog=EPILOG)
@option("--appends", default=200, help="Count the calls of N appends.")
@sync_option(SyncMode.OS, "Make units sync before replying (always) or not (os).")
@number_option("--functions", None, 0, "List the N most frequently called functions.", minimum=0)
@output_option
def calls(appends: int, sync: str, functions: int, output: str) -> None:
    """Count the Python function calls per append, without the fast path."""
    counted = count_calls(appends, SyncMode(sync))
    processes: Counter[str] = Counter()
    codes: Counter[str] = Counter()
    for (process, code), count in counted.items():
        processes[process] += count
        codes[f"{code.co_filename.rpartition('/')[2]}:{code.co_qualname}"] += count
    rows = {name: count / appends for name, count in sorted(processes.items())}
    rows["all"] = counted.total() / appends
    most = {name: number / appends for name, number in codes.most_common(functions)}
    if output == "json":
        click.echo(json.dumps({"command": "calls", "processes": rows, "functions": most}, indent=2))
        return
    for heading, part in (("process", rows), ("function", most)):
        if part:
            table = plain_table(heading, "calls/append")
            for name, number in part.items():
                table.add_row(name, f"{number:.1f}")
            table_console().print(table)
