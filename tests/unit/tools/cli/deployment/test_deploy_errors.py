"""`corfu deploy init`: an error in the cluster file names its line and the fix."""

from __future__ import annotations

import codecs
import sys

import pytest
from click.testing import CliRunner

from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.deployment.deploy import init
from corfu.tools.cli.deployment.deploy_plan import parse_plan
from corfu.tools.cli.deployment.deploy_toml import PlanError

TOML_1_0 = pytest.mark.skipif(
    sys.version_info >= (3, 15), reason="TOML 1.1 allows line breaks and a last comma in a table"
)

FILE = """\
# Zürich
chains = 2
keys = true
[machines]
"10.0.0.1" = {replica = true, units = 3}
"10.0.0.2" = {replica = true, units = 2}

[machines."db3.example"]
replica = true
unit_data = [
  "/mnt/one",
  "/mnt/two",
]
units = 2
"""


def dry_run(tmp_path, data, *options):
    (tmp_path / "clicks.toml").write_bytes(data)
    return CliRunner().invoke(init, [str(tmp_path / "clicks.toml"), "--dry-run", *options])


def refusal(tmp_path, data):
    error = dry_run(tmp_path, data).exception
    assert isinstance(error, CommandError)
    assert error.status is Status.USAGE
    return str(error).removeprefix(str(tmp_path / "clicks.toml"))


@pytest.mark.parametrize(
    ("old", "new", "line", "fix"),
    [
        # Syntax.
        ("chains = 2", "chains =", 2, "add a value"),
        ("chains = 2", "chains: 2", 2, "= in place of the colon"),
        ("chains = 2", "chains 2", 2, "NAME = VALUE"),
        ("chains = 2", "chains = two", 2, "must be a whole number, true, false, or text"),
        ('"/mnt/one"', "/mnt/one", 10, "text in quotes"),
        ("chains = 2", "sync = os", 2, 'write "os", in quotes'),
        ("chains = 2", "data = /srv/corfu", 2, 'write "/srv/corfu", in quotes'),
        ("chains = 2", "sync = \u201cos\u201d", 2, "straight ones"),
        ("chains = 2", "chains\u00a0= 2", 2, r"'\xa0'"),
        ("chains = 2", 'sync = "os', 2, "closing quote"),
        ("chains = 2", "chains = 2 // two", 2, "comment with #"),
        ("keys = true", "keys = True", 3, "write true"),
        ("keys = true", "keys = no", 3, "write false"),
        ("keys = true", "chains = 1", 3, "repeats a name"),
        ("[machines]", "[machines", 4, "with ]"),
        pytest.param("units = 3}", "units = 3", 5, "on the same line", marks=TOML_1_0),
        pytest.param("units = 3}", "units = 3,}", 5, "remove the comma", marks=TOML_1_0),
        ("true, units = 3", "true units = 3", 5, "put a comma"),
        ('"10.0.0.2"', '"10.0.0.1"', 6, "repeats a name"),
        ('"10.0.0.2"', "fd00::2", 6, "in double quotes"),
        ('two",\n]', 'two",', 10, "close the list"),
        # Names.
        ("chains = 2", "chain = 2", 2, "did you mean chains?"),
        ("chains = 2", "replicas = 3", 2, "did you mean copies"),
        ("chains = 2", "colour = 2", 2, "use one of chains, copies"),
        ("chains = 2", 'zone = "a"', 2, "setting of a machine"),
        ("chains = 2", 'disk = "1Gi"', 2, "under the line [kubernetes]"),
        ("[machines]", "[machine]", 4, "did you mean machines?"),
        ("[machines]", "", 5, "under the line [machines]"),
        ("keys = true\n[machines]", "[machines]\nkeys = true", 4, "top of the file"),
        ("\nunits = 2", "\nunits = 2\ncopies = 2", 15, "top of the file"),
        ("units = 3", "Unit = 3", 5, "did you mean units"),
        ('"10.0.0.2"', "10.0.0.2", 6, 'write "10.0.0.2"'),
        # Types and values.
        ("chains = 2", "chains = 0", 2, "1 or more, not 0"),
        ("chains = 2", "chains = true", 2, "whole number"),
        ("chains = 2", "journal_mb = 7", 2, "one of 4, 8"),
        ("chains = 2", 'sync = "never"', 2, '"always", "os"'),
        ("chains = 2", "unit_port = 80", 2, "1024 to 65535"),
        ("chains = 2", 'data = "data"', 2, "absolute path"),
        ("chains = 2", 'data = "/srv/../etc"', 2, "absolute path"),
        ("chains = 2", 'data = "/home/corfu"', 2, "systemd hides /home"),
        ("chains = 2", 'kubernetes.disk = "100GB"', 2, '"100Gi"'),
        ("units = 3", 'units = "3"', 5, "remove the quotes"),
        ("units = 3", "units = 3, zone = 1", 5, "put it in quotes"),
        ("{replica = true, units = 3}", "3", 5, "in braces"),
        ('"/mnt/two"', '"two"', 10, "absolute path"),
        # Conflicts.
        ("chains = 2", "chains = 3", 2, "9 needed, 7 configured; add units"),
        ("chains = 2", "copies = 4", 4, "together = true"),
        ("\nreplica = true", "", 6, "on 3 or 5 machines"),
        ("chains = 2", "unit_port = 9699", 2, "both use port 9700"),
        ("units = 3", "units = 3, unit_port = 65534", 5, "65533 or less"),
        ("\nunits = 2", "\nunits = 3", 10, "one folder for each unit"),
        ("units = 3", 'units = 3, zone = "a"', 6, "10.0.0.2 has no zone"),
        ("units = 3", "units = 3, gateway_port = 9093", 5, "add gateway = true"),
        ("true, units", 'true, gateway = true, gateway_advertise = "k:1", units', 6, "its own"),
        # Hosts.
        ("10.0.0.2", "0.0.0.0", 6, "wildcard"),
        ("10.0.0.2", "::", 6, "wildcard"),
        ("10.0.0.2", "224.0.0.1", 6, "multicast"),
        ("10.0.0.2", "fe80::1", 6, "link-local"),
        ("10.0.0.2", "::ffff:10.0.0.2", 6, "IPv4-mapped"),
        ("10.0.0.2", "localhost", 6, "loopback address, which 10.0.0.1 cannot reach"),
        ("10.0.0.1", "LOCALHOST", 5, "loopback address, which 10.0.0.2 cannot reach"),
        ("10.0.0.", "127.0.0.", 5, "which db3.example cannot reach"),
        ("10.0.0.2", "fd00::2", 6, "same version"),
        ("10.0.0.2", "DB3.example", 8, "same machine"),
        ("10.0.0.2", "10.0.0.2:9700", 6, "remove the port"),
        ("10.0.0.2", "[fd00::2]", 6, "remove the brackets"),
        ("10.0.0.2", "10.0.0.256", 6, "write only the host"),
        ("10.0.0.2", "../x", 6, "write only the host"),
    ],
)
def test_invalid_file_is_refused_with_its_line_and_the_fix(tmp_path, old, new, line, fix):
    text = refusal(tmp_path, FILE.replace(old, new).encode())
    assert text.startswith(f", line {line}: ")
    assert fix in text


