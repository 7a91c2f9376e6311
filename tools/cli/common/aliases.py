"""Hidden aliases of commands, for the service files that release 0.6 has generated.

An upgrade does not rewrite all of those files. The help and completion omit an alias.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import click


class AliasedGroup(click.Group):
    """A command group with `aliases`, which maps each alias to the name of a command."""

    def __init__(self, *args: Any, aliases: Mapping[str, str], **options: Any) -> None:
        super().__init__(*args, **options)
        self.aliases = aliases

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Find the command that the first argument names."""
        return super().resolve_command(ctx, [self.aliases.get(args[0], args[0]), *args[1:]])
