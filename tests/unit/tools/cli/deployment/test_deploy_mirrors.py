"""`corfu deploy`: mirrors in the cluster file, and their files for each platform."""

import re
import shlex
from pathlib import Path

import pytest
import yaml

from corfu.tools.cli.deployment.deploy_plan import parse_plan
from corfu.tools.cli.deployment.deploy_toml import PlanError
from corfu.tools.cli.keys.key import key
from corfu.tools.cli.streams.mirror import SOURCE_CREDENTIAL, run_mirror
from tests.unit.tools.cli.deployment.generated_files import ROOT, generate, service_command

PLAN = """
keys = true
copies = 1
[machines]
"10.0.0.1" = {replica = true, units = 1}
"10.0.0.2" = {mirrors = ["us-east"]}
[mirrors.us-east]
from = "10.1.0.1:9700, 10.1.0.2:9700"
streams = ["carts", "stock"]
groups = ["seller"]
prefix = ""
"""
EXPECTED = "us-east", "10.1.0.1:9700,10.1.0.2:9700", "carts,stock", "seller", ""


def parsed(command):
    assert [Path(command[0]).name, *command[1:3]] == ["corfu", "mirror", "start"]
    options = run_mirror.make_context("start", [*command[3:], "--cluster", "a:1"]).params
    return tuple(options[name] for name in ("name", "source", "streams", "groups", "prefix"))


def test_systemd_gives_a_mirror_its_two_keys_and_not_the_cluster_key(tmp_path):
    machine = generate(tmp_path, PLAN, "systemd")[0] / "10.0.0.2"
    service = machine / "services/corfu-mirror@.service"
    assert parsed(service_command(service, machine / "etc/mirror-us-east.env", "")) == EXPECTED
    assert f"LoadCredential={SOURCE_CREDENTIAL}:/etc/corfu/%i.key" in service.read_text()
    assert "SOURCE_KEYS='mirror-us-east.key'" in (machine / "install.env").read_text()
    assert not (machine / "cluster.key").exists()
    example = service_command(service, ROOT / "deploy/systemd/corfu-mirror.env", "")
    assert parsed(example)[0] == "east"


def test_compose_mounts_both_keys_from_empty_files(tmp_path):
    machine = generate(tmp_path, PLAN, "compose")[0] / "10.0.0.2"
    compose = yaml.safe_load((machine / "compose.yaml").read_text())
    service = compose["services"]["mirror-us-east"]
    assert parsed(service["command"]) == EXPECTED
    files = {e["target"]: compose["secrets"][e["source"]]["file"] for e in service["secrets"]}
    assert files == {"corfu.key": "./mirror.key", SOURCE_CREDENTIAL: "./mirror-us-east.key"}
    assert [(machine / each).read_bytes() for each in files.values()] == [b"", b""]


def kubernetes_mirror(tmp_path, text):
    folder, printed = generate(tmp_path, text, "kubernetes")
    manifests = yaml.safe_load_all((folder / "kubernetes.yaml").read_text())
    return next(e for e in manifests if e["metadata"]["name"] == "shop-mirror-us-east"), printed


@pytest.mark.more
@pytest.mark.parametrize("from_keys", [True, False])
def test_kubernetes_waits_for_the_secrets_that_the_steps_create(tmp_path, from_keys):
    manifest, printed = kubernetes_mirror(tmp_path, f"{PLAN}from_keys = {from_keys}".lower())
    pod = manifest["spec"]["template"]["spec"]
    assert parsed(pod["containers"][0]["command"]) == EXPECTED
    secrets = [each["secret"] for each in pod["volumes"][0]["projected"]["sources"]]
    required = [each["name"] for each in secrets if not each["optional"]]
    assert re.findall(r"secret generic (shop-mirror\S+)", printed) == required
    assert len(required) == 1 + from_keys


def test_options_reach_the_command_and_deletions_get_an_admin_key(tmp_path):
    options = 'failback = "east"\ndeletions = true\nkafka_groups = false\n'
    manifest, printed = kubernetes_mirror(tmp_path, PLAN.partition("streams")[0] + options)
    command = manifest["spec"]["template"]["spec"]["containers"][0]["command"]
    found = run_mirror.make_context("start", [*command[3:], "--cluster", "a:1"]).params
    names = "streams", "failback", "policies", "deletions", "kafka_groups"
    assert [found[each] for each in names] == [None, "east", None, True, False]
    assert "key create admin mirror " in printed
    with pytest.raises(PlanError, match="remove streams"):
        parse_plan(PLAN + options)


@pytest.mark.more
def test_manifest_of_a_mirror_is_valid_for_kubernetes(tmp_path):
    validate = pytest.importorskip("kubernetes_validate", reason="in the extra 'all'").validate
    assert validate(kubernetes_mirror(tmp_path, PLAN)[0], "1.32", strict=True)


def test_next_steps_create_the_source_key_with_a_valid_command(tmp_path):
    words = re.search(r"corfu key create (reader .*) --key", generate(tmp_path, PLAN, "systemd")[1])
    options = key.get_command(None, "create").make_context("create", shlex.split(words[1])).params
    assert "mirror-us-east.key" in map(str, options.values())


@pytest.mark.parametrize(
    ("old", "new", "error"),
    [
        ('["us-east"]', "[]", "no machine runs the mirror us-east"),
        ('["us-east"]', '["west"]', r"add a section \[mirrors.west\]"),
        ('["us-east"]', '"us-east"', "a list of the names of mirrors"),
        ("mirrors.us-east", "mirrors.US", "cannot be named 'US'"),
        ("[mirrors.us-east]", "[mirrors]", r"a section such as \[mirrors.east\]"),
        ("from =", "source =", "did you mean from"),
        ("from =", "# from =", "needs from: the replicas"),
        ("10.1.0.1:9700", "a b", "from must be the replicas"),
        ('["carts", "stock"]', "[]", "one or more streams"),
        ('"stock"', '"a $b"', "one or more streams"),
        ('prefix = ""', 'prefix = "$x"', "prefix must be"),
    ],
)
def test_invalid_mirror_settings_are_refused(old, new, error):
    with pytest.raises(PlanError, match=error):
        parse_plan(PLAN.replace(old, new))


def test_two_mirrors_cannot_write_to_one_stream():
    text = PLAN.replace('["us-east"]', '["us-east", "b"]')
    with pytest.raises(PlanError, match="us-east and b both write to stock"):
        parse_plan(text + '[mirrors.b]\nfrom = "a:1"\nstreams = ["stock"]\nprefix = ""')
