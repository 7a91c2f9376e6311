"""`make commands`: generates docs/reference/commands.md from the help of the commands.

It reads the declarations of the commands, and does not call the formatters of click and argparse,
whose output depends on their versions and on the terminal.
"""

import argparse
import inspect
import re
import textwrap
from collections.abc import Iterable, Iterator
from pathlib import Path

import click

from corfu.sequencer import server as sequencer
from corfu.storage_units import server as storage
from corfu.tools.cli.command_list import SECTIONS
from corfu.tools.cli.common.common_options import change_options
from corfu.tools.cli.common.compression_options import dictionary_option
from corfu.tools.cli.common.failure import STATUS_HELP
from corfu.tools.cli.main import cli

PAGE = Path(__file__).resolve().parents[1] / "reference" / "commands.md"
LINE_CHARACTERS_MAX = 130

INTRODUCTION = """\
# Commands

The package installs the command `corfu`, and the servers `corfu-sequencer` and `corfu-storage`.
`make commands` generates this page from their help.

```sh
corfu --help                # list the commands
corfu stream trim --help    # show the options and examples of one command
```"""

Row = tuple[str, str]

CODE = re.compile(r"(`[^`]+`|(?<![\w-])(?:-o \w+|--sync os|--?[a-z][a-z-]*)\b|docs/[\w/-]+\.md)")
"""The parts of a help text that are not prose: quoted code, an option, or a page of the manual."""


def markdown(text: str) -> str:
    """Return a paragraph of the help as one line of Markdown."""
    parts = CODE.split(" ".join(text.split()))
    parts[::2] = [re.sub(r"[\\*\[\]]", r"\\\g<0>", e).replace("<", "&lt;") for e in parts[::2]]
    parts[1::2] = [
        f"[{each}](..{each.removeprefix('docs')})"
        if each.startswith("docs/")
        else f"`{each.strip('`')}`"
        for each in parts[1::2]
    ]
    return "".join(parts)


def table(heading: Row, rows: Iterable[Row]) -> str:
    """Return a table of two columns."""
    head, *body = (f"| {left} | {right} |" for left, right in (heading, *rows))
    return "\n".join([head, "|---|---|", *body])


def link(path: str) -> str:
    """Return a link to the section of a command."""
    return f"[`{path}`](#{path.replace(' ', '-')})"


def text_blocks(text: str | None) -> Iterator[str]:
    """Convert a help text. Examples, and paragraphs with indented lines, become code blocks."""
    for paragraph in (text or "").replace(STATUS_HELP, "").split("\n\n"):
        lines = paragraph.strip("\n").removeprefix("\b\n")
        if examples := re.fullmatch(r"[Ee]xamples?:\n?(.*)", lines, re.DOTALL):
            commented = re.sub(r"(?<=\S)( {2,})(?=\S)", r"\1# ", textwrap.dedent(examples[1]))
            yield f"```sh\n{commented}\n```"
        elif "\n  " in lines:
            yield f"```text\n{textwrap.dedent(lines)}\n```"
        elif lines:
            yield textwrap.fill(markdown(lines), LINE_CHARACTERS_MAX, break_on_hyphens=False)


def option_row(names: Iterable[str], value: str, text: str) -> Row:
    """Return the cells of an option. `value` has a | between alternatives."""
    *others, last = names
    if "|" in value:
        # GitHub and the site do not agree on how to escape a | in a table's code.
        value = "{" + value.replace("|", ",") + "}"
    return ", ".join(f"`{each}`" for each in (*others, f"{last} {value}".strip())), markdown(text)


def value_name(parameter: click.Parameter) -> str:
    """Return the placeholder of a parameter's value."""
    if parameter.metavar:
        return parameter.metavar
    if isinstance(parameter.type, click.Choice):
        return "|".join(map(str, parameter.type.choices))
    return parameter.name.upper()


def option_notes(option: click.Option) -> Iterator[str]:
    """Yield the sentences on an option's range, default and environment variable."""
    kind, default = option.type, option.default
    if isinstance(kind, click.IntRange | click.FloatRange) and None not in (kind.min, kind.max):
        yield f"Range: {kind.min} to {kind.max}."
    if option.show_default and option.secondary_opts and isinstance(default, bool):
        yield f"Default: {(option.opts if default else option.secondary_opts)[0]}."
    elif option.show_default and isinstance(default, str | int | float | Path):
        yield f"Default: {default}."
    if option.required:
        yield f"Required, unless {option.envvar} is set." if option.envvar else "Required."
    elif option.envvar:
        yield f"Environment variable: {option.envvar}."


def option_rows(command: click.Command) -> dict[str, Row]:
    """Return the cells of a command's options, by the first name of each."""
    rows = {}
    for option in command.params:
        if isinstance(option, click.Option) and not option.hidden:
            assert option.help, f"{command.name} {option.opts[0]} has no help"
            text = re.sub(r"\[default: (.*?)\.?\]$", r"Default: \1.", option.help)
            text = re.sub(r"\[env var: (\w+)\]$", r"Environment variable: \1.", text)
            rows[option.opts[0]] = option_row(
                (*option.opts, *option.secondary_opts),
                "" if option.is_flag else value_name(option),
                " ".join([text, *option_notes(option)]),
            )
    return rows


