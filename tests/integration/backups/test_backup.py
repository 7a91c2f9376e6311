"""`corfu backup`, and restores with `corfu dev` and `corfu deploy`, with real processes."""

import asyncio
import json
import os
import shutil
import signal
import subprocess

import pytest
from obstore.store import S3Store

import corfu
from corfu.tools.cli.local.free_ports import free_base_port
from corfu.tools.cli.local.local_cluster import server_program, wait_until_serving
from corfu.tools.cli.local.processes import Process, Program, stop_all
from corfu.types import Address
from tests.integration.deployments import install_in_private_mounts, needs_unshare
from tests.integration.manual.pages import blocks
from tests.integration.releases import RELEASED
from tests.integration.running import (
    DEADLINE_S,
    SMALL_SHAPE,
    attempt,
    command,
    environment,
    free_shape,
    local_cluster,
    run_dev,
)
from tests.integration.running import corfu as run_corfu
from tests.integration.s3 import bucket, seaweed  # noqa: F401 - fixtures

pytestmark = [pytest.mark.processes, pytest.mark.more, pytest.mark.timeout(400)]

STORED = RELEASED / "8cd8fd4"
"""A backup in format 1. Never regenerate it: later versions must keep restoring it.

Stream `a` has the records 1 to 6, of which 1 to 3 are only in the archive. Group `g` has read 1, 2.
"""


def dev_shell(folder, script, *options):
    """Run a script in a small development cluster, and return the lines of its output."""
    return run_dev(folder, *free_shape(), *options, "--", "sh", "-ec", script).splitlines()


def outcome(*arguments, cluster=None):
    done = run_corfu(*arguments, cluster=cluster)
    assert b"Traceback" not in done.stderr
    return done.returncode, (done.stdout + done.stderr).decode()


async def test_restore_drill_of_the_guide_runs_as_written(tmp_path):
    (drill,) = (block for block in blocks("operate/backups.md", "sh") if "--restore" in block)
    # Only the ports differ, because the guide's may be in use.
    drill = drill.replace("9800", str(free_base_port(9)))
    async with local_cluster(tmp_path / "log", **SMALL_SHAPE) as cluster:
        async with corfu.connect(cluster.cluster) as log:
            await log.stream("orders").append(b"first order")
            async with log.group("billing", streams=["orders"]) as member:
                await anext(aiter(member))
        arguments = {"env": environment(cluster.cluster), "cwd": tmp_path, "timeout": 120}
        output = await asyncio.to_thread(subprocess.check_output, ["sh", "-ec", drill], **arguments)
        status = await attempt(cluster, "status", "-o", "json")
    for expected in (b"all are intact", b"offsets 0 to 1", b"billing", b"first order"):
        assert expected in output
    assert json.loads(status.stdout)["backup"]["offset"] == 1


def test_damaged_backup_is_named_and_restores_nothing(tmp_path):
    backup = shutil.copytree(STORED, tmp_path / "backup")
    (data,), (entries, *_) = backup.glob("*.data"), sorted(backup.glob("*.entries"))
    entries.write_bytes(entries.read_bytes()[:-1] + b"?")
    data.unlink()
    status, text = outcome("backup", "verify", backup)
    assert status == 1
    assert f"{data.name} is missing" in text
    assert f"{entries.name} is damaged" in text
    assert outcome("backup", "show", backup)[0] == 1
    restore = "dev", "--data", tmp_path / "log", *free_shape(), "--restore"
    status, text = outcome(*restore, backup, "--", "true")
    assert (status, data.name in text) == (1, True)
    # The folder of the failed restore can be used again, but a restored one cannot.
    assert outcome(*restore, STORED, "--", "true")[0] == 0
    assert "already holds a cluster" in outcome(*restore, STORED, "--", "true")[1]


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (("backup", "show", "EMPTY"), "has no restore point"),
        (("backup", "verify", "ftp://host/x"), "give a folder, or s3://"),
        (("dev", "--data", "NEW", "--to", "5"), "--to needs --restore"),
        (("dev", "--data", "NEW", "--restore", STORED, "--to", "soon"), "nor an offset"),
        (("dev", "--data", "NEW", "--restore", STORED, "--to", "999999"), "nearest possible"),
    ],
)
def test_wrong_arguments_are_explained(tmp_path, arguments, expected):
    names = {"EMPTY": tmp_path, "NEW": tmp_path / "log"}
    shape = free_shape() if arguments[0] == "dev" else ()
    status, text = outcome(*(names.get(each, each) for each in arguments), *shape)
    assert (status in (1, 2), expected in text) == (True, True)


