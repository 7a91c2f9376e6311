"""The performance pages have every benchmark command, only real options, and correct ratios."""

from __future__ import annotations

import re
from pathlib import Path

import click

from corfu.tools.lab.bench.bench_command import COMMANDS, bench

ROOT = Path(__file__).parent.parent.parent.parent
PAGES = ("performance/results.md", "performance/methods.md")
TEXT = "\n".join((ROOT / "docs" / page).read_text() for page in PAGES)
COMMAND_REFERENCE = (ROOT / "docs" / "reference/commands.md").read_text()


def _options(name: str) -> set[str]:
    command = bench.get_command(click.Context(bench), name)
    assert command is not None
    return {option for parameter in command.params for option in parameter.opts}


def test_every_command_appears_in_the_document_and_the_reference() -> None:
    for name in COMMANDS:
        assert f"`corfu bench {name}" in TEXT
        assert re.search(rf"^\| `corfu bench [^|]*\b{name}\b", COMMAND_REFERENCE, re.MULTILINE)


def test_commands_quoted_in_the_document_have_the_options_quoted_with_them() -> None:
    quoted = re.findall(r"`corfu bench ([a-z-]+)([^`]*)`", TEXT)
    assert len(quoted) >= len(COMMANDS)
    for name, rest in quoted:
        options = set(re.findall(r"--[a-z-]+", rest))
        assert options <= _options(name), f"corfu bench {name}{rest}"


def test_options_quoted_alone_exist_somewhere() -> None:
    known = set[str]().union(*map(_options, COMMANDS))
    quoted = set(re.findall(r"`(--[a-z-]+)", TEXT))
    assert quoted <= known


def _figure(cell):
    return float(cell.split()[0].replace(",", ""))


def test_ratios_to_other_systems_agree_with_the_figures_beside_them() -> None:
    checked = set()
    for table in re.findall(r"(?:^\|.*\n)+", TEXT, re.MULTILINE):
        heading, _, *rows = (line.strip("| ").split(" | ") for line in table.splitlines())
        for peer in {"Kafka"}.intersection(heading):
            for row in rows:
                for cell in row:
                    if stated := re.search(r"\(\**(\d+\.(\d+))x", cell):
                        ratio = _figure(cell) / _figure(row[heading.index(peer)])
                        assert stated[1] == f"{ratio:.{len(stated[2])}f}", row
                        checked.add(peer)
    assert checked == {"Kafka"}