COMMON_OPTIONS = option_rows(click.command()(change_options(dictionary_option(lambda: None))))


def usage(path: str, command: click.Command) -> str:
    """Return the usage line of a command."""
    words = [path, "[OPTIONS]"]
    for argument in command.params:
        if isinstance(argument, click.Argument):
            word = value_name(argument)
            if not argument.metavar:
                word = (word if argument.required else f"[{word}]") + "..." * (argument.nargs < 0)
            words.append(word)
    return f"Usage: `{' '.join(words)}`"


def subcommands(path: str, group: click.Group) -> dict[str, click.Command]:
    """Return the commands that a group's help lists, by their full names."""
    context = click.Context(group)
    found = {name: group.get_command(context, name) for name in group.list_commands(context)}
    return {f"{path} {name}": each for name, each in found.items() if not each.hidden}


def summary(command: click.Command) -> str:
    """Return the first sentence of a command's help."""
    return markdown(re.split(r"(?<=\.)\s", command.help)[0])


def command_blocks(path: str, command: click.Command) -> Iterator[str]:
    """Yield the section of a command of `corfu`, and those of its subcommands."""
    yield f"{'###' if path.count(' ') == 1 else '####'} {path}"
    yield from text_blocks(inspect.cleandoc(command.help))
    if not isinstance(command, click.Group):
        yield usage(path, command)
    yield from text_blocks(command.epilog)
    rows = option_rows(command)
    common = [name for name, row in COMMON_OPTIONS.items() if rows.get(name) == row]
    if own := [row for name, row in rows.items() if name not in common]:
        yield table(("Option", "Meaning"), own)
    if common:
        yield f"[Common options](#common-options): {markdown(', '.join(common))}."
    if not isinstance(command, click.Group):
        return
    below = subcommands(path, command)
    if path == "corfu bench":
        yield "The `--help` of each benchmark describes its workloads and options."
        yield table(("Command", "Purpose"), [(f"`{n}`", summary(e)) for n, e in below.items()])
        return
    yield table(("Command", "Purpose"), [(link(n), summary(e)) for n, e in below.items()])
    for name, each in below.items():
        yield from command_blocks(name, each)


def server_option_row(action: argparse.Action) -> Row:
    """Return the cells of a server's option."""
    value = action.metavar or "|".join(map(str, action.choices or [action.dest.upper()]))
    text = action.help % vars(action)
    text = f"{text[0].upper()}{text[1:]}.{' Required.' * action.required}"
    return option_row(action.option_strings, "" if action.nargs == 0 else value, text)


def server_blocks(parser: argparse.ArgumentParser) -> Iterator[str]:
    """Yield the section of a server, and those of its subcommands."""
    # The name alone would have the same anchor as the command `corfu sequencer`.
    yield f"### The server {parser.prog}"
    yield from text_blocks(parser.description)
    yield from text_blocks(parser.epilog)
    # argparse has no public way to list a parser's arguments.
    (commands,) = (each for each in parser._actions if isinstance(each.choices, dict))
    for listed in commands._choices_actions:
        path, actions = f"{parser.prog} {listed.dest}", commands.choices[listed.dest]._actions
        shown = [each for each in actions if each.dest != "help" and each.help != argparse.SUPPRESS]
        arguments = [each.metavar for each in shown if not each.option_strings]
        yield f"#### {path}"
        yield f"{listed.help.capitalize()}."
        yield f"Usage: `{' '.join([path, '[OPTIONS]', *arguments])}`"
        rows = [server_option_row(each) for each in shown if each.option_strings]
        yield table(("Option", "Meaning"), rows)


def page_blocks() -> Iterator[str]:
    """Yield the headings, paragraphs, tables and code blocks of the page."""
    commands = subcommands("corfu", cli)
    sections = {title: [f"corfu {name}" for name in names] for title, names in SECTIONS.items()}
    servers = sequencer.parser(), storage.parser()
    yield INTRODUCTION
    yield "## Index"
    for title, paths in sections.items():
        yield table((title, "Purpose"), [(link(path), summary(commands[path])) for path in paths])
    rows = [(f"[`{e.prog}`](#the-server-{e.prog})", markdown(e.description)) for e in servers]
    yield table(("Servers", "Purpose"), rows)
    yield "## Common options"
    yield "The section of each command says which of these options it takes."
    yield table(("Option", "Meaning"), COMMON_OPTIONS.values())
    yield "## Exit statuses"
    yield "These are the exit statuses of `corfu`. The [servers](#servers) have their own."
    statuses = re.findall(r"^  (\d+) +(.)(.*)", STATUS_HELP, re.MULTILINE)
    yield table(("Status", "Meaning"), [(n, first.upper() + rest) for n, first, rest in statuses])
    for title, paths in sections.items():
        yield f"## {title}"
        for path in paths:
            yield from command_blocks(path, commands[path])
    yield "## Servers"
    for server in servers:
        yield from server_blocks(server)


def page_text() -> str:
    """Return the page."""
    return "\n\n".join(page_blocks()) + "\n"


if __name__ == "__main__":
    PAGE.write_text(page_text(), encoding="utf-8")
