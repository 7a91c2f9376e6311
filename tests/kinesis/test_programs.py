"""KCL and Flink read across a split and a merge while servers are killed, and the SDKs work.

    pytest tests/kinesis -m long -s [-k kcl]

All clients have made-up credentials and loopback endpoints, and their metadata lookups are off.
"""

import asyncio
import itertools
import os
import shutil
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest
from botocore.exceptions import BotoCoreError, ClientError

import corfu
from corfu.tools.cli.local.free_ports import free_base_port
from tests.integration import running
from tests.integration.gateways import (
    kinesis_client,
    without_the_users_aws_settings,  # noqa: F401
)
from tests.integration.redundancy import leader_process, whole
from tests.kafka import downloads

pytestmark = [pytest.mark.long, pytest.mark.processes, pytest.mark.timeout(1800)]
needs_java = pytest.mark.skipif(not shutil.which("mvn"), reason="needs Java and Maven")

PROGRAMS = Path(__file__).with_name("programs")
KEYS, BATCHES = 50, 20
"""Each step puts this many batches, which have one record of each key."""
WAIT_S_MAX = 240
SHARD = [f"shardId-{number:012}" for number in range(4)]
SPLIT = "split_shard", {"ShardToSplit": SHARD[0], "NewStartingHashKey": str(2**126)}
MERGE = "merge_shards", {"ShardToMerge": SHARD[3], "AdjacentShardToMerge": SHARD[1]}
STEPS = {"gateway 1": SPLIT, "head": None, "leader": MERGE, "gateway 2": None, "tail": None}
"""The process that is killed during a step's puts, and the resharding that follows the kill."""

SDK_RESULTS = [
    "failed 0",
    "read 500 valid true",
    "pushed 500 children 2",
    "ResourceNotFoundException",
]


def kcl_jars():
    kcl = "software.amazon.kinesis:amazon-kinesis-client:3.5.1"
    return downloads.jars("kcl", kcl, "org.slf4j:slf4j-simple:2.0.17")


def java_command(folder, jars, main, *arguments):
    """Compile a class of `programs/`, and return the command that runs it."""
    downloads.compile_java(PROGRAMS / f"{main}.java", jars, folder)
    options = "-Xmx512m", "-Daws.disableEc2Metadata=true", f"-Djava.io.tmpdir={folder}"
    options += (
        "--add-opens=java.base/java.util=ALL-UNNAMED",
        "--add-opens=java.base/java.lang=ALL-UNNAMED",
    )
    return [*downloads.JAVA, *options, "-cp", f"{jars}:{folder}", main, *arguments]


class LoadBalancer:
    """Passes each TCP connection to the next gateway that accepts it."""

    def __init__(self, ports):
        self._ports, self._turns = ports, itertools.count()

    async def serve(self, reader, writer):
        first = next(self._turns) % len(self._ports)
        with closing(writer):
            for port in self._ports[first:] + self._ports[:first]:
                with suppress(ConnectionRefusedError):
                    source, target = await asyncio.open_connection("127.0.0.1", port)
                    await asyncio.gather(self._copy(reader, target), self._copy(source, writer))
                    return

    @staticmethod
    async def _copy(reader, writer):
        with closing(writer), suppress(OSError):
            while data := await reader.read(1 << 16):
                writer.write(data)
                await writer.drain()


