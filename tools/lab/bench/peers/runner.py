"""Runs a peer's client in a separate process, for `corfu bench compare` and `network`.

    python -m corfu.tools.lab.bench.peers.runner JOB

JOB and the report on stdout are JSON; see `PeerJob` and `ClientReport`. If the peer fails, the
process writes one line to stderr and exits with status 1.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from dataclasses import asdict
from importlib import import_module

from corfu.runtime.serving import new_loop
from corfu.tools.cli.processes import exit_text, last_line, terminate_with_parent

from .base import (
    READ_RECORDS,
    TIMEOUT_S,
    ClientReport,
    FillMeter,
    PeerClient,
    PeerError,
    PeerJob,
    PeerMeter,
    RecordPool,
)
from .registry import CONTENDERS


async def work(job: PeerJob) -> ClientReport:
    """Connect to the peer, run the job and return the measurements."""
    contender = CONTENDERS[job.peer]
    connect = getattr(import_module(contender.module, __package__), contender.client)
    records = RecordPool.random(job.size)
    outstanding = 1 if job.work == "serial" else job.inflight
    async with connect(job.target, outstanding) as client:
        if job.work != "read":
            # Append once first, so that lazy connection setup is not measured.
            await client.append(records.one())
        return await _measure(client, records, job)


async def _measure(client: PeerClient, records: RecordPool, job: PeerJob) -> ClientReport:
    cpu_s = time.process_time()
    meter = PeerMeter(job.warm_s, job.seconds)
    match job.work:
        case "producer":
            await client.produce(records, meter)
        case "serial":
            while not meter.is_done():
                called = meter.now()
                await client.append(records.one())
                meter.count_acknowledged(1, called)
        case "read":
            await client.read(meter)
        case "fill":
            meter = FillMeter(records, READ_RECORDS)
            await client.produce(records, meter)
    cpu_s = time.process_time() - cpu_s
    return ClientReport(
        records=meter.records,
        seconds=job.seconds,
        latency=meter.latency(),
        total=meter.total,
        cpu_s=cpu_s,
    )


async def run_client(job: PeerJob) -> ClientReport:
    """Run a job in a new client process and return its report.

    Raises:
        PeerError: The client failed or timed out, or no record was acknowledged.
    """
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "corfu.tools.lab.bench.peers.runner", json.dumps(asdict(job))),
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        # Use a new session, so that Ctrl-C in the terminal reaches only the parent.
        start_new_session=True,
        preexec_fn=terminate_with_parent(),
    )
    budget_s = job.warm_s + job.seconds + 2 * TIMEOUT_S
    try:
        async with asyncio.timeout(budget_s):
            output, stderr = await process.communicate()
    except TimeoutError:
        raise PeerError(f"its client did not exit within {budget_s:.0f} s") from None
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    status = await process.wait()
    if status != 0:
        message = last_line(stderr.decode(errors="replace"))
        raise PeerError(f"its client {exit_text(status)}: {message}")
    measured = ClientReport.from_json(json.loads(output))
    if not measured.records and job.work != "fill":
        raise PeerError(f"{job.work}: no record completed in {job.seconds:g} s")
    return measured


def main() -> None:
    """Run the job given on the command line."""
    job = PeerJob(**json.loads(sys.argv[1]))
    try:
        # Every peer's client uses the fastest available event loop.
        with asyncio.Runner(loop_factory=new_loop) as runner:
            measured = runner.run(work(job))
    except KeyboardInterrupt:
        sys.exit(130)
    except Exception as raised:  # noqa: BLE001 - peers' libraries can raise anything
        error: BaseException = raised
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        text = str(error) if isinstance(error, PeerError) else f"{type(error).__name__}: {error}"
        sys.exit(" ".join(text.split()))
    json.dump(measured.as_json(), sys.stdout)


if __name__ == "__main__":
    main()
