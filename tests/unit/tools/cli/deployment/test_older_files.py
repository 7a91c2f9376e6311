"""`corfu deploy apply` imports the files that the last release has generated."""

import json
import re

import pytest
import yaml

from corfu.errors import UsageError
from corfu.tools.cli.deployment.deploy_file import load_inventory, open_deployment
from corfu.tools.cli.deployment.older_files import OVERWRITTEN
from corfu.tools.cli.deployment.programs import Access
from tests.unit.tools.cli.deployment.cluster_files import (
    SERVER,
    SERVICE_SETTINGS,
    SERVICES,
    archivers,
    both_platforms,
    described,
    refusal,
    three,
)
from tests.unit.tools.cli.deployment.fake_site import LOADER
from tests.unit.tools.cli.deployment.generated_files import generate_with_last_release

pytestmark = pytest.mark.more

LOGINS = """logins.oauth_jwks = "jwks.json"
logins.oauth_issuer = "https://id.example"
logins.oauth_audience = "corfu"
"""
VARIANTS = [
    "",
    "ipv6 = true\ntogether = true\narchive_store = 's3://bucket/archive'",
    "keys = true\nconsole_tls = true\nkubernetes.storage_class = 'fast'\ndata = '/srv'",
    f"keys = true\n{LOGINS}",
]


def everything(settings):
    machines = {host: f"{SERVER}, zone = '{host}'" for host in "abc"}
    return described(
        f"{settings}\n{SERVICE_SETTINGS}", **machines, d=f"units = 1, zone = 'a', {SERVICES}"
    )


@pytest.fixture
def older(start):
    return lambda text, how: start(text, how, generate_with_last_release)


@both_platforms
@pytest.mark.parametrize("settings", VARIANTS)
def test_unedited_files_are_imported_and_keep_their_servers(older, how, settings):
    site = older(everything(settings), how)
    before = dict(site.cluster.running)
    names = "gateway.key console.key backup.key mirror.key mirror-east.key jwks.json"
    for name in (
        *names.split(),
        *(f"d/{e}.pem" for e in ("gateway", "kinesis", "pulsar", "console")),
    ):
        if how == "compose":
            (site.folder / name).write_text("secret")
    for role in ("gateway", "kinesis", "pulsar", "console"):
        site.objects[f"secret/shop-{role}-tls"] = {"kind": "Secret"}
    site.objects["secret/shop-console-key"] = {"kind": "Secret"}
    text = everything(f"tls = true\n{settings}" if "keys" in settings else settings)
    site.apply(text)
    assert (site.cluster.running, site.cluster.commands) == (before, [])
    assert json.loads((site.folder / "servers.json").read_text())["version"] == 2
    assert site.apply(text)["steps"] == []
    assert all(OVERWRITTEN in each.read_text() for each in site.root.rglob("*.yaml"))


def test_workloads_keep_their_immutable_fields_and_each_pod_has_one_budget(older):
    def immutable():
        mutable = "template", "updateStrategy"
        return {
            name: {key: value for key, value in each["spec"].items() if key not in mutable}
            for name, each in site.objects.items()
            if "template" in each.get("spec", ())
        }

    site = older(everything(""), "kubernetes")
    before, kept = immutable(), ("configmap/shop-bootstrap", "secret/shop-console")
    data = [site.objects[each] for each in kept]
    site.apply(everything(""))
    assert (immutable(), [site.objects[each] for each in kept]) == (before, data)
    budgets = [e["spec"]["selector"] for n, e in site.objects.items() if n.startswith("poddis")]
    assert sorted(each["matchLabels"]["corfu-log/set"] for each in budgets) == [
        f"shop-{each}"
        for each in ("archiver", "chain-0", "gateway", "kinesis", "pulsar", "sequencer", "spare")
    ]


@both_platforms
def test_files_that_a_yaml_library_has_rewritten_are_imported_while_machines_change(older, how):
    site = older(three(), how)
    for file in site.root.rglob("*.yaml"):
        file.write_text(yaml.safe_dump_all(yaml.load_all(file.read_text(), LOADER)))
    result = site.apply(described(a=SERVER, b=SERVER, d=SERVER, e=SERVER, f=SERVER))
    assert len(result["cluster"].split(",")) == len(site.cluster.replicas) == 5


@pytest.mark.parametrize(
    ("how", "old", "new", "listed"),
    [
        (
            "compose",
            '"--journal-mb", "32"]',
            '"--journal-mb", "32", "--set", "a=1"]',
            "- .*--set a=1",
        ),
        ("compose", "  read_only: true\n", "", r"\+ .*storage-1.read_only = True"),
        ("compose", "services:\n", "services:\n  agent: {user: ada}\n", "- .*agent.user = ada"),
        ("compose", './cluster.key"}', '/keys/a"}', "- .*corfu.key.file = /keys/a"),
        ("kubernetes", "memory: 512Mi", "memory: 2Gi", "- StatefulSet/shop-chain-0.*memory = 2Gi"),
        ("kubernetes", "        runAsUser: 10001\n", "", r"\+ .*runAsUser = 10001"),
        ("kubernetes", '9780"]', '9780", --tls-cert, /a]', "- .*--tls-cert /a"),
        ("kubernetes", "---\n", "---\n{kind: Ingress, metadata: {name: a}}\n---\n", "- Ingress/a"),
    ],
)
def test_edit_is_refused_and_listed_until_it_is_undone(older, how, old, new, listed):
    site = older(three(), how)
    file = (
        site.remote("a") / "compose.yaml" if how == "compose" else site.folder / "kubernetes.yaml"
    )
    file.write_text((text := file.read_text()).replace(old, new))
    assert re.search(listed, refusal(site, three()))
    assert not (site.folder / "servers.json").exists()
    file.write_text(text)
    site.apply(three())


