"""The process that runs the slow writer and its prompt equivalent.

It reads a `WriterTurn` from each line of stdin, and forks a new client for it, so that no turn
benefits from what an earlier client has learned. It prints `started`, then `appended` or `failed`
for each append, and finally the CPU seconds that the turn has used.
"""

from __future__ import annotations

import asyncio
import hashlib
import math
import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Coroutine
from functools import cache, partial

import msgspec

import corfu
from corfu.client.log_client import LogClient
from corfu.client.settings import ClientSettings
from corfu.errors import AppendUnknownError, ChangedError, NotAppendedError
from corfu.runtime.driver import Driver
from corfu.runtime.serving import new_loop
from corfu.tools.cli.local.processes import terminate_with_parent

from .kinds import FAULTS, ROUND_TRIP_S, WriterKind

_PARTS_IN_FLIGHT = 32
"""The window of a large append, which its prompt equivalent also uses."""

_RUNNING_S_MIN = 0.02
"""The time between two stalls of a writer that is behind its schedule."""


class WriterTurn(msgspec.Struct, frozen=True):
    """One run of a writer. Unless `is_slow`, it has the same rate and CPU use without the fault."""

    cluster: str
    kind: WriterKind
    is_slow: bool
    seconds: float
    address_map: dict[str, str]


class _Writer:
    def __init__(self, log: LogClient, turn: WriterTurn, tail: int) -> None:
        self._log = log
        self._kind = turn.kind
        self._is_slow = turn.is_slow
        self._tail = tail

    async def write(self, data: bytes) -> None:
        log, name = self._log, self._kind.stream
        # With a new key, a conditional append never conflicts.
        key = os.urandom(8).hex()
        if self._kind.target == "table":
            await log.table(name).put(key, data)
        elif self._kind.target == "conditional":
            await log.stream(name).append(data, key=key, unchanged_since=self._tail)
        elif self._kind.fault == "large" and not self._is_slow:
            await self._write_separate_records(data)
        else:
            await log.stream(name).append(data)

    async def _write_separate_records(self, data: bytes) -> None:
        stream, size = self._log.stream(self._kind.stream), ClientSettings().part_bytes
        starts = iter(range(0, len(data), size))

        async def write_some() -> None:
            for start in starts:
                await stream.append(data[start : start + size])

        await asyncio.gather(*(write_some() for _ in range(_PARTS_IN_FLIGHT)))

    async def _write_and_report(self, data: bytes) -> None:
        try:
            await self.write(data)
        except (NotAppendedError, AppendUnknownError, ChangedError):
            _report("failed")
        else:
            _report("appended")

    async def run(self, data: bytes, count: int) -> None:
        """Begin `count` appends on schedule, and stall as soon as each has sent its request."""
        driver, began = self._log.endpoint, time.monotonic()
        assert isinstance(driver, Driver)
        async with asyncio.TaskGroup() as tasks:
            for number in range(count):
                due = began + number * self._kind.period_s
                await asyncio.sleep(max(due - time.monotonic(), _RUNNING_S_MIN))
                sent = driver.counters().datagrams_out
                append = tasks.create_task(self._write_and_report(data))
                # This task runs after the append's callbacks in each iteration of the loop. So it
                # stalls after the token request has left, and before the grant can be read.
                while driver.counters().datagrams_out == sent and not append.done():  # noqa: ASYNC110
                    await asyncio.sleep(0)
                self._stall()

    def _stall(self) -> None:
        stall_s = FAULTS[self._kind.fault].stall_s
        match self._kind.fault, self._is_slow:
            case "blocked", True:
                time.sleep(stall_s)
            case "gil", True:
                # `sum` is one call into C, during which no other thread gets the GIL.
                numbers = range(int(stall_s * _additions_per_s()))
                threading.Thread(target=sum, args=(numbers,)).start()
            case "gil", False:
                threading.Thread(target=_compute_without_gil, args=(stall_s,)).start()
            case "frozen", True:
                os.kill(os.getpid(), signal.SIGSTOP)
            case "killed", True:
                os.kill(os.getpid(), signal.SIGKILL)
            case _:
                pass


@cache
def _additions_per_s() -> float:
    began, count = time.thread_time(), 5_000_000
    sum(range(count))
    return count / (time.thread_time() - began)


def _compute_without_gil(cpu_s: float) -> None:
    block, until = bytes(1 << 20), time.thread_time() + cpu_s
    while time.thread_time() < until:
        hashlib.sha256(block)


def _report(line: str) -> None:
    os.write(sys.stdout.fileno(), f"{line}\n".encode())


async def _run_client(turn: WriterTurn, data: bytes, count: int, *, is_first: bool) -> None:
    # By default, a client of loopback addresses never treats its cluster as distant.
    settings = ClientSettings(spread_path_s=ROUND_TRIP_S / 2) if turn.address_map else None
    async with corfu.connect(turn.cluster, settings=settings, address_map=turn.address_map) as log:
        assert isinstance(log, LogClient)
        writer = _Writer(log, turn, await log.tail())
        # After this look-up of the stream, an append's first request is the one for its token.
        await writer.write(b"first")
        if is_first:
            _report("started")
        await writer.run(data, count)


def _run_forked(turn: WriterTurn, client: Callable[[], Coroutine[object, object, None]]) -> float:
    """Run a client in a child process, resume it after each stop, and return its CPU seconds."""
    exit_with_parent = terminate_with_parent()
    if (pid := os.fork()) == 0:
        try:
            exit_with_parent()
            # If the parent dies, the kernel resumes a stopped child that has its own group.
            os.setpgid(0, 0)
            new_loop().run_until_complete(client())
        except BaseException:  # noqa: BLE001 - the child must not return into the parent's code
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    while True:
        _, status, usage = os.wait4(pid, os.WUNTRACED)
        if not os.WIFSTOPPED(status):
            break
        time.sleep(FAULTS["frozen"].stall_s)
        os.kill(pid, signal.SIGCONT)
    is_killed = turn.is_slow and turn.kind.fault == "killed"
    if os.waitstatus_to_exitcode(status) != (-signal.SIGKILL if is_killed else 0):
        sys.exit(1)
    return usage.ru_utime + usage.ru_stime


def _run_turn(turn: WriterTurn) -> float:
    data, count = os.urandom(turn.kind.size), math.ceil(turn.seconds / turn.kind.period_s)
    if turn.kind.fault != "killed":
        return _run_forked(turn, partial(_run_client, turn, data, count, is_first=True))
    began, cpu_s = time.monotonic(), 0.0
    for number in range(count):
        time.sleep(max(0, began + number * turn.kind.period_s - time.monotonic()))
        cpu_s += _run_forked(turn, partial(_run_client, turn, data, 1, is_first=number == 0))
    return cpu_s


def main() -> None:
    """Run the turns that arrive on stdin."""
    # Do once what each child would otherwise repeat.
    _additions_per_s()
    new_loop().close()
    for line in sys.stdin:
        _report(str(_run_turn(msgspec.json.decode(line, type=WriterTurn))))


if __name__ == "__main__":
    main()
