"""A generated deployment with an archiver, seen through the commands and the console."""

import asyncio
import json
import re
import shlex
from contextlib import ExitStack

import pytest

import corfu as library
from tests.integration.consoles import console, get
from tests.integration.deployments import (
    NETWORK,
    compose_service,
    format_folders,
    install_in_private_mounts,
    needs_unshare,
)
from tests.integration.running import DEADLINE_S, corfu, healthy_status, output_of

pytestmark = [pytest.mark.processes, pytest.mark.more]


@pytest.fixture(scope="module")
def deployed(tmp_path_factory):
    """Run the commands of a Compose file without containers, and turn on the archive as told."""
    folder = tmp_path_factory.mktemp("deployed")
    host = f"{NETWORK}7"
    (folder / "shop.toml").write_text(
        "keys = false\n"
        f'copies = 1\njournal_mb = 4\nsync = "os"\nreplica_port = 7700\nunit_port = 7710\n'
        f'archiver_port = 7900\ndata = "{folder}/disk"\n[machines]\n'
        f'"{host}" = {{replica = true, units = 1, archiver = true}}'
    )
    steps = output_of(None, "deploy", "init", str(folder / "shop.toml"), "--platform", "compose")
    cluster, machine = steps.split("CORFU_CLUSTER=")[1].strip(), folder / "shop" / host
    services = format_folders(machine)
    with ExitStack() as running:
        for name in ("sequencer-1", "storage-1", "archiver-1"):
            running.enter_context(compose_service(machine, services, name))
        assert healthy_status(cluster)["archive"] is None
        turn_on = shlex.split(re.search(r"corfu (archive on.*)", steps)[1])
        output_of(cluster, *turn_on, "--hot", "0", "--yes")
        output_of(cluster, *services["archiver-1"]["healthcheck"]["test"][2:])
        yield cluster, asyncio.run(fill_and_trim(cluster))


async def fill_and_trim(cluster):
    """Append to two streams, delete the first half of one, and evict all. Return the offsets."""
    async with library.connect(cluster) as log:
        a, b = log.stream("a"), log.stream("b")
        pairs = [[a.record(b"a%d" % n), b.record(b"b%d" % n)] for n in range(4)]
        offsets = [(await log.append_many(pair))[0].offset for pair in pairs]
        async with log.group("g", streams=["a"], start=library.EARLIEST):
            pass
        await a.trim(offsets[2], timeout=DEADLINE_S)
        deadline = log.endpoint.now() + DEADLINE_S
        await log.archive.request_run(deadline, purges=True)
        assert await log.archive.wait_for(lambda status: status.trim_mark > offsets[-1], deadline)
        return offsets


def test_status_shows_a_healthy_archive(deployed):
    cluster, offsets = deployed
    status = json.loads(output_of(cluster, "status", "-o", "json"))
    archive = status["archive"]
    assert (status["trim_mark"], archive["copies"], archive["copies_wanted"]) == (0, 1, 1)
    assert archive["evicted_until"] > offsets[-1]
    assert [each["name"] for each in archive["size"]["streams"]] == ["b", "a"]
    text = output_of(cluster, "status")
    assert "copies: 1 of 1" in text
    assert f"; archiver {NETWORK}7:7900" in text


def test_commands_find_evicted_offsets_in_the_archive(deployed):
    cluster, offsets = deployed
    assert "the entry, from the archive" in output_of(cluster, "entry", str(offsets[-1]))
    assert "no holes" in output_of(cluster, "holes", "--from", "0")
    check = corfu("chain", "check", "--from", "0", cluster=cluster)
    assert (check.returncode, b"only the archive has them" in check.stderr) == (0, True)
    assert "stream a is trimmed below" in output_of(cluster, "group", "show", "g")
    assert "deleted records of stream a" in output_of(
        cluster, "group", "reset", "g", "--to", "beginning", "--dry-run"
    )


def test_read_by_count_or_time_skips_deleted_records_but_by_position_fails(deployed):
    cluster, offsets = deployed
    read = ("read", "--stream", "a", "--stream", "b")
    kept = ["b0", "b1", "a2", "b2", "a3", "b3"]
    assert output_of(cluster, *read, "--last", "5").split() == kept[1:]
    assert output_of(cluster, *read, "--from-time", "-1h", "--to-time", "-0s").split() == kept
    assert b"stream a begins at" in corfu(*read, "--from", str(offsets[0]), cluster=cluster).stderr


async def test_console_serves_the_archive_as_json_and_metrics(deployed):
    async with console(deployed[0]) as url:
        found = json.loads(await get(f"{url}/archive"))
        metrics = (await get(f"{url}/metrics")).decode()
    assert (found["archive"]["copies"], found["backup"]) == (1, None)
    assert 'corfu_archive_stream_bytes{stream="b"}' in metrics
    assert "\ncorfu_archive_key_index_bytes " in metrics
    assert "\ncorfu_archive_unindexed_files " in metrics
    assert 'corfu_group_trimmed{group="g"} 1' in metrics


@needs_unshare
def test_install_moves_the_credentials_and_starts_the_archiver(tmp_path):
    (tmp_path / "shop.toml").write_text(
        'keys = true\ncopies = 1\narchive_store = "s3://bucket/shop"\n[machines]\n'
        f'"{NETWORK}1" = {{replica = true, units = 1}}\n"{NETWORK}2" = {{archiver = true}}'
    )
    output_of(None, "deploy", "init", str(tmp_path / "shop.toml"))
    script = f"""
        cd shop/{NETWORK}2
        sh install.sh
        echo SECOND
        echo AWS_REGION=eu-west-1 > s3.env
        sh install.sh
        stat -c '%n %U %a' /etc/corfu/s3.env /etc/corfu/cluster.key /var/lib/corfu/archiver-1
    """
    done = install_in_private_mounts(tmp_path, script)
    first, second = done.stdout.split("SECOND")
    assert "needs credentials for S3" in first
    assert "systemctl enable --now corfu-archiver@archiver-1" in first
    assert ("try-restart" in first, "try-restart corfu-archiver@*" in second) == (False, True)
    assert second.splitlines()[-3:] == [
        "/etc/corfu/s3.env root 600",
        "/etc/corfu/cluster.key root 600",
        "/var/lib/corfu/archiver-1 corfu 750",
    ]
    assert not (tmp_path / "shop" / f"{NETWORK}2" / "s3.env").exists()
