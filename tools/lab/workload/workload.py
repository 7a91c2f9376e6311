"""The workload of one client: concurrent tasks that perform every kind of log operation.

The simulator runs it in virtual time. The nemesis and `corfu verify` run it against real processes.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial

from corfu.errors import UnavailableError
from corfu.log import Log
from corfu.runtime.event_loop import wait_until_set
from corfu.types import Offset, Position

from .keyed_reads import KeyedReader
from .options import WorkloadOptions
from .recorded_log import RecordedLog
from .recorder import Recorder

Step = Callable[[], Coroutine[object, object, None]]

BURST_CALLS = 4, 20
"""The least and the most calls of a burst."""

BURST_ENTRY_BYTES = 1024
"""An `entry_bytes_target` with which a burst needs several entries."""


class FollowerStalledError(Exception):
    """A follower did not reach an acknowledged record within the time limit."""


class Workload:
    """Runs one client's tasks: appenders, a reader, followers and short-lived connections."""

    def __init__(
        self,
        name: str,
        open_log: Callable[[], Awaitable[Log]],
        recorder: Recorder,
        options: WorkloadOptions,
        seed: int,
        *,
        ordered: bool,
    ) -> None:
        self._name = name
        self._open_log = open_log
        self._recorder = recorder
        self._options = options
        self._rng = random.Random(f"workload-{seed}-{name}")  # noqa: S311
        self._ordered = ordered
        self._known: list[Position] = []
        self._visits = 0
        self._stopping = asyncio.Event()

    async def run(self) -> None:
        """Open the log, then do every kind of operation until `end` is called."""
        log = await self._open_with_retry()
        if log is None:
            return
        recorded = self._recorded(self._name, log)
        working = [self._append_loop(recorded) for _ in range(self._options.appenders)]
        working.append(self._read_loop(recorded))
        if self._options.burst_gap_s:
            working.append(self._burst_loop(recorded))
        if self._options.visits:
            working.append(self._visit_loop())
        loop = asyncio.get_running_loop()
        tasks = [
            loop.create_task(step, name=f"{self._name}.{number}")
            for number, step in enumerate(working)
        ]
        followers = [
            loop.create_task(self._follow_loop(recorded, streams), name=f"{self._name}.follow")
            for streams in ([(), recorded.random_streams()] if self._options.streams else [()])
        ]
        if self._options.streams and self._options.keyed_reads:
            keyed = KeyedReader(self._name, log, self._recorder, self._rng, self._known)
            tasks.append(loop.create_task(self._keyed_read_loop(keyed), name=f"{self._name}.keys"))
            followers.append(loop.create_task(keyed.follow(), name=f"{self._name}.follow"))
        await self._stopping.wait()
        await asyncio.gather(*tasks)
        if self._options.catch_up_s and self._known:
            await self._catch_up(recorded, max(self._known))
        for follower in followers:
            follower.cancel()
            await asyncio.wait({follower})
            if not follower.cancelled():
                # A follower never ends by itself, so raise the error that ended it.
                follower.result()
        await log.close()

    async def run_bursts(self) -> None:
        """Like `run`, but only make bursts of appends."""
        if (log := await self._open_with_retry()) is not None:
            await self._burst_loop(self._recorded(self._name, log))
            await log.close()

    def end(self) -> None:
        """Make `run` return once the operations in progress have finished."""
        self._stopping.set()

    async def _catch_up(self, recorded: RecordedLog, last: Position) -> None:
        """Wait until the follower has delivered the record at `last`."""
        try:
            async with asyncio.timeout(self._options.catch_up_s):
                while recorded.followed <= (last.offset, last.index):  # noqa: ASYNC110 - once a run
                    await asyncio.sleep(0.02)
        except TimeoutError:
            raise FollowerStalledError(
                f"{self._name}: a follower had not reached {last} "
                f"{self._options.catch_up_s:g} s after the last append"
            ) from None

    async def _open_with_retry(self) -> Log | None:
        """Open the log, retrying while it is unavailable. Return None if stopped first."""
        while not self._stopping.is_set():
            try:
                return await self._open_log()
            except UnavailableError:
                continue
        return None

    def _recorded(self, name: str, log: Log) -> RecordedLog:
        return RecordedLog(
            name,
            log,
            self._recorder,
            self._options,
            self._rng,
            self._known,
            ordered=self._ordered,
        )

    async def _append_loop(self, recorded: RecordedLog) -> None:
        while not self._stopping.is_set():
            await asyncio.sleep(self._rng.expovariate(1 / self._options.append_gap_s))
            count = 1 if self._rng.random() < 0.8 else self._rng.randint(1, 6)
            await self._run_operation(partial(recorded.append, count))

    async def _burst_loop(self, recorded: RecordedLog) -> None:
        """Repeatedly start many appends without waiting for their results."""
        rng, loop = self._rng, asyncio.get_running_loop()
        while not self._stopping.is_set():
            calls = []
            for _ in range(rng.randint(*BURST_CALLS)):
                is_batch = rng.random() < _BURST_BATCH_SHARE
                step = partial(recorded.append, rng.randint(1, 3)) if is_batch else recorded.submit
                calls.append(
                    loop.create_task(self._run_operation(step), name=f"{self._name}.burst")
                )
                if rng.random() < _BURST_PAUSE_SHARE:
                    await asyncio.sleep(rng.expovariate(1 / _BURST_PAUSE_S))
            await asyncio.gather(*calls)
            await wait_until_set(self._stopping, rng.expovariate(1 / self._options.burst_gap_s))

    async def _read_loop(self, recorded: RecordedLog) -> None:
        choices: list[Step] = [recorded.read_record] * 3 + [recorded.tail] * 2
        choices += [recorded.read_entry, recorded.scan, recorded.fill, recorded.seek]
        if self._options.streams:
            choices += [recorded.scan_streams] * 2
        if self._rng.random() < self._options.trim_clients:
            choices.append(recorded.trim)
        is_shared = self._options.first and not self._options.trimmed_below_first
        while not self._stopping.is_set():
            await asyncio.sleep(self._rng.expovariate(1 / self._options.read_gap_s))
            step = self._rng.choice(choices)
            # An existing log may hold a huge amount of other users' data.
            share = _SCAN_ALL_SHARE * _SCAN_ALL_RECORDS / max(_SCAN_ALL_RECORDS, len(self._known))
            if not is_shared and self._rng.random() < share:
                step = recorded.scan_all
            await self._run_operation(step)

    async def _keyed_read_loop(self, reader: KeyedReader) -> None:
        while not self._stopping.is_set():
            await asyncio.sleep(self._rng.expovariate(1 / (2 * self._options.read_gap_s)))
            await self._run_operation(self._rng.choice((reader.scan, reader.last)))

    async def _run_operation(self, step: Step) -> None:
        """Run one operation, and sometimes cancel it while it is in progress."""
        if self._rng.random() >= self._options.cancel_share:
            await step()
            return
        task = asyncio.get_running_loop().create_task(step(), name=f"{self._name}.cancelled")
        await asyncio.wait({task}, timeout=self._rng.uniform(0, self._options.cancel_s_max))
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        if not task.cancelled() and (error := task.exception()) is not None:
            raise error

    async def _follow_loop(self, recorded: RecordedLog, streams: tuple[str, ...]) -> None:
        """Follow until cancelled, restarting at the trim mark if a trim overtakes the follower."""
        first = Offset(self._options.first)
        # A follower that must reach the last append has to start before it.
        latest = not self._options.catch_up_s and self._rng.random() < 0.2
        start = None if latest else first
        # A follower that must catch up continues until it is cancelled.
        while self._options.catch_up_s or not self._stopping.is_set():
            start = await recorded.follow(start, streams)

    async def _visit_loop(self) -> None:
        """Repeatedly open a new connection, append, and close it with the appends in flight."""
        while not self._stopping.is_set():
            await asyncio.sleep(self._rng.expovariate(1 / _VISIT_GAP_S))
            try:
                log = await self._open_log()
            except UnavailableError:
                continue
            self._visits += 1
            recorded = self._recorded(f"{self._name}.v{self._visits}", log)
            loop = asyncio.get_running_loop()
            appends = [
                loop.create_task(recorded.append(self._rng.randint(1, 3)))
                for _ in range(self._rng.randint(1, 4))
            ]
            await asyncio.sleep(self._rng.choice((0.0, 0.001, 0.02)))
            # Appends that are not resolved in time raise an error where they are awaited.
            await log.close(timeout=self._rng.choice((0.01, 0.5, 3.0)))
            await asyncio.gather(*appends)


_SCAN_ALL_SHARE = 0.01
_SCAN_ALL_RECORDS = 5000
"""Beyond this many appended records, full scans become rarer, so the history grows linearly."""

_VISIT_GAP_S = 1.0

_BURST_BATCH_SHARE = 0.1
_BURST_PAUSE_SHARE, _BURST_PAUSE_S = 0.1, 0.003
"""Pauses within a burst let entries follow others that already have their tokens."""
