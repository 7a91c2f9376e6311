"""Test helpers: lists the commands, and runs them in this process."""

from __future__ import annotations

import click
import pytest

from corfu.tools.cli.main import COMMANDS, cli, main


def run_command(
    arguments: list[str], capsys: pytest.CaptureFixture[str]
) -> tuple[int | str | None, str, str]:
    with pytest.raises(SystemExit) as ended:
        main(arguments)
    captured = capsys.readouterr()
    return ended.value.code, captured.out, captured.err


def every_command() -> list[str]:
    """Return all commands, those of groups too."""
    found: list[str] = []
    context = click.Context(cli)
    for name in COMMANDS:
        command = cli.get_command(context, name)
        found.append(name)
        if isinstance(command, click.Group):
            found += [f"{name} {each}" for each in command.list_commands(context)]
    return found
