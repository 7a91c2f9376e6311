"""`corfu deploy`: the section [logins], and the gateways' options and files on each platform."""

import pytest
import yaml

from corfu.tools.cli.deployment.deploy_plan import parse_plan
from corfu.tools.cli.deployment.deploy_toml import PlanError
from corfu.tools.cli.gateways.gateway import gateway
from tests.unit.tools.cli.deployment.generated_files import generate, service_command

PLAN = """
keys = true
copies = 1
[machines]
"10.0.0.1" = {replica = true, units = 1, gateway = true, pulsar = true, kinesis = true}
[logins]
oauth_jwks = "jwks.json"
oauth_issuer = "https://id.example"
oauth_audience = "corfu"
oauth_map = ["*@example.com=*", "auth0|1=admin"]
tls_login_ca = true
passwords = false
"""
SECOND = """
[logins.issuers.east]
oauth_jwks = "https://k8s.example/jwks"
oauth_issuer = "k8s"
oauth_audience = "log"
oauth_token_file = true
oauth_map = ["*=k8s-*"]
"""
ROLES = "gateway", "pulsar"


def options_of(words):
    command = gateway.commands[words[2]]
    options, rest, _ = command.make_parser(command.context_class(command)).parse_args(words[3:])
    assert not rest
    lists = "oauth_audience", "oauth_map", "sasl"
    options = {
        k: v[0] if k not in lists and v is not True and len(v) == 1 else v
        for k, v in options.items()
    }
    return {k: v for k, v in options.items() if not k.endswith(("listen", "advertise", "tls_key"))}


def expected(folder, certificate):
    return {
        "tls_cert": certificate,
        "oauth_jwks": f"{folder}/jwks.json",
        "oauth_issuer": "https://id.example",
        "oauth_audience": ["corfu"],
        "oauth_map": ["*@example.com=*", "auth0|1=admin"],
        "tls_login_ca": f"{folder}/login-ca.pem",
        "passwords": False,
    }


def systemd_options(folder, role):
    files = f"services/corfu-{role}@.service", f"etc/{role}-1.env"
    return options_of(service_command(*(folder / "10.0.0.1" / each for each in files), ""))


def test_systemd_gives_the_logins_to_kafka_and_pulsar_gateways(tmp_path):
    folder, printed = generate(tmp_path, PLAN, "systemd")
    for role in ROLES:
        assert systemd_options(folder, role) == expected("/etc/corfu", f"/etc/corfu/{role}.pem")
    assert systemd_options(folder, "kinesis") == {"tls_cert": "/etc/corfu/kinesis.pem"}
    settings = (folder / "10.0.0.1/install.env").read_text().splitlines()
    assert {"GATEWAY_TLS=true", "LOGIN_FILES='jwks.json login-ca.pem'"} <= set(settings)
    assert "as gateway.pem" in printed
    assert "copy jwks.json, login-ca.pem" in printed


def test_compose_mounts_the_files_of_the_logins(tmp_path):
    machine = generate(tmp_path, PLAN, "compose")[0] / "10.0.0.1"
    compose = yaml.safe_load((machine / "compose.yaml").read_text())
    for role in ROLES:
        service, folder = compose["services"][f"{role}-1"], "/run/secrets"
        assert options_of(service["command"]) == expected(folder, f"{folder}/{role}.pem")
        assert service["secrets"][1:] == [f"{role}.pem", "jwks.json", "login-ca.pem"]
        for name in service["secrets"][1:]:
            assert (machine / compose["secrets"][name]["file"]).exists()


def test_kubernetes_mounts_the_certificate_and_the_files_of_the_logins(tmp_path):
    folder, printed = generate(tmp_path, PLAN, "kubernetes")
    manifests = yaml.safe_load_all((folder / "kubernetes.yaml").read_text())
    sets = {e["metadata"]["name"]: e["spec"] for e in manifests if e["kind"] == "StatefulSet"}
    for role in ROLES:
        pod = sets[f"shop-{role}"]["template"]["spec"]
        [container], volumes = pod["containers"], {each["name"]: each for each in pod["volumes"]}
        mounted = {each["mountPath"]: volumes[each["name"]] for each in container["volumeMounts"]}
        assert options_of(container["command"]) == expected("/run/logins", "/run/tls/tls.crt")
        assert mounted["/run/logins"]["configMap"] == {"name": "shop-logins"}
        assert f"create secret tls {mounted['/run/tls']['secret']['secretName']}" in printed
    assert "configmap shop-logins --from-file=jwks.json --from-file=login-ca.pem" in printed


def test_kafka_gateway_without_tls_offers_oauthbearer_explicitly(tmp_path):
    plan = PLAN.replace("tls_login_ca", "oauth_ca").replace("jwks.json", "https://id.example/k?v=2")
    folder, _ = generate(tmp_path, f"tls = false{plan}", "systemd")
    options = systemd_options(folder, "gateway")
    assert (options["sasl"], options["oauth_jwks"]) == (["OAUTHBEARER"], "https://id.example/k?v=2")
    assert (options["oauth_ca"], options.get("tls_cert")) == ("/etc/corfu/oauth-ca.pem", None)


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("keys = true", "keys = false", "set keys = true"),
        ("copies = 1", "gateway_tls = false", "set tls = true"),
        ("copies = 1", "passwords = false", r"move it under the line \[logins\]"),
        ("gateway = true, pulsar = true,", "", "needs a gateway"),
        ('"corfu"', "[]", "oauth_jwks needs oauth_audience"),
        ('"corfu"', '"$HOME"', "oauth_audience must be"),
        ('oauth_jwks = "jwks.json"', "", "oauth_issuer needs oauth_jwks"),
        ("jwks.json", "http://id.example/keys", "an https:// URL"),
        ("jwks.json", "https://me:secret@id.example/keys", "that you provide$"),
        ("passwords = false", "oauth_token_file = true", "needs a URL"),
        ("passwords = false", SECOND.replace("oauth_map", "#"), "for every issuer"),
        ("passwords = false", SECOND.replace("oauth_issuer", "#"), "logins.issuers.east"),
        ("passwords = false", SECOND.replace(".east", '."a/b"'), "issuers must be"),
        ("=admin", "=*", "a list of rules"),
        ("tls_login_ca = true", 'tls_login_name = "dns"', "needs tls_login_ca"),
    ],
)
def test_unusable_logins_are_refused(old, new, message):
    with pytest.raises(PlanError, match=message):
        parse_plan(PLAN.replace(old, new))


def test_each_issuer_gets_its_own_options_and_a_bearer_token_is_a_secret(tmp_path):
    logins = parse_plan(PLAN + SECOND).logins
    for name in logins.files:
        (tmp_path / name).touch()
    context = gateway.commands["kafka"].make_context(
        "kafka", ["--cluster=127.0.0.1:1", *logins.options(str(tmp_path))]
    )
    assert [(e.audience, e.map[0], e.token_file) for e in context.params["issuers"]] == [
        (("corfu",), "*@example.com=*", None),
        (("log",), "*=k8s-*", f"{tmp_path}/east-oauth-token"),
    ]
    folder, printed = generate(tmp_path, PLAN + SECOND, "kubernetes")
    assert "secretName: shop-logins" in (folder / "kubernetes.yaml").read_text()
    assert "create secret generic shop-logins" in printed
