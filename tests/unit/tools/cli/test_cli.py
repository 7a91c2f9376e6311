"""The `corfu` command without a cluster: argument checks, error messages and help."""

from __future__ import annotations

import argparse
import os
import shlex
from collections.abc import Callable
from pathlib import Path

import click
import pytest

from corfu.sequencer import server as sequencer
from corfu.storage_units import server as storage
from corfu.tools.cli.main import COMMANDS, cli
from tests.unit.tools.cli.commands import every_command, run_command


@pytest.fixture(autouse=True)
def _elsewhere(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("CORFU_CLUSTER", "127.0.0.1:9")
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    "arguments",
    [
        ["read", "--from", "-1"],
        ["read", "--from", "x"],
        ["read", "--from", "1.x"],
        ["read", "--from", "99999999999999999999"],
        ["read", "--follow", "--to", "3"],
        ["read", "-n", "-3"],
        ["trim", "-1"],
        ["trim", "x"],
        ["fill", "1.2"],
        ["fill", "-1", "--timeout", "1"],
        ["fill", "9223372036854775807"],
        ["tail", "--timeout", "0"],
        ["status", "-o", "xml"],
        ["service", "add", "kafka", "nonsense"],
        ["service", "add", "pulsar", "no host:6650"],
        ["service", "add", "archiver", "127.0.0.1:99999"],
        ["service", "add", "mirror", "a.b"],
        ["holes", "--from", "-1"],
        ["holes", "--older-than", "-2"],
        ["holes", "-n", "0"],
        ["unit", "nonsense"],
        ["layout", "show", "--epoch", "0"],
        ["layout", "history", "-n", "x"],
        ["sequencer", "status", "-o", "xml"],
        ["dev", "--sequencers", "2"],
        ["dev", "--chains", "0"],
        ["dev", "--base-port", "65530"],
        ["dev", "--base-port", "x"],
        ["dev", "--sync", "never"],
        ["dev", "no-such-command"],
        ["unit", "drain"],
        ["unit", "drain", "x"],
        ["unit", "drain", "-1"],
        ["unit", "replace", "1"],
        ["chain", "add"],
        ["chain", "abandon", "1", "x"],
        ["read", "--record-key", "k"],
        ["read", "--stream", "s", "--record-key", "k", "--group", "g"],
        ["append", "--record-key", "k"],
        ["append", "--stream", "s", "--header", "name: value"],
        ["append", "--stream", "s", "--record-key", "k", "--key-sep", ","],
        ["append", "--jsonl", "--frames"],
        ["append", "--key-field", "k"],
        ["append", "--stream", "s", "--key-field", "k", "--key-sep", ","],
        ["read", "--group", "g", "--to", "3"],
        ["read", "--from-time", "-1h", "--to-time", "-2h"],
        ["read", "--follow", "--to-time", "-1h"],
        ["nonsense"],
        ["--nonsense"],
    ],
    ids=" ".join,
)
def test_invalid_arguments_print_one_line(
    arguments: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    status, out, err = run_command(arguments, capsys)
    assert status == 2
    assert out == ""
    assert len(err.splitlines()) == 1
    assert err.startswith("corfu: ")


@pytest.mark.parametrize(
    "command",
    [
        "tail",
        "append",
        "read",
        "status",
        "scrub",
        "trim 1",
        "fill 1",
        "holes",
        "unit ls",
        "unit drain 1",
        "chain add 1",
        "layout show",
    ],
)
@pytest.mark.parametrize(
    "cluster", ["nonsense", "127.0.0.1", "127.0.0.1:x", "127.0.0.1:99999", ",", " "]
)
def test_command_with_a_wrong_cluster_string_names_it(
    command: str, cluster: str, capsys: pytest.CaptureFixture[str]
) -> None:
    status, out, err = run_command([*command.split(), "--cluster", cluster], capsys)
    assert status == 2
    assert out == ""
    assert len(err.splitlines()) == 1


def test_missing_cluster_error_names_the_variable(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.delenv("CORFU_CLUSTER")
    status, _, err = run_command(["tail"], capsys)
    assert status == 2
    assert "CORFU_CLUSTER" in err


def test_command_alone_shows_its_help(capsys: pytest.CaptureFixture[str]) -> None:
    status, out, err = run_command([], capsys)
    assert (status, out) == (2, "")
    assert all(f"  {command}" in err or f" {command}" in err for command in COMMANDS)


@pytest.mark.parametrize("command", ["fill", "trim"])
def test_negative_offset_is_reported_as_invalid(
    command: str, capsys: pytest.CaptureFixture[str]
) -> None:
    status, _, err = run_command([command, "-1"], capsys)
    assert status == 2
    assert "'-1' is not an offset" in err


def test_append_of_a_missing_file_is_a_local_failure(capsys: pytest.CaptureFixture[str]) -> None:
    status, out, err = run_command(["append", "/no/such/file"], capsys)
    assert (status, out) == (5, "")
    assert err == "corfu: cannot read '/no/such/file': No such file or directory\n"


@pytest.mark.parametrize("command", ["append", "read"])
def test_command_explains_that_key_is_no_record_key(
    command: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("CORFU_KEY", "/no/such.key")
    assert "--record-key" not in run_command([command], capsys)[2]
    status, _, err = run_command([command, "--stream", "s", "--key", "user-9"], capsys)
    assert status == 2
    assert "--key names the file of an access key" in err
    assert "--record-key" in err


@pytest.mark.parametrize("command", every_command())
def test_help_of_every_command_has_examples(
    command: str, capsys: pytest.CaptureFixture[str]
) -> None:
    status, out, _ = run_command([*command.split(), "--help"], capsys)
    assert status == 0
    assert "Example" in out
    assert f"corfu {command}" in out
    assert "...\n" not in out.partition("Commands:")[2].partition("\n\n")[0]


@pytest.mark.parametrize("server", [sequencer.parser, storage.parser])
def test_help_of_every_command_of_the_servers_has_an_example(
    server: Callable[[], argparse.ArgumentParser],
) -> None:
    parser = server()
    (commands,) = (each for each in parser._actions if isinstance(each.choices, dict))
    for name, command in commands.choices.items():
        words = " ".join((command.epilog or "").split())
        assert words.startswith(f"example: {parser.prog} {name} ")
        example = shlex.split(words.partition(" > ")[0])
        assert parser.parse_args(example[2:]).command == name


PRINTS_NO_RESULT = {
    "archive start",
    "mirror start",
    "console",
    "alive",
    "gateway kafka",
    "gateway kinesis",
    "gateway pulsar",
    "completion",
}
"""They run until they are ended, answer with the exit status, or print a script."""

WRITES_WHAT_O_NAMES = {"deploy init", "dict train", "debug bundle"}
"""They print JSON with `--json`."""


def test_every_other_command_prints_json_for_programs() -> None:
    context = click.Context(cli)
    lacking, with_flag = set(), set()
    for words in map(str.split, every_command()):
        command = cli.get_command(context, words[0])
        if len(words) > 1:
            assert isinstance(command, click.Group)
            command = command.get_command(context, words[1])
        if isinstance(command, click.Group):
            continue
        assert command is not None
        if any("--json" in each.opts for each in command.params):
            with_flag.add(" ".join(words))
            continue
        kinds = [each.type for each in command.params if "--output" in each.opts]
        if not any(isinstance(kind, click.Choice) and "json" in kind.choices for kind in kinds):
            lacking.add(" ".join(words))
    assert lacking == PRINTS_NO_RESULT
    assert with_flag == WRITES_WHAT_O_NAMES


def test_help_lists_commands_and_exit_statuses(capsys: pytest.CaptureFixture[str]) -> None:
    status, out, _ = run_command(["--help"], capsys)
    assert status == 0
    assert "Exit statuses" in out
    assert "..." not in out.partition("Records:")[2]
    assert all(command in out for command in COMMANDS)
    assert run_command(["--version"], capsys)[1].startswith("corfu-log ")


def test_dev_on_a_file_or_a_foreign_folder_touches_nothing(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "file"
    file.write_text("mine")
    status, _, err = run_command(["dev", "--data", str(file)], capsys)
    assert status == 5
    assert f"{file}: it is not a folder" in err
    status, _, err = run_command(["dev", "--data", str(tmp_path)], capsys)
    assert status == 5
    assert "holds no development cluster" in err
    assert os.listdir(tmp_path) == ["file"]


def test_dev_on_a_newer_folder_reports_its_format(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "dev.json").write_text('{"format": 99}')
    status, _, err = run_command(["dev", "--data", str(tmp_path)], capsys)
    assert status == 5
    assert "format 99" in err