def test_trim_that_overtakes_the_backup_fails_the_command(tmp_path):
    script = f"""
        echo 1 | corfu append; corfu backup {tmp_path}/b
        echo 2 | corfu append; echo 3 | corfu append; corfu trim 2 --yes
        corfu backup {tmp_path}/b 2>&1 || echo status $?
        corfu backup show {tmp_path}/b"""
    lines = dev_shell(tmp_path / "log", script)
    assert "status 1" in lines
    assert sum("GAP: a trim deleted offset 1 " in line for line in lines) == 2


def test_restore_keeps_keys_required_and_the_rights_of_tenants(tmp_path):
    backup, plan = tmp_path / "b", tmp_path / "new.toml"
    show = "corfu key show ads | grep -w -e ads.[*] -e 77"
    write = f"""
        cd {tmp_path}; corfu backup early > /dev/null; corfu key create tenant ads > ads.key
        corfu key allow ads --read 'ads.*' > /dev/null
        corfu key quota ads --partitions 77 > /dev/null
        corfu backup {backup} > /dev/null; {show}"""
    rights = dev_shell(tmp_path / "old", write, "--require-keys")
    assert all(text in str(rights) for text in ("ads.*", "77"))
    check = f"""
        if CORFU_KEY= corfu read; then exit 1; fi
        corfu key create tenant ads > {tmp_path}/new.key; {show}"""
    assert dev_shell(tmp_path / "log", check, "--restore", str(backup)) == rights

    machines = (
        f"chains = 1\ncopies = 1\nreplica_port = {free_base_port(1)}\n"
        '[machines]\n"127.0.0.1" = {replica = true, units = 1}\n'
    )
    plan.write_text(machines)
    keyed = "--restore", tmp_path / "early", "--folder", tmp_path / "keyed"
    assert outcome("deploy", "init", plan, *keyed)[0] == 0
    assert (tmp_path / "keyed" / "admin.key").exists()
    plan.write_text(f"keys = false\n{machines}")
    status, text = outcome("deploy", "init", plan, "--restore", backup)
    assert (status, "warning: the backed-up cluster required keys" in text) == (0, True)
    # An older `deploy init` does not record that choice.
    bootstrap = tmp_path / "new" / "127.0.0.1" / "bootstrap.json"
    stored = json.loads(bootstrap.read_text())
    assert stored["restore"].pop("allows_open")
    bootstrap.write_text(json.dumps(stored))
    for name in ("sequencer-1", "storage-1"):
        status, text = outcome("deploy", "format", bootstrap, name, tmp_path / name)
        assert (status, "cluster required keys" in text) == (2, True)


def test_deployment_to_an_offset_within_the_archive_builds_one_archive(tmp_path):
    (plan := tmp_path / "new.toml").write_text(
        f"chains = 1\ncopies = 1\nkeys = false\nreplica_port = {free_base_port(1)}\n"
        '[machines]\n"127.0.0.1" = {replica = true, units = 1, archiver = true}\n'
    )
    status, text = outcome("deploy", "init", plan, "--restore", STORED, "--to", "2,047")
    assert (status, "may have required keys" in text) == (0, True)
    bootstrap = tmp_path / "new" / "127.0.0.1" / "bootstrap.json"
    for name in ("sequencer-1", "archiver-1"):
        assert outcome("deploy", "format", bootstrap, name, tmp_path / name)[0] == 0
    digest = json.loads(text := bootstrap.read_text())["restore"]["archive_digest"]
    bootstrap.write_text(text.replace(digest, "0" * 16))
    status, text = outcome("deploy", "format", bootstrap, "sequencer-1", tmp_path / "other")
    assert (status, "builds another archive" in text) == (2, True)


