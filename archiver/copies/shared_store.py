"""Checks that all archivers see the same object store (rule `one-store-for-all`).

Equal URLs do not prove that, because each archiver has its own endpoint and credentials.
"""

from __future__ import annotations

import asyncio
from functools import partial

from corfu.archiver.stores.store import ArchiveStore, StoreError, check_store
from corfu.client.log_client import LogClient
from corfu.formats.archive_results import ArchiveProblem
from corfu.messages import FindStoreFile
from corfu.ports import UnansweredError
from corfu.types import Address, Incarnation
from corfu.version import is_previous_release

_PEER_BUDGET_S = 10.0


async def check_shared_store(
    log: LogClient, store: ArchiveStore, url: str, own_id: Incarnation
) -> None:
    """Like `check_store`, and the other live archivers must find the file at their own `url`.

    Archivers of release 0.6 cannot be asked.
    """
    # The name is new each time, so that a copy of the bucket does not have the file.
    request = log.endpoint.new_request()
    name = f"check-{request.client.hex()}-{request.sequence}"

    async def ask_peers() -> None:
        peers = [
            each.address
            for each in log.archive.archivers
            if each.id != own_id and not is_previous_release(each.version)
        ]
        problems = await asyncio.gather(*(_problem_at(log, peer, url, name) for peer in peers))
        for problem in filter(None, problems):
            raise StoreError(problem)

    await check_store(store, name, ask_peers)


async def _problem_at(log: LogClient, peer: Address, url: str, name: str) -> str | None:
    make = partial(FindStoreFile, url=url, name=name)
    try:
        result = await log.archive.connection.query(peer, make, _PEER_BUDGET_S)
    except UnansweredError:
        return f"the archiver at {peer} did not answer whether it sees the same bucket"
    if not isinstance(result, ArchiveProblem):
        return None
    if not result.file:
        return f"the archiver at {peer} cannot read {url}: {result.text}"
    return (
        f"the archiver at {peer} sees a different bucket at {url}: "
        "give all archivers the same endpoint and credentials"
    )
