"""Hidden aliases of commands and options. They work, but the help and completion omit them.

A renamed command or option keeps its previous name as an alias. Generated deployment files use that
name, because every release accepts it, also after a rollback.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import click

from corfu.text.aliases import aliased_value


class AliasedGroup(click.Group):
    """A command group with `aliases`, which maps each alias to the name of a command."""

    def __init__(
        self, *args: Any, aliases: Mapping[str, str] | None = None, **options: Any
    ) -> None:
        super().__init__(*args, **options)
        self.aliases = aliases or {}

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Find the command that the first argument names."""
        return super().resolve_command(ctx, [self.aliases.get(args[0], args[0]), *args[1:]])


class AliasedOption(click.Option):
    """A flag, or an option with one value, that also accepts the names in `aliases`."""

    def __init__(self, *args: Any, aliases: Sequence[str], **options: Any) -> None:
        super().__init__(*args, **options)
        assert not self.multiple
        self.aliases = aliases
        self._alias_key = "/".join(aliases)

    def add_to_parser(self, parser: Any, ctx: click.Context) -> None:
        """Make the parser store the value of an alias separately."""
        super().add_to_parser(parser, ctx)
        action = "store_const" if self.is_flag else "store"
        parser.add_option(self, self.aliases, self._alias_key, action=action, const=True)

    def consume_value(
        self, ctx: click.Context, opts: Mapping[str, Any]
    ) -> tuple[Any, click.ParameterSource]:
        """Return the value under either name. Raises UsageError if the two differ."""
        if self._alias_key in opts and not ctx.resilient_parsing:
            given = {self.opts[0]: opts.get(self.name), self._alias_key: opts[self._alias_key]}
            opts = {**opts, self.name: aliased_value(self.opts[0], given)}
        return super().consume_value(ctx, opts)
