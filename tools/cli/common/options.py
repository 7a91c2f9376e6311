"""Command-line options and access key handling that many commands share."""

from __future__ import annotations

import functools
import os
from collections.abc import Callable
from typing import TypeVar

import click
from click.shell_completion import CompletionItem

from corfu.errors import UsageError
from corfu.keys import AccessKey, Role
from corfu.runtime.key_files import KEY_VARIABLE, KeyFile, find_key

from .failure import CommandError, Status
from .single_option import SingleOption

Command = TypeVar("Command", bound=Callable[..., object])

TIMEOUT_S = 10.0
STATUS_TIMEOUT_S = 2.0
"""Longest wait for a replica's status, even if `--timeout` is longer."""

POSITIVE = click.FloatRange(min=0, min_open=True)

option = functools.partial(click.option, show_default=True, metavar="N", type=click.IntRange(1))
"""Decorator for an option that shows its default, and is a positive integer unless typed."""

copies_option = functools.partial(option, "--copies", "replicas")
"""Decorator for `--copies`. The command receives it as `replicas`, its key in JSON results."""


def number_option(
    name: str, maximum: int | None, default: int, text: str, minimum: int = 1
) -> Callable[[Command], Command]:
    """Return a decorator that adds an integer option."""
    return option(name, type=click.IntRange(minimum, maximum), default=default, help=text)


def replicas_option(*, required: bool) -> Callable[[Command], Command]:
    """Add `--cluster`, which defaults to CORFU_CLUSTER."""
    return click.option(
        "--cluster",
        envvar="CORFU_CLUSTER",
        required=required,
        show_envvar=True,
        metavar="HOST:PORT,...",
        help="Connect to these sequencer replicas.",
    )


def cluster_option(command: Command) -> Command:
    """Add a required `--cluster`, and `--key`."""
    return replicas_option(required=True)(key_option(command))


def key_option(command: Command) -> Command:
    """Add `--key`. Its value goes to `use_key`, not to the command function."""

    def callback(_context: object, _parameter: object, file: str | None) -> None:
        if file is not None:
            use_key(file)

    return click.option(
        "--key",
        cls=SingleOption,
        metavar="FILE",
        shell_complete=lambda _context, _parameter, start: [CompletionItem(start, "file")],
        expose_value=False,
        callback=callback,
        help=f"Use this access key (see corfu key).  [env var: {KEY_VARIABLE}]",
    )(command)


def use_key(file: KeyFile | None) -> None:
    """Set the access key file, or none, for this process and its child processes."""
    os.environ[KEY_VARIABLE] = "" if file is None else os.fspath(file)


def own_key() -> AccessKey | None:
    """Return the command's access key, if any. Raises UsageError if the key file is invalid."""
    return find_key(warn=warn)


def own_key_explained(advice: str) -> AccessKey | None:
    """Like `own_key`, for commands in which `--key` is easily mistaken for a record key."""
    try:
        return own_key()
    except UsageError as error:
        source = click.get_current_context().get_parameter_source("key")
        if source is not click.ParameterSource.COMMANDLINE:
            raise
        raise UsageError(
            f"{error}; --key names the file of an access key, not a record key: {advice}"
        ) from None


def require_role(role: Role, operation: str) -> None:
    """Fail early if the access key's role is too low, instead of later or silently."""
    key = own_key()
    if key is not None and key.role < role:
        required = f"{'an' if role is Role.ADMIN else 'a'} {role}'s"
        raise CommandError(f"{operation} requires {required} key, not a {key.role}'s", Status.USAGE)


@functools.cache
def warn(text: str) -> None:
    """Print a warning, once."""
    click.echo(f"warning: {text}", err=True)


timeout_option = option(
    "--timeout",
    type=POSITIVE,
    default=TIMEOUT_S,
    metavar="SECONDS",
    help="Wait at most this long for each reply from the cluster.",
)
"""Add `--timeout`."""


output_option = click.option(
    "-o",
    "--output",
    type=click.Choice(["text", "json"]),
    default="text",
    show_default=True,
    help="Print the result in this format.",
)
"""Add `-o`."""


json_option = click.option(
    "--json", "as_json", is_flag=True, help="Print the result as one line of JSON."
)
"""Add `--json`, passed as `as_json`, for commands that write files and have no `-o`."""
