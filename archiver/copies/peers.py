"""An archiver's requests to the other archivers: reads of their files, and requests to copy."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence
from functools import partial

from corfu.archiver.activity import waiting
from corfu.archiver.files.catalog import LruCache
from corfu.archiver.stores.store import ArchiveStore, BadFileError, FileError, StoreError
from corfu.client.log_client import LogClient
from corfu.formats.archive_results import ArchiveProblem, Completed, FileChunk
from corfu.messages import ArchiverInfo, CopyArchiveFiles, ReadArchiveFile, StoredFile
from corfu.ports import UnansweredError, answers_probe
from corfu.types import Address, Incarnation

from .local_files import LocalFiles

CHUNK_BYTES = 4 << 20

NO_COPY = "is missing or damaged, and no running archiver has a copy"

_FIRST_BUDGET_S, _CHUNK_BUDGET_S = 0.4, 5.0
"""Time for a peer to begin its reply: while other peers remain to be asked, and otherwise."""

_COPY_BUDGET_S = 60.0
"""Time for a peer to copy and sync new files. The wait ends sooner if it becomes unreachable."""

_PROBE_BUDGET_S = 5.0
"""A peer that answers no probe for this long is unreachable, even if it reaches the leader."""

_SLOW_COPY_S, _SLOW_S = 10.0, 300.0
"""A peer whose copy of a new file exceeds the first time counts as slow for the second."""

_POLL_S = 0.5
_SILENT_S = 10.0
"""A peer that has not answered a read is asked last for this long."""

_SOURCES_MAX = 4096


async def read_chunk(
    log: LogClient,
    source: Address,
    name: str,
    position: int,
    length: int,
    budget_s: float = _CHUNK_BUDGET_S,
) -> memoryview:
    """Return up to `CHUNK_BYTES` of an archiver's copy. May raise UnansweredError, StoreError."""
    make = partial(ReadArchiveFile, name=name, position=position, length=length)
    with waiting():
        result = await log.archive.connection.query(source, make, budget_s)
    if isinstance(result, ArchiveProblem) and not result.file:
        raise StoreError(f"the archiver at {source} reports: {result.text}")
    if not isinstance(result, FileChunk) or len(result.data) != length:
        raise BadFileError(name, f"is missing at the archiver at {source}")
    return result.data


class Peers:
    """The live archivers, as the leader last reported them."""

    def __init__(
        self, log: LogClient, local: LocalFiles, own_id: Incarnation, own: Callable[[], Address]
    ) -> None:
        self._log = log
        self._local = local
        self._own_id = own_id
        self.own = own
        self._slow_until: dict[Incarnation, float] = {}
        self.unreachable: set[Address] = set()
        """The peers that have failed to answer. No file is copied until they answer a probe."""
        self._reported: set[Address] = set()

    @property
    def broken_links(self) -> int:
        """The number of peers that reach the leader, but have failed a probe from here."""
        return sum(map(self._is_live, self._reported))

    def is_slow(self, peer: ArchiverInfo) -> bool:
        """Return True if a peer is unreachable, or has recently delayed a commit."""
        slow_until = self._slow_until.get(peer.id, -math.inf)
        return peer.address in self.unreachable or self._log.endpoint.now() < slow_until

    async def probe_unreachable(self, warn: Callable[[str], None]) -> None:
        """Probe the unreachable peers, and forget those that answer or whose heartbeats stop."""

        async def probe(address: Address) -> None:
            if await self._answers(address) or not self._is_live(address):
                self.unreachable.discard(address)
                self._reported.discard(address)
            elif address not in self._reported:
                self._reported.add(address)
                warn(f"cannot reach the archiver at {address}: allow UDP between the archivers")

        await asyncio.gather(*map(probe, sorted(self.unreachable)))

    def _is_live(self, address: Address) -> bool:
        return any(each.address == address for each in self._log.archive.archivers)

    async def _answers(self, address: Address) -> bool:
        return await answers_probe(self._log.endpoint, address, _PROBE_BUDGET_S)

    async def _wait_until_unreachable(self, address: Address) -> None:
        while address not in self.unreachable:
            await asyncio.sleep(_POLL_S)
            if not await self._answers(address):
                self.unreachable.add(address)

    def ranked(self, name: str) -> list[ArchiverInfo]:
        """Return the live archivers, including this one, with the owners of a file first.

        After a folder is replaced, the leader briefly lists two archivers at one address. They must
        not count as two copies, so only the later one is returned.
        """
        placement, own = self._local.placement, self.own()
        live = [e for e in self._log.archive.archivers if e.id == self._own_id or e.address != own]
        ranking = placement.ranking(name) if placement.places(name) else []
        ranks = {id_: rank for rank, id_ in enumerate(ranking)}
        distinct = {each.address: each for each in live}.values()
        return sorted(distinct, key=lambda each: ranks.get(each.id, len(ranks)))

    def sources(self, name: str) -> list[Address]:
        """Return the other live archivers: the owners of a file first, the unreachable last."""
        others = [each.address for each in self.ranked(name) if each.id != self._own_id]
        return sorted(others, key=self.unreachable.__contains__)

    async def ask_to_copy(
        self,
        peer: ArchiverInfo,
        files: Sequence[StoredFile],
        *,
        frees_space: bool = False,
        as_owner_in: int | None = None,
    ) -> str | None:
        """Return why a peer has not copied files from this archiver; None if it has.

        `as_owner_in` is the digest of a placement; see `CopyArchiveFiles.owner`.
        """
        archive, address = self._log.archive, peer.address
        make = partial(
            CopyArchiveFiles, source=self.own(), files=tuple(files), frees_space=frees_space,
            owner=() if as_owner_in is None else ((peer.id, as_owner_in),),
        )  # fmt: skip
        if address in self.unreachable:
            return f"the archiver at {address} is unreachable from this one"
        began = self._log.endpoint.now()
        asking = asyncio.ensure_future(archive.connection.query(address, make, _COPY_BUDGET_S))
        probing = asyncio.ensure_future(self._wait_until_unreachable(address))
        try:
            while not (asking.done() or probing.done()) and self._is_live(address):
                with waiting():
                    await asyncio.wait(
                        [asking, probing], timeout=_POLL_S, return_when=asyncio.FIRST_COMPLETED
                    )
            if probing.done():
                probing.result()
            result = asking.result() if asking.done() else None
        except UnansweredError:
            result = None
        finally:
            asking.cancel()
            probing.cancel()
            if as_owner_in is None and (now := self._log.endpoint.now()) - began > _SLOW_COPY_S:
                self._slow_until[peer.id] = now + _SLOW_S
        if isinstance(result, Completed):
            return None
        if isinstance(result, ArchiveProblem):
            return f"the archiver at {address} reports: {result.text}"
        return f"the archiver at {address} did not answer"


