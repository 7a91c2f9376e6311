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
from corfu.tools.cli.cluster.goals import goal_options
from corfu.tools.cli.command_list import SECTIONS
from corfu.tools.cli.common.common_options import change_options
from corfu.tools.cli.common.compression_options import dictionary_option
from corfu.tools.cli.common.failure import STATUS_HELP
from corfu.tools.cli.main import cli
from corfu.tools.cli.streams.group_options import count_option

PAGE = Path(__file__).resolve().parents[1] / "reference" / "commands.md"
LINE_CHARACTERS_MAX = 130
REPEATED_WORDS_MAX = 20
"""Options that an earlier command shares are described again only if they are this short."""

INTRODUCTION = """\
# Commands

The package installs the command `corfu`, and the servers `corfu-sequencer` and `corfu-storage`.
`make commands` generates this page from their help.

```sh
corfu --help                # list the commands
corfu stream trim --help    # show the options and examples of one command
```"""

Row = tuple[str, str]

FirstUses = dict[Row | str, str]
"""The command whose section first has an option's row, or a paragraph of the help."""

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


def link(path: str, label: str = "") -> str:
    """Return a link to the section of a command. The label defaults to its full name."""
    return f"[`{label or path}`](#{path.replace(' ', '-')})"


def short_links(paths: Iterable[str]) -> str:
    """Return links to commands, each labelled with the last word of its name."""
    return ", ".join(link(path, path.split()[-1]) for path in paths)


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


COMMON_OPTIONS = {
    name: row
    for add_options in (change_options, goal_options, dictionary_option, count_option)
    for name, row in option_rows(click.command()(add_options(lambda: None))).items()
}
DEFAULT_OPTIONS = ("--cluster", "--key", "--timeout", "-o")
"""The common options that a command takes unless its section says otherwise."""


def argument_names(command: click.Command) -> Iterator[str]:
    """Yield the placeholders of a command's arguments."""
    for argument in command.params:
        if isinstance(argument, click.Argument):
            word = value_name(argument)
            if not argument.metavar:
                word = (word if argument.required else f"[{word}]") + "..." * (argument.nargs < 0)
            yield word


def argument_blocks(names: Iterable[str]) -> Iterator[str]:
    """Yield the line that lists a command's arguments, if it has any."""
    if text := " ".join(names):
        yield f"Arguments: `{text}`"


def shortened(path: str, block: str, first_uses: FirstUses) -> str:
    """Return a block of the help, or a link if an earlier command has the same paragraph."""
    first = first_uses.setdefault(block, path)
    if first == path or block.startswith("```"):
        return block
    if block.startswith("Exit status"):
        return f"The exit statuses are those of {link(first)}."
    opening, *rest = re.split(r"(?<=\.)\s", block)
    return f"{opening} See {link(first)} for details." if rest else block


def option_blocks(path: str, rows: list[Row], first_uses: FirstUses) -> Iterator[str]:
    """Yield the table of a command's options, and links for those that are described earlier."""
    by_command: dict[str, list[Row]] = {}
    for row in rows:
        by_command.setdefault(first_uses.setdefault(row, path), []).append(row)
    shared = {
        other: same
        for other, same in by_command.items()
        if other != path and sum(len(text.split()) for _, text in same) > REPEATED_WORDS_MAX
    }
    own = [row for row in rows if first_uses[row] not in shared]
    if len(own) == 1:
        yield "Option {}: {}".format(*own[0])
    elif own:
        yield table(("Option", "Meaning"), own)
    for other, same in shared.items():
        names = re.findall(r"`(-[\w-]+)", " ".join(cell for cell, _ in same))
        yield f"Options as for {link(other)}: {markdown(', '.join(names))}."


def common_option_blocks(names: list[str]) -> Iterator[str]:
    """Yield the line on a command's common options, unless they are the default ones."""
    if not set(DEFAULT_OPTIONS) <= set(names):
        listed = f"only {markdown(', '.join(names))}" if names else "none"
        yield f"[Common options](#common-options): {listed}."
    elif further := [name for name in names if name not in DEFAULT_OPTIONS]:
        yield f"[Common options](#common-options): also {markdown(', '.join(further))}."


