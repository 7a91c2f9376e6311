"""The runner of `corfu bench calls`, which takes the workloads through each variant."""

from __future__ import annotations

import asyncio
import itertools
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from msgspec import json

import corfu
from corfu.client.log_client import LogClient
from corfu.messages import ArchiveConfig
from corfu.tools.cli.common.options import own_key
from corfu.tools.lab.children import run_module

from . import call_worker
from .call_data import DataSet, fill
from .call_table import ARCHIVING, Workload
from .cliffs import Age, Cost, Interface, Variant, Writer
from .target import ClusterSpec, StatusCallback, target, temporary_folder

_EVICTION_S_MAX = 600.0
_POLL_S = 0.1


@dataclass(frozen=True, slots=True, kw_only=True)
class CallRunner:
    """One run of some workloads in some variants. `costs` has the results so far."""

    spec: ClusterSpec
    workloads: Sequence[Workload]
    interfaces: Sequence[Interface]
    sizes: Sequence[int]
    ages: Sequence[Age]
    writers: Sequence[Writer]
    samples: int
    timeout_s: float
    costs: list[Cost] = field(default_factory=list)

    async def run(self, show_status: StatusCallback) -> None:
        """Fill a new log for each size and writer, and measure it."""
        for records, writer in itertools.product(self.sizes, self.writers):
            # An embedded log has neither a gateway nor an archive.
            if "embedded" in self.interfaces and writer == "native" and "young" in self.ages:
                await self._run_embedded(records, show_status)
            if set(self.interfaces) != {"embedded"}:
                await self._run_cluster(records, writer, show_status)

    async def _run_embedded(self, records: int, show_status: StatusCallback) -> None:
        show_status(f"writing {records:,} records")
        with temporary_folder(self.spec.parent) as folder:
            async with corfu.local(folder) as log:
                data = await fill(log, str(folder), records, None)
            variant = Variant("embedded", records, "young", "native")
            await self._measure(self.workloads, variant, data, show_status)

    async def _run_cluster(self, records: int, writer: Writer, show_status: StatusCallback) -> None:
        async with (
            target(replace(self.spec, archivers=1), show_status) as running,
            corfu.connect(running.cluster, key=own_key()) as log,
        ):
            gateway = None
            if writer == "kafka":
                gateway = str((await running.start_gateway()).program.address)
            show_status(f"writing {records:,} records")
            data = await fill(log, running.cluster, records, gateway)
            turns = [(age, False) for age in sorted(self.ages, key="evicted".__eq__)]
            # Calls that archive or delete records come last, because they change what others read.
            for age, archives in (*turns, (turns[-1][0], True)):
                if age == "evicted" and not archives:
                    show_status("evicting the records")
                    await _evict(log)
                workloads = [each for each in self.workloads if (each in ARCHIVING) == archives]
                for interface in (each for each in self.interfaces if each != "embedded"):
                    variant = Variant(interface, records, age, writer)
                    await self._measure(workloads, variant, data, show_status)

    async def _measure(
        self,
        workloads: Sequence[Workload],
        variant: Variant,
        data: DataSet,
        show_status: StatusCallback,
    ) -> None:
        """Measure workloads in a worker process, which is replaced if it hangs or exits."""
        names = deque(each.name for each in workloads if each.runs_with(variant.interface))
        assignment = json.encode(
            call_worker.Assignment(variant, data, self.samples, self.timeout_s)
        )
        while names:
            async with run_module(call_worker.__name__, assignment.decode()) as worker:
                while names:
                    show_status(f"{variant}: {(name := names.popleft())}")
                    worker.send_line(name)
                    try:
                        if line := await asyncio.wait_for(worker.read_line(), self.timeout_s):
                            self.costs.append(json.decode(line, type=Cost))
                            continue
                        failure = f"its process {await worker.describe_exit()}"
                    except TimeoutError:
                        failure = f"no result within {self.timeout_s:g} s"
                    self.costs.append(Cost(name, variant, error=failure))
                    break


async def _evict(log: LogClient) -> None:
    """Archive all records, and wait until the units have dropped them."""
    deadline, tail = log.endpoint.now() + _EVICTION_S_MAX, await log.tail()
    await log.archive.configure(ArchiveConfig(1, "", hot_s=0, hot_bytes=0, copies=1), deadline)
    # Trimming an empty stream makes the archiver write its last file without the usual delay.
    await (empty := log.stream("empty")).create()
    await empty.trim(tail, timeout=_EVICTION_S_MAX)
    while (await log.archive.status(deadline)).trim_mark < tail:  # noqa: ASYNC110
        await asyncio.sleep(_POLL_S)
