"""A client works with real servers of the last release, and refuses older ones."""

import asyncio

import pytest

import corfu
from corfu.tools.cli.local.processes import stop_all
from tests.integration.releases import LAST_RELEASE, MixedCluster
from tests.integration.running import DEADLINE_S
from tests.integration.running import corfu as command

pytestmark = [pytest.mark.processes, pytest.mark.more, pytest.mark.timeout(600)]

REMEDY = "upgrade the servers to 0.5 first, or stop all of them and start 0.6"


@pytest.fixture
async def cluster(tmp_path, sources):
    """The addresses of a running cluster. One of the last release acts like an upgraded one."""
    servers = MixedCluster(tmp_path, sources)
    await asyncio.to_thread(servers.format)
    try:
        units = [name for name in servers.names if name.startswith("storage")]
        await asyncio.gather(*(servers.start(name, old=True) for name in units))
        if sources == LAST_RELEASE:
            servers.options = ("--set", "enable_all_features=false")
        replicas = [name for name in servers.names if name not in units]
        await asyncio.gather(*(servers.start(name, old=True) for name in replicas))
        await servers.formed()
        yield servers.cluster
    finally:
        await stop_all(list(servers.running.values()))


@pytest.mark.parametrize("sources", ["a2c3329_servers", "8c6af613"])
async def test_client_and_command_refuse_older_servers_with_the_remedy(cluster):
    with pytest.raises(corfu.OldReplicaError, match=REMEDY):
        await corfu.connect(cluster, timeout=DEADLINE_S)
    refused = await asyncio.to_thread(command, "stream", "create", "s", cluster=cluster)
    assert refused.returncode
    assert REMEDY in refused.stderr.decode()


@pytest.mark.parametrize("sources", [LAST_RELEASE])
async def test_only_conditions_on_plain_streams_wait_for_the_upgrade_command(cluster):
    async with corfu.connect(cluster, timeout=DEADLINE_S) as log:
        stream, records = log.stream("s"), [b"small", bytes(range(256)) * 5000]
        for data in records:
            await stream.append(data, key="k")
        await log.table("t").put("k", b"row")
        assert [each.data async for each in stream.scan(key="k")] == records
        assert await log.table("t").get("k") == b"row"
        with pytest.raises(corfu.TrimHeldError):
            await log.trim(await log.tail())
        with pytest.raises(corfu.UsageError, match="corfu sequencer upgrade"):
            await stream.append(b"refused", unchanged_since=await log.tail())
        done = await asyncio.to_thread(command, "sequencer", "upgrade", cluster=cluster)
        assert done.returncode == 0, done.stderr
        assert b"version 10 are enabled" in done.stdout
        assert b"run this command again" in done.stderr
        await stream.append(b"conditional", unchanged_since=await log.tail())
        assert [each.data async for each in stream.scan()] == [*records, b"conditional"]
