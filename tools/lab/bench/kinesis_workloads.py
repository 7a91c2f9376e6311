"""The workloads and goals of `corfu bench kinesis`, for a gateway and for kinesalite.

The client sends prepared JSON bodies over plain HTTP/1.1 connections. An SDK would use more CPU
than the servers.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from .goals import Figures, Goal, percentile_figures
from .peers.base import PeerError
from .peers.processes import HOST, PeerProcess, free_ports, wait_until
from .stats.usage import cpu_s
from .target import ClusterSpec, StatusCallback, target

GOALS = (
    Goal("put_records", "times_kinesalite", 3, is_minimum=True),
    Goal("put_records", "gateway_records_per_cpu_s", 40_000, is_minimum=True),
    Goal("get_records", "times_kinesalite", 3, is_minimum=True),
    Goal("get_records", "gateway_records_per_cpu_s", 40_000, is_minimum=True),
    Goal("put_record", "p50_times_kinesalite", 1),
    Goal("subscribe", "gateway_p50_us", 5000),
)

_SHARDS, _BATCH, _RECORD_BYTES = 4, 500, 1000
_WARM_UP_CALLS = 100

REQUEST_HEADERS = {
    "host": "bench",
    "content-type": "application/x-amz-json-1.1",
    "x-amz-date": "20200101T000000Z",
    "authorization": "AWS4-HMAC-SHA256 Credential=bench/20200101/us-east-1/kinesis/aws4_request, "
    "SignedHeaders=host, Signature=0",
}
"""kinesalite demands the form of a signature. Neither server verifies it."""

_HEAD = (
    "POST / HTTP/1.1\r\n"
    + "".join(f"{name}: {value}\r\n" for name, value in REQUEST_HEADERS.items())
    + "x-amz-target: Kinesis_20131202.{}\r\ncontent-length: {}\r\n\r\n"
)

_KINESALITE = "require(process.argv[1])({createStreamMs: 0, shardLimit: 100}).listen(%d, '%s')"


@dataclass(frozen=True, slots=True)
class KinesisSizes:
    """The options of `corfu bench kinesis`."""

    records: int
    calls: int


class KinesisServer(NamedTuple):
    """A running server."""

    name: str
    port: int
    pid: int


class _Page(msgspec.Struct, rename="pascal"):
    records: list[msgspec.Raw]
    next_shard_iterator: str = ""
    failed_record_count: int = 0


class _Connection:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    async def begin(self, operation: str, body: bytes) -> int | None:
        """Send a request. Return the length of the response's body; None if it is chunked."""
        self._writer.write(_HEAD.format(operation, len(body)).encode() + body)
        status, *lines = (await self._reader.readuntil(b"\r\n\r\n")).decode().lower().split("\r\n")
        lengths = [
            int(each.partition(":")[2]) for each in lines if each.startswith("content-length")
        ]
        if status.split()[1] != "200":
            why = await self._reader.readexactly(sum(lengths))
            raise PeerError(f"{operation} failed: {status} {why.decode()}")
        return lengths[0] if lengths else None

    async def send(self, operation: str, body: bytes) -> bytes:
        return await self._reader.readexactly(await self.begin(operation, body) or 0)

    async def call(self, operation: str, **fields: object) -> Any:
        return json.loads(await self.send(operation, msgspec.json.encode(fields)) or b"{}")

    async def wait_for(self, text: bytes) -> None:
        await self._reader.readuntil(text)


@contextlib.asynccontextmanager
async def _connect(server: KinesisServer) -> AsyncIterator[_Connection]:
    reader, writer = await asyncio.open_connection(HOST, server.port, limit=1 << 20)
    with contextlib.closing(writer):
        yield _Connection(reader, writer)


@contextlib.asynccontextmanager
async def kinesis_servers(
    spec: ClusterSpec, kinesalite: Path | None, show_status: StatusCallback
) -> AsyncIterator[list[KinesisServer]]:
    """Run a cluster with a gateway, and kinesalite if the folder of its package is given."""
    async with contextlib.AsyncExitStack() as stack:
        found = await stack.enter_async_context(target(spec, show_status))
        gateway = await found.start_gateway("kinesis")
        servers = [KinesisServer("gateway", gateway.program.address.port, gateway.pid)]
        if kinesalite is not None:
            (port,) = free_ports(1)
            argv = ["node", "-e", _KINESALITE % (port, HOST), os.fspath(kinesalite)]
            process = PeerProcess("kinesalite", argv, found.temporary.folder, stack)
            servers.append(peer := KinesisServer("kinesalite", port, process.pid))
            await wait_until(lambda: _is_listening(peer), [process], "kinesalite is not ready")
        yield servers


async def count_records(server: KinesisServer, stream: str) -> int:
    """Read all shards of a stream from their start, and return the number of records."""
    count, start = 0, {"StreamName": stream, "ShardIteratorType": "TRIM_HORIZON"}
    async with _connect(server) as connection:
        for shard in (await connection.call("ListShards", StreamName=stream))["Shards"]:
            reply = await connection.call("GetShardIterator", ShardId=shard["ShardId"], **start)
            iterator = reply["ShardIterator"]
            while iterator:
                page = await connection.call("GetRecords", ShardIterator=iterator)
                count += len(page["Records"])
                iterator = page["NextShardIterator"] if page["MillisBehindLatest"] else ""
    return count


