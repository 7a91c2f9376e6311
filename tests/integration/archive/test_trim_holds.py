"""What the commands report when Kafka gateways hold back a trim, and how that is released."""

import asyncio
import json

import pytest

from tests.integration.gateways import create_topic
from tests.integration.running import attempt, local_cluster

pytestmark = [pytest.mark.processes, pytest.mark.more]


async def test_held_back_trim_is_reported_until_the_gateways_are_released(tmp_path):
    async with local_cluster(tmp_path, sequencers=1, chains=1, replicas=1, gateways=1) as cluster:

        async def run(*arguments):
            result = await attempt(cluster, *arguments, "-o", "json")
            return result.returncode, json.loads(result.stdout or "null"), result.stderr.decode()

        await asyncio.to_thread(create_topic, cluster.kafka, "accounts", 1, {"retention.ms": "-1"})
        await cluster.process("gateway", 1).kill()

        status, _, error = await run("retention", "set", "--time", "1h", "--dry-run")
        assert (status, "accounts (retention.ms=-1)" in error) == (2, True)
        tail = (await run("status"))[1]["tail"]
        status, _, error = await run("trim", str(tail))
        assert (status, "stream accounts is kept forever" in error) == (1, True)
        status, result, error = await run("trim", str(tail), "--force")
        assert (status, "corfu gateway release" in error) == (1, True)
        assert result["mark"] < tail
        (note,) = (await run("status"))[1]["trim_held_back"]
        assert "corfu gateway release" in note

        assert (await run("gateway", "release"))[1]["released"]
        assert "stream accounts is kept forever" in (await run("trim", str(tail)))[2]
        assert (await run("trim", str(tail), "--force"))[1]["mark"] == tail
        assert (await run("status"))[1]["trim_held_back"] == []
