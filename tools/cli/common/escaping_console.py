"""The rich console of all commands. Create one with `tables.new_console`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from rich.cells import cell_len
from rich.console import Console, ConsoleOptions, RenderableType
from rich.segment import Segment, Segments
from rich.table import Table
from rich.text import Text

from corfu.text.escaping import escape_text

_WRAPPED_ROWS_MAX = 500
"""Rich needs about a millisecond to lay out a row, so longer tables are printed as plain lines."""


class EscapingConsole(Console):
    """A console that escapes the control characters in its text, but not its own control codes."""

    def print(self, *objects: Any, **options: Any) -> None:
        """Print objects. A long table has no colors, and its cells are not wrapped."""
        match objects:
            case (Table() as table,) if table.row_count > _WRAPPED_ROWS_MAX:
                lines = (Segment(f"{line}\n") for line in self._plain_lines(table))
                super().print(Segments(lines), crop=False)
            case _:
                super().print(*objects, **options)

    def _plain_lines(self, table: Table) -> Iterable[str]:
        columns = []
        for column in table.columns:
            cells = [escape_text(str(cell)) for cell in (column.header, *column.cells)]
            # One very long name must not widen all other rows.
            width = min(max(map(cell_len, cells)), self.width // 2)
            pad = str.rjust if column.justify == "right" else str.ljust
            columns.append([pad(cell, width + len(cell) - cell_len(cell)) for cell in cells])
        return ("  ".join(row).rstrip() for row in zip(*columns, strict=True))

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
