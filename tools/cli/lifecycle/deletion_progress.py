"""The commands' wait for a deletion, with a progress display, and the options of purges."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress

import click

from corfu.admin.waiting import Waiter
from corfu.client.log_client import LogClient
from corfu.messages import CountsAre, GetCounts
from corfu.ports import UnansweredError
from corfu.text.escaping import escape_name
from corfu.tools.cli.common.options import warn
from corfu.tools.cli.common.progress import progress_line
from corfu.types import Address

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
            log.internals.deadline(None),
            renews=True,
            show=lambda text: show(escape_name(text)),
            warn=lambda text: warn(escape_name(text)),
        )


async def warn_of_skipped_archivers(log: LogClient, wiped: Collection[str]) -> list[str]:
    """Name and return the removed archivers that a purge has not asked, except those in `wiped`."""
    removed = map(str, await log.archive.removed_archivers(log.internals.deadline(None)))
    if skipped := [each for each in removed if each not in wiped]:
        warn(
            f"the purge did not reach the disks of these removed archivers: {', '.join(skipped)}. "
            "Their folders may hold the purged records: wipe each once its retirement has finished"
        )
    return skipped


async def warn_of_backup(log: LogClient) -> bool:
    """If a backup has reported to any replica, warn that no purge reaches it, and return True."""

    async def knows_backup(replica: Address) -> bool:
        # A backup reports to every replica, so those that answer are very likely to know it.
        with suppress(UnansweredError):
            reply = await log.endpoint.ask(replica, GetCounts(log.endpoint.new_request()), 1.0)
            if isinstance(reply, CountsAre):
                return any(each.name == "backup_offset" for each in reply.counts)
        return False

    replicas = log.internals.backend.cluster.layout.replicas
    if has_backup := any(await asyncio.gather(*(knows_backup(e.address) for e in replicas))):
        warn(
            "this cluster has a backup, whose older files keep erased and deleted bytes. "
            "`corfu backup --keep` deletes those files once their restore points have expired. To "
            "remove them sooner, back up to a new URL afterwards, and delete the old backup"
        )
    return has_backup
