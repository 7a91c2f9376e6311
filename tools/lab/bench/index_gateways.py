"""The gateways' starts in `corfu bench index`, each until a client has read a quiet stream."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from typing import Any

from corfu.tools.cli.local.processes import Process

from .archive_target import TIMEOUT_S
from .goals import require_count
from .index_workloads import RECORDS, quiet_stream
from .kinesis_workloads import KinesisServer, count_records
from .peers.base import PeerError
from .pulsar_workloads import PulsarServer, in_thread
from .target import Target


async def _count_kafka(gateway: Process, stream: str) -> int:
    # Imported late because they need an extra, and `corfu bench --help` loads this module.
    from corfu.gateway.kafka import messages as m
    from corfu.gateway.kafka import wire

    address = gateway.program.address
    reader, writer = await asyncio.open_connection(address.host, address.port)

    async def ask(request: m.Request) -> Any:
        version = wire.newest_version(request)
        writer.write(wire.write_request(request, version, 1, "bench"))
        frame = await reader.readexactly(int.from_bytes(await reader.readexactly(4)))
        return wire.read_response(type(request), version, memoryview(frame))

    with contextlib.closing(writer):
        (topic,) = (await ask(m.MetadataRequest([m.MetadataRequest.Topic(name=stream)]))).topics
        wanted = [
            m.FetchRequest.Partition(number, fetch_offset=0, partition_max_bytes=1 << 20)
            for number in range(len(topic.partitions))
        ]
        topics, wait_ms = [m.FetchRequest.Topic(stream, wanted)], int(TIMEOUT_S * 1000)
        reply = await ask(m.FetchRequest(max_wait_ms=wait_ms, min_bytes=1, topics=topics))
    return sum(each.high_watermark for each in reply.responses[0].partitions if each.records)


async def _count_kinesis(gateway: Process, stream: str) -> int:
    server = KinesisServer("gateway", gateway.program.address.port, gateway.pid)
    return await count_records(server, stream)


async def _count_pulsar(gateway: Process, stream: str) -> int:
    server = PulsarServer("gateway", f"pulsar://{gateway.program.address}", {})
    return await in_thread(server, lambda client: client.count_messages(stream))


_COUNT = {"kafka": _count_kafka, "kinesis": _count_kinesis, "pulsar": _count_pulsar}
GATEWAYS = tuple(_COUNT)


@contextlib.asynccontextmanager
async def running_gateway(running: Target, protocol: str) -> AsyncIterator[Process]:
    """Run a new gateway on a temporary cluster."""
    gateway = await running.start_gateway(protocol)
    try:
        yield gateway
    finally:
        await gateway.terminate()


async def time_gateway_start(running: Target, protocol: str) -> float:
    """Return the seconds from the start of a gateway's process to the end of its first read."""
    began = time.perf_counter()
    async with running_gateway(running, protocol) as gateway:
        try:
            count = await _COUNT[protocol](gateway, quiet_stream(0))
        except (ConnectionError, asyncio.IncompleteReadError) as error:
            raise PeerError(f"{gateway.program.name}: {error}") from error
        require_count(count, RECORDS, f"records through the {protocol} gateway")
        return time.perf_counter() - began
