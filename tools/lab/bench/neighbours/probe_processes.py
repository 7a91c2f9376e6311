"""Starts probes as child processes, and collects their latencies."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

from corfu.tools.lab.bench.peers.base import PeerError
from corfu.tools.lab.bench.target import Target
from corfu.tools.lab.children import Child, run_module

from .kinds import GATEWAYS
from .samples import Latencies

_WARM_UP_RECORDS, _WARM_UP_S = 20, 0.5


def address_of(target: Target, reader: str) -> str:
    """Return the address of the gateway or the cluster to which a kind of reader connects."""
    local = target.temporary
    addresses = {"kafka": local.kafka, "kinesis": local.kinesis, "pulsar": local.pulsar}
    return addresses.get(reader, local.cluster)


@asynccontextmanager
async def run_probes(target: Target, streams: dict[str, str]) -> AsyncIterator[dict[str, Child]]:
    """Run a probe for each reader and its stream, and wait until records arrive."""
    async with AsyncExitStack() as stack:
        probes = {
            name: await stack.enter_async_context(
                run_module(f"{__package__}.probe", name, address_of(target, name), stream)
            )
            for name, stream in streams.items()
        }
        await measure_probes(probes, _WARM_UP_RECORDS, _WARM_UP_S)
        yield probes


async def measure_probes(probes: dict[str, Child], count: int, seconds: float) -> Latencies:
    """Make all probes send `count` records at the same time, and return the latencies by row."""
    for probe in probes.values():
        probe.send_line(json.dumps([count, seconds]))
    latencies: Latencies = {}
    for name, probe in probes.items():
        found = json.loads(await read_line(probe, f"{name} probe"))
        if name in GATEWAYS:
            latencies |= {f"{name}-producer": found["send"], f"{name}-consumer": found["delivery"]}
        elif name == "table":
            latencies |= {"table-transact": found["send"], "table-watch": found["delivery"]}
        else:
            latencies[name] = found["delivery"]
    return latencies


async def read_line(child: Child, name: str) -> str:
    """Return a child's next line. Raises PeerError if it has exited."""
    if not (line := await child.read_line()):
        raise PeerError(f"the {name} {await child.describe_exit()}")
    return line.decode().strip()
