"""Starts the gateways, the probes and the writer, and alternates prompt and slow turns."""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass

import msgspec

import corfu
from corfu.client.log_client import LogClient
from corfu.tools.lab.bench.target import PROTOCOLS, Target
from corfu.tools.lab.children import Child, run_module
from corfu.types import Offset, State

from .delay_proxy import DelayProxy
from .kinds import ADAPTATION_S, GATEWAYS, OWN_READERS, ROUND_TRIP_S, WriterKind
from .probe_processes import measure_probes, read_line, run_probes
from .results import TurnResult, WriterResult, combine
from .samples import Latencies
from .writer import WriterTurn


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
        return [name for name in PROTOCOLS if name in used]


async def measure_neighbours(target: Target, plan: Plan) -> list[WriterResult]:
    """Measure each writer of a plan on a temporary cluster."""
    for name in plan.gateways:
        target.show_status(f"starting the {name} gateway")
        await target.start_gateway(name)
    target.show_status("starting the readers")
    # A gateway may ignore a topic without consumers, so each topic of a writer gets one.
    topics = {each.target: each.stream for each in plan.writers if each.target in GATEWAYS}
    async with (
        corfu.connect(target.cluster) as log,
        run_module(f"{__package__}.writer") as writer,
        run_probes(target, topics) as consumers,
        run_probes(target, {name: f"probe.{name}" for name in plan.other_readers}) as others,
    ):
        assert isinstance(log, LogClient)
        runner, results = _TurnRunner(target, plan, log, writer), []
        for kind in plan.writers:
            if kind.has_own_readers:
                # These run only now: they fill the writer's holes, which would help the others.
                streams = dict(zip(OWN_READERS, (kind.stream, "probe.log"), strict=True))
                async with run_probes(target, streams) as own:
                    results.append(await runner.compare(kind, own))
            else:
                results.append(await runner.compare(kind, others))
        # Fail if one of these has stopped reading.
        await measure_probes(consumers, 1, 0)
        return results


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
            return await measure_probes(probes, math.ceil(rate * measured_s), measured_s)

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
            await read_line(self.writer, "writer")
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
        while (line := await read_line(self.writer, "writer")) in ("appended", "failed"):
            outcomes[line] += 1
            took_s = time.monotonic() - began
        return outcomes, took_s, float(line)

    async def _settle(self, start: Offset) -> int:
        """Read a turn's offsets, so that no hole delays the next turn. Return how many are junk."""
        holes = 0
        async for values in self.log.stored_entries(start, await self.log.tail()):
            holes += sum(value.state is State.JUNK for value in values)
        return holes