def test_credentials_whose_meaning_would_change_are_refused_without_being_printed(older):
    site = older(three(), "compose")
    for line in ("A='hush'", "A=hush$$", "A=${hush}", "A=hush # production", "export A=hush"):
        (site.remote("b") / "s3.env").write_text(f"AWS_REGION=a\n{line}\n")
        error = refusal(site, three())
        assert ("s3.env on b" in error, "hush" in error) == (True, False)
    (site.remote("b") / "s3.env").write_text("# A='a'\nA=a$b#c\n# production\n")
    site.compose_version = "2.29.7"
    assert "a has Compose 2.29.7" in refusal(site, three())
    site.compose_version = "5.0.1"
    site.apply(three())


@pytest.mark.parametrize(
    ("how", "old", "new"),
    [
        ("compose", "  environment: &cluster\n", "  environment: &cluster\n    KEY: hush\n"),
        ("compose", "name: corfu\n", "name: corfu\nx-key: hush: a\n"),
        (
            "kubernetes",
            "          env:\n",
            "          env:\n            - {name: A, value: hush}\n",
        ),
        ("kubernetes", "stringData:\n", "stringData:\n  other: hush\n"),
    ],
)
def test_refusal_of_an_edit_prints_no_secret(older, how, old, new):
    site = older(three(), how)
    file = site.remote("a") if how == "compose" else site.folder
    file /= f"{how}.yaml"
    file.write_text(file.read_text().replace(old, new))
    assert "hush" not in refusal(site, three())


def test_cluster_whose_keys_were_turned_on_later_is_imported_unless_its_secrets_differ(older):
    site = older(three(d="gateway = true"), "kubernetes")
    site.cluster.has_keys = True
    for name in ("key", "gateway-key", "console-key", "gateway-tls", "console-tls"):
        site.objects[f"secret/shop-{name}"] = {"kind": "Secret"}
    text = three("keys = true\ntls = true", d="gateway = true")
    generated = (file := site.folder / "kubernetes.yaml").read_text()
    file.write_text(generated.replace("shop-console-tls", "issued-console-tls"))
    assert "secretName = issued-console-tls" in refusal(site, text)
    file.write_text(generated)
    site.apply(text)


def test_options_that_were_added_on_a_systemd_machine_are_listed(tmp_path, monkeypatch):
    folder, _ = generate_with_last_release(tmp_path, everything("data = '/srv'"), "systemd")
    deployment = open_deployment(tmp_path / "shop.toml", "systemd", folder, Access())
    inventory = load_inventory(deployment, folder)
    assert len(inventory.servers) == 17

    def installed(host, path):
        return (folder / host / path.replace("/etc/corfu", "etc")).read_text()

    monkeypatch.setattr(deployment, "_read", installed)
    deployment.check_older_files(inventory)
    file = folder / "b/etc/sequencer-2.env"
    file.write_text(f"{file.read_text().strip()} --set unit_dead_s=3\nA=1\n")
    with pytest.raises(UsageError, match=r"(?s)b:/etc/corfu/\S+-2.env.A = .hidden.*unit_dead_s=3"):
        deployment.check_older_files(inventory)


@both_platforms
def test_deployment_without_defaults_gets_archivers_only_on_request(older, how):
    site = older(three("archive = false"), how)
    (site.folder / "defaults.json").unlink()
    for file in site.root.rglob("*.yaml"):
        file.write_text(re.sub(r'(, |\n +- )"(--set|idle_archive=false)"', "", file.read_text()))
    site.cluster.is_idle = False
    site.apply(three(d="units = 1"))
    assert archivers(site) == []
    result = site.apply(three("archive = true", d="units = 1"))
    assert [each["servers"] for each in result["steps"]] == [archivers(site)]
    assert (len(archivers(site)), "corfu archive on" in result["notes"][0]) == (4, True)


def test_inventory_of_version_1_is_read(older):
    site = older(described("copies = 1", a=SERVER), "compose")
    site.cluster.start("storage-7", ["--listen", "a:9711"])
    site.cluster.drained.add(7)
    deployment = open_deployment(site.root / "shop.toml", "compose", site.folder, Access())
    inventory = load_inventory(deployment, site.folder)
    fields = "name", "host", "address", "folder", "options", "cluster"
    servers = [{name: getattr(each, name) for name in fields} for each in inventory.servers]
    unit = {"name": "storage-7", "host": "a", "address": "a:9711", "is_drained_by_step": True}
    stored = {"bootstrap": inventory.bootstrap, "servers": [*servers, unit], "version": 1}
    stored["last_ids"] = {"sequencer": 1, "storage": 20}
    (site.folder / "servers.json").write_text(json.dumps(stored))
    text = described("copies = 1", a="replica = true, units = 3")
    steps = site.apply(text, "--dry-run")["steps"]
    assert [each["servers"][0] for each in steps[:2]] == ["storage-21", "storage-7"]
