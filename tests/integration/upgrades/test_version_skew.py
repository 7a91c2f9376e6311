"""Real servers refuse to run beside those of a release before 0.6, and change nothing.

The old servers run the code of the last release, and report the package version of the one before.
"""

import asyncio
import json
import os
from functools import partial

import pytest

from corfu import connect
from corfu.keys import ClusterKey
from corfu.runtime.key_files import write_key_file
from corfu.tools.cli.common.failure import CommandError
from corfu.tools.cli.local.processes import stop_all
from tests.integration.releases import LAST_VERSION, MixedCluster
from tests.integration.running import DEADLINE_S, attempt, until

pytestmark = [
    pytest.mark.processes,
    pytest.mark.more,
    pytest.mark.timeout(600),
    pytest.mark.rule("one-release-apart"),
]

TOO_OLD = "0.1.1.dev20261231142953"
REMEDY = "upgrade the cluster to 0.6 first, or stop all servers of earlier releases"


def contents(folder):
    return {file.name: file.read_bytes() for file in folder.iterdir()}


async def start(cluster, names, *, old):
    await asyncio.gather(*(cluster.start(name, old=old) for name in names))


async def stop(cluster, names):
    await asyncio.gather(*(cluster.running[name].terminate() for name in names))


async def refusal(cluster, name):
    """Start the current release on a stopped server's folder, and return its error."""
    before = contents(cluster.folder / name)
    with pytest.raises(CommandError):
        await cluster.start(name, old=False)
    process = cluster.running[name]
    assert (process.status, REMEDY in process.output()) == (1, True), process.output()
    assert contents(cluster.folder / name) == before
    return process.output()


@pytest.fixture
async def formatted(tmp_path):
    cluster = MixedCluster(tmp_path, TOO_OLD)
    await asyncio.to_thread(cluster.format)
    yield cluster
    await stop_all(list(cluster.running.values()))


async def test_server_refuses_to_start_until_all_old_servers_are_stopped(formatted):
    cluster = formatted
    await start(cluster, cluster.names, old=True)
    await cluster.formed()
    listed = f"replica 1 at {cluster.replicas[1]}", f"unit 1 at {cluster.units[1]}"
    for name in ("sequencer-3", "storage-4"):
        await stop(cluster, [name])
        # Each start must be refused, but its error omits a server that has answered too late.
        await until(partial(refusal, cluster, name), lambda error: all(s in error for s in listed))
        await cluster.start(name, old=True)

    await stop(cluster, cluster.names[1:])
    assert f": unit 1 at {cluster.units[1]} runs" in await refusal(cluster, "sequencer-1")

    await stop(cluster, cluster.names[:1])
    await start(cluster, cluster.names, old=False)
    async with connect(cluster.cluster, timeout=2 * DEADLINE_S) as log:
        await log.stream("orders").append(b"new", key="1", unchanged_since=await log.tail())


async def test_new_cluster_waits_for_a_unit_and_reports_a_late_replica_of_0_6(tmp_path):
    cluster = MixedCluster(tmp_path, LAST_VERSION)
    await asyncio.to_thread(cluster.format)

    async def status_has(text):
        status = partial(attempt, cluster.cluster, "status")
        await until(status, lambda done: done.returncode and text in done.stdout)

    try:
        await start(cluster, ["sequencer-1", "sequencer-2"], old=False)
        await status_has(b"storage unit:")
        await start(cluster, cluster.names[:4], old=False)
        async with connect(cluster.cluster, timeout=2 * DEADLINE_S) as log:
            await log.append(b"first")
            await cluster.start("sequencer-3", old=True)
            await status_has(b"replica 3 runs version 0.6.0")
            await log.append(b"second")
        await cluster.running["sequencer-3"].terminate()
        await cluster.start("sequencer-3", old=False)
        await cluster.healthy()
    finally:
        await stop_all(list(cluster.running.values()))


async def test_server_refuses_to_start_with_optional_and_with_required_keys(formatted, tmp_path):
    cluster = formatted
    id_ = bytes.fromhex(json.loads((tmp_path / "bootstrap.json").read_text())["cluster"])
    key = ClusterKey.new(id_, os.urandom)
    write_key_file(tmp_path / "cluster.key", key)
    write_key_file(tmp_path / "admin.key", key.first_admin())
    cluster.options = ("--key", str(tmp_path / "cluster.key"))
    await start(cluster, cluster.names, old=True)
    await cluster.formed()
    await stop(cluster, ["sequencer-3"])
    await refusal(cluster, "sequencer-3")
    await cluster.start("sequencer-3", old=True)

    words = "key", "require", "--yes", "--cluster", cluster.cluster, "--key", tmp_path / "admin.key"
    await asyncio.to_thread(cluster.run_old, "tools", *words)
    for name in ("sequencer-3", "storage-4"):
        await until(cluster.running[name].output, lambda text: "keys are required" in text)
        await stop(cluster, [name])
        await refusal(cluster, name)
