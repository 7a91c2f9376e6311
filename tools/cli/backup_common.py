"""Opening a backup and showing progress, for `corfu backup` and for restores."""

from __future__ import annotations

import math
import shutil
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager

import click

from corfu.archiver.store import ArchiveStore
from corfu.tools.backup.catalog import Catalog, Progress, read_catalog
from corfu.tools.backup.stores import open_store

from .failure import CommandError, Status

_TERMINAL_S = 0.2
_LOG_S = 10.0


async def open_backup(
    url: str, *, allows_only_damage: bool = False
) -> tuple[ArchiveStore, Catalog]:
    """Return a backup's store and contents. Raises CommandError if it has no restore point."""
    store = open_store(url)
    catalog = await read_catalog(store)
    if catalog.points() or (allows_only_damage and catalog.problems):
        return store, catalog
    why = "its first backup has not finished" if catalog.sizes else "check the URL"
    raise CommandError(
        f"{url} has no restore point: {next(iter(catalog.problems), why)}", Status.NO
    )


@contextmanager
def progress_line() -> Iterator[Progress]:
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
            line = text[: shutil.get_terminal_size().columns - 1]
            click.echo(f"\r\x1b[K{line}\r", err=True, nl=False)
        elif is_due:
            click.echo(text, err=True)
        if is_due:
            shown_at = now

    try:
        yield show
    finally:
        show("")
