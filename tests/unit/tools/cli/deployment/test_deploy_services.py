"""Consoles, backups, probes, log rotation and IPv6 in the generated files."""

import re
import shlex

import pytest
import yaml
from click.testing import CliRunner

from corfu.tools.cli.deployment.deploy import init
from corfu.tools.cli.deployment.deploy_file import PLATFORMS
from corfu.tools.cli.lifecycle.backup import create
from tests.unit.tools.cli.deployment.generated_files import ROOT, generate, service_command

ROLES = "replica", "gateway", "kinesis", "pulsar", "archiver", "console", "backup"
S3 = "s3://bucket/backup"


def cluster_file(host="db1", store=S3, more=""):
    roles = ", ".join(f"{role} = true" for role in ROLES)
    return (
        f'copies = 1\nkeys = true\nbackup_store = "{store}"\nbackup_keep = "2d"\n{more}\n'
        f'[machines]\n"{host}" = {{units = 1, {roles}}}\n'
    )


def workloads(folder):
    objects = yaml.load_all((folder / "kubernetes.yaml").read_text(), yaml.CSafeLoader)
    return {e["metadata"]["name"]: e["spec"] for e in objects if "template" in e.get("spec", ())}


def backup_target(command):
    assert command[1:3] == ["backup", "create"]
    given = create.make_context("create", [*command[3:], "--cluster", "db1:9700"]).params
    assert (given["follow"], given["keep_s"]) == (True, 2 * 86400)
    return given["url"]


@pytest.mark.parametrize("how", PLATFORMS)
@pytest.mark.parametrize(("host", "more"), [("fd00::1", ""), ("db1", "ipv6 = true")])
def test_ipv6_cluster_has_no_ipv4_address_in_any_file(tmp_path, how, host, more):
    folder, steps = generate(tmp_path, cluster_file(host, more=more), how)
    exported = steps.rpartition("CORFU_CLUSTER=")[2].strip()
    assert shlex.join(shlex.split(exported)) == exported
    for file in filter(lambda path: path.is_file(), folder.rglob("*")):
        text = file.read_text()
        assert not re.search(r"\d+\.\d+\.\d+\.\d+", text), file
        for each in yaml.load_all(text, yaml.CSafeLoader) if file.suffix == ".yaml" else ():
            assert each.get("kind") != "Service" or each["spec"]["ipFamilies"] == ["IPv6"]


@pytest.mark.parametrize("store", [S3, "/mnt/backup"])
def test_systemd_runs_a_console_with_a_private_token_and_a_backup(tmp_path, store):
    folder, steps = generate(tmp_path, cluster_file("db1", store), "systemd")
    services, etc = folder / "db1" / "services", folder / "db1" / "etc"
    console = service_command(services / "corfu-console@.service", etc / "console-1.env", "")
    assert console[2:] == ["--listen", "0.0.0.0:9780", "--tls-cert", "/etc/corfu/console.pem"]
    assert (folder / "db1" / "console-token.env").stat().st_mode & 0o077 == 0
    file = "corfu-backup@.service" if store == S3 else "corfu-backup@backup-1.service.d/data.conf"
    assert backup_target(service_command(services / file, etc / "backup-1.env", "")) == store
    assert "create reader console" in steps
    assert "create admin backup" in steps
    assert ("give the backup credentials" in steps) == (store == S3)


def test_systemd_restarts_every_service_that_sighup_has_ended():
    for file in (ROOT / "deploy" / "systemd").glob("*.service"):
        assert re.search("^Restart(=always|ForceExitStatus=SIGHUP)", file.read_text(), re.M), file


def test_compose_runs_a_console_and_a_backup_and_rotates_every_log(tmp_path):
    folder, _ = generate(tmp_path, cluster_file(store="/mnt/backup"), "compose")
    files = folder / "db1" / "compose.yaml", *(ROOT / "deploy").glob("compose*.yaml")
    projects = [yaml.safe_load(file.read_text())["services"] for file in files]
    backup, console = projects[0]["backup-1"], projects[0]["console-1"]
    assert backup["volumes"] == [f"/mnt/backup:{backup_target(backup['command'])}"]
    assert console["secrets"] == [{"source": "console.key", "target": "corfu.key"}, "console.pem"]
    for service in (each for project in projects for each in project.values()):
        assert service.get("restart", "no") == "no" or service["logging"]["options"]["max-size"]


def test_kubernetes_probes_every_server_and_rolls_no_pod_with_a_volume(tmp_path):
    found = workloads(generate(tmp_path, cluster_file(), "kubernetes")[0])
    backup = found.pop("shop-backup")
    assert backup["strategy"] == {"type": "Recreate"}
    assert backup_target(backup["template"]["spec"]["containers"][0]["command"]) == S3
    for spec in found.values():
        assert {"livenessProbe", "readinessProbe"} <= {*spec["template"]["spec"]["containers"][0]}
        assert "volumeClaimTemplates" not in spec or spec["updateStrategy"]["type"] == "OnDelete"


@pytest.mark.parametrize(
    ("text", "options", "error"),
    [
        (cluster_file() + "db2 = {backup = true}", "", "line 8: only one process"),
        (cluster_file().replace(", backup = true", ""), "", "no machine runs the backup"),
        (cluster_file().replace("backup_store", "# "), "", "set backup_store"),
        (cluster_file(store="s3://bucket/a b"), "", "backup_store must be"),
        (cluster_file(store="/home/backup"), "", "systemd hides /home"),
        (cluster_file(store="/mnt/backup"), "--platform kubernetes", "only from S3"),
        (cluster_file(store="/mnt/backup"), "--restore /mnt/backup/", "another backup_store"),
        (cluster_file(more=f'archive_store = "{S3}"'), "", "its own URL"),
        (cluster_file(more="console_port = 8080"), "", "the console and a gateway"),
        (cluster_file("10.0.0.1", more="ipv6 = true"), "", "line 5: 10.0.0.1 is IPv4"),
    ],
)
def test_inconsistent_settings_are_refused(tmp_path, text, options, error):
    (tmp_path / "shop.toml").write_text(text)
    result = CliRunner().invoke(init, [str(tmp_path / "shop.toml"), *options.split()])
    assert error in str(result.exception)
