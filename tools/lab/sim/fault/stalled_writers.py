"""Writers in `corfu simulate` that are paused or killed while they hold tokens, and their readers.

Each stream has followers, which pass the open offsets of the other streams.
"""

from __future__ import annotations

import asyncio
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from functools import partial

from corfu.client.log_client import LogClient
from corfu.errors import AppendError
from corfu.formats.filters import Filter, open_streams
from corfu.formats.labels import RUNS_MAX
from corfu.formats.token_streams import streams_of_headers
from corfu.formats.value import Value
from corfu.messages import FILTER_STREAMS_MAX
from corfu.tools.lab.sim.checks.invariants import RuleBroken
from corfu.tools.lab.sim.machine.randomness import generator
from corfu.tools.lab.sim.world import World
from corfu.types import Offset, State, StreamId

from .client_processes import ClientProcesses, connect, open_log, until_available

RULES = {
    "passed": "a follower passes no offset that gets a record of its stream",
    "named": "an offset that a follower is told is open gets records of no other streams",
}

STREAMS = ("stalled-a", "stalled-b")

_UNUSED_IDS = frozenset(StreamId(2**31 + n) for n in range(FILTER_STREAMS_MAX))
"""These make a filter too long for a request."""

_APPEND_GAP_S = 0.06
_PAUSE_SHARE, _KILL_SHARE = 0.3, 0.08


@dataclass(slots=True)
class _Follower:
    """A follower's filter, and what it has received below `reached`."""

    only: Filter
    reached: Offset
    values: dict[Offset, Value] = field(default_factory=dict)


class StalledWriters:
    """Runs the stalled writers of a simulation and their followers, if it has any."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = generator("stalled-writers", world.seed)
        self._writers = ClientProcesses(world, "stalled writer")
        self._readers = ClientProcesses(world, "follower of stalled writers")
        self._followers: list[_Follower] = []

    async def begin(self) -> None:
        """Create the streams, and start the writers and the followers."""
        if not self._world.options.stalled_writers:
            return
        # A scan yields every trimmed offset, and a log may start above 2^40.
        first = Offset(self._world.options.first_offset)
        async with await open_log(self._world) as log:
            for name in STREAMS:
                await until_available(log.stream(name).create)
                own = Filter(frozenset([log.directory.known[name]]))
                variants = own, own._replace(lists_open=True), Filter(own.streams | _UNUSED_IDS)
                self._followers.append(_Follower(self._rng.choice(variants), first))
        for follower in self._followers:
            self._readers.start(partial(self._follow, follower))
        for _ in range(self._world.options.stalled_writers):
            self._writers.start(self._write)
        self._writers.begin_faults(gap_s=1.0, pause_s_max=0.5)

    def stop_writing(self) -> None:
        """Kill the writers."""
        self._writers.kill()

    async def finish(self) -> None:
        """After healing, compare what the followers have received with an unfiltered scan."""
        self._readers.kill()
        if not self._followers:
            return
        end = max(follower.reached for follower in self._followers)
        async with await open_log(self._world) as log:
            await until_available(partial(self._check_log, log, end))

    async def _write(self) -> None:
        await self._append_with_stalls(await connect(self._world))

    async def _append_with_stalls(self, log: LogClient) -> None:
        rng, loop = self._rng, asyncio.get_running_loop()
        while True:
            await asyncio.sleep(rng.expovariate(1 / _APPEND_GAP_S))
            # The fault comes once the token request has left.
            after_s, choice = rng.expovariate(1 / 0.0002), rng.random()
            if choice < _KILL_SHARE:
                loop.call_later(after_s, self._writers.restart_caller)
            elif choice < _KILL_SHARE + _PAUSE_SHARE:
                self._writers.pause_caller(after_s, rng.uniform(0.01, 0.3))
            await asyncio.gather(*(self._append(log) for _ in range(rng.randint(1, 2))))

    async def _append(self, log: LogClient) -> None:
        rng = self._rng
        # The last choice has more runs than an entry's summary lists.
        choices = STREAMS[:1], STREAMS[1:], STREAMS, STREAMS * RUNS_MAX
        (names,) = rng.choices(choices, (8, 8, 2, 1))
        data = bytes(rng.choice((8, 1200)) // len(names))
        records = [log.stream(name).record(data) for name in names]
        with suppress(AppendError):
            await log.append_many(records, timeout=rng.choice((0.05, 5.0)))

    async def _follow(self, follower: _Follower) -> None:
        backend = (await connect(self._world)).internals.backend
        async with aclosing(backend.scan(follower.reached, None, 5.0, follower.only)) as lists:
            async for values in lists:
                for value in values:
                    if value.offset < follower.reached:
                        raise RuleBroken(f"passed: offset {value.offset} came out of order")
                    follower.reached = Offset(value.offset + 1)
                    if value.headers or value.state is not State.DATA:
                        follower.values[value.offset] = value

    async def _check_log(self, log: LogClient, end: Offset) -> None:
        start = (await log.internals.backend.edges(log.endpoint.now() + 5)).trim_mark
        async with aclosing(log.internals.backend.scan(start, max(start, end), 5.0)) as lists:
            async for values in lists:
                for value in values:
                    for follower in self._followers:
                        self._check(follower, value)

    def _check(self, follower: _Follower, final: Value) -> None:
        streams, seen = streams_of_headers(final.headers) or (), follower.values.get(final.offset)
        if seen is None:
            if final.offset < follower.reached and follower.only.wants_token(streams):
                raise RuleBroken(f"passed: a follower has missed the entry at {final.offset}")
        elif seen.state is State.EMPTY:
            self._world.count("open offsets listed")
            if not (follower.only.lists_open and open_streams(seen).issuperset(streams)):
                raise RuleBroken(f"named: offset {final.offset} has {streams}, but came as {seen}")
