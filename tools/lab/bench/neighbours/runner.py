"""Starts the gateways, the probes and the writer, and alternates prompt and slow turns."""

from __future__ import annotations

import asyncio
import json
import math
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, closing
from dataclasses import dataclass

import msgspec

import corfu
from corfu.client.log_client import LogClient
from corfu.tools.cli.local.local_cluster import LocalCluster
from corfu.tools.lab.bench.children import Child, run_module
from corfu.tools.lab.bench.peers.base import PeerError
from corfu.tools.lab.bench.target import Target
from corfu.types import Offset, State

from .delay_proxy import DelayProxy
from .kinds import ADAPTATION_S, GATEWAYS, OWN_READERS, ROUND_TRIP_S, WriterKind
from .results import TurnResult, WriterResult, combine
from .samples import Latencies
from .writer import WriterTurn

_ADD_GATEWAY: dict[str, Callable[[LocalCluster], None]] = {
    "kafka": lambda local: local.add_gateways(1),
    "kinesis": LocalCluster.add_kinesis_gateway,
    "pulsar": LocalCluster.add_pulsar_gateway,
}
_WARM_UP_RECORDS, _WARM_UP_S = 20, 0.5


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The options of `corfu bench neighbours`."""

    writers: Sequence[WriterKind]
    readers: Sequence[str]
    rounds: int
    seconds: float
    rate: int

    @property
    def other_readers(self) -> Sequence[str]:
        """The readers of other streams that some writer is measured with."""
        return () if all(each.has_own_readers for each in self.writers) else self.readers

    @property
    def gateways(self) -> list[str]:
        """The gateways that the readers and writers need."""
        used = {*self.other_readers, *(each.target for each in self.writers)}
        return [name for name in _ADD_GATEWAY if name in used]


async def measure_neighbours(target: Target, plan: Plan) -> list[WriterResult]:
    """Measure each writer of a plan on a temporary cluster."""
    for name in plan.gateways:
        target.show_status(f"starting the {name} gateway")
        await target.start_gateway(_ADD_GATEWAY[name])
    target.show_status("starting the readers")
    # A gateway may ignore a topic without consumers, so each topic of a writer gets one.
    topics = {each.target: each.stream for each in plan.writers if each.target in GATEWAYS}
    async with (
        corfu.connect(target.cluster) as log,
        run_module(f"{__package__}.writer") as writer,
        _run_probes(target, topics) as consumers,
        _run_probes(target, {name: f"probe.{name}" for name in plan.other_readers}) as others,
    ):
        assert isinstance(log, LogClient)
        runner, results = _TurnRunner(target, plan, log, writer), []
        for kind in plan.writers:
            if kind.has_own_readers:
                # These run only now: they fill the writer's holes, which would help the others.
                streams = dict(zip(OWN_READERS, (kind.stream, "probe.log"), strict=True))
                async with _run_probes(target, streams) as own:
                    results.append(await runner.compare(kind, own))
            else:
                results.append(await runner.compare(kind, others))
        # Fail if one of these has stopped reading.
        await _measure(consumers, 1, 0)
        return results


@asynccontextmanager
async def _run_probes(target: Target, streams: dict[str, str]) -> AsyncIterator[dict[str, Child]]:
    """Run a probe for each reader and its stream, and wait until records arrive."""
    local = target.temporary
    addresses = {"kafka": local.kafka, "kinesis": local.kinesis, "pulsar": local.pulsar}
    async with AsyncExitStack() as stack:
        probes = {
            name: await stack.enter_async_context(
                run_module(f"{__package__}.probe", name, addresses.get(name, local.cluster), stream)
            )
            for name, stream in streams.items()
        }
        await _measure(probes, _WARM_UP_RECORDS, _WARM_UP_S)
        yield probes


async def _measure(probes: dict[str, Child], count: int, seconds: float) -> Latencies:
    """Make all probes send `count` records at the same time, and return the latencies by row."""
    for probe in probes.values():
        probe.send_line(json.dumps([count, seconds]))
    latencies: Latencies = {}
    for name, probe in probes.items():
        found = json.loads(await _read_line(probe, f"{name} probe"))
        if name in GATEWAYS:
            latencies |= {f"{name}-producer": found["send"], f"{name}-consumer": found["delivery"]}
        elif name == "table":
            latencies |= {"table-transact": found["send"], "table-watch": found["delivery"]}
        else:
            latencies[name] = found["delivery"]
    return latencies


async def _read_line(child: Child, name: str) -> str:
    if not (line := await child.read_line()):
        raise PeerError(f"the {name} {await child.describe_exit()}")
    return line.decode().strip()


@dataclass(frozen=True, slots=True)
class _TurnRunner:
    target: Target
    plan: Plan
    log: LogClient
    writer: Child

    async def compare(self, kind: WriterKind, probes: dict[str, Child]) -> WriterResult:
        plan = self.plan
        prompt, slow = [], []
        for number in range(1, plan.rounds + 1):
            self.target.show_status(
                f"{kind.name} (writer {plan.writers.index(kind) + 1} of {len(plan.writers)}), "
                f"round {number} of {plan.rounds}"
            )
            prompt.append(await self._run_turn(kind, probes, is_slow=False))
            slow.append(await self._run_turn(kind, probes, is_slow=True))
        return combine(kind.name, prompt, slow)

    async def _run_turn(
        self, kind: WriterKind, probes: dict[str, Child], *, is_slow: bool
    ) -> TurnResult:
        plan, start = self.plan, await self.log.tail()
        skipped_s, measured_s, rate = 0.0, plan.seconds, plan.rate
        if kind.has_own_readers:
            # Two probes leave CPU time for a higher rate, which allows a shorter turn.
            skipped_s, measured_s, rate = ADAPTATION_S, plan.seconds / 2, 3 * plan.rate

        async def measure() -> Latencies:
            await asyncio.sleep(skipped_s)
            return await _measure(probes, math.ceil(rate * measured_s), measured_s)

        with ExitStack() as stack:
            address_map = {}
            if kind.fault == "distant":
                shape = self.target.temporary.shape
                servers = *shape.sequencer_addresses().values(), *shape.unit_addresses().values()
                proxy = DelayProxy(servers, ROUND_TRIP_S if is_slow else 0.0)
                address_map = stack.enter_context(closing(proxy)).address_map
            seconds = skipped_s + measured_s
            turn = WriterTurn(self.target.cluster, kind, is_slow, seconds, address_map)
            self.writer.send_line(msgspec.json.encode(turn).decode())
            await _read_line(self.writer, "writer")
            latencies, (outcomes, took_s, cpu_s) = await asyncio.gather(
                measure(), self._wait_for_writer()
            )
        return TurnResult(
            latencies=latencies,
            seconds=max(seconds, took_s),
            appended=outcomes["appended"],
            failed=outcomes["failed"],
            cpu_s=cpu_s,
            holes=await self._settle(start),
        )

    async def _wait_for_writer(self) -> tuple[Counter[str], float, float]:
        """Return the outcomes of its appends, the time until the last one, and its CPU seconds."""
        outcomes, began, took_s = Counter[str](), time.monotonic(), 0.0
        while (line := await _read_line(self.writer, "writer")) in ("appended", "failed"):
            outcomes[line] += 1
            took_s = time.monotonic() - began
        return outcomes, took_s, float(line)

    async def _settle(self, start: Offset) -> int:
        """Read a turn's offsets, so that no hole delays the next turn. Return how many are junk."""
        holes = 0
        async for values in self.log.stored_entries(start, await self.log.tail()):
            holes += sum(value.state is State.JUNK for value in values)
        return holes
