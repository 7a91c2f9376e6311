"""The command lines that release 0.6 has generated still parse, because an upgrade keeps them."""

import re
import shlex
from pathlib import Path

import click
import pytest

from corfu.sequencer import server as sequencer
from corfu.storage_units import server as storage
from corfu.tools.cli.main import cli
from tests.unit.tools.cli.commands import run_command

TEXT = Path(__file__).with_name("commands_of_0_6.txt").read_text()
SERVERS = {"corfu-sequencer": sequencer, "corfu-storage": storage}


def resolve(words):
    """Return the command of `corfu` that the words name, and its arguments."""
    command = cli
    while isinstance(command, click.Group) and not words[0].startswith("-"):
        _, command, words = command.resolve_command(click.Context(command), words)
    return command, words


@pytest.mark.parametrize("line", re.findall(r"(?m)^corfu.*", TEXT))
def test_generated_command_line_parses(line):
    # Kubernetes expands variables such as $(POD).
    program, *words = shlex.split(re.sub(r"\$\(\w+\)", "name", line))
    if program in SERVERS:
        _, unknown = SERVERS[program].parser().parse_known_args(words)
    else:
        command, words = resolve(words)
        # The values are not converted, because that would open the files that they name.
        _, unknown, _ = command.make_parser(click.Context(command)).parse_args(words)
    assert unknown == []


@pytest.mark.parametrize(("group", "alias"), [("archive", "serve"), ("mirror", "run")])
def test_alias_of_start_is_the_same_command_and_is_hidden(group, alias, capsys):
    assert resolve([group, alias])[0] is resolve([group, "start"])[0]
    listed = re.findall(r"(?m)^  ([\w-]+)", run_command([group, "--help"], capsys)[1])
    assert {"start", alias} & {*listed} == {"start"}


@pytest.mark.parametrize(
    ("options", "platform"),
    [("", "systemd"), ("--for compose", "compose"), ("--platform compose", "compose")],
)
def test_restart_takes_the_platform_under_either_name(options, platform):
    command, words = resolve(f"deploy restart a.toml {options}".split())
    assert command.make_context("restart", words).params["how"] == platform


@pytest.mark.parametrize("server", SERVERS.values())
def test_server_takes_the_replicas_under_either_name_but_not_from_the_environment(
    server, monkeypatch
):
    def parsed(*words):
        return server.parser().parse_args(["start", "a", "--listen=a:2", *words])

    monkeypatch.setenv("CORFU_CLUSTER", "c:1")
    assert parsed().sequencers == ()
    assert parsed("--sequencers", "a:1,b:1") == parsed("--cluster", "a:1,b:1") != parsed()
