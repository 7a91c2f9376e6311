"""`corfu deploy`: archivers in the cluster file, and their files for each platform."""

import json
import re
import shlex
from pathlib import Path

import pytest
import yaml

from corfu.tools.cli.deployment.deploy_plan import archive_warnings, parse_plan, place
from corfu.tools.cli.deployment.deploy_toml import PlanError
from corfu.tools.cli.deployment.platform_systemd import _check_folders
from corfu.tools.cli.lifecycle.archive import archive
from corfu.tools.cli.lifecycle.archive_start import start
from tests.unit.tools.cli.deployment.generated_files import ROOT, generate, service_command

STORE = 'archive_store = "s3://bucket/shop"\n'
MACHINES = """
keys = true
copies = 2
[machines]
"10.0.0.1" = {replica = true, units = 1, archiver = true}
"10.0.0.2" = {units = 1}
"big.example" = {archiver = true, archiver_port = 9901, archiver_data = "/mnt/large"}
"""
UNLISTED = """
keys = false
chains = 2
copies = 2
[machines]
"10.0.0.1" = {zone = "a", units = 2}
"10.0.0.2" = {zone = "b", units = 2, unit_port = 9900, unit_data = ["/mnt/x", "/mnt/y"]}
"10.0.0.3" = {zone = "c", units = 1, archiver = false}
"10.0.0.4" = {zone = "c", replica = true}
"""


def all_text(folder):
    return "".join(each.read_text() for each in folder.rglob("*") if each.is_file())


def served(command):
    """Parse an archiver's command line as `corfu archive start` does."""
    assert [Path(command[0]).name, *command[1:3]] == ["corfu", "archive", "start"]
    options = start.make_context("start", [*command[3:], "--cluster", "a:1"]).params
    return str(options["folder"]), options["listen"], options["advertise"]


def test_systemd_starts_each_archiver_with_its_folder_address_and_key(tmp_path):
    folder, _ = generate(tmp_path, STORE + MACHINES, "systemd")
    first, big = folder / "10.0.0.1", folder / "big.example"
    service = first / "services/corfu-archiver@.service"
    command = service_command(service, first / "etc/archiver-1.env", "archiver-1")
    assert served(command) == ("/var/lib/corfu/archiver-1", "10.0.0.1:9900", None)
    assert "EnvironmentFile=-/etc/corfu/s3.env" in service.read_text()
    drop_in = big / "services/corfu-archiver@archiver-2.service.d/data.conf"
    command = service_command(drop_in, big / "etc/archiver-2.env", "archiver-2")
    assert served(command) == ("/mnt/large/archiver-2", "0.0.0.0:9901", "big.example:9901")
    assert "CORFU_CLUSTER=10.0.0.1:9700\n" in (big / "etc/archiver-2.env").read_text()
    assert (big / "cluster.key").read_bytes() == (folder / "cluster.key").read_bytes()
    assert not (big / "first-start").exists()
    assert "S3=true" in (big / "install.env").read_text()
    assert "S3=false" in (folder / "10.0.0.2/install.env").read_text()


def test_example_options_are_ones_that_the_archiver_takes():
    files = ROOT / "deploy" / "systemd"
    command = service_command(files / "corfu-archiver@.service", files / "corfu-archiver.env", "a")
    assert served(command) == ("/var/lib/corfu/a", "0.0.0.0:9900", "archiver1.example:9900")


def test_compose_reads_credentials_from_a_file_that_is_generated_empty(tmp_path, monkeypatch):
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "hunter2")
    folder, _ = generate(tmp_path, STORE + MACHINES, "compose")
    services = yaml.safe_load((folder / "big.example/compose.yaml").read_text())["services"]
    archiver = services["archiver-2"]
    assert served(archiver["command"]) == ("/data", "0.0.0.0:9901", "big.example:9901")
    assert archiver["volumes"] == ["/mnt/large/archiver-2:/data"]
    assert "/mnt/large/archiver-2:/owned/archiver-2" in services["owner"]["volumes"]
    assert services["owner"]["depends_on"] == {}
    credentials = (folder / "big.example" / archiver["env_file"][0]["path"]).stat()
    assert (credentials.st_size, credentials.st_mode & 0o777) == (0, 0o600)
    assert not any("hunter2" in each.read_text() for each in folder.rglob("*") if each.is_file())


@pytest.mark.more
@pytest.mark.parametrize(("store", "disk"), [("", "100Gi"), (STORE, "2Gi")])
def test_kubernetes_archivers_have_a_volume_and_wait_for_credentials(tmp_path, store, disk):
    folder, printed = generate(tmp_path, store + MACHINES, "kubernetes", "--json")
    manifests = yaml.safe_load_all((folder / "kubernetes.yaml").read_text())
    own = {each["kind"]: each for each in manifests if each["metadata"]["name"] == "shop-archiver"}
    spec = own["StatefulSet"]["spec"]
    pod = spec["template"]["spec"]
    (container,) = pod["containers"]
    advertised = served([e.replace("$(NODE)", "node-1") for e in container["command"]])[2]
    assert "NODE" in [each["name"] for each in container["env"]]
    assert [each["address"] for each in json.loads(printed)["archivers"]] == [
        advertised.replace("$(POD)", f"shop-archiver-{n}") for n in range(1, spec["replicas"] + 1)
    ]
    assert container["envFrom"] == [{"secretRef": {"name": "shop-s3", "optional": not store}}]
    assert spec["volumeClaimTemplates"][0]["spec"]["resources"]["requests"]["storage"] == disk
    rules = pod["affinity"]["podAntiAffinity"]
    assert ("requiredDuringSchedulingIgnoredDuringExecution" in rules) == (not store)
    assert own["PodDisruptionBudget"]["spec"]["selector"] == spec["selector"]


