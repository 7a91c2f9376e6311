"""Clients of earlier versions use a new cluster beside current clients."""

import asyncio
import sys

import pytest

import corfu
from corfu.messages import KeyHash, Shape
from tests.integration.releases import old_environment
from tests.integration.running import DEADLINE_S, program_output

pytestmark = [pytest.mark.processes, pytest.mark.more]

CONDITIONS = """
import sys, corfu, corfu.sync

with corfu.sync.connect(sys.argv[1]) as log:
    log.stream("plain").append(b"unnamed token", key="a")
    log.transact(lambda tx: (tx.put(log.table("t"), "k", "v"), tx.append("plain", b"tx", key="b")))
    stream = log.stream("guarded", guarded=True)
    for key in ("written", "unwritten"):
        try:
            stream.append(b"old", key=key, unchanged_since=int(sys.argv[2]))
        except corfu.ChangedError:
            print(key)
"""

GROUP_MEMBER = """
import sys, corfu.sync
with corfu.sync.connect(sys.argv[1]) as log:
    log.stream("topic").append(b"old")
    with log.group("readers", streams=["topic"]) as member:
        print(next(iter(member)).data)
"""


async def old_output(sources, program, *arguments):
    env = await asyncio.to_thread(old_environment, sources)
    argv = sys.executable, "-c", program, *arguments
    return await asyncio.to_thread(program_output, None, *argv, env=env)


async def test_conditions_of_old_and_current_writers_see_each_other(shared_cluster):
    async with corfu.connect(shared_cluster.cluster, timeout=DEADLINE_S) as log:
        plain = log.stream("plain")
        await log.stream("guarded", guarded=True).append(b"first", unchanged_since=0)
        since = (await log.stream("guarded").submit(b"new", key="written")).offset
        changed = await old_output("3368f5f5", CONDITIONS, shared_cluster.cluster, since)
        assert changed.split() == ["written"]
        records = [each async for each in plain.scan()]
        assert [each.key for each in records] == [b"a", b"b"]
        for each in records:
            with pytest.raises(corfu.ChangedError):
                await plain.append(b"late", key=each.key, unchanged_since=each.position.offset)
        await plain.append(b"unrelated", key="c", unchanged_since=since)


async def test_client_from_before_the_gateways_writes_and_reads_a_topic(shared_cluster):
    async with corfu.connect(shared_cluster.cluster) as log:
        deadline = log.endpoint.now() + DEADLINE_S
        await log.directory.open_gateways(deadline)
        await log.directory.shape_streams({"topic": Shape(3, KeyHash.CRC32, False, 0)}, deadline)
    output = await old_output("4e09e03_servers", GROUP_MEMBER, shared_cluster.cluster)
    assert output == "b'old'\n"
