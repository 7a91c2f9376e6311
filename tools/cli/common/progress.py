"""Progress displays on standard error."""

from __future__ import annotations

import math
import shutil
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

import click

from corfu.text.escaping import escape_name

from .tables import new_console

if TYPE_CHECKING:
    from rich.progress import Progress

_TERMINAL_S = 0.2
_LOG_S = 10.0


def progress_bars() -> Progress:
    """Return a display of progress bars. It is shown only on a terminal, and erased afterwards."""
    from rich.progress import Progress

    return Progress(
        console=new_console(stderr=True), transient=True, disable=not sys.stderr.isatty()
    )


@contextmanager
def progress_bar(description: str, total: int) -> Iterator[Callable[[int], None]]:
    """Show one bar, and yield the function that advances it."""
    with progress_bars() as bars:
        task = bars.add_task(description, total=total)
        yield lambda steps: bars.advance(task, steps)


@contextmanager
def spinner(text: str) -> Iterator[Callable[[str], None]]:
    """Show a spinner, only on a terminal, and yield the function that replaces its text."""
    if not sys.stderr.isatty():
        yield lambda _: None
        return
    with new_console(stderr=True).status(text, refresh_per_second=8) as status:
        yield status.update


@contextmanager
def progress_line() -> Iterator[Callable[[str], None]]:
    """Yield a function that shows progress on stderr. An empty text ends a piece of work.

    A terminal gets one line that is overwritten. Anything else gets a line every ten seconds.
    """
    is_terminal, shown_at = sys.stderr.isatty(), math.inf

    def show(text: str) -> None:
        nonlocal shown_at
        now = time.monotonic()
        shown_at = min(shown_at, now) if text else math.inf
        is_due = now - shown_at >= (_TERMINAL_S if is_terminal else _LOG_S)
        if is_terminal and (is_due or not text):
            line = escape_name(text)[: shutil.get_terminal_size().columns - 1]
            terminal = getattr(sys.stderr, "unescaped", sys.stderr)
            click.echo(f"\r\x1b[K{line}\r", terminal, nl=False)
        elif is_due:
            click.echo(text, err=True)
        if is_due:
            shown_at = now

    try:
        yield show
    finally:
        show("")
