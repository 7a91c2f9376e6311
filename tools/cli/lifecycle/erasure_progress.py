"""Waiting for erasures and purges, with a progress display."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

import click

from corfu.admin.erasures import ErasureClient, Waiter
from corfu.client.log_client import LogClient
from corfu.errors import UnavailableError
from corfu.tools.cli.common.common_options import request_deadline
from corfu.tools.cli.common.options import warn
from corfu.tools.cli.common.progress import progress_bars

if TYPE_CHECKING:
    from rich.progress import Progress

wiped_option = click.option(
    "--wiped",
    multiple=True,
    metavar="SERVER",
    help="With --purge, skip an absent server whose folder you have wiped: a unit's id, or an "
    "archiver's address. Later purges skip it too. Repeatable.",
)


class _ProgressWaiter(Waiter):
    """Waits without a time limit, unless a problem lasts for the command's `--timeout`."""

    def __init__(self, log: LogClient, progress: Progress) -> None:
        super().__init__(log.endpoint.now, request_deadline(log))
        self._log = log
        self._progress = progress
        self._task = progress.add_task("", total=None, visible=False)

    def request_deadline(self) -> float:
        return request_deadline(self._log)

    def on_wait(self, activity: str, problem: str) -> None:
        self._progress.update(self._task, description=activity, visible=True)
        if not problem:
            self._deadline = request_deadline(self._log)
        elif self._now() >= self._deadline:
            raise UnavailableError(problem)


@contextmanager
def erasure_client(log: LogClient) -> Iterator[ErasureClient]:
    """Provide a client that shows what it is waiting for."""
    with progress_bars() as progress:
        yield ErasureClient(log.archive, _ProgressWaiter(log, progress))


async def warn_of_skipped_archivers(log: LogClient, wiped: Collection[str]) -> list[str]:
    """Name and return the removed archivers that a purge has not asked, except those in `wiped`."""
    removed = map(str, await log.archive.removed_archivers(request_deadline(log)))
    if skipped := [each for each in removed if each not in wiped]:
        warn(
            f"the purge did not reach the disks of these removed archivers: {', '.join(skipped)}. "
            "Their folders may hold the purged records: wipe each once its retirement has finished"
        )
    return skipped