@pytest.mark.parametrize(
    "data",
    [
        codecs.BOM_UTF8 + FILE.encode(),
        FILE.replace("\n", "\r\n").encode("utf-16"),
        FILE.replace("\n", "\r").encode(),
    ],
    ids=["BOM", "UTF-16", "CR"],
)
def test_file_saved_by_another_editor_gives_the_same_cluster(tmp_path, data):
    result = dry_run(tmp_path, data)
    assert (result.exit_code, result.output) == (0, dry_run(tmp_path, FILE.encode()).output)


def test_empty_file_and_other_encoding_are_explained(tmp_path):
    assert refusal(tmp_path, b"").startswith(": there are no machines: list them")
    assert refusal(tmp_path, f"\n{FILE}".encode("latin-1")).startswith(", line 2: the text is not")


def test_hosts_may_all_be_loopback_and_do_not_matter_for_kubernetes(tmp_path):
    local = FILE.replace("10.0.0.", "127.0.1.").replace("db3.example", "localhost")
    assert dry_run(tmp_path, local.encode()).exit_code == 0
    mixed = FILE.replace("db3.example", "localhost").encode()
    result = dry_run(tmp_path, mixed, "--platform", "kubernetes")
    assert (result.exit_code, "Kubernetes ignores unit_data" in result.stderr) == (0, True)


def test_min_copies_cannot_exceed_copies():
    rest = "\nchains = 1\ncopies = 3\n[machines]\na = {replica = true, units = 3}"
    assert parse_plan(f"min_copies = 3{rest}").chain_units_min == 3
    with pytest.raises(PlanError, match="min_copies is 4, but cannot exceed"):
        parse_plan(f"min_copies = 4{rest}")
