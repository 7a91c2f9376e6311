"""The previous names of commands, options and settings: they work, and the help omits them."""

import json
import re

import click
import pytest

from corfu.sequencer import server as sequencer
from corfu.storage_units import server as storage
from corfu.tools.cli.deployment.deploy_plan import PlanError, parse_plan
from corfu.tools.cli.main import cli
from tests.unit.tools.cli.commands import run_command


@pytest.fixture(autouse=True)
def _elsewhere(monkeypatch, tmp_path):
    monkeypatch.setenv("CORFU_CLUSTER", "127.0.0.1:9")
    monkeypatch.chdir(tmp_path)


def parse(line):
    command, words = cli, line.split()
    while isinstance(command, click.Group):
        _, command, words = command.resolve_command(click.Context(command), words)
    return command, command.make_context(command.name, words).params


@pytest.mark.parametrize(
    ("line", "alias", "name"),
    [
        ("{} 7", "explain", "entry"),
        ("stream {} a", "rm", "drop"),
        ("group {} a", "rm", "drop"),
        ("sequencer {} 4", "remove", "rm"),
        ("archive {} --data a", "serve", "start"),
        ("mirror {} east --from a:1", "run", "start"),
        ("mirror start east --from a:1 {}", "--skip", "--skip-lost"),
        ("dev {}=2", "--replicas", "--copies"),
        ("dev --copies 2 {} 2", "--replicas", "--copies"),
        ("nemesis {} 2", "--replicas", "--copies"),
        ("bench append {} 2", "--replicas", "--copies"),
        ("bench idle {} 2", "--replicas", "--copies"),
        ("bench keys {} 2", "--replicas", "--copies"),
        ("bench append {}", "--sealed", "--require-keys"),
        ("bench pulsar {} 0", "--warm-up", "--warmup"),
        ("chain copies 3 {} 3", "--min-replicas", "--min-copies"),
        ("deploy init a.toml {} a", "-o", "--folder"),
        ("deploy init a.toml {} compose", "--for", "--platform"),
        ("deploy apply a.toml {} compose", "--for", "--platform"),
        ("deploy restart a.toml {}=kubernetes", "--for", "--platform"),
        ("dev {}", "--keys", "--require-keys"),
        ("nemesis {}", "--keys", "--require-keys"),
        ("dict train {} a", "--output", "--file"),
        ("debug bundle {} a", "-o", "--file"),
    ],
)
def test_alias_has_the_effect_of_the_name_and_is_hidden(line, alias, name, capsys, tmp_path):
    (tmp_path / "a.toml").touch()
    assert parse(line.format(alias)) == parse(line.format(name))
    help_text = run_command([*line.partition("{}")[0].split(), "--help"], capsys)[1]
    listed = re.findall(r"(?m)^  ([\w-]+)", help_text)
    assert name in listed
    assert alias not in listed


def test_queue_rm_is_hidden_but_remains_a_command_of_its_own():
    assert parse("queue rm a")[0].hidden
    assert not parse("queue drop a")[0].hidden


def test_alias_in_the_command_of_dev_is_passed_on_unchanged():
    assert parse("dev -- echo --replicas 2")[1]["command"] == ("echo", "--replicas", "2")


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("dev --replicas 1 --copies 2", "--copies is 2 and --replicas is 1, .* only --copies"),
        ("dev --replicas x", "'--copies': 'x' is not"),
        ("bench append --cluster 127.0.0.1:9 --replicas 1", "--copies configures a temporary"),
    ],
)
def test_wrong_value_of_an_alias_is_refused_under_the_documented_name(line, error, capsys):
    status, _, err = run_command(line.split(), capsys)
    assert status == 2
    assert re.search(error, err)


def test_bootstrap_file_has_the_minimum_given_under_either_name(capfd):
    units = [f"--unit={n}:{n:032}=127.0.0.1:{n}" for n in (1, 2)]
    line = ["bootstrap", f"--cluster={1:016}", "--replica=1=127.0.0.1:3", *units, "--chain=1,2"]
    for name in ("--min-copies", "--min-replicas"):
        assert sequencer.main([*line, name, "1"]) == 0
        assert json.loads(capfd.readouterr().out)["min_replicas"] == 1


BOOTSTRAP = f"bootstrap --replica=1=a:1 --unit=1:{1:032}=a:2 --chain=1"
IDS = f"{1:016}", f"{2:016}"
ADDRESSES = "a:1,b:1", "c:1"


@pytest.mark.parametrize(
    ("server", "line", "names", "values"),
    [
        (storage, "format a --id=1", "--cluster-id --cluster --c", IDS),
        (sequencer, BOOTSTRAP, "--cluster-id --cluster --cl", IDS),
        (sequencer, BOOTSTRAP, "--min-copies --min-replicas --m", ("1", "2")),
        (storage, "start a --listen=a:2", "--cluster --sequencers --se", ADDRESSES),
        (sequencer, "start a", "--cluster --sequencers --seq", ADDRESSES),
    ],
)
def test_server_takes_a_hidden_alias_and_its_abbreviations(server, line, names, values, capsys):
    name, alias, shortest = names.split()
    value, other = values
    parser = server.parser()

    def parsed(*words):
        options = vars(parser.parse_args([*line.split(), *words]))
        return {key: each for key, each in options.items() if not key.endswith("_by_name")}

    expected = parsed(name, value)
    assert expected != parsed()
    for length in range(len(shortest), len(alias) + 1):
        assert parsed(alias[:length], value) == parsed(f"{alias[:length]}={value}") == expected
    assert parsed(alias, other, alias, value) == parsed(name, value, alias, value) == expected
    with pytest.raises(SystemExit, match="2"):
        parsed(name, value, alias, other)
    assert f"{name} is {value} and {alias} is {other}," in capsys.readouterr().err
    with pytest.raises(SystemExit, match="0"):
        parsed("--help")
    assert {name, alias, shortest} & {*capsys.readouterr().out.split()} == {name}


@pytest.mark.parametrize("server", [sequencer, storage])
def test_server_ignores_the_cluster_in_the_environment(server):
    assert server.parser().parse_args(["start", "a", "--listen=a:2"]).sequencers == ()


def test_cluster_file_takes_either_name_but_only_one_value():
    rest = "\nchains = 1\ncopies = 3\n[machines]\na = {replica = true, units = 3}"
    for name in ("min_copies", "min_replicas"):
        assert parse_plan(f"{name} = 3{rest}").chain_units_min == 3
        with pytest.raises(PlanError, match=f"{name} is 4, but cannot exceed"):
            parse_plan(f"{name} = 4{rest}")
    with pytest.raises(PlanError, match="give only min_copies"):
        parse_plan(f"min_copies = 1\nmin_replicas = 3{rest}")
