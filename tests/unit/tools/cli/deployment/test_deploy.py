"""`corfu deploy`: parsing the description, placing servers, and the generated files."""

from __future__ import annotations

import re
from pathlib import Path

import click
import pytest
import yaml
from click.testing import CliRunner

from corfu.errors import UsageError
from corfu.runtime.key_files import find_cluster_keys, find_key
from corfu.sequencer import server as sequencer
from corfu.sequencer.state.model import decode_bootstrap
from corfu.storage_units import server as storage
from corfu.tools.cli.deployment.deploy import init
from corfu.tools.cli.deployment.deploy_kubernetes import pods
from corfu.tools.cli.deployment.deploy_plan import parse_plan, place, zone_warnings
from corfu.tools.cli.gateways.gateway import kafka
from tests.unit.tools.cli.deployment.generated_files import write_plan

THREE = """
chains = 2
[machines]
"10.0.0.1" = {replica = true, units = 3}
"10.0.0.2" = {replica = true, units = 2}
"seq-3.example" = {replica = true, units = 2}
"""

FULL = """
keys = true
replica_port = 7000
unit_port = 7010
[machines."10.0.0.1"]
replica = true
units = 2
zone = "a"
gateway = true
unit_data = ["/mnt/one", "/mnt/two"]
[machines]
"10.0.0.2" = {replica = true, units = 1, zone = "b", replica_port = 8000, data = "/srv/corfu"}
"db3.example" = {replica = true, units = 2, zone = "c"}
"10.0.0.9" = {gateway = true, gateway_port = 9093, gateway_advertise = "kafka.example:19092"}
"""


def test_units_of_a_chain_are_on_different_machines_and_heads_as_well() -> None:
    placement = place(parse_plan(THREE))
    assert placement.cluster == "10.0.0.1:9700,10.0.0.2:9700,seq-3.example:9700"
    assert len(placement.units) == 7
    hosts = [[placement.units[id_].host for id_ in chain] for chain in placement.chains]
    assert [len(set(each)) for each in hosts] == [3, 3]
    assert len({each[0] for each in hosts}) == 2
    assert len({(at.host, at.port) for at in placement.units.values()}) == 7


def test_units_may_share_a_machine_only_if_the_file_says_so() -> None:
    one = 'copies = 2\n{}\n[machines]\n"10.0.0.1" = {{replica = true, units = 3}}'
    with pytest.raises(UsageError, match="together = true"):
        place(parse_plan(one.format("")))
    assert place(parse_plan(one.format("together = true"))).chains == ((1, 2),)


def test_chains_span_zones_even_if_one_zone_has_most_units():
    zones = {1: "a", 2: "a", 3: "a", 4: "b", 5: "c"}
    lines = [
        f'"10.0.0.{n}" = {{replica = {str(n > 2).lower()}, units = 2, zone = "{zone}"}}'
        for n, zone in zones.items()
    ]
    placement = place(parse_plan("\n".join(["chains = 2", "[machines]", *lines])))
    for chain in placement.chains:
        assert sorted(placement.zones[placement.units[id_].host] for id_ in chain) == [*"abc"]
    assert zone_warnings(placement) == []


def test_zone_with_most_replicas_or_a_whole_chain_causes_a_warning():
    text = THREE.replace("}", ', zone = "a"}') + '"10.0.0.4" = {gateway = true, zone = "b"}'
    replicas, first, _ = zone_warnings(place(parse_plan(text)))
    assert "zone a fails, because it has 3 of 3 replicas" in replicas
    assert "chain 0 are in zone a" in first


def test_description_in_the_help_makes_a_cluster() -> None:
    epilog = init.epilog
    assert epilog is not None
    lines = click.unstyle(epilog).split("cluster.toml:\n")[1].split("\n\n")[0]
    assert len(place(parse_plan(lines)).chains) == 2


def test_descriptions_in_the_docs_make_clusters():
    docs = Path(__file__).parents[5] / "docs"
    for page in ("operate/deploy.md", "reference/cluster-file.md"):
        text = re.findall(r"```toml\n(.*?)```", (docs / page).read_text(), re.DOTALL)[0]
        assert len(place(parse_plan(text)).gateways) == 2


def started(command):
    """Read the command line of a server as the server does."""
    parser = sequencer.parser() if command[0] == "corfu-sequencer" else storage.parser()
    return parser.parse_args(command[1:])


def test_compose_files_start_what_the_plan_places(tmp_path):
    plan = parse_plan(FULL)
    placement = place(plan)
    write_plan(plan, "compose", tmp_path / "clicks")
    found, folders = {}, {}
    for file in (tmp_path / "clicks").glob("*/compose.yaml"):
        services = yaml.safe_load(file.read_text())["services"]
        for name in (path.name for path in file.parent.glob("first-start/*")):
            service = services[name]
            (volume,) = service["volumes"]
            folders[name] = volume.removesuffix(":/data")
            parent = folders[name].removesuffix(f"/{name}")
            assert f"{parent}:/data" in services[f"format-{name}"]["volumes"]
            assert f"format-{name}" in services["owner"]["depends_on"]
            assert f"{folders[name]}:/owned/{name}" in services["owner"]["volumes"]
            assert service["network_mode"] == "host"
            assert service["environment"]["CORFU_CLUSTER"] == placement.cluster
            options = started(service["command"])
            found[name] = options.advertise or options.listen
    wanted = {f"sequencer-{id_}": at for id_, at in placement.replicas.items()}
    assert found == wanted | {f"storage-{id_}": at for id_, at in placement.units.items()}
    assert [folders[f"storage-{id_}"] for id_ in (2, 3, 4)] == [
        *("/mnt/two/storage-2", "/srv/corfu/storage-3", "./data/storage-4")
    ]


