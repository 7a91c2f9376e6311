"""`corfu completion`: shell completion, including the names of streams and groups."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable

import click
from click.shell_completion import get_completion_class

import corfu
from corfu.admin.group_client import GroupClient
from corfu.admin.queue_client import queue_names
from corfu.client.log_client import LogClient
from corfu.errors import CorfuError
from corfu.runtime.key_files import find_key

from .common.failure import CommandError

LOOKUP_S = 1.0
"""Longest wait for each reply of the cluster. The user's shell is blocked meanwhile."""


@click.command(
    epilog="""\
\b
Examples:
  eval "$(corfu completion bash)"     in ~/.bashrc; needs bash 4.4 or later
  eval "$(corfu completion zsh)"      in ~/.zshrc, after compinit
  corfu completion fish > ~/.config/fish/completions/corfu.fish

Tab then completes commands, options and their values. It completes the names of streams and groups
too, if CORFU_CLUSTER is set.
"""
)
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
@click.pass_context
def completion(context: click.Context, shell: str) -> None:
    """Print the completion script for a shell."""
    kind = get_completion_class(shell)
    assert kind is not None
    script = kind(context.find_root().command, {}, "corfu", "_CORFU_COMPLETE").source()
    # Click's script for fish would cut each description at its first comma.
    click.echo(script.replace('string split ","', 'string split --max 1 ","'))


def complete_stream(context: click.Context, _parameter: click.Parameter, start: str) -> list[str]:
    """Return the names of the streams that begin with `start`."""

    async def streams(log: LogClient) -> Iterable[str]:
        return await log.streams()

    return _matching_names(context, streams, start)


def complete_group(context: click.Context, _parameter: click.Parameter, start: str) -> list[str]:
    """Return the names of the native consumer groups that begin with `start`."""

    async def groups(log: LogClient) -> Iterable[str]:
        return [group.name for group in await GroupClient(log).all()]

    return _matching_names(context, groups, start)


def complete_queue(context: click.Context, _parameter: click.Parameter, start: str) -> list[str]:
    """Return the names of the work queues that begin with `start`."""
    return _matching_names(context, queue_names, start)


def _matching_names(
    context: click.Context, list_names: Callable[[LogClient], Awaitable[Iterable[str]]], start: str
) -> list[str]:
    async def ask() -> Iterable[str]:
        key = find_key(warn=lambda _: None)
        async with corfu.connect(context.params.get("cluster"), key=key, timeout=LOOKUP_S) as log:
            return await list_names(log)

    try:
        return sorted(name for name in asyncio.run(ask()) if name.startswith(start))
    except (CorfuError, CommandError, OSError):
        # A message would garble the line that is being typed. The command itself reports the error.
        return []