@pytest.mark.more
def test_manifests_of_archivers_are_valid_for_kubernetes(tmp_path):
    validate = pytest.importorskip("kubernetes_validate", reason="in the extra 'all'").validate
    folder, _ = generate(tmp_path, MACHINES + '[kubernetes]\nstorage_class = "a"', "kubernetes")
    for manifest in yaml.safe_load_all((folder / "kubernetes.yaml").read_text()):
        assert validate(manifest, "1.32", strict=True)


@pytest.mark.parametrize("how", ["systemd", "compose", "kubernetes"])
def test_next_steps_turn_on_the_archive_with_a_valid_command(tmp_path, how):
    _, printed = generate(tmp_path, STORE + MACHINES, how)
    words = shlex.split(re.search(r"corfu archive on (.*)", printed)[1])
    options = archive.get_command(None, "on").make_context("on", [*words, "--cluster", "a:1"])
    assert (options.params["store"], options.params["copies"]) == ("s3://bucket/shop", 2)
    assert "s3.env" in printed


@pytest.mark.parametrize("how", ["systemd", "compose", "kubernetes"])
def test_cluster_without_archivers_has_none_in_its_files_or_steps(tmp_path, how):
    text = 'keys = false\ncopies = 1\n[machines]\n"10.0.0.1" = {replica = true, units = 1}'
    folder, printed = generate(tmp_path, f"archive = false\n{text}", how)
    assert "idle_archive=false" in all_text(folder)
    assert "archiv" not in printed.replace(str(tmp_path), "")
    assert not [*folder.rglob("*archiver*"), *folder.rglob("s3.env")]


@pytest.mark.parametrize("how", ["systemd", "compose", "kubernetes"])
def test_machines_with_units_get_archivers_that_need_no_command(tmp_path, how):
    folder, printed = generate(tmp_path, UNLISTED, how)
    assert re.findall(r"archiver (\d)", printed) == ["1", "2"]
    assert "archive on" not in printed
    assert "idle_archive" not in all_text(folder)


def test_default_archiver_avoids_the_units_ports_and_the_system_disk(tmp_path):
    machine = generate(tmp_path, UNLISTED, "systemd")[0] / "10.0.0.2"
    drop_in = machine / "services/corfu-archiver@archiver-2.service.d/data.conf"
    command = service_command(drop_in, machine / "etc/archiver-2.env", "archiver-2")
    assert served(command) == ("/mnt/x/archiver-2", "10.0.0.2:9899", None)
    assert command[-3:] == ["--zone", "b", "--open"]


def test_default_volumes_hold_as_much_as_the_chains(tmp_path):
    folder, _ = generate(tmp_path, UNLISTED + '[kubernetes]\ndisk = "1.5Ti"', "kubernetes")
    objects = yaml.safe_load_all((folder / "kubernetes.yaml").read_text())
    *_, spec = (each["spec"] for each in objects if each["metadata"]["name"] == "shop-archiver")
    assert spec["volumeClaimTemplates"][0]["spec"]["resources"]["requests"] == {"storage": "3.0Ti"}
    assert spec["template"]["spec"]["topologySpreadConstraints"][0]["maxSkew"] == 1


def test_fewer_archivers_than_copies_cause_a_warning_unless_there_is_a_store():
    one = MACHINES.replace(", archiver = true", "")
    for text, count in ((MACHINES, 0), (one, 1), (STORE + one, 0)):
        plan = parse_plan(text)
        assert len(archive_warnings(plan, place(plan))) == count


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ('archive_store = "s3://id:hunter2@bucket/x"' + MACHINES, "a URL without credentials"),
        ('archive_store = "/srv/archive"' + MACHINES, "s3://bucket/prefix"),
        ('store = "s3://bucket"' + MACHINES, "did you mean archive_store"),
        (STORE + '[machines]\n"a" = {units = 1}', "but no archiver: set archiver = true"),
        ("archiver_port = 9710" + MACHINES, "would both use port 9710"),
        ("archiver_port = 9700" + MACHINES, "would both use port 9700"),
        (MACHINES.replace("{archiver = true,", "{"), "has archiver_port but no archiver"),
        (MACHINES.replace("/mnt/large", "/home/me"), "systemd hides /home"),
        (MACHINES + "[kubernetes]\narchiver_disk = 5", "a Kubernetes quantity"),
    ],
)
def test_invalid_archiver_settings_are_refused(text, error):
    with pytest.raises(PlanError, match=error) as raised:
        _check_folders(parse_plan(text))
    assert "hunter2" not in str(raised.value)


def test_every_source_folder_is_in_the_image_and_in_the_version_hash():
    folders = re.findall(
        r'^"?corfu[\w.]*"? = "(\w+)"$', (ROOT / "pyproject.toml").read_text(), re.M
    )
    assert "archiver" in folders
    for folder in folders:
        assert f"!{folder}\n" in (ROOT / ".dockerignore").read_text()
        assert f'"{folder}"' in (ROOT / "deploy/packaging/versioning.py").read_text()