def test_systemd_folders_have_the_ports_zones_and_data_folders_but_no_journals(tmp_path):
    plan, folder = parse_plan(FULL), tmp_path / "clicks"
    write_plan(plan, "systemd", folder)
    assert sum(path.stat().st_size for path in folder.rglob("*") if path.is_file()) < 100_000

    def options(host, name):
        return (folder / host / "etc" / f"{name}.env").read_text().split("OPTIONS=")[1].split()

    unit = started(["corfu-storage", "start", "x", *options("10.0.0.1", "storage-2")])
    assert (str(unit.listen), unit.zone) == ("10.0.0.1:7011", "a")
    assert ",".join(map(str, unit.sequencers)) == "10.0.0.1:7000,10.0.0.2:8000,db3.example:7000"
    drop_in = folder / "10.0.0.1/services/corfu-storage@storage-2.service.d/data.conf"
    assert "corfu-storage start /mnt/two/storage-2 $CORFU_OPTIONS" in drop_in.read_text()
    assert not list((folder / "db3.example").rglob("data.conf"))
    assert options("10.0.0.1", "gateway-1") == ["--listen", "10.0.0.1:9092"]
    assert options("10.0.0.9", "gateway-2") == [
        *("--listen", "0.0.0.0:9093", "--advertise", "kafka.example:19092")
    ]


def test_named_machine_of_an_ipv6_cluster_listens_on_ipv6(tmp_path):
    plan = parse_plan(THREE.replace("10.0.0.", "FD00:0::"))
    write_plan(plan, "systemd", tmp_path / "clicks")
    options = (tmp_path / "clicks/seq-3.example/etc/storage-6.env").read_text()
    assert "--listen [::]:9710 --advertise seq-3.example:9710 --cluster [fd00::1]:" in options


@pytest.mark.parametrize("how", ["systemd", "compose", "kubernetes"])
def test_init_says_to_delete_every_copy_of_the_cluster_key(tmp_path, how):
    (tmp_path / "clicks.toml").write_text(FULL)
    result = CliRunner().invoke(init, [str(tmp_path / "clicks.toml"), "--platform", how])
    secret = (tmp_path / "clicks" / "cluster.key").read_text()
    files = (path for path in tmp_path.rglob("*") if path.is_file())
    copies = {str(path) for path in files if secret in path.read_text()}
    (advice,) = re.findall(r"^  rm (/.*)$", result.stdout, re.MULTILINE)
    assert set(advice.split()) == copies
    # The machine that runs only a gateway gets no copy.
    assert len(copies) == (1 if how == "kubernetes" else 4)


@pytest.fixture(scope="module")
def manifests(tmp_path_factory):
    folder = tmp_path_factory.mktemp("pods") / "clicks"
    plan = parse_plan(THREE + '[kubernetes]\nnamespace = "logs"\nstorage_class = "fast"\n')
    write_plan(plan, "kubernetes", folder)
    return list(yaml.safe_load_all((folder / "kubernetes.yaml").read_text()))


def of_kind(manifests, kind):
    return {each["metadata"]["name"]: each for each in manifests if each["kind"] == kind}


@pytest.mark.parametrize("keys", ["true", "false"])
def test_compose_gives_servers_the_cluster_key_or_none(tmp_path, monkeypatch, keys):
    machine = '[machines]\n"10.0.0.1" = {replica = true, units = 1}'
    plan, folder = (
        parse_plan(f"keys = {keys}\ncopies = 1\njournal_mb = 4\n{machine}"),
        tmp_path / "log",
    )
    write_plan(plan, "compose", folder)
    compose = yaml.safe_load((folder / "10.0.0.1" / "compose.yaml").read_text())
    service = compose["services"]["storage-1"]
    assert service["environment"]["CREDENTIALS_DIRECTORY"] == "/run/secrets"
    (name,) = service["secrets"]
    mounted = (folder / "10.0.0.1" / compose["secrets"][name]["file"]).rename(tmp_path / name)
    assert mounted.stat().st_mode & 0o777 == 0o600
    monkeypatch.setenv("CREDENTIALS_DIRECTORY", str(tmp_path))
    admins = [find_key(folder / "admin.key")] if plan.keys else []
    assert [each.first_admin() for each in find_cluster_keys()] == admins


