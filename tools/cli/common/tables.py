"""Text formatting for commands: tables, chain positions, offsets and sizes."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from corfu.text.display import counted as counted
from corfu.text.escaping import escape_name
from corfu.types import Incarnation, Offset, UnitId

if TYPE_CHECKING:
    # Import rich only when a table is printed: it takes a fifth of a command's startup time.
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

WIDTH_IN_FILES = 160
"""Table width when stdout is not a terminal. Rich would use 80 columns and truncate."""


def new_console(*, stderr: bool = False, **options: Any) -> Console:
    """Return a rich console. A plain one would have its colors escaped by `TerminalWriter`."""
    from .escaping_console import EscapingConsole

    terminal = getattr(sys.stderr if stderr else sys.stdout, "unescaped", None)
    # Otherwise rich replaces parts of names, such as `:notes:` in `kafka:notes: 1 record`,
    # and omits the host of `[fd00::1]:9710`.
    return EscapingConsole(file=terminal, stderr=stderr, emoji=False, markup=False, **options)


def table_console() -> Console:
    """Return the console that prints tables to standard output."""
    plain = new_console(highlight=False)
    return plain if plain.is_terminal else new_console(highlight=False, width=WIDTH_IN_FILES)


def name_cell(name: str) -> Text:
    """Return a name that a client has chosen as a table cell: one line, without markup."""
    from rich.text import Text

    return Text(escape_name(name))


def plain_table(*headings: str) -> Table:
    """Return an empty table without borders. A final `>` in a heading right-aligns its column."""
    from rich.table import Table

    table = Table(box=None, pad_edge=False)
    for heading in headings:
        name = heading.removesuffix(">")
        # Wrap on a narrow terminal, because a truncated address is useless.
        table.add_column(name, overflow="fold", justify="left" if name == heading else "right")
    return table


def print_sections(*tables: Table) -> None:
    """Print each table that has rows, after an empty line."""
    console = table_console()
    for table in tables:
        if table.rows:
            console.line()
            console.print(table)


def first_names(names: Sequence[str], count: int = 1) -> str:
    """List the first `count` names, and the number of the others."""
    more = len(names) - count
    return ", ".join(names[:count]) + (f" and {more:,} more" if more > 0 else "")


def numbered_steps(steps: Sequence[str]) -> str:
    """Return one indented, numbered line for each step."""
    return "\n".join(f"  {number}. {step}" for number, step in enumerate(steps, 1))


def place_text(number: int, index: int, chain: Sequence[UnitId]) -> str:
    """Format a unit's position in chain `number`, such as `0 head`."""
    if len(chain) == 1:
        return f"{number} head, tail"
    role = {0: "head", len(chain) - 1: "tail"}.get(index, "")
    return f"{number} {role}".rstrip()


def offsets_text(start: Offset, end: Offset | None) -> str:
    """Format a half-open range with both ends inclusive, such as `3 to 9`."""
    return f"from {start:,} on" if end is None else f"{start:,} to {end - 1:,}"


def offset_range_text(start: Offset, end: Offset) -> str:
    """Format a range with its noun: `offset 3` or `offsets 3 to 9`."""
    return f"offset {start:,}" if end - start == 1 else f"offsets {offsets_text(start, end)}"


def chain_text(chain: Sequence[UnitId]) -> str:
    """Format a chain, head first. An empty chain was abandoned and is shown as LOST."""
    return "-".join(map(str, chain)) if chain else "LOST"


def short(incarnation: Incarnation) -> str:
    """Return a short prefix of an incarnation, enough to distinguish it."""
    return incarnation.hex()[:8]


def gigabytes(count: int) -> str:
    """Format a disk size in GB or MB."""
    return f"{count / 1e9:.1f} GB" if count >= 1e9 else f"{count / 1e6:.0f} MB"


def mebibytes(count: int) -> str:
    """Format a size in MiB, for journal files, whose sizes are powers of two."""
    return f"{count / (1 << 20):,.1f} MiB"
