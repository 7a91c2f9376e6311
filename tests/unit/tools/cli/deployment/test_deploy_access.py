"""`corfu deploy`: keys and TLS by default, and the choice of a deployment of release 0.6."""

import json
import re

import pytest
import yaml

from corfu.tools.cli.common.options import warn
from corfu.tools.cli.deployment.deploy_archive import with_new_defaults
from corfu.tools.cli.deployment.deploy_file import PLATFORMS
from corfu.tools.cli.deployment.deploy_plan import TLS_ROLES, parse_plan
from corfu.tools.cli.deployment.deploy_toml import PlanError
from tests.unit.tools.cli.deployment.fake_site import LOADER, Site
from tests.unit.tools.cli.deployment.generated_files import generate, generate_with_last_release

pytestmark = pytest.mark.rule("closed-by-default")
both_platforms = pytest.mark.parametrize("how", ["compose", "kubernetes"])

MACHINES = """
copies = 1
[machines.a]
replica = true
units = 1
archiver = true
gateway = true
kinesis = true
pulsar = true
console = true
"""
LISTENING = 7


@pytest.mark.parametrize("how", PLATFORMS)
@pytest.mark.parametrize(
    ("settings", "has_keys", "counts"),
    [
        ("", True, (0, 0, 4)),
        ("tls = false", True, (0, 4, 0)),
        ("keys = false", False, (LISTENING, 0, 0)),
        ("keys = false\ntls = true", False, (LISTENING, 0, 4)),
    ],
)
def test_services_have_keys_and_tls_unless_declined(tmp_path, how, settings, has_keys, counts):
    folder, _ = generate(tmp_path, settings + MACHINES, how)
    files = [*folder.rglob("*.yaml"), *folder.glob("*/etc/*.env")]
    text = "".join(each.read_text() for each in files)
    found = text.count("--open"), text.count("--plaintext"), text.count("--tls-cert")
    assert (found, (folder / "admin.key").exists()) == (counts, has_keys)


def test_setting_of_release_0_6_cannot_turn_tls_off_in_a_new_deployment():
    assert parse_plan(f"console_tls = true{MACHINES}", with_new_defaults).has_tls("console")
    with pytest.raises(PlanError, match="remove gateway_tls"):
        parse_plan(f"gateway_tls = false{MACHINES}", with_new_defaults)


@pytest.mark.parametrize(
    ("settings", "encrypted"),
    [
        ("tls = false\npulsar_tls = true", ["pulsar"]),
        ("tls = false\nconsole_tls = true\npulsar_tls = false", ["console"]),
        ("tls = true\nconsole_tls = true", [*TLS_ROLES]),
    ],
)
def test_older_deployment_may_keep_the_tls_of_single_roles(settings, encrypted):
    plan = parse_plan(f"keys = true\n{settings}{MACHINES}")
    assert list(filter(plan.has_tls, TLS_ROLES)) == encrypted
    for role in TLS_ROLES:
        assert plan.consent_options(role) == ([] if role in encrypted else ["--plaintext"])


@pytest.mark.parametrize(
    ("settings", "remedy"),
    [
        ("tls = false", "add pulsar_tls = true"),
        ("tls = true\ngateway_tls = false", "remove gateway_tls"),
    ],
)
def test_older_deployment_ignores_no_tls_setting(settings, remedy):
    with pytest.raises(PlanError, match=remedy):
        parse_plan(f"keys = true\n{settings}{MACHINES}")


@pytest.fixture
def older(tmp_path, monkeypatch):
    """Start a deployment that the last release has generated."""
    yield lambda settings, how: Site(
        tmp_path, monkeypatch, settings + MACHINES, how, generate_with_last_release
    )
    warn.cache_clear()


def commands(site):
    """Return the command of each process that listens."""
    if site.how == "compose":
        return [each["command"] for each in site.containers.values()]
    workloads = [e["spec"] for e in site.objects.values() if e.get("spec", {}).get("replicas")]
    return [each["template"]["spec"]["containers"][0]["command"] for each in workloads]


