"""`corfu deploy`: parsing the description, placing servers, and the generated files."""

from __future__ import annotations

import re

import click
import pytest
import yaml

from corfu.errors import UsageError
from corfu.runtime.key_files import find_cluster_keys, find_key
from corfu.sequencer import server as sequencer
from corfu.sequencer.state.model import decode_bootstrap
from corfu.storage_units import server as storage
from corfu.tools.cli.deploy import init
from corfu.tools.cli.deploy_format import format_server
from corfu.tools.cli.deploy_kubernetes import pods, write_for_kubernetes
from corfu.tools.cli.deploy_machines import write_for_compose
from corfu.tools.cli.deploy_plan import parse_plan, place
from corfu.tools.cli.failure import CommandError

THREE = """
chains = 2
[machines]
"10.0.0.1" = {replica = true, units = 3}
"10.0.0.2" = {replica = true, units = 2}
"seq-3.example" = {replica = true, units = 2}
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


@pytest.mark.parametrize(
    ("old", "new", "text"),
    [
        ("chains = 2", "chains = 3", "9 needed, 7 configured"),
        ("chains = 2", "chain = 2", "unknown field `chain`"),
        ("chains = 2", "chains = 0", "1 or more"),
        ("chains = 2", "journal_mb = 7", "journal_mb must be one of"),
        ("chains = 2", "chains = ", "Invalid value"),
        ("replica = true", "replica = false", "on 3 or 5 machines"),
        ("units = 3", 'units = "3"', r"machines"),
        ("10.0.0.1", "10.0.0 1", "10.0.0 1"),
    ],
)
def test_description_that_makes_no_cluster_is_refused_with_the_reason(
    old: str, new: str, text: str
) -> None:
    with pytest.raises(UsageError, match=re.escape(text) if " " in text else text):
        place(parse_plan(THREE.replace(old, new, 1)))


def test_description_in_the_help_makes_a_cluster() -> None:
    epilog = init.epilog
    assert epilog is not None
    lines = click.unstyle(epilog).split("cluster.toml:\n")[1].split("\n\n")[0]
    assert len(place(parse_plan(lines)).chains) == 2


def started(command):
    """Read the command line of a server as the server does."""
    parser = sequencer.parser() if command[0] == "corfu-sequencer" else storage._parser()
    return parser.parse_args(command[1:])


def test_compose_files_start_what_the_plan_places(tmp_path):
    plan = parse_plan("journal_mb = 4\n" + THREE)
    placement = place(plan)
    write_for_compose(plan, placement, tmp_path / "clicks")
    found = {}
    for file in (tmp_path / "clicks").glob("*/compose.yaml"):
        services = yaml.safe_load(file.read_text())["services"]
        data = {path.name for path in (file.parent / "data").iterdir()}
        assert set(services) - {"owner", "client"} == data
        for name in data:
            service = services[name]
            assert service["volumes"] == [f"./data/{name}:/data"]
            assert service["network_mode"] == "host"
            assert service["environment"]["CORFU_CLUSTER"] == placement.cluster
            options = started(service["command"])
            found[name] = options.advertise or options.listen
    wanted = {f"sequencer-{id_}": at for id_, at in placement.replicas.items()}
    assert found == wanted | {f"storage-{id_}": at for id_, at in placement.units.items()}


@pytest.fixture(scope="module")
def manifests(tmp_path_factory):
    folder = tmp_path_factory.mktemp("pods") / "clicks"
    plan = parse_plan(THREE + '[kubernetes]\nnamespace = "logs"\nstorage_class = "fast"\n')
    write_for_kubernetes(plan, pods(plan, "clicks"), folder)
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
    write_for_compose(plan, place(plan), folder)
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
    write_for_kubernetes(plan, pods(plan, "clicks"), folder)
    text = (folder / "kubernetes.yaml").read_text()
    assert "corfu-key-" not in text
    assert find_key(folder / "admin.key").cluster.hex() in text
    assert text.count("secretName: clicks-key, optional: false") == 4
    assert text.count("format, --require-keys,") == 4


def test_manifests_are_valid_for_kubernetes(manifests):
    validate = pytest.importorskip("kubernetes_validate", reason="in the extra 'all'").validate
    for version in ("1.32", "1.37"):
        for manifest in manifests:
            assert validate(manifest, version, strict=True)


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
        budget = of_kind(manifests, "PodDisruptionBudget")["clicks"]["spec"]
        assert budget["maxUnavailable"] == 1
        assert budget["selector"]["matchLabels"].items() <= pod["metadata"]["labels"].items()


def test_pod_formats_its_folder_once(manifests, tmp_path, monkeypatch):
    text = of_kind(manifests, "ConfigMap")["clicks-bootstrap"]["data"]["bootstrap.json"]
    bootstrap = decode_bootstrap(text)
    # Names of pods lead nowhere here.
    monkeypatch.setattr("corfu.tools.cli.deploy_format._STATUS_TIMEOUT_S", 0.01)
    for server in ("sequencer-2", "storage-3", "storage-7"):
        folder = tmp_path / server
        (folder / "begun").mkdir(parents=True)
        assert format_server(bootstrap, server, folder).done
        identity = (folder / "identity").read_bytes()
        assert "already" in format_server(bootstrap, server, folder).text
        assert (folder / "identity").read_bytes() == identity
    known = {unit.id: unit.incarnation for unit in bootstrap.units}
    assert known[3] in (tmp_path / "storage-3" / "identity").read_bytes()
    for wrong, text in (("sequencer-4", "no replica 4"), ("unit-1", "neither")):
        with pytest.raises(CommandError, match=text):
            format_server(bootstrap, wrong, tmp_path / "other")


def test_cluster_name_must_be_valid_for_kubernetes():
    with pytest.raises(UsageError, match="not a valid Kubernetes name"):
        pods(parse_plan(THREE), "Clicks_1")
