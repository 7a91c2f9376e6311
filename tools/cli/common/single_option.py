"""An option that refuses a second value. Click's own options silently keep the last one."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import click


class SingleOption(click.Option):
    """The class of every security option that takes one value."""

    def add_to_parser(self, parser: Any, ctx: click.Context) -> None:
        """Make the parser collect all values."""
        assert not self.multiple
        if self.is_bool_flag:
            for names, value in ((self.opts, True), (self.secondary_opts, False)):
                parser.add_option(self, names, self.name, action="append_const", const=value)
        else:
            parser.add_option(self, self.opts, self.name, action="append")

    def consume_value(
        self, ctx: click.Context, opts: Mapping[str, Any]
    ) -> tuple[Any, click.ParameterSource]:
        """Return the only value, or raise UsageError."""
        if values := opts.get(self.name):
            if len(set(values)) > 1 and not ctx.resilient_parsing:
                names = "/".join((*self.opts, *self.secondary_opts))
                raise click.UsageError(f"{names} takes one value: give it only once", ctx)
            opts = {**opts, self.name: values[0]}
        return super().consume_value(ctx, opts)
