"""The commands' wait for a deletion, with a progress display, and the options of purges."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager

import click

from corfu.admin.waiting import Waiter
from corfu.client.log_client import LogClient
from corfu.text.escaping import escape_name
from corfu.tools.cli.common.common_options import request_deadline
from corfu.tools.cli.common.options import warn
from corfu.tools.cli.common.progress import progress_line

wiped_option = click.option(
    "--wiped",
    multiple=True,
    metavar="SERVER",
    help="With --purge, skip an absent server whose folder you have wiped: a unit's id, or an "
    "archiver's address. Later purges skip it too. Repeatable.",
)


@contextmanager
def command_waiter(log: LogClient) -> Iterator[Waiter]:
    """Provide a waiter that shows what it waits for, until `--timeout` passes without progress."""
    with progress_line() as show:
        yield Waiter(
            log.endpoint.now,
            request_deadline(log),
            renews=True,
            show=lambda text: show(escape_name(text)),
            warn=lambda text: warn(escape_name(text)),
        )


async def warn_of_skipped_archivers(log: LogClient, wiped: Collection[str]) -> list[str]:
    """Name and return the removed archivers that a purge has not asked, except those in `wiped`."""
    removed = map(str, await log.archive.removed_archivers(request_deadline(log)))
    if skipped := [each for each in removed if each not in wiped]:
        warn(
            f"the purge did not reach the disks of these removed archivers: {', '.join(skipped)}. "
            "Their folders may hold the purged records: wipe each once its retirement has finished"
        )
    return skipped
