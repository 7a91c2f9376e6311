"""The check that the log fits in the archivers' folders, before the archive is turned on."""

from __future__ import annotations

from collections.abc import Sequence

from corfu.client.journal_usage import COUNTERS_TIMEOUT_S, read_journal_usage
from corfu.client.log_client import LogClient
from corfu.cluster.archive_room import may_share_disk, missing_room_text
from corfu.messages import ArchiverInfo
from corfu.ports import ask_counters
from corfu.types import Address


async def room_warnings(
    log: LogClient, archivers: Sequence[ArchiverInfo], copies: int
) -> tuple[str, ...]:
    """Return a warning for each archiver whose share of the units' entries does not fit.

    This is no reason to refuse, because a retention or a deletion may make the files much smaller.
    """
    endpoint = log.endpoint
    usage = await read_journal_usage(endpoint, log.archive.cluster.layout)
    file_copies = min(len(archivers), max(copies, usage.chain_copies))
    share_bytes = usage.log_bytes * file_copies // len(archivers)

    def host(address: Address) -> str:
        return (endpoint.resolve(address) or address).host

    warnings = []
    for archiver in archivers:
        if share_bytes <= archiver.free_bytes:
            continue
        own = await ask_counters(endpoint, archiver.address, COUNTERS_TIMEOUT_S)
        freed_by_eviction = sum(
            usage.bytes_of(unit)
            for unit, counters in usage.counters.items()
            if host(unit) == host(archiver.address) and may_share_disk(archiver, own, counters)
        )
        if (missing := share_bytes - freed_by_eviction - archiver.free_bytes) > 0:
            warnings.append(
                f"{missing_room_text(archiver, missing)}: make space there, delete records or use "
                "--store, because the units keep all records that cannot be archived"
            )
    return tuple(warnings)