def test_pods_of_a_cluster_with_keys_wait_for_a_secret_that_is_in_no_manifest(tmp_path):
    plan, folder = parse_plan("keys = true" + THREE), tmp_path / "clicks"
    write_plan(plan, "kubernetes", folder)
    text = (folder / "kubernetes.yaml").read_text()
    assert "corfu-key-" not in text
    assert find_key(folder / "admin.key").cluster.hex() in text
    sets = of_kind(yaml.safe_load_all(text), "StatefulSet").values()
    assert len(sets) == 4
    for pod in (each["spec"]["template"]["spec"] for each in sets):
        secret = {"secretName": "clicks-key", "optional": False, "defaultMode": 0o440}
        assert pod["volumes"][0]["secret"] == secret
        assert "--require-keys" in pod["initContainers"][0]["command"]


@pytest.fixture(scope="module")
def zoned_manifests(tmp_path_factory):
    folder = tmp_path_factory.mktemp("pods") / "clicks"
    plan = parse_plan(FULL)
    write_plan(plan, "kubernetes", folder)
    return list(yaml.safe_load_all((folder / "kubernetes.yaml").read_text()))


@pytest.mark.more
def test_manifests_are_valid_for_kubernetes(manifests, zoned_manifests):
    validate = pytest.importorskip("kubernetes_validate", reason="in the extra 'all'").validate
    for version in ("1.32", "1.37"):
        for manifest in (*manifests, *zoned_manifests):
            assert validate(manifest, version, strict=True)


def test_units_run_in_the_zone_that_they_report_and_never_share_an_id(zoned_manifests):
    sets = of_kind(zoned_manifests, "StatefulSet")
    gateway = sets["clicks-gateway"]["spec"]
    words = gateway["template"]["spec"]["containers"][0]["command"][3:]
    given = kafka.make_context("kafka", [*words, "--cluster", "127.0.0.1:1"]).params
    assert given["advertise"] == f"$(POD).{gateway['serviceName']}.default.svc:9092"
    assert gateway["replicas"] == 2
    units = {}
    for name, each in sets.items():
        spec, pod = each["spec"], each["spec"]["template"]
        assert spec["selector"]["matchLabels"].items() <= pod["metadata"]["labels"].items()
        if pod["metadata"]["labels"]["app.kubernetes.io/component"] == "storage":
            command = pod["spec"]["containers"][0]["command"]
            options = started([re.sub(r"\$\(\w+\)", "x", word) for word in command])
            assert pod["spec"]["nodeSelector"] == {"topology.kubernetes.io/zone": options.zone}
            assert options.listen.port == 7010
            units[name] = (options.zone, spec["ordinals"]["start"], spec["replicas"])
    assert units == {
        "clicks-chain-0-z1": ("a", 1, 1),
        "clicks-chain-0-z3": ("c", 2, 1),
        "clicks-chain-0-z2": ("b", 3, 1),
        "clicks-spare-z1": ("a", 101, 1),
        "clicks-spare-z3": ("c", 301, 1),
    }


def test_each_pod_is_the_server_that_the_bootstrap_names(manifests):
    text = of_kind(manifests, "ConfigMap")["clicks-bootstrap"]["data"]["bootstrap.json"]
    bootstrap = decode_bootstrap(text)
    assert bootstrap.chains == ((1, 2, 3), (4, 5, 6))
    known = {each.address for each in (*bootstrap.replicas, *bootstrap.units)}
    sets = of_kind(manifests, "StatefulSet")
    advertised = []
    for name, each in sets.items():
        spec = each["spec"]
        server = spec["template"]["spec"]["containers"][0]
        for id_ in range(spec["ordinals"]["start"], spec["ordinals"]["start"] + spec["replicas"]):
            command = [word.replace("$(POD)", f"{name}-{id_}") for word in server["command"]]
            command = [word.replace("$(NODE)", "node-1") for word in command]
            advertised.append(started(command).advertise)
    spare = advertised.pop()
    assert spare.host == "clicks-spare-7.clicks.logs.svc"
    assert set(advertised) == known
    assert len(advertised) == 9


def test_pods_of_a_chain_are_apart_and_stop_one_at_a_time(manifests):
    for name, each in of_kind(manifests, "StatefulSet").items():
        pod = each["spec"]["template"]
        apart = pod["spec"]["affinity"]["podAntiAffinity"]
        required = apart.get("requiredDuringSchedulingIgnoredDuringExecution", [])
        assert [term["labelSelector"]["matchLabels"] for term in required] == (
            [] if name == "clicks-spare" else [each["spec"]["selector"]["matchLabels"]]
        )
        labels = pod["metadata"]["labels"].items()
        budgets = (each["spec"] for each in of_kind(manifests, "PodDisruptionBudget").values())
        (budget,) = (each for each in budgets if each["selector"]["matchLabels"].items() <= labels)
        assert budget["selector"] == each["spec"]["selector"]
        assert budget["maxUnavailable"] == ("100%" if name == "clicks-spare" else 1)
        assert ("lifecycle" in pod["spec"]["containers"][0]) == ("sequencer" not in name)


def test_cluster_name_must_be_valid_for_kubernetes():
    with pytest.raises(UsageError, match="not a valid Kubernetes name"):
        pods(parse_plan(THREE), "Clicks_1")