async def test_follow_excludes_a_second_backup_and_stops_cleanly(tmp_path):
    async with local_cluster(tmp_path / "log", **SMALL_SHAPE) as cluster:
        follow = command("backup", str(tmp_path / "b"), "--follow", "-o", "json")
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        env = environment(cluster.cluster)
        process = await asyncio.create_subprocess_exec(*follow, env=env, **pipes)
        try:
            first = json.loads(await asyncio.wait_for(process.stdout.readline(), DEADLINE_S))
            second = await asyncio.to_thread(
                outcome, "backup", tmp_path / "b", cluster=cluster.cluster
            )
        finally:
            process.send_signal(signal.SIGTERM)
            errors = (await process.communicate())[1]
    assert (first["offset"], process.returncode, errors) == (0, 143, b"")
    assert (second[0], "another backup is writing" in second[1]) == (5, True)


async def test_servers_of_a_deployment_are_restored_separately(tmp_path):
    port, plan = free_base_port(4), tmp_path / "new.toml"
    plan.write_text(
        f"chains = 2\ncopies = 1\nkeys = false\njournal_mb = 8\nreplica_port = {port}\n"
        f"unit_port = {port + 1}\narchiver_port = {port + 3}\n[machines]\n"
        '"127.0.0.1" = {replica = true, units = 2, archiver = true}\n'
    )
    status, text = outcome("deploy", "init", plan, "--restore", STORED, "--platform", "compose")
    assert (status, "containers cannot read the folder" in text) == (2, True)
    status, text = outcome("deploy", "init", plan, "--restore", STORED)
    assert (status, "turn on the archive" in text, "are paused" in text) == (0, False, True)
    machine, cluster = tmp_path / "new" / "127.0.0.1", f"127.0.0.1:{port}"
    for name in ("sequencer-1", "storage-1", "storage-2", "archiver-1"):
        options = "--journal-mb", "8", "--first-start", machine / "first-start" / name
        bootstrap = machine / "bootstrap.json"
        status, text = outcome("deploy", "format", *options, bootstrap, name, tmp_path / name)
        assert (status, "restored" in text) == (0, True)
    at = [Address("127.0.0.1", port + n) for n in range(4)]
    unit, data = ("--cluster", cluster, "--journal-mb", "8"), tmp_path / "archiver-1"
    serve = command("archive", "start", f"--data={data}", f"--listen={at[3]}", "--cluster", cluster)
    programs = [
        server_program(tmp_path, "sequencer", 1, at[0], ()),
        *(server_program(tmp_path, "storage", n, at[n], unit) for n in (1, 2)),
        Program("archiver", 1, at[3], data, tuple(serve)),
    ]
    processes = [Process(each, tmp_path / f"{each.name}.log") for each in programs]
    try:
        await wait_until_serving(cluster, tmp_path)
        async with corfu.connect(cluster, timeout=DEADLINE_S) as log:
            assert b"".join([each.data async for each in log.stream("a").scan()]) == b"123456"
    finally:
        await stop_all(processes)


async def test_restored_deployment_admits_clients_once_its_archiver_has_erased(tmp_path):
    backup, plan = tmp_path / "backup", tmp_path / "new.toml"
    write = f"""
        printf 'ann:ann\\nbob:bob\\n' | corfu append --stream a --key-sep : > /dev/null
        corfu tail; corfu backup {backup} > /dev/null
        corfu stream erase a ann --yes > {tmp_path / "erased"}
        echo later | corfu append > /dev/null
        corfu backup {backup} > /dev/null"""
    (end,) = await asyncio.to_thread(dev_shell, tmp_path / "old", write, "--archive")
    assert "the backup's older files keep the bytes" in (tmp_path / "erased").read_text()
    port = free_base_port(3)
    plan.write_text(
        f"chains = 1\ncopies = 1\njournal_mb = 8\nreplica_port = {port}\nunit_port = {port + 1}\n"
        f'archiver_port = {port + 2}\n[machines]\n"127.0.0.1" = {{replica = true, units = 1}}\n'
    )
    status, text = outcome("deploy", "init", plan, "--restore", backup, "--to", end)
    assert (status, "repeated the erasures" in text) == (0, True), text
    machine, cluster = tmp_path / "new" / "127.0.0.1", f"127.0.0.1:{port}"
    for name in ("sequencer-1", "storage-1", "archiver-1"):
        arguments = "--journal-mb", "8", machine / "bootstrap.json", name, tmp_path / name
        assert outcome("deploy", "format", *arguments)[0] == 0
    at, data = [Address("127.0.0.1", port + n) for n in range(3)], tmp_path / "archiver-1"
    key, admin = f"--key={machine / 'cluster.key'}", tmp_path / "new" / "admin.key"
    joins = key, "--cluster", cluster
    serve = command("archive", "start", f"--data={data}", f"--listen={at[2]}", *joins)
    programs = [
        server_program(tmp_path, "sequencer", 1, at[0], (key,)),
        server_program(tmp_path, "storage", 1, at[1], (*joins, "--journal-mb", "8")),
    ]
    processes = [Process(each, tmp_path / f"{each.name}.log") for each in programs]
    try:
        await wait_until_serving(cluster, tmp_path, key=admin)
        status, text = outcome("status", "--key", admin, cluster=cluster)
        assert (status, "no client is admitted" in text) == (1, True), text
        assert (
            outcome("key", "create", "writer", "gateway", "--key", admin, cluster=cluster)[0] == 0
        )
        with pytest.raises(corfu.UnavailableError, match="admits no client"):
            await corfu.connect(cluster, key=admin, timeout=3)
        archiver = Program("archiver", 1, at[2], data, tuple(serve))
        processes.append(Process(archiver, tmp_path / "archiver.log"))
        async with corfu.connect(cluster, key=admin, timeout=DEADLINE_S) as log:
            assert [each.data async for each in log.stream("a").scan()] == [b"bob"]
    finally:
        await stop_all(processes)


