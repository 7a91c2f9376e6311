"""A cluster of the last release is upgraded as the manual says, while clients run.

The native clients, the mirror and the backup keep their old versions throughout.
"""

import asyncio
import contextlib
import json
import signal
import sys
from dataclasses import replace
from functools import partial

import pytest

from corfu.tools.cli.local.local_cluster import open_cluster
from corfu.tools.lab.history.checker import check
from corfu.tools.lab.history.own_entries import with_own_entries
from corfu.tools.lab.history.recording import Recording
from corfu.tools.lab.nemesis.services import GatewayLoad, add_servers
from tests.integration.deployments import ROLLOUT_CLIENT, appending
from tests.integration.ports import cluster_base_port
from tests.integration.releases import (
    LAST_RELEASE,
    SETTINGS,
    mixed_cluster,
    old_environment,
    old_prefix,
)
from tests.integration.running import (
    DEADLINE_S,
    background,
    command,
    corfu,
    dev,
    environment,
    eventually,
    output_of,
    remove_journals,
    require_no_traceback,
    shape_options,
    succeeded,
)
from tests.integration.store_release import SERVERS_MAX, SOURCE
from tests.integration.upgrades.programs import STEP_S_MAX, features_of, run_step
from tests.size import sized

pytestmark = [pytest.mark.processes, pytest.mark.more, pytest.mark.timeout(1800)]

SHAPE = "--require-keys --sequencers 3 --chains 1 --copies 3 --journal-mb 4"
PROTOCOLS = "kafka", "kinesis", "pulsar"
ORDER = "sequencer", "storage", "archiver", "gateway", "kinesis", "pulsar"

PAUSE_S, VERIFY_RATE = sized((0.5, 4), (0.5, 4), (0.05, 30))
"""The full load saturates two CPUs, because the old servers run without the fast path."""


@contextlib.asynccontextmanager
async def old_cluster(folder, old):
    """Run all kinds of server with the old version. Yield the cluster and its new programs."""
    with dev(folder, *shape_options(cluster_base_port(6), *SHAPE.split()), "--archive", env=old):
        pass
    with contextlib.closing(open_cluster(folder, lambda known: known, SETTINGS[1::2])) as cluster:
        add_servers(cluster, PROTOCOLS, archive=True)
        new = sorted(cluster.programs(), key=lambda each: ORDER.index(each.role))
        programs = [replace(each, argv=(*old_prefix(), *each.argv)) for each in cluster.programs()]
        cluster.programs = lambda: programs
        try:
            await cluster.start()
            yield cluster, new
        finally:
            await cluster.stop()


def violations_in(history):
    """Check the history of the old `corfu verify` as the new one does.

    The new archivers purge once for the earlier erasures, and so evict and compact the tables.
    The old command reports those rows as lost.
    """
    (recording := Recording()).read([history], lambda _count: None)
    assert recording.final is not None
    return check(*with_own_entries(recording.history, recording.final), options=recording.options)


@contextlib.contextmanager
def native_load(cluster, other, folder, old):
    """Run old clients during a block, and check their results. `other` is the mirror's target."""
    old = old | {"CORFU_CLUSTER": cluster.cluster, "CORFU_KEY": str(cluster.key)}
    client, log = (sys.executable, ROLLOUT_CLIENT), folder / "clients.log"
    history = folder / "history.jsonl"
    lines = (
        f"verify --seconds 3600 --processes 1 --rate {VERIFY_RATE} --transactions 1 "
        f"--history {history}",
        f"backup {folder / 'backup'} --follow",
        f"mirror start west --from {cluster.cluster} --from-key {cluster.key} --streams outputs "
        f"--cluster {other.cluster} --key {other.key_file('admin')}",
    )
    with contextlib.ExitStack() as stack:
        with appending(client, "pipeline", "", PAUSE_S, env=old):
            verify, *services = (
                stack.enter_context(background(command(*each.split()), log, env=old))
                for each in lines
            )
            yield
            verify.send_signal(signal.SIGINT)
            assert verify.wait(STEP_S_MAX) in (1, 130), log.read_text()
            assert "PROBLEM" not in log.read_text()
            assert violations_in(history) == []
        outputs = output_of(cluster, "read", "--stream", "outputs")
        copied = partial(other.with_key, "admin", "read --stream west.outputs")
        eventually(copied, lambda done: succeeded(done) == outputs)
        assert [each.poll() for each in services] == [None, None], log.read_text()