def subcommands(path: str, group: click.Group) -> dict[str, click.Command]:
    """Return the commands that a group's help lists, by their full names."""
    context = click.Context(group)
    found = {name: group.get_command(context, name) for name in group.list_commands(context)}
    return {f"{path} {name}": each for name, each in found.items() if not each.hidden}


def summary(command: click.Command) -> str:
    """Return the first sentence of a command's help."""
    return markdown(re.split(r"(?<=\.)\s", command.help)[0])


def command_blocks(path: str, command: click.Command, first_uses: FirstUses) -> Iterator[str]:
    """Yield the section of a command of `corfu`, and those of its subcommands."""
    yield f"{'###' if path.count(' ') == 1 else '####'} {path}"
    yield from text_blocks(inspect.cleandoc(command.help))
    yield from argument_blocks(argument_names(command))
    yield from (shortened(path, block, first_uses) for block in text_blocks(command.epilog))
    rows = option_rows(command)
    common = [name for name, row in COMMON_OPTIONS.items() if rows.get(name) == row]
    own = [row for name, row in rows.items() if name not in common]
    yield from option_blocks(path, own, first_uses)
    if common or not isinstance(command, click.Group):
        yield from common_option_blocks(common)
    if not isinstance(command, click.Group):
        return
    below = subcommands(path, command)
    if path == "corfu bench":
        yield "The `--help` of each benchmark describes its workloads and options."
        yield table(("Command", "Purpose"), [(f"`{n}`", summary(e)) for n, e in below.items()])
        return
    yield f"Subcommands: {short_links(below)}."
    for name, each in below.items():
        yield from command_blocks(name, each, first_uses)


def server_option_row(action: argparse.Action) -> Row:
    """Return the cells of a server's option."""
    value = action.metavar or "|".join(map(str, action.choices or [action.dest.upper()]))
    text = action.help % vars(action)
    text = f"{text[0].upper()}{text[1:]}.{' Required.' * action.required}"
    return option_row(action.option_strings, "" if action.nargs == 0 else value, text)


def server_blocks(parser: argparse.ArgumentParser, first_uses: FirstUses) -> Iterator[str]:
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
        yield f"#### {path}"
        yield f"{listed.help.capitalize()}."
        yield from argument_blocks(each.metavar for each in shown if not each.option_strings)
        rows = [server_option_row(each) for each in shown if each.option_strings]
        yield from option_blocks(path, rows, first_uses)


def page_blocks() -> Iterator[str]:
    """Yield the headings, paragraphs, tables and code blocks of the page."""
    commands = subcommands("corfu", cli)
    sections = {title: [f"corfu {name}" for name in names] for title, names in SECTIONS.items()}
    servers = sequencer.parser(), storage.parser()
    yield INTRODUCTION
    yield "## Index"
    index = {title: short_links(paths) for title, paths in sections.items()}
    index["Servers"] = ", ".join(f"[`{e.prog}`](#the-server-{e.prog})" for e in servers)
    yield "\n".join(f"- **{title}:** {links}" for title, links in index.items())
    yield "## Common options"
    defaults = markdown(", ".join(DEFAULT_OPTIONS))
    yield f"A command of `corfu` takes these options unless its section says otherwise: {defaults}."
    yield table(("Option", "Meaning"), COMMON_OPTIONS.values())
    yield "## Exit statuses"
    yield "These are the exit statuses of `corfu`. The [servers](#servers) have their own."
    statuses = re.findall(r"^  (\d+) +(.)(.*)", STATUS_HELP, re.MULTILINE)
    yield table(("Status", "Meaning"), [(n, first.upper() + rest) for n, first, rest in statuses])
    first_uses: FirstUses = {}
    for title, paths in sections.items():
        yield f"## {title}"
        for path in paths:
            yield from command_blocks(path, commands[path], first_uses)
    yield "## Servers"
    for server in servers:
        yield from server_blocks(server, first_uses)


def page_text() -> str:
    """Return the page."""
    return "\n\n".join(page_blocks()) + "\n"


if __name__ == "__main__":
    PAGE.write_text(page_text(), encoding="utf-8")