def refusal(site, settings):
    result = site.attempt(settings + MACHINES)
    assert result.exit_code
    return str(result.exception)


@pytest.mark.more
@both_platforms
def test_open_deployment_must_choose_and_then_restarts_with_open(older, how):
    site = older("", how)
    assert "set keys = false" in refusal(site, "")
    site.cluster.version = "0.6.0"
    assert "first upgrade" in refusal(site, "keys = false")
    site.cluster.version, site.interrupts = "0.7.0", True
    site.apply(f"keys = false{MACHINES}")
    assert ["--open" in each for each in commands(site)] == [True] * LISTENING
    assert site.apply(f"keys = false{MACHINES}")["steps"] == []


def provide_secrets(site):
    for role in TLS_ROLES:
        site.objects[f"secret/shop-{role}-tls"] = {"kind": "Secret"}
        if site.how == "compose":
            (site.folder / "a" / f"{role}.pem").write_text("certificate")


@pytest.mark.more
@both_platforms
def test_deployment_with_keys_must_choose_and_then_gets_tls(older, how):
    site = older("keys = true", how)
    for name in ("gateway", "console"):
        (site.folder / f"{name}.key").write_text("key")
    site.objects["secret/shop-console-key"] = {"kind": "Secret"}
    assert "Set tls = true" in refusal(site, "keys = true")
    site.apply(f"keys = true\ntls = false\npulsar_tls = true{MACHINES}")
    assert sum("--plaintext" in each for each in commands(site)) == 3
    assert "needs" in refusal(site, "keys = true\ntls = true")
    provide_secrets(site)
    site.apply(f"keys = true\ntls = true{MACHINES}")
    assert sum("--tls-cert" in each for each in commands(site)) == 4
    assert not any("--plaintext" in each for each in commands(site))
    assert site.apply(f"keys = true\ntls = true{MACHINES}")["steps"] == []
    if how == "kubernetes":
        (new := site.root / "new").mkdir()
        text = (generate(new, MACHINES, how)[0] / "kubernetes.yaml").read_text()
        for each in yaml.load_all(text, LOADER):
            if each["kind"] in ("Deployment", "StatefulSet") and "--tls-cert" in json.dumps(each):
                own = site.objects[f"{each['kind'].lower()}/{each['metadata']['name']}"]
                assert normalized(own) == normalized(each)


@pytest.mark.more
@both_platforms
def test_tls_false_removes_the_certificates(tmp_path, monkeypatch, how):
    site = Site(tmp_path, monkeypatch, MACHINES, how)
    for name in ("gateway", "console"):
        (site.folder / f"{name}.key").write_text("key")
    site.apply(f"tls = false{MACHINES}")
    assert sum("--plaintext" in each for each in commands(site)) == 4
    assert not re.search("HTTPS|--tls", json.dumps([site.objects, *site.containers.values()]))


def normalized(workload):
    pod = workload["spec"]["template"]["spec"]
    for listed in (pod["volumes"], pod["containers"][0]["volumeMounts"]):
        listed.sort(key=lambda each: each["name"])
    return pod


@pytest.mark.more
def test_no_command_reports_success_while_tls_is_chosen_but_missing(older):
    site = older("keys = true", "compose")
    site.cluster.exposures = ["the console is unencrypted"]
    restarted = site.deploy("restart")
    assert (restarted.exit_code, "degraded: the console" in restarted.stderr) == (0, True)
    (site.root / "shop.toml").write_text(f"keys = true\ntls = true{MACHINES}")
    assert "the console is unencrypted" in str(site.deploy("restart").exception)
    provide_secrets(site)
    for name in ("gateway", "console"):
        (site.folder / f"{name}.key").write_text("key")
    assert "the console is unencrypted" in refusal(site, "keys = true\ntls = true")