def settled_status(cluster):
    """Wait until the only problem is the mirror that the release's program stops between steps."""

    def is_settled(done):
        if done.returncode not in (0, 1) or not done.stdout:
            return False
        problems = (e for e in json.loads(done.stdout)["findings"] if e["severity"] != "note")
        return all((e["code"], e["subject"]) == ("mirror_failing", "mirror east") for e in problems)

    status = partial(corfu, "status", "-o", "json", cluster=cluster)
    return json.loads(eventually(status, is_settled, STEP_S_MAX).stdout)


async def upgrade(cluster, program):
    process, is_unit = cluster.process(program.role, program.id), program.role == "storage"
    if is_unit:
        output_of(cluster, "maintenance", "start", program.id)
    assert await process.terminate() == 0
    process.program = program
    await cluster.restart(process)
    if is_unit:
        output_of(cluster, "maintenance", "end", program.id)
    settled_status(cluster)


def finish_upgrade(cluster):
    for line in ("sequencer upgrade", "archive rebalance --yes"):
        output_of(cluster, *line.split(), "--timeout", DEADLINE_S)


async def crash_leader(cluster):
    leader = cluster.process("sequencer", settled_status(cluster)["leader"])
    await leader.kill()
    await cluster.restart(leader)
    settled_status(cluster)


async def require_progress(gateways):
    for client in gateways.clients:
        await asyncio.wait_for(gateways.progressed(client), STEP_S_MAX)


async def upgrade_under_load(cluster, programs, native_clients):
    gateways = GatewayLoad(cluster, PROTOCOLS)
    try:
        await gateways.start()
        with native_clients:
            for program in programs:
                await require_progress(gateways)
                await upgrade(cluster, program)
            finish_upgrade(cluster)
            await require_progress(gateways)
            await crash_leader(cluster)
            await require_progress(gateways)
            assert await gateways.finish() == []
    finally:
        await gateways.kill()


async def test_every_feature_keeps_working_during_an_upgrade(tmp_path, monkeypatch):
    old = old_environment()
    step = partial(run_step, LAST_RELEASE, tmp_path, env=old)
    options = shape_options(cluster_base_port(SERVERS_MAX), *SOURCE.split())
    async with contextlib.AsyncExitStack() as stack:
        other = stack.enter_context(dev(tmp_path / "source", *options, env=old))
        cluster, programs = await stack.enter_async_context(old_cluster(tmp_path / "cluster", old))
        monkeypatch.setenv("CORFU_KEY", str(cluster.key))
        step("write")
        await upgrade_under_load(cluster, programs, native_load(cluster, other, tmp_path, old))
        step("check", *features_of(LAST_RELEASE))
        step("resume", *features_of(LAST_RELEASE))
        output_of(None, "backup", "verify", tmp_path / "backup")
        assert not cluster.deaths()
    remove_journals(tmp_path)
    require_no_traceback(cluster.folder)


async def test_clients_of_both_releases_run_through_an_upgrade_and_the_return(tmp_path):
    """This cluster has no keys. Its new replicas have led, but nobody has enabled their version."""
    argv = sys.executable, ROLLOUT_CLIENT
    async with mixed_cluster(tmp_path) as cluster:
        old, current = old_environment() | {"CORFU_CLUSTER": cluster.cluster}, environment(cluster)
        with (
            appending(argv, "append", "old.", PAUSE_S, env=old),
            appending(argv, "pipeline", "old.", PAUSE_S, env=old),
            appending(argv, "pipeline", "current.", PAUSE_S, env=current),
        ):
            for is_old in (False, True):
                for name in sorted(cluster.names):
                    await cluster.replace(name, old=is_old)
    remove_journals(tmp_path)
    require_no_traceback(tmp_path)
