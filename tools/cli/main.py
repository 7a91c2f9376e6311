"""The `corfu` command: the loading of subcommands, and the mapping of errors to exit statuses.

A subcommand's module is imported only when it is used, so that `corfu tail` does not pay for the
imports of `corfu dev`.
"""

from __future__ import annotations

import contextlib
import importlib
import os
import sys
from collections.abc import Mapping, Sequence
from typing import Any, NoReturn

import click
from click.shell_completion import CompletionItem

from corfu.errors import CorfuError
from corfu.runtime.startup import imports_without_gc
from corfu.version import installed_version

from .command_list import COMMANDS, SECTIONS
from .common.failure import STATUS_HELP, CommandError, SilentExit, Status, status_of, text_of


class LazyGroup(click.Group):
    """A command group that imports each command's module on first use.

    `locations` maps each command name to `module:attribute`.
    """

    def __init__(self, *args: Any, locations: Mapping[str, str], **options: Any) -> None:
        super().__init__(*args, **options)
        self._locations = locations

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the command names in the order of `locations`."""
        return list(self._locations)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import and return a command; None if the name is unknown."""
        if cmd_name not in self._locations:
            return None
        module_name, attribute = self._locations[cmd_name].split(":")
        with imports_without_gc():
            command = getattr(importlib.import_module(module_name), attribute)
        assert isinstance(command, click.Command)
        _summarise(command)
        return command


def _summarise(command: click.Command) -> None:
    """Make command lists show each whole first sentence, which click would truncate."""
    command.short_help = command.get_short_help_str(sys.maxsize)
    if isinstance(command, click.Group):
        for each in command.commands.values():
            _summarise(each)


class Commands(LazyGroup):
    """The top-level command group, whose help lists the commands in sections."""

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands in sections, without importing them."""
        for title, commands in SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl([(name, each.summary) for name, each in commands.items()])

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Complete the name of a command or an option, without importing the commands."""
        names = [name for name in COMMANDS if name.startswith(incomplete)]
        options = click.Command.shell_complete(self, ctx, incomplete)
        return [CompletionItem(name, help=COMMANDS[name].summary) for name in names] + options

    def invoke(self, ctx: click.Context) -> object:
        """Run a command, overriding click's own handling of Ctrl-C and broken pipes."""
        try:
            return super().invoke(ctx)
        except KeyboardInterrupt as error:
            raise SilentExit(Status.INTERRUPTED) from error
        except BrokenPipeError as error:
            raise SilentExit(Status.BROKEN_PIPE) from error


def _show_version(context: click.Context, _option: click.Parameter, wanted: bool) -> None:
    if not wanted:
        return
    click.echo(f"corfu-log {installed_version()}")
    context.exit()


@click.command(
    cls=Commands,
    locations={name: each.location for name, each in COMMANDS.items()},
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
    epilog=f"""\
\b
Examples:
  corfu dev                                          a cluster on this machine
  export CORFU_CLUSTER=127.0.0.1:9700,127.0.0.1:9701,127.0.0.1:9702
  corfu append access.log
  corfu read --follow

{STATUS_HELP}""",
)
@click.option(
    "--version",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_show_version,
    help="Show the version and exit.",
)
def cli() -> None:
    """Use and operate a shared log: totally ordered, write-once and durable."""


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the command and exit. A failure prints one line on stderr and sets the exit status."""
    try:
        result = cli.main(
            args=None if arguments is None else list(arguments),
            prog_name="corfu",
            standalone_mode=False,
        )
        sys.stdout.flush()
        # --help and --version also end here, with click's own status.
        sys.exit(result if isinstance(result, int) else Status.OK)
    except click.exceptions.NoArgsIsHelpError as error:
        click.echo(error.format_message(), err=True)
        sys.exit(Status.USAGE)
    except click.ClickException as error:
        context = getattr(error, "ctx", None)
        path = context.command_path if context is not None else "corfu"
        _fail(f"{error.format_message()} (see {path} --help)", Status.USAGE)
    except CommandError as error:
        _fail(str(error), error.status)
    except click.Abort:
        # Click raises this for Ctrl-C during argument parsing.
        sys.exit(Status.INTERRUPTED)
    except SilentExit as ended:
        _end(ended.status)
    except BrokenPipeError:
        _end(Status.BROKEN_PIPE)
    except (CorfuError, OSError) as error:
        _fail(text_of(error), status_of(error))


def _end(status: Status) -> NoReturn:
    """Exit, discarding unwritable output: Python would retry the flush and change the status."""
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except OSError:
            os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())
    sys.exit(status)


def _fail(text: str, status: Status) -> NoReturn:
    # If stderr cannot be written, the exit status still reports the failure.
    with contextlib.suppress(OSError):
        click.echo("corfu: " + " ".join(text.split()), err=True)
    _end(status)


if __name__ == "__main__":
    main()
