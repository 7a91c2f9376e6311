"""The demo's producer and follower, each of which runs in its own process.

They report progress on stdout as JSON lines such as {"records": n, "bytes": n}, ending with
{"done": true, ...}. They exit with status 0 only after that last line.
"""

from __future__ import annotations

import asyncio
import json
import sys
import sysconfig
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing
from itertools import islice
from pathlib import Path

import corfu
from corfu.tools.cli.data.appending import AppendPipeline, Totals
from corfu.tools.cli.data.record_writers import line_writer
from corfu.tools.cli.data.splitting import BATCH_LINES, Lines

from .demo_records import OrderChecker, ProducerSummary, numbered_records

APPEND_S_MAX = 30.0
REPORT_S = 0.1


def sources() -> list[Path]:
    """Return the Python sources of the standard library without its tests, sorted."""
    folder = Path(sysconfig.get_paths()["stdlib"])
    # Only some installations have the tests, which are larger than the library itself.
    omitted = {"site-packages", "test"}
    return sorted(
        path for path in folder.rglob("*.py") if omitted.isdisjoint(path.relative_to(folder).parts)
    )


def lines_of(paths: list[Path]) -> Iterator[bytes]:
    """Yield every line of the files, without newlines."""
    for path in paths:
        yield from path.read_bytes().splitlines()


class _StallTimer:
    """Tracks the longest time without progress, which shows the cost of the leader's failure."""

    def __init__(self) -> None:
        self.longest_s = 0.0
        self._records = 0
        self._since = time.monotonic()

    def update(self, records: int) -> None:
        now = time.monotonic()
        if records != self._records:
            self.longest_s = max(self.longest_s, now - self._since)
            self._records, self._since = records, now


async def produce(cluster: str, number: int, producers: int) -> None:
    """Append every line of this producer's subset of the source files, in order."""
    summary, totals, stalls = ProducerSummary(), Totals(), _StallTimer()

    async def batches() -> AsyncIterator[Lines]:
        records = numbered_records(number, lines_of(sources()[number::producers]), summary)
        while batch := list(islice(records, BATCH_LINES // 4)):
            yield batch

    async def report() -> None:
        reported = 0.0
        while True:
            stalls.update(totals.records)
            if time.monotonic() - reported > REPORT_S:
                reported = time.monotonic()
                _send_report(records=totals.records, bytes=totals.bytes)
            await asyncio.sleep(0.01)

    async with corfu.connect(cluster, ordered=True, timeout=APPEND_S_MAX) as log:
        reporting = asyncio.create_task(report())
        try:
            await AppendPipeline(line_writer(log), totals).append_all(batches())
        finally:
            reporting.cancel()
    _send_report(
        done=True,
        records=summary.records,
        bytes=summary.size,
        digest=summary.digest,
        longest_s=stalls.longest_s,
    )


async def follow(cluster: str, producers: int) -> None:
    """Follow the log from the start, checking the order, until every producer has finished."""
    checker = OrderChecker(producers)
    reported = 0.0
    async with (
        corfu.connect(cluster) as log,
        aclosing(log.follow_batches(corfu.EARLIEST)) as batches,
    ):
        while not checker.complete:
            for record in await anext(batches):
                checker.add(record.data)
            if time.monotonic() - reported > REPORT_S:
                reported = time.monotonic()
                _send_report(records=checker.records)
    _send_report(
        done=True,
        records=checker.records,
        streams=[{"records": s.records, "digest": s.digest} for s in checker.streams],
    )


def _send_report(**report: object) -> None:
    sys.stdout.write(json.dumps(report) + "\n")
    sys.stdout.flush()
