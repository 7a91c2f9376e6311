"""Streams with a hold of each kind, which trims and retention try to delete.

The workload knows only what its own calls have returned, and never reads the leader's list.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from corfu.client.log_client import LogClient
from corfu.errors import AppendError, LostError, TrimmedError, UnavailableError, UsageError
from corfu.places import EARLIEST, LATEST
from corfu.stream_records import StreamRecord
from corfu.tools.lab.sim.checks.invariants import RuleBroken
from corfu.tools.lab.sim.fault.client_processes import open_log, start_task
from corfu.tools.lab.sim.machine.randomness import generator
from corfu.tools.lab.sim.world import World
from corfu.tools.mirror.source_hold import SourceHold
from corfu.types import Offset, Position

from .model import ArchiveModel

if TYPE_CHECKING:
    from corfu.tools.lab.sim.gateway.pulsar_clients import IdleSubscription

_TIMEOUT_S = 4.0
_STEP_GAP_S = 0.25
_FAILURES = AppendError, UnavailableError, UsageError


@dataclass(slots=True)
class _HeldStream:
    """A stream, and the acknowledged records that its holder still needs. Their keys differ."""

    name: str
    create_hold: Callable[[LogClient, str], Awaitable[bool]]
    may_expire: bool
    """Whether it may get a retention. That would replace a policy that holds."""
    is_held: bool = False
    records: dict[Position, bytes] = field(default_factory=dict)


class HoldWorkload:
    """Creates the holds, appends, deletes without force, and reads on every path."""

    def __init__(
        self, world: World, model: ArchiveModel, subscription: IdleSubscription | None
    ) -> None:
        self._world, self._model, self._subscription = world, model, subscription
        self._rng = generator("holds", world.seed)
        self._streams = [
            _HeldStream("held-forever", self._keep_forever, may_expire=False),
            _HeldStream("held-compacted", self._compact, may_expire=False),
            mirrored := _HeldStream("held-mirrored", self._start_mirror, may_expire=True),
        ]
        if world.options.has_tables:
            self._streams.append(_HeldStream("held-jobs", self._create_queue, may_expire=True))
        if subscription is not None:
            self._streams.append(_HeldStream(subscription.topic, self._subscribe, may_expire=True))
        self._mirrored = mirrored
        self._count = 0
        self._ends = False
        self._task = start_task(world, self._run(), "holds")

    # The holds.

    async def _keep_forever(self, log: LogClient, name: str) -> bool:
        await log.stream(name).retain(forever=True, timeout=_TIMEOUT_S)
        return True

    async def _compact(self, log: LogClient, name: str) -> bool:
        await log.stream(name).retain(compact=True, timeout=_TIMEOUT_S)
        return True

    async def _start_mirror(self, log: LogClient, name: str, offset: int = 0) -> bool:
        refusals: list[str] = []
        await SourceHold(log, "standby", b"secret", [name], refusals.append).advance(Offset(offset))
        return not refusals

    async def _create_queue(self, log: LogClient, name: str) -> bool:
        async with log.queue("held", streams=[name]):
            return True

    async def _subscribe(self, _log: LogClient, _name: str) -> bool:
        assert self._subscription is not None
        await self._subscription.run()
        return True

    # The steps.

    async def _run(self) -> None:
        rng = self._rng
        # Until then, the other workloads check what turns the archive on.
        while not (self._ends or self._model.is_archive_on):  # noqa: ASYNC110
            await asyncio.sleep(_STEP_GAP_S)
        async with await open_log(self._world) as log:
            await asyncio.gather(*(self._work(log, each, rng.random()) for each in self._streams))

    async def _work(self, log: LogClient, stream: _HeldStream, delay_s: float) -> None:
        steps = self._append, self._append, self._trim, self._limit, self._advance, self._check
        await asyncio.sleep(delay_s)
        while not self._ends:
            with suppress(*_FAILURES):
                if stream.is_held:
                    await self._rng.choice(steps)(log, stream)
                else:
                    await log.stream(stream.name).create(timeout=_TIMEOUT_S)
                    stream.is_held = await stream.create_hold(log, stream.name)
                    await self._append(log, stream)
            await asyncio.sleep(self._rng.expovariate(1 / _STEP_GAP_S))

    async def _append(self, log: LogClient, stream: _HeldStream) -> None:
        if stream.is_held:
            self._count += 1
            data = b"held-%d" % self._count
            position = await log.stream(stream.name).append(data, key=data, timeout=_TIMEOUT_S)
            stream.records[position] = data

    async def _trim(self, log: LogClient, stream: _HeldStream) -> None:
        self._world.count("trims of held streams")
        await log.stream(stream.name).trim(LATEST, timeout=_TIMEOUT_S / 4)
        if stream.records and not self._model.has_losses:
            raise RuleBroken(f"held: an unforced trim of {stream.name} has reported success")

    async def _limit(self, log: LogClient, stream: _HeldStream) -> None:
        if stream.may_expire:
            await log.stream(stream.name).retain(size=1, timeout=_TIMEOUT_S)

    async def _advance(self, log: LogClient, stream: _HeldStream) -> None:
        """Let the mirror copy its oldest record, so that deletions stop in mid-stream."""
        if stream is self._mirrored and len(stream.records) > 1:
            del stream.records[min(stream.records)]
            await self._start_mirror(log, stream.name, min(stream.records).offset)

    # The checks.

    async def _check(self, log: LogClient, stream: _HeldStream) -> None:
        """Read the held records on every path. Only an abandoned chain or file excuses a gap."""
        if not stream.records:
            return
        try:
            missing = await self._missing(log, stream)
        except (TrimmedError, LostError) as error:
            missing = f"a read gets {error!r}"
        if missing and not self._model.has_losses:
            raise RuleBroken(f"held: {stream.name}: {missing}")
        self._world.count("reads of held streams")

    async def _missing(self, log: LogClient, stream: _HeldStream) -> str:
        own, wanted = log.stream(stream.name), stream.records
        first, last = min(wanted), max(wanted)
        position, data = self._rng.choice(sorted(wanted.items()))
        scans = {
            "a scan": (own.scan(first), wanted),
            "a scan of several streams": (log.scan(first, streams=[stream.name]), wanted),
            "a scan of one key": (own.scan(first, key=data), {position: data}),
        }
        for path, (records, expected) in scans.items():
            if not expected.items() <= (await _read_until(records, last)).items():
                return f"{path} misses some of {expected}"
        # A follower would wait for a last record that is missing, so it comes after the scans.
        if not wanted.items() <= (await _read_until(own.follow(first), last)).items():
            return f"a follower misses some of {wanted}"
        if (found := await own.last(key=data)) is None or found.position != position:
            return f"the last record of {data!r} is {found}"
        if (await log.read(position, timeout=_TIMEOUT_S)).data != data:
            return f"a read at {position} gets another record"
        return ""

    async def end_work(self) -> None:
        """After the faults, stop the steps, and read as a consumer while the gateways still run."""
        self._ends = True
        await self._task
        self._world.check()
        if not self._model.has_losses:
            await self._for_each(self._consume)

    async def finish(self) -> None:
        """After the archive's final purge has applied all policies, read with a new client."""
        await self._for_each(self._check)

    async def _for_each(self, step: Callable[[LogClient, _HeldStream], Awaitable[None]]) -> None:
        async with await open_log(self._world) as log:
            streams = [each for each in self._streams if each.records]
            await asyncio.gather(*(_until_available(step, log, each) for each in streams))

    async def _consume(self, log: LogClient, stream: _HeldStream) -> None:
        """Read as the stream's Pulsar subscription, or else as a new group."""
        left = set(stream.records.values())
        if self._subscription is not None and stream.name == self._subscription.topic:
            await self._subscription.receive(left)
            return
        self._count += 1
        # Retention may delete what the mirror has released while the group reads it, which raises
        # TrimmedError by rule `skip-by-stream`. The other streams hold all their records.
        start = min(stream.records) if stream is self._mirrored else EARLIEST
        async with log.group(f"held-{self._count}", streams=[stream.name], start=start) as member:
            async for record in member:
                left.discard(record.data or b"")
                if record.position >= max(stream.records):
                    break
        if left:
            raise RuleBroken(f"held: {stream.name}: a group misses {sorted(left)}")


async def _read_until(
    records: AsyncGenerator[StreamRecord, None], last: Position
) -> dict[Position, bytes | None]:
    found = {}
    async with aclosing(records):
        async for record in records:
            found[record.position] = record.data
            if record.position >= last:
                break
    return found


async def _until_available(
    step: Callable[[LogClient, _HeldStream], Awaitable[None]], log: LogClient, stream: _HeldStream
) -> None:
    while True:
        with suppress(*_FAILURES):
            return await step(log, stream)
        await asyncio.sleep(_STEP_GAP_S)
