"""Control characters in text from users reach neither a terminal nor the metrics."""

from __future__ import annotations

import io
import itertools
import os
import pty
import re
import shlex
import sys
import unicodedata
from pathlib import Path
from types import SimpleNamespace

import click
import pytest
from rich.text import Text

from corfu.runtime.standard_streams import TerminalWriter
from corfu.text.commands import command_text
from corfu.text.escaping import escape_bytes, escape_label, escape_name, escape_text
from corfu.tools.cli.common import progress
from corfu.tools.cli.common.tables import name_cell, new_console, plain_table
from corfu.tools.cli.streams.table import _print_rows

BIDI = {"LRE", "RLE", "LRO", "RLO", "PDF", "LRI", "RLI", "FSI", "PDI"}


def test_every_control_character_is_escaped_and_other_text_is_not():
    for character in map(chr, range(0x3000)):
        is_control = unicodedata.category(character) in ("Cc", "Zl", "Zp")
        if is_control or unicodedata.bidirectional(character) in BIDI:
            assert escape_name(character).isprintable()
            assert escape_text(character).isprintable() or character in "\t\n"
    text = "naïve 日本 עברית \\x 👩\u200d💻\ta\n"
    assert escape_text(text) == text


def test_invalid_bytes_are_escaped():
    assert escape_bytes(b"\x9b\xc2\x9b\x1b\xc3\xa9") == r"\x9b\u009b\x1bé".encode()
    assert escape_text(os.fsdecode(b"\x9b")).isascii()


def test_different_labels_stay_different_and_use_only_valid_escapes():
    parts = ["\x1b", "\\", "x1b", "x5c", '"', "\n", "n", "\u202e", "u202e"]
    values = {"".join(each) for each in itertools.product([*parts, ""], repeat=3)}
    escaped = set(map(escape_label, values))
    assert len(escaped) == len(values)
    assert all(re.fullmatch(r'(\w|\\[\\"n])*', each) for each in escaped)


def test_table_escapes_its_cells_and_stays_aligned(monkeypatch):
    monkeypatch.setattr(sys, "stdout", printed := io.StringIO())
    table = plain_table("name", "n")
    table.add_row("a\x1b[2J", "1")
    table.add_row(name_cell("[/b]\n"), "2")
    new_console().print(table, Text("\u202e"))
    assert printed.getvalue().splitlines()[1:] == [r"a\x1b[2J  1", r"[/b]\x0a  2", r"\u202e"]


@pytest.mark.parametrize("stream", ["stdout", "stderr"])
def test_terminal_gets_the_colors_of_a_console_but_no_other_escapes(stream, monkeypatch):
    ours, theirs = pty.openpty()
    with open(ours, "rb") as screen, open(theirs, "w") as plain, TerminalWriter(plain) as writer:
        monkeypatch.setattr(sys, stream, writer)
        click.echo("a\x1b]0;title\x07", err=stream == "stderr")
        console = new_console(stderr=stream == "stderr", color_system="standard", highlight=False)
        console.print("b\x9b", style="bold")
        monkeypatch.undo()
        assert screen.readline() == b"a\\x1b]0;title\\x07\r\n"
        assert screen.readline() == b"\x1b[1mb\\u009b\x1b[0m\r\n"


def test_progress_line_is_overwritten_on_a_terminal_and_its_text_is_escaped(monkeypatch):
    ours, theirs = pty.openpty()
    with open(ours, "rb") as screen, open(theirs, "w") as plain, TerminalWriter(plain) as writer:
        monkeypatch.setattr(sys, "stderr", writer)
        monkeypatch.setattr(progress, "_TERMINAL_S", 0)
        with progress.progress_line() as show:
            show("a\x1b[2J\n")
        click.echo("done", err=True)
        monkeypatch.undo()
        assert screen.readline() == b"\r\x1b[Ka\\x1b[2J\\x0a\r\r\x1b[K\rdone\r\n"


def test_console_does_not_turn_names_into_emoji(capsys):
    new_console().print("kafka:notes: 1 record")
    assert capsys.readouterr().out == "kafka:notes: 1 record\n"


def test_all_consoles_come_from_new_console():
    """`TerminalWriter` would escape the colors and cursor movements of any other console."""
    sources = (Path(__file__).parents[5] / "tools").rglob("*.py")
    assert [path.name for path in sources if re.search(r"\bConsole\(", path.read_text())] == []


@pytest.mark.parametrize(
    ("is_terminal", "printed"),
    [(True, b"a\\x0ab\\x09c\td\\x0ae\tf\ngone\n"), (False, b"a\nb\tc\td\ne\tf\ngone\n")],
)
def test_row_of_a_table_is_one_line_only_on_a_terminal(is_terminal, printed, monkeypatch):
    out = SimpleNamespace(buffer=io.BytesIO(), isatty=lambda: is_terminal)
    monkeypatch.setattr(sys, "stdout", out)
    _print_rows([(b"a\nb\tc", b"d\ne\tf"), (b"gone", None)])
    assert out.buffer.getvalue() == printed


@pytest.mark.parametrize("name", ["orders", "--force", "-h", "a b; $(c)'"])
def test_advised_command_passes_any_name_as_its_argument(name):
    words = shlex.split(command_text("corfu group reset", name, options="--to beginning"))
    command = click.Command("reset", params=[click.Argument(["name"]), click.Option(["--to"])])
    assert command.make_context("reset", words[3:]).params == {"name": name, "to": "beginning"}
    assert ("--" in words) == name.startswith("-")