async def _is_listening(server: KinesisServer) -> bool:
    with contextlib.suppress(ConnectionError):
        async with _connect(server):
            return True
    return False


async def _create(server: KinesisServer, name: str, shards: int) -> str:
    """Create a stream, and return its ARN once it is active."""
    async with _connect(server) as connection:
        await connection.call("CreateStream", StreamName=name, ShardCount=shards)
        while True:
            found = (await connection.call("DescribeStream", StreamName=name))["StreamDescription"]
            if found["StreamStatus"] == "ACTIVE":
                return str(found["StreamARN"])


async def _rates(server: KinesisServer, work: Callable[[int], Awaitable[int]]) -> Figures:
    """Run one client for each shard. `work` returns the number of records that it has moved."""
    began, cpu_before = time.perf_counter(), cpu_s(server.pid)
    records = sum(await asyncio.gather(*map(work, range(_SHARDS))))
    figures = {"records_s": records / (time.perf_counter() - began)}
    if cpu_before is not None and (cpu_after := cpu_s(server.pid)) is not None:
        figures["records_per_cpu_s"] = records / (cpu_after - cpu_before)
    return figures | {"records": records}


async def _put_records(server: KinesisServer, name: str, sizes: KinesisSizes) -> Figures:
    await _create(server, name, _SHARDS)
    records = [
        {"PartitionKey": f"key-{n}", "Data": os.urandom(_RECORD_BYTES)} for n in range(_BATCH)
    ]
    body = msgspec.json.encode({"StreamName": name, "Records": records})
    requests = max(1, sizes.records // _BATCH // _SHARDS)

    async def put(_client: int) -> int:
        async with _connect(server) as connection:
            for _ in range(requests):
                reply = await connection.send("PutRecords", body)
                if msgspec.json.decode(reply, type=_Page).failed_record_count:
                    raise PeerError(f"{server.name} failed to put records")
        return requests * _BATCH

    return await _rates(server, put)


async def measure_put_records(server: KinesisServer, sizes: KinesisSizes) -> Figures:
    """Put batches of 500 records of 1 KB, on four connections."""
    await _put_records(server, "warm-up", KinesisSizes(sizes.records // 10, 0))
    return await _put_records(server, "put", sizes)


async def measure_get_records(server: KinesisServer, sizes: KinesisSizes) -> Figures:
    """Read four shards from their start, on one connection each."""
    expected = (await _put_records(server, "get", sizes))["records"]

    async def read(shard: int) -> int:
        count, start = 0, {"ShardId": f"shardId-{shard:012}", "ShardIteratorType": "TRIM_HORIZON"}
        async with _connect(server) as connection:
            reply = await connection.call("GetShardIterator", StreamName="get", **start)
            iterator = reply["ShardIterator"]
            while True:
                body = msgspec.json.encode({"ShardIterator": iterator})
                page = msgspec.json.decode(await connection.send("GetRecords", body), type=_Page)
                count, iterator = count + len(page.records), page.next_shard_iterator
                if not page.records:
                    return count

    figures = await _rates(server, read)
    if figures["records"] != expected:
        raise PeerError(f"{server.name} returned {figures['records']} of {expected} records")
    return figures


async def _latencies(sizes: KinesisSizes, call: Callable[[], Awaitable[float]]) -> Figures:
    seconds = [await call() for _ in range(_WARM_UP_CALLS + sizes.calls)][_WARM_UP_CALLS:]
    return percentile_figures(seconds)


def _one_record(name: str) -> bytes:
    return msgspec.json.encode(
        {"StreamName": name, "PartitionKey": "k", "Data": bytes(_RECORD_BYTES)}
    )


async def measure_put_record(server: KinesisServer, sizes: KinesisSizes) -> Figures:
    """Time PutRecord with 1 KB, one call after another."""
    await _create(server, "single", 1)
    body = _one_record("single")
    async with _connect(server) as connection:

        async def put() -> float:
            began = time.perf_counter()
            await connection.send("PutRecord", body)
            return time.perf_counter() - began

        return await _latencies(sizes, put)


async def measure_subscribe(server: KinesisServer, sizes: KinesisSizes) -> Figures:
    """Time a record from the start of its put until a subscriber has it. kinesalite cannot."""
    if server.name == "kinesalite":
        return {}
    arn, body = await _create(server, "pushed", 1), _one_record("pushed")
    async with _connect(server) as writer, _connect(server) as subscriber:
        reply = await writer.call("RegisterStreamConsumer", StreamARN=arn, ConsumerName="bench")
        request = {"ConsumerARN": reply["Consumer"]["ConsumerARN"], "ShardId": f"shardId-{0:012}"}
        request["StartingPosition"] = {"Type": "LATEST"}
        await subscriber.begin("SubscribeToShard", msgspec.json.encode(request))

        async def deliver() -> float:
            began = time.perf_counter()
            putting = asyncio.ensure_future(writer.send("PutRecord", body))
            arriving = asyncio.ensure_future(subscriber.wait_for(b'"PartitionKey"'))
            ended: list[float] = []
            arriving.add_done_callback(lambda _: ended.append(time.perf_counter()))
            await asyncio.gather(putting, arriving)
            return ended[0] - began

        return await _latencies(sizes, deliver)


WORKLOADS = {
    "put_records": measure_put_records,
    "get_records": measure_get_records,
    "put_record": measure_put_record,
    "subscribe": measure_subscribe,
}
