"""The `--key` of both servers, and a cluster of the last release that gets keys."""

import asyncio
import json
import os

import pytest

from corfu import AccessError, UsageError, connect
from corfu.client.directory.keys import KeyAdmin
from corfu.keys import ClusterKey, Role, parse_key
from corfu.runtime.key_files import write_key_file
from corfu.sequencer.server import main as sequencer
from corfu.storage_units.server import main as storage
from corfu.tools.cli.common.failure import CommandError
from tests.integration.releases import mixed_cluster
from tests.integration.running import DEADLINE_S

pytestmark = [pytest.mark.processes, pytest.mark.more]


@pytest.fixture
def run(tmp_path, monkeypatch, capfd):
    """Runs a server's command in the test's folder; returns status, output and complaint."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CORFU_KEY", "")
    return lambda main, words: (main(words.split()), *capfd.readouterr())


def test_bootstrap_beyond_loopback_is_refused_unless_it_has_a_key_or_is_meant_to_be_open(run):
    write_key_file("cluster.key", ClusterKey.new(bytes(8), os.urandom))
    near = f"bootstrap --chain 1 --replica 1=127.0.0.1:1 --unit 1:{'ab' * 16}=127.0.0.1:2"
    far, cluster = near.replace("127.0.0.1:2", "192.0.2.1:2"), f"--cluster-id {'00' * 8}"
    status, output, complaint = run(sequencer, f"{far} {cluster}")
    assert (status, output, "--open" in complaint) == (1, "", True)
    status, opened, complaint = run(sequencer, f"{far} {cluster} --open")
    assert (status, complaint) == (0, "")
    common = json.loads(opened)
    assert common.pop("open") is True
    assert run(sequencer, f"{near} {cluster}")[::2] == (0, "")
    _, keyed, complaint = run(sequencer, f"{far} --key cluster.key")
    assert (json.loads(keyed), complaint) == ({**common, "keys": True}, "")
    with pytest.raises(SystemExit, match="2"):
        run(sequencer, far)


def test_format_takes_the_cluster_from_the_key_and_refuses_a_wrong_key_or_none(run, tmp_path):
    key = ClusterKey.new(b"cluster1", os.urandom)
    write_key_file("cluster.key", key)
    write_key_file("admin.key", key.first_admin())
    write_key_file("other.key", ClusterKey.new(b"cluster2", os.urandom))
    listed = f"--chain 1 --replica 1=127.0.0.1:1 --unit 1:{'ab' * 16}=127.0.0.1:2"
    (tmp_path / "first.json").write_text(run(sequencer, f"bootstrap {listed} --key cluster.key")[1])
    unit, replica = "format u --id 1 --journal-mb 4", "format r --id 1 --bootstrap first.json"
    for main, words, why in (
        (storage, f"{unit} --key admin.key", "give cluster.key"),
        (storage, f"{unit} --key other.key --cluster-id {key.cluster.hex()}", "belongs to cluster"),
        (sequencer, f"{replica} --key other.key", "belongs to cluster"),
        (sequencer, f"{replica} --key {key.text()}", "name the file"),
        (sequencer, replica, "add --key"),
    ):
        status, _, said = run(main, words)
        assert (status > 0, said.count("\n"), why in said) == (True, 1, True), said
        assert key.text() not in said
    for main, words, folder in ((storage, unit, "u"), (sequencer, replica, "r")):
        assert run(main, f"{words} --key cluster.key")[::2] == (0, "")
        assert key.cluster in (tmp_path / folder / "identity").read_bytes()
        assert (tmp_path / folder / "keys").exists()


@pytest.mark.timeout(600)
@pytest.mark.rule("all-have-the-key")
async def test_cluster_of_the_last_release_gets_keys_and_then_another_cluster_key(
    run, tmp_path, monkeypatch
):
    async def order(key, call, *arguments):
        async with connect(cluster.cluster, key=key) as log:
            admin = KeyAdmin(log.directory._cluster)
            return await getattr(admin, call)(*arguments, log.endpoint.now() + DEADLINE_S)

    async def join(words):
        return await asyncio.to_thread(run, sequencer, f"format {words} --join {cluster.cluster}")

    async with mixed_cluster(tmp_path) as cluster:
        id_ = bytes.fromhex(json.loads((tmp_path / "bootstrap.json").read_text())["cluster"])
        first, second = (ClusterKey.new(id_, os.urandom) for _ in range(2))
        write_key_file("cluster.key", first)
        write_key_file("admin.key", first.first_admin())
        names = sorted(cluster.names)
        await cluster.upgrade_stopped()
        cluster.options = ("--key", "cluster.key")
        async with connect(cluster.cluster) as log:
            for name in names[:-1]:
                await cluster.replace(name, old=False)
                await log.append(name.encode())
            with pytest.raises(UsageError, match=r"restart unit 4 with cluster\.key"):
                await order("admin.key", "require")
            await cluster.replace(names[-1], old=False)
            shop = parse_key((await order("admin.key", "create", Role.WRITER, "shop")).key)
            assert "add --key" in (await join("new --id 4"))[2]
            await order("admin.key", "require")
            assert "--key cluster.key" in (await join("new --id 4"))[2]
            with pytest.raises(AccessError):
                await log.tail()
        monkeypatch.setenv("CORFU_KEY", "admin.key")
        write_key_file("cluster.key", second, append=True)
        assert (await join("new --id 4 --key cluster.key"))[::2] == (0, "")
        async with connect(cluster.cluster, key=shop) as log:
            for name in names:
                await cluster.replace(name, old=False)
                await log.append(name.encode())
            await order("cluster.key", "revoke", first.id.hex())
            with pytest.raises(AccessError):
                await log.tail()
        async with connect(cluster.cluster, key="cluster.key") as log:
            assert [each.data.decode() async for each in log.scan()] == names[:-1] + names
        monkeypatch.setenv("CORFU_KEY", "")
        cluster.options = ()
        for name in (names[0], names[-1]):
            await cluster.running[name].terminate()
            with pytest.raises(CommandError, match="with --key cluster"):
                await cluster.start(name, old=False)
