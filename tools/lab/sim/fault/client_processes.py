"""Simulated client processes that are killed, restarted and paused at random."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import TypeVar

from corfu.client.log_client import LogClient
from corfu.errors import UnavailableError
from corfu.messages import GetStreamToken, GetStreamTokenIf, GetToken, GetTokenIf, Message
from corfu.tools.lab.sim.machine.loop import GROUP, ProcessTasks
from corfu.tools.lab.sim.machine.randomness import generator
from corfu.tools.lab.sim.world import World
from corfu.types import Address

T = TypeVar("T")

Program = Callable[[], Coroutine[object, object, None]]


async def repeat_on_error(
    call: Callable[[], Awaitable[T]], *errors: type[Exception], pause_s: float = 0.0
) -> T:
    """Repeat a call until it raises none of `errors`."""
    while True:
        with suppress(*errors):
            return await call()
        if pause_s:
            await asyncio.sleep(pause_s)


async def until_available(call: Callable[[], Awaitable[T]]) -> T:
    """Repeat a call until it raises no UnavailableError."""
    return await repeat_on_error(call, UnavailableError, pause_s=0.05)


async def connect(world: World, *, ordered: bool = False) -> LogClient:
    """Open a client that belongs to the calling process, however long that takes."""
    return await until_available(partial(world.open_client(ordered)[0].open, timeout=5))


async def connect_without_token_streams(world: World, *, ordered: bool) -> LogClient:
    """Like `connect`, for a client of release 0.3: its token requests do not name their streams."""
    log, driver = world.open_client(ordered, python_only=True)
    ask = driver.ask

    async def ask_without_streams(to: Address, message: Message, budget_s: float) -> Message:
        if isinstance(message, GetStreamToken | GetStreamTokenIf):
            kind = GetTokenIf if isinstance(message, GetTokenIf) else GetToken
            message = kind(*(getattr(message, name) for name in kind.__struct_fields__))
        return await ask(to, message, budget_s)

    vars(driver)["ask"] = ask_without_streams
    return await until_available(partial(log.open, timeout=5))


async def open_log(world: World) -> LogClient:
    """Open a client in a new process, however long that takes."""
    while True:
        log = world.client()[0]
        try:
            return await log.open(timeout=5)
        except UnavailableError:
            await log.close()


def start_task(
    world: World, work: Coroutine[object, object, None], name: str
) -> asyncio.Task[None]:
    """Start a task whose exception fails the run."""

    def report(task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            world.fail(error)

    task = asyncio.create_task(work, name=name)
    task.add_done_callback(report)
    return task


class ClientProcesses:
    """Runs programs, each in its own process. An exception of one fails the run."""

    def __init__(self, world: World, name: str) -> None:
        self._world = world
        self._name = name
        self._rng = generator(f"{name}-processes", world.seed)
        self._running: dict[ProcessTasks, tuple[Program, asyncio.Task[None]]] = {}
        self._faults: asyncio.Task[None] | None = None

    def start(self, program: Program) -> None:
        """Start a process."""
        process = self._world.loop.group(self._name)
        self._running[process] = (
            program,
            process.run(start_task, self._world, program(), self._name),
        )

    def begin_faults(self, gap_s: float, pause_s_max: float) -> None:
        """Restart or pause one of the processes about every `gap_s` seconds."""
        self._faults = start_task(self._world, self._inject(gap_s, pause_s_max), "client faults")

    async def _inject(self, gap_s: float, pause_s_max: float) -> None:
        world, rng = self._world, self._rng
        while True:
            await asyncio.sleep(rng.expovariate(1 / gap_s))
            process = rng.choice(list(self._running))
            if self._running[process][1].done():
                continue
            if rng.random() < 0.5:
                self._restart(process)
            else:
                world.note(self._name, "is paused")
                process.pause()
                await asyncio.sleep(rng.uniform(0, pause_s_max))
                process.resume()

    def _restart(self, process: ProcessTasks) -> None:
        if process in self._running:
            self._world.note(self._name, "is killed and restarted")
            process.kill()
            self.start(self._running.pop(process)[0])

    def restart_caller(self) -> None:
        """Kill the calling process as soon as it waits, and start its program again."""
        if (process := GROUP.get()) is not None:
            self._world.loop.call_soon(self._restart, process, context=self._world.network.context)

    def pause_caller(self, after_s: float, seconds: float) -> None:
        """Pause the calling process a little later in its program, unless the faults have ended."""
        if self._faults is not None and (process := GROUP.get()) is not None:
            loop, outside = self._world.loop, self._world.network.context
            loop.call_later(after_s, process.pause, context=outside)
            loop.call_later(after_s + seconds, process.resume, context=outside)

    def heal(self) -> None:
        """End the faults."""
        if self._faults is not None:
            self._faults.cancel()
            self._faults = None
        for process in self._running:
            process.resume()

    async def join(self) -> None:
        """End the faults, and wait until all programs have returned."""
        self.heal()
        if self._running:
            await asyncio.wait([task for _, task in self._running.values()])
        self._world.check()

    def kill(self) -> None:
        """End all processes."""
        self.heal()
        for process in self._running:
            process.kill()
        self._running.clear()
