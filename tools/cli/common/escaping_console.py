"""The rich console of all commands. Create one with `tables.new_console`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from rich.console import Console, ConsoleOptions, RenderableType
from rich.segment import Segment
from rich.text import Text

from corfu.escaping import escape_text


class EscapingConsole(Console):
    """A console that escapes the control characters in its text, but not its own control codes."""

    def render_str(self, text: str, **options: Any) -> Text:
        """Escape a string before it is measured, so that the columns of a table stay aligned."""
        return super().render_str(escape_text(text), **options)

    def render(
        self, renderable: RenderableType, options: ConsoleOptions | None = None
    ) -> Iterable[Segment]:
        """Escape the text of any other object."""
        for segment in super().render(renderable, options):
            if segment.control or segment.text.isprintable():
                yield segment
            else:
                yield Segment(escape_text(segment.text), segment.style)
