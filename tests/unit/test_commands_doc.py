"""The manual and the list in `corfu --help` agree with the commands."""

import argparse
import re
import runpy
import shlex
from pathlib import Path

import click
import pytest

from corfu.sequencer import server as sequencer
from corfu.storage_units import server as storage
from corfu.tools.cli.command_list import COMMANDS
from corfu.tools.cli.common.failure import Status
from corfu.tools.cli.main import cli

DOCS = Path(__file__).parents[2] / "docs"
PAGE = (DOCS / "reference/commands.md").read_text(encoding="utf-8")


def listed(path, command):
    yield path, command
    if isinstance(command, click.Group):
        for name in command.list_commands(None):
            if not (each := command.get_command(None, name)).hidden:
                yield from listed(f"{path} {name}", each)


def option_names(command):
    options = [
        each for each in command.params if isinstance(each, click.Option) and not each.hidden
    ]
    return {name for each in options for name in (*each.opts, *each.secondary_opts)}


@pytest.mark.parametrize("columns", ["40", "200"])
def test_page_is_current_in_any_terminal_and_environment(columns, monkeypatch):
    monkeypatch.setenv("COLUMNS", columns)
    monkeypatch.setenv("CORFU_CLUSTER", f"127.0.0.1:{columns}")
    generated = runpy.run_path(DOCS / "site/command_reference.py")["page_text"]()
    assert generated.splitlines() == PAGE.splitlines(), "run `make commands`"


def test_summaries_in_the_list_are_those_of_the_commands():
    for name, each in COMMANDS.items():
        assert each.summary == cli.get_command(None, name).short_help


def implied_options(section):
    """Return the common options that a command's section does not have to name."""
    if re.search(r"\(#common-options\): (only|none)", section):
        return set()
    return set(re.findall(r"`(-[\w-]+)", re.search("section says otherwise: .*", PAGE)[0]))


def test_page_has_every_command_with_its_options():
    for path, command in list(listed("corfu", cli))[1:]:
        if path.startswith("corfu bench "):
            assert f"`{path}`" in PAGE
        else:
            assert f"](#{path.replace(' ', '-')})" in PAGE
            section = PAGE.split(f"# {path}\n")[1].partition("\n##")[0]
            named = set(re.findall(r"`(-[\w-]+)", section))
            implied = set() if isinstance(command, click.Group) else implied_options(section)
            assert implied <= option_names(command), path
            assert option_names(command) - {"--output"} <= named | implied, path


def test_headings_have_distinct_anchors():
    anchors = [each.lower().replace(" ", "-") for each in re.findall(r"(?m)^##+ (.*)", PAGE)]
    assert len(anchors) == len(set(anchors))
    assert set(re.findall(r"\]\(#(.*?)\)", PAGE)) <= set(anchors)


def test_page_explains_every_exit_status():
    assert [int(each) for each in re.findall(r"(?m)^\| (\d+) \|", PAGE)] == list(Status)


def test_examples_use_only_listed_commands_and_options():
    commands = dict(listed("corfu", cli))
    text = "\n".join(each.epilog for each in commands.values())
    examples = re.findall(r"(?m)^  (corfu .*?)(?:  | [|&]| -- |$)", text)
    assert len(examples) > 400
    for example in examples:
        path = max((each for each in commands if f"{example} ".startswith(f"{each} ")), key=len)
        command = commands["corfu backup create" if path == "corfu backup" else path]
        assert not isinstance(command, click.Group), example
        used = {word for word in shlex.split(example.rstrip("\\")) if re.match("--?[a-z]", word)}
        assert used <= option_names(command), example


def documented_options():
    """Return the options that the help shows for each command of `corfu` and of the servers."""
    found = {path: option_names(command) for path, command in listed("corfu", cli)}
    for server in (sequencer.parser(), storage.parser()):
        found[server.prog] = set()
        (commands,) = (each.choices for each in server._actions if each.choices)
        for name, command in commands.items():
            shown = [each for each in command._actions if each.help != argparse.SUPPRESS]
            found[f"{server.prog} {name}"] = {n for each in shown for n in each.option_strings}
    return found


def command_lines(page):
    """Yield the calls of `corfu` and of the servers in a page's shell blocks, without comments."""
    for block in re.findall(r"(?ms)^ *```sh\n(.*?)^ *```", page):
        text = re.sub(r"""'.*?'|"[^"\n]*"|(?<!\S)#.*|\\\n""", " ", block)
        substitution = r"\$\(([^()]*)\)"
        text = "\n".join([re.sub(substitution, "", text), *re.findall(substitution, text)])
        for part in re.split(r"[\n|&;]| -- ", text):
            if call := re.search(r"(?:^|\s|bin/)(corfu(?:-sequencer|-storage)? .*)", part):
                yield call[1].split()


def test_manual_uses_only_listed_commands_and_options():
    options = documented_options()
    groups = {path.rpartition(" ")[0] for path in options}
    pages = [DOCS.parent / "README.md", *DOCS.rglob("*.md"), *DOCS.parent.glob("examples/**/*.md")]
    lines = [(page, line) for page in pages for line in command_lines(page.read_text("utf-8"))]
    assert len(lines) > 500
    wrong = []
    for page, (path, *words) in lines:
        while path in groups and words and re.fullmatch(r"[a-z][\w-]*", words[0]):
            path += f" {words.pop(0)}"
        known = options.get("corfu backup create" if path == "corfu backup" else path)
        used = {word.partition("=")[0] for word in words if re.match("--?[a-z]", word)}
        if known is None or used - known - {"--help"}:
            wrong.append(f"{page.name}: {path} {' '.join(words)}")
    assert wrong == []


def test_help_names_no_earlier_release():
    history = r"\b0\.1\.\d\b(?!\.\d)|(older|earlier|old) (version|release|client|gateway|worker)"
    for path, command in listed("corfu", cli):
        text = " ".join(command.get_help(click.Context(command)).split())
        assert not re.search(history, text), path
