"""Real servers refuse to run beside those of a release before 0.5, and change nothing."""

import asyncio
import json
import os
from functools import partial

import pytest

from corfu import connect
from corfu.errors import OldReplicaError
from corfu.keys import ClusterKey
from corfu.runtime.key_files import write_key_file
from corfu.tools.cli.clients.admin_client import connect_admin
from corfu.tools.cli.clients.scrub_client import start_scrub
from corfu.tools.cli.clients.sequencer_client import transfer_leadership
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.local.processes import stop_all
from tests.integration.releases import MixedCluster
from tests.integration.running import DEADLINE_S, until

pytestmark = [
    pytest.mark.processes,
    pytest.mark.more,
    pytest.mark.timeout(600),
    pytest.mark.rule("one-release-apart"),
]

REMEDY = "upgrade the cluster to 0.5 first, or stop all servers of earlier releases"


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
async def formatted(tmp_path, sources):
    cluster = MixedCluster(tmp_path, sources)
    await asyncio.to_thread(cluster.format)
    yield cluster
    await stop_all(list(cluster.running.values()))


async def when_available(function, *arguments, **options):
    """Repeat a call that finds no leader. On a busy machine, an election can begin at any time."""

    async def attempt():
        try:
            await function(*arguments, **options)
        except CommandError as error:
            if error.status is not Status.UNAVAILABLE:
                raise
            return error
        return None

    await until(attempt, lambda error: error is None)


@pytest.mark.parametrize("sources", ["a2c3329_servers", "8c6af613"])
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


@pytest.mark.parametrize("sources", ["8c6af613"])
async def test_forgotten_old_servers_do_not_prevent_restarts_in_an_upgraded_cluster(formatted):
    cluster, forgotten = formatted, ["sequencer-3", "storage-4"]
    await start(cluster, cluster.names, old=True)
    await cluster.formed()
    await stop(cluster, cluster.names)
    await start(cluster, [name for name in cluster.names if name not in forgotten], old=False)
    async with connect(cluster.cluster, timeout=2 * DEADLINE_S) as log:
        await log.append(b"upgraded")
    await start(cluster, forgotten, old=True)
    for name in ("storage-1", "sequencer-1", *forgotten):
        await stop(cluster, [name])
        await cluster.start(name, old=False)
    async with connect(cluster.cluster, timeout=2 * DEADLINE_S) as log:
        await log.append(b"new")


@pytest.mark.parametrize("sources", ["8c6af613"])
async def test_transfer_and_scrub_refuse_an_old_cluster(formatted):
    cluster, replicas = formatted, tuple(formatted.replicas.values())
    await start(cluster, cluster.names, old=True)
    await cluster.formed()
    with pytest.raises(OldReplicaError):
        await when_available(transfer_leadership, cluster.cluster, 2, DEADLINE_S, dry_run=False)
    async with connect_admin(replicas) as client:
        with pytest.raises(OldReplicaError):
            await when_available(start_scrub, client, replicas, (), DEADLINE_S)


@pytest.mark.parametrize("sources", ["8c6af613"])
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