class Trial:
    """A cluster with two gateways, and a program that copies the stream "in" to read.txt."""

    def __init__(self, cluster, endpoint, folder, stack):
        self.cluster, self.endpoint, self.folder, self.stack = cluster, endpoint, folder, stack
        self.kinesis = stack.enter_context(kinesis_client(endpoint))
        self.programs = []
        self.acknowledged = 0

    def start(self, name, argv, **environment):
        log, env = self.folder / f"{name}.log", os.environ | environment
        program = running.background(argv, log, cwd=self.folder, env=env)
        self.programs.append(self.stack.enter_context(program))

    async def start_java(self, jars, main, *arguments):
        for name in ("in", "out"):
            await self._call("create_stream", StreamName=name, ShardCount=2)
        argv = await asyncio.to_thread(java_command, self.folder, jars, main, *arguments)
        self.start("program", argv)

    async def until(self, what, is_true):
        give_up = time.monotonic() + WAIT_S_MAX
        while not await is_true():
            state = f"{what}; see {self.folder}"
            assert all(each.poll() is None for each in self.programs), f"ended before {state}"
            assert time.monotonic() < give_up, f"timed out before {state}"
            await asyncio.sleep(0.2)

    async def put_under_kills(self):
        """Put numbers through all steps, and return what the program has read of them."""
        await self._put_batches(1)
        await self.until("it has read the first records", self._has_read_all)
        for victim, resharding in STEPS.items():
            began, process = time.monotonic(), await self._process(victim)
            putting = asyncio.create_task(self._put_batches(BATCHES))
            await asyncio.sleep(0.3)
            await process.kill()
            if resharding:
                await self._reshard(*resharding)
            await putting
            await self._put_batches(1)
            await self.cluster.restart(process)
            # After a resharding, the next kill comes while the program changes shards.
            if not resharding:
                await self.until(f"it has read all after killing {victim}", self._has_read_all)
            print(f"killed {victim}: {time.monotonic() - began:.0f} s")  # noqa: T201
        assert len((await self._call("list_shards", StreamName="in"))["Shards"]) == 5
        read = self._read()
        assert set(read) == set(range(self.acknowledged))
        print(f"{self.acknowledged} records acknowledged, {len(read)} read")  # noqa: T201
        return read

    def _read(self):
        path = self.folder / "read.txt"
        return [*map(int, path.read_text().split("\n")[:-1])] if path.exists() else []

    async def _has_read_all(self):
        return len({*self._read()}) >= self.acknowledged

    async def _call(self, operation, **fields):
        """Return the response to a request, which is retried after failures of the cluster."""
        give_up = time.monotonic() + WAIT_S_MAX
        while True:
            try:
                response = await asyncio.to_thread(getattr(self.kinesis, operation), **fields)
                if not response.get("FailedRecordCount"):
                    return response
            except ClientError as error:
                if error.response["Error"]["Code"] != "InternalFailureException":
                    raise
            except BotoCoreError as error:
                print(f"retrying {operation}: {error}")  # noqa: T201
            assert time.monotonic() < give_up, f"{operation} keeps failing"
            await asyncio.sleep(0.1)

    async def _reshard(self, operation, fields):
        # If a failed attempt has succeeded, its retry is refused. The shards are counted later.
        with suppress(self.kinesis.exceptions.ResourceInUseException):
            await self._call(operation, StreamName="in", **fields)

    async def _put_batches(self, count):
        for _ in range(count):
            numbers = range(self.acknowledged, self.acknowledged + KEYS)
            records = [{"PartitionKey": f"key{n % KEYS}", "Data": b"%d" % n} for n in numbers]
            await self._call("put_records", StreamName="in", Records=records)
            self.acknowledged += KEYS
            await asyncio.sleep(0.05)

    async def _process(self, victim):
        (chain,) = (await whole(self.cluster)).layout.segments[-1].chains
        assert not self.cluster.deaths()
        return {
            **{f"gateway {id_}": self.cluster.process("kinesis", id_) for id_ in (1, 2)},
            "head": self.cluster.process("storage", chain[0]),
            "tail": self.cluster.process("storage", chain[-1]),
            "leader": await leader_process(self.cluster),
        }[victim]