class PlacedFileReader:
    """Reads any file of the archive: from this archiver's store, or else from a peer.

    Attributes:
        peer_bytes: The number of bytes that were read from peers.
    """

    def __init__(
        self, log: LogClient, store: ArchiveStore, local: LocalFiles, peers: Peers
    ) -> None:
        self._log = log
        self._store = store
        self._local = local
        self._peers = peers
        self._silent_until: dict[Address, float] = {}
        self._sources = LruCache[str, Address](_SOURCES_MAX)
        """The archiver from which each file was last read, unless that was an intact own copy."""
        self._suspected = LruCache[str, list[Address]](_SOURCES_MAX)
        """The archivers whose copies of each file have failed a read, the latest one last."""
        self.peer_bytes = 0

    def on_damage(self, name: str) -> None:
        """Read the copies of a file in turn, since each may have other damaged blocks."""
        if (source := self._sources.get(name)) is not None:
            self._suspect(name, source)

    def _suspect(self, name: str, source: Address) -> None:
        others = [each for each in self._suspected.get(name) or () if each != source]
        self._suspected.put(name, [*others, source], 1)

    def _suspicion(self, name: str, source: Address) -> int:
        """Return 0 for a copy that has not failed a read, and more for a later failure."""
        suspected = self._suspected.get(name) or []
        return suspected.index(source) + 1 if source in suspected else 0

    async def get(self, name: str, position: int, length: int) -> bytes:
        """See `ArchiveStore`."""
        local, end = self._local, position + length
        if not local.placement.places(name) or (name in local.sizes and name not in local.damaged):
            try:
                return await self._store.get(name, position, length)
            except BadFileError:
                # A surplus copy may just have been deleted.
                if local.owns(name):
                    raise
        elif name in local.sizes:
            own = self._peers.own()
            if min([*self._peers.sources(name), own], key=partial(self._suspicion, name)) == own:
                self._sources.put(name, own, 1)
                return await self._store.get(name, position, length)
        try:
            starts = range(position, end, CHUNK_BYTES)
            parts = [await self._from_peer(name, at, min(CHUNK_BYTES, end - at)) for at in starts]
        except FileError:
            if name not in local.sizes:
                raise
            # The other blocks of a damaged copy are still readable.
            return await self._store.get(name, position, length)
        self.peer_bytes += length
        return b"".join(parts)

    async def _from_peer(self, name: str, position: int, length: int) -> memoryview:
        now = self._log.endpoint.now
        self._silent_until = {k: until for k, until in self._silent_until.items() if until > now()}
        sources = self._peers.sources(name)
        sources.sort(key=lambda each: (self._suspicion(name, each), each in self._silent_until))
        failure = ""
        for budget_s in (_FIRST_BUDGET_S, _CHUNK_BUDGET_S):
            for source in list(sources):
                try:
                    data = await read_chunk(self._log, source, name, position, length, budget_s)
                except BadFileError:
                    sources.remove(source)
                    self._suspect(name, source)
                except (UnansweredError, StoreError) as error:
                    self._silent_until[source] = now() + _SILENT_S
                    failure = f"the archiver at {source}: {str(error) or 'no answer'}"
                else:
                    self._sources.put(name, source, 1)
                    return data
        if sources:
            raise FileError(name, f"cannot read the archive file {name} from {failure}")
        raise BadFileError(name, NO_COPY)
