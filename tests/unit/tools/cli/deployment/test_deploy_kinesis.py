"""`corfu deploy`: Kinesis gateways in the cluster file, and their files for each platform."""

from pathlib import Path

import pytest
import yaml

from corfu.tools.cli.deployment.deploy_plan import parse_plan
from corfu.tools.cli.deployment.deploy_toml import PlanError
from corfu.tools.cli.gateways.gateway_kinesis import kinesis
from tests.unit.tools.cli.deployment.generated_files import ROOT, generate, service_command

PLAN = """
keys = true
copies = 1
[machines]
"10.0.0.1" = {replica = true, units = 1, kinesis = true}
"edge.example" = {kinesis = true, kinesis_port = 8443}
"""


def addresses(command):
    assert [Path(command[0]).name, *command[1:3]] == ["corfu", "gateway", "kinesis"]
    options, rest, _ = kinesis.make_parser(kinesis.context_class(kinesis)).parse_args(command[3:])
    assert (rest, "tls_cert" in options) == ([], True)
    return options["listen"], options.get("advertise")


def test_systemd_gives_a_kinesis_gateway_the_gateway_key_and_not_the_cluster_key(tmp_path):
    folder, printed = generate(tmp_path, PLAN, "systemd")
    machine = folder / "edge.example"
    service = machine / "services/corfu-kinesis@.service"
    command = service_command(service, machine / "etc/kinesis-2.env", "")
    assert addresses(command) == ("0.0.0.0:8443", "edge.example:8443")
    assert "LoadCredential=corfu.key:/etc/corfu/gateway.key" in service.read_text()
    assert not (machine / "cluster.key").exists()
    assert "Kinesis endpoints: https://10.0.0.1:4567, https://edge.example:8443" in printed
    assert "corfu key gateway add gateway" in printed
    example = service_command(service, ROOT / "deploy/systemd/corfu-kinesis.env", "")
    assert addresses(example) == ("0.0.0.0:4567", None)


def test_compose_runs_a_kinesis_gateway_with_the_gateway_key(tmp_path):
    machine = generate(tmp_path, PLAN, "compose")[0] / "10.0.0.1"
    service = yaml.safe_load((machine / "compose.yaml").read_text())["services"]["kinesis-1"]
    assert addresses(service["command"]) == ("10.0.0.1:4567", None)
    assert service["secrets"] == [{"source": "gateway.key", "target": "corfu.key"}, "kinesis.pem"]
    assert (machine / "gateway.key").read_bytes() == b""


def test_kubernetes_puts_the_kinesis_gateways_behind_one_service(tmp_path):
    folder, printed = generate(tmp_path, PLAN, "kubernetes")
    manifests = yaml.safe_load_all((folder / "kubernetes.yaml").read_text())
    own = {e["kind"]: e["spec"] for e in manifests if e["metadata"]["name"] == "shop-kinesis"}
    pod = own["Deployment"]["template"]
    assert own["Deployment"]["replicas"] == 2
    assert own["Service"]["selector"].items() <= pod["metadata"]["labels"].items()
    assert addresses(pod["spec"]["containers"][0]["command"]) == ("0.0.0.0:4567", None)
    assert pod["spec"]["volumes"][0]["secret"]["secretName"] == "shop-gateway-key"
    assert "Kinesis endpoints: https://shop-kinesis.default.svc:4567\n" in printed


@pytest.mark.parametrize(
    ("machine", "message"),
    [
        ("kinesis_port = 2000", "has kinesis_port but no kinesis"),
        ("gateway = true, kinesis = true, kinesis_port = 9092", "would use port 9092"),
    ],
)
def test_unusable_kinesis_port_is_refused(machine, message):
    with pytest.raises(PlanError, match=message):
        parse_plan(f'{PLAN}"10.0.0.3" = {{{machine}}}')