@pytest.fixture
async def trial(tmp_path):
    folder = tmp_path / "log"
    async with running.local_cluster(
        folder, chains=1, kinesis_gateways=2, failover=True
    ) as cluster:
        ports = [cluster.process("kinesis", id_).program.address.port for id_ in (1, 2)]
        balancer = await asyncio.start_server(LoadBalancer(ports).serve, "127.0.0.1", 0)
        endpoint = f"http://127.0.0.1:{balancer.sockets[0].getsockname()[1]}"
        with closing(balancer), ExitStack() as stack:
            yield Trial(cluster, endpoint, tmp_path, stack)
    running.remove_journals(folder)
    running.require_no_traceback(folder)


@needs_java
@pytest.mark.parametrize("mode", ["polling", "fan-out"])
async def test_kcl(trial, mode):
    port, jars = free_base_port(1, socket.SOCK_STREAM), kcl_jars()
    moto = downloads.python_packages("moto", "moto[dynamodb]==5.2.*", "flask", "flask-cors")
    argv = [sys.executable, "-m", "moto.server", "-H", "127.0.0.1", "-p", str(port)]
    trial.start("dynamodb", argv, PYTHONPATH=str(moto))

    async def is_listening():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    await trial.until("moto listens", is_listening)
    await trial.start_java(jars, "KclReader", trial.endpoint, f"http://127.0.0.1:{port}", mode)
    # Retried puts and restarts from a checkpoint repeat records, as on Amazon.
    read = dict.fromkeys(await trial.put_under_kills())
    by_key = sorted(read, key=lambda number: number % KEYS)
    assert by_key == sorted(range(trial.acknowledged), key=lambda number: number % KEYS)
    arn = "arn:aws:kinesis:eu-west-1:000000000000:stream/in"
    listed = await asyncio.to_thread(trial.kinesis.list_stream_consumers, StreamARN=arn)
    assert len(listed["Consumers"]) == (mode == "fan-out")


@needs_java
@pytest.mark.parametrize("mode", ["POLLING", "EFO"])
async def test_flink(trial, mode):
    """This connector reads child shards before their parents end, so order is not checked."""
    parts = "connector-kinesis:4.3.0-1.19", "clients:1.20.4", "connector-base:1.20.4"
    artifacts = [f"org.apache.flink:flink-{part}" for part in parts]
    jars = downloads.jars("flink-kinesis", *artifacts, "org.slf4j:slf4j-simple:1.7.36")
    await trial.start_java(jars, "FlinkCopy", trial.endpoint, mode)
    await trial.put_under_kills()
    async with corfu.connect(trial.cluster.cluster) as log:

        async def has_written_all():
            written = {int(each.data) async for each in log.stream("out").scan()}
            return written == set(range(trial.acknowledged))

        await trial.until("the sink has written all", has_written_all)
    assert "Completed checkpoint" in (trial.folder / "program.log").read_text()


@pytest.fixture(scope="module")
def signed_endpoint(tmp_path_factory):
    """Provide the endpoint of a gateway that checks signatures, a key's name and its text."""
    folder = tmp_path_factory.mktemp("sdks") / "log"
    with running.small_cluster(folder, "--require-keys", "--kinesis-port", "0") as cluster:
        yield cluster.kinesis, "admin", cluster.secret("admin")


@needs_java
def test_java_sdk(signed_endpoint, tmp_path):
    argv = java_command(tmp_path, kcl_jars(), "SdkCalls", *signed_endpoint)
    assert subprocess.check_output(argv, text=True, timeout=WAIT_S_MAX).splitlines() == SDK_RESULTS


@pytest.mark.skipif(not shutil.which("npm"), reason="needs Node.js and npm")
def test_javascript_sdk(signed_endpoint, tmp_path):
    modules = downloads.node_modules("aws-sdk-js", "@aws-sdk/client-kinesis@3.1186.0")
    (tmp_path / "node_modules").symlink_to(modules)
    argv = "node", shutil.copy(PROGRAMS / "sdk_calls.mjs", tmp_path), *signed_endpoint
    assert subprocess.check_output(argv, text=True, timeout=WAIT_S_MAX).splitlines() == SDK_RESULTS
