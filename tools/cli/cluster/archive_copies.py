"""The check of `corfu alive --archive`, which is the readiness probe of archivers."""

from __future__ import annotations

from corfu.admin.admin_client import AdminClient
from corfu.admin.archive_status import read_archive
from corfu.cluster.addresses import parse_addresses
from corfu.tools.cli.common.connections import with_any_key
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import use_key
from corfu.tools.cli.common.runner import run


def require_all_copies(cluster: str, key: str | None, timeout_s: float) -> None:
    """Raise CommandError unless the archive is off, or every file has its copies."""

    async def check(client: AdminClient) -> None:
        health = await client.health(cluster, timeout_s)
        if health.leader_counts.get("has_archive") == 0:
            return
        archive = await read_archive(client, health)
        if archive is None or archive.copies is None:
            raise CommandError("degraded: no leader reports the state of the archive", Status.NO)
        if archive.copies < (wanted := archive.copies_wanted):
            text = f"degraded: only {archive.copies} of {wanted} archivers have every file"
            if archive.members.placement is not None:
                text = f"degraded: archive files may have only {archive.copies} of {wanted} copies"
            raise CommandError(text, Status.NO)

    if key is not None:
        use_key(key)
    run(with_any_key(parse_addresses(cluster), check))
