"""`corfu deploy`: Pulsar gateways in the cluster file, and their files for each platform."""

from pathlib import Path

import pytest
import yaml

from corfu.tools.cli.deployment.deploy_plan import parse_plan
from corfu.tools.cli.deployment.deploy_toml import PlanError
from corfu.tools.cli.gateways.gateway_pulsar import pulsar
from tests.unit.tools.cli.deployment.generated_files import ROOT, generate, service_command

PLAN = """
keys = true
copies = 1
[machines]
"10.0.0.1" = {replica = true, units = 1, pulsar = true}
"edge.example" = {pulsar = true, pulsar_port = 6651, pulsar_http_port = 8443}
"""


def options_of(command):
    """Parse a command line. The TLS files are named, but do not exist here."""
    assert [Path(command[0]).name, *command[1:3]] == ["corfu", "gateway", "pulsar"]
    context = pulsar.context_class(pulsar)
    options, rest, _ = pulsar.make_parser(context).parse_args(command[3:])
    assert not rest
    return {k: " ".join(v) if k.startswith("tls_") else v for k, v in options.items()}


def test_systemd_gives_a_pulsar_gateway_the_gateway_key_and_a_certificate(tmp_path):
    folder, printed = generate(tmp_path, PLAN, "systemd")
    machine = folder / "edge.example"
    service = machine / "services/corfu-pulsar@.service"
    assert options_of(service_command(service, machine / "etc/pulsar-2.env", "")) == {
        "listen": "0.0.0.0:6651",
        "advertise": "edge.example:6651",
        "http_listen": "0.0.0.0:8443",
        "tls_cert": "/etc/corfu/pulsar.pem",
    }
    assert "PULSAR_TLS=true" in (machine / "install.env").read_text()
    assert not (machine / "cluster.key").exists()
    assert "Pulsar service URL: pulsar+ssl://10.0.0.1:6650,edge.example:6651" in printed
    assert "corfu key gateway add gateway" in printed
    assert "pulsar.pem" in printed
    example = service_command(service, ROOT / "deploy/systemd/corfu-pulsar.env", "")
    assert options_of(example)["advertise"] == "10.0.0.1:6650"


@pytest.mark.parametrize(
    ("first_line", "security"),
    [
        ("keys = true", {"tls_cert": "/run/secrets/pulsar.pem"}),
        ("keys = true\ntls = false", {"plaintext": True}),
        ("keys = false", {"is_open": True}),
    ],
)
def test_compose_uses_tls_with_keys_unless_it_is_turned_off(tmp_path, first_line, security):
    machine = generate(tmp_path, PLAN.replace("keys = true", first_line), "compose")[0] / "10.0.0.1"
    compose = yaml.safe_load((machine / "compose.yaml").read_text())
    service = compose["services"]["pulsar-1"]
    addresses = {"listen": "10.0.0.1:6650", "http_listen": "10.0.0.1:8080"}
    assert options_of(service["command"]) == addresses | security
    has_tls = "tls_cert" in security
    assert ("pulsar.pem" in service["secrets"]) == ("pulsar.pem" in compose["secrets"]) == has_tls
    assert (machine / "pulsar.pem").exists() == has_tls


def test_kubernetes_gives_each_pulsar_gateway_its_own_name(tmp_path):
    folder, printed = generate(tmp_path, PLAN, "kubernetes")
    manifests = yaml.safe_load_all((folder / "kubernetes.yaml").read_text())
    own = {e["kind"]: e["spec"] for e in manifests if e["metadata"]["name"] == "shop-pulsar"}
    pod = own["StatefulSet"]["template"]
    assert own["StatefulSet"]["replicas"] == 2
    assert own["Service"]["selector"].items() <= pod["metadata"]["labels"].items()
    options = options_of(pod["spec"]["containers"][0]["command"])
    assert options["advertise"] == "$(POD).shop-pulsar.default.svc:6650"
    assert options["tls_cert"] == "/run/tls/tls.crt"
    secrets = [(e["secret"]["secretName"], e["secret"]["optional"]) for e in pod["spec"]["volumes"]]
    assert secrets == [("shop-gateway-key", False), ("shop-pulsar-tls", False)]
    assert "create secret tls shop-pulsar-tls" in printed


@pytest.mark.parametrize(
    ("machine", "message"),
    [
        ("pulsar_http_port = 2000", "has pulsar_http_port but no pulsar"),
        ("pulsar = true, pulsar_http_port = 6650", "would use port 6650"),
        ("pulsar = true, kinesis = true, kinesis_port = 8080", "would use port 8080"),
    ],
)
def test_unusable_pulsar_port_is_refused(machine, message):
    with pytest.raises(PlanError, match=message):
        parse_plan(f'{PLAN}"10.0.0.3" = {{{machine}}}')