@pytest.mark.long
def test_destroyed_cluster_is_restored_from_s3_and_its_groups_continue(tmp_path, bucket):  # noqa: F811
    write = f"""
        seq 1 2000 | corfu append --stream a; corfu archive run --purge
        corfu read --stream a --group g -n 1500 > /dev/null
        corfu backup {bucket}/backup
        seq 2001 3000 | corfu append --stream a
        corfu backup {bucket}/backup --keep 7d; corfu backup verify {bucket}/backup"""
    dev_shell(tmp_path / "old", write, "--require-keys", "--store", f"{bucket}/old")
    shutil.rmtree(tmp_path / "old")
    client = S3Store(bucket.removeprefix("s3://"), client_options={"allow_http": True})
    archived = [each["path"] for each in client.list("old").collect()]
    assert archived
    client.delete(archived)

    resume = """
        echo 3001 | corfu append --stream a > /dev/null 2>&1
        corfu read --stream a --group g -n 1501; corfu archive show -o json"""
    options = "--require-keys", "--restore", f"{bucket}/backup", "--store", f"{bucket}/new"
    arguments = "--base-port", str(free_base_port(9)), *options, "--", "sh", "-ec", resume
    *records, shown = run_dev(tmp_path / "new", *arguments).splitlines()
    assert records == [str(n) for n in range(1501, 3002)]
    assert json.loads(shown)["paused"]


@needs_unshare
def test_install_restores_from_s3_with_the_credentials_in_its_folder(tmp_path, bucket):  # noqa: F811
    client = S3Store(bucket.removeprefix("s3://"), client_options={"allow_http": True})
    for path in STORED.iterdir():
        client.put(f"backup/{path.name}", path.read_bytes())
    (plan := tmp_path / "new.toml").write_text(
        f"chains = 1\ncopies = 1\nkeys = true\njournal_mb = 8\nreplica_port = {free_base_port(1)}\n"
        '[machines]\n"127.0.0.1" = {replica = true, units = 1, archiver = true}\n'
    )
    assert outcome("deploy", "init", plan, "--restore", f"{bucket}/backup")[0] == 0
    variables = [f"{name}={value}" for name, value in os.environ.items() if name.startswith("AWS_")]
    (tmp_path / "new" / "127.0.0.1" / "s3.env").write_text("\n".join(variables))
    script = """
        sh new/127.0.0.1/install.sh
        sh new/127.0.0.1/install.sh
        stat -c %U /var/lib/corfu/archiver-1/*.data"""
    # Even if s3.env were ignored, every request would go to the test's server.
    env = {name: os.environ[name] for name in ("AWS_ENDPOINT_URL", "AWS_METADATA_ENDPOINT")}
    output = install_in_private_mounts(tmp_path, script, env).stdout
    assert output.count("restored below offset 2050") == 2
    assert output.count("restored the archive") == 1
    assert output.splitlines()[-1] == "corfu"
