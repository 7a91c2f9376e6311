"""Keeps an archiver's store in line with the manifest: copies, repairs, scrubs and deletes files.

With folders, each archiver fetches from its peers whatever the manifest names and it lacks intact.
That one loop is replication, repair and rebuild. An object store is shared, and needs no copies.
"""

from __future__ import annotations

import asyncio
import io
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from xxhash import xxh3_64

from corfu.client.log_client import LogClient
from corfu.formats.archive_results import ArchiveProblem, Completed, FileChunk
from corfu.messages import CopyArchiveFiles, ReadArchiveFile, StoredFile
from corfu.ports import UnansweredError
from corfu.types import Address, ClusterId, Incarnation

from .leases import FileLeases
from .manifest import DATA, MANIFEST, Manifest, check_digest, key_index_name, number_in
from .starts_file import encode_starts, starts_name
from .store import ArchiveStore, BadFileError, StoreError
from .transfer_size import TransferSize
from .view import ArchiveView

CHUNK_BYTES = 4 << 20

_CHUNK_BUDGET_S = 5.0
_COPY_BUDGET_S = 60.0
"""Time for a peer to copy and sync new files. The wait ends sooner if its heartbeats stop."""

_POLL_S = 0.5
_SCRUB_BYTES_PER_S = 8 << 20


def files_of(view: ArchiveView) -> list[StoredFile]:
    """Return the manifest's own file and those that it lists."""
    own = view.status.manifest
    return [] if own is None else [own, *(file.stored for file in view.manifest.files)]


class Copies:
    """The files of one archiver. Every call may raise StoreError.

    Attributes:
        store: The archiver's folder, or the object store.
        is_shared: Whether all archivers use the same store.
        leases: The leases of backups, which delay the deletion of replaced files.
    """

    def __init__(
        self,
        log: LogClient,
        store: ArchiveStore,
        own_id: Incarnation,
        warn: Callable[[str], None],
        leases: FileLeases,
        *,
        is_shared: bool,
    ) -> None:
        self.store = store
        self.is_shared = is_shared
        self.leases = leases
        self.cluster = ClusterId(bytes.fromhex(log.cluster))
        self._log = log
        self._own_id = own_id
        self._warn = warn
        self._sizes: dict[str, int] | None = None
        """The files of this cluster that the store is known to have. None before a listing."""
        self._damaged: set[str] = set()
        self._puts = 0
        self._copying: dict[str, asyncio.Event] = {}

    @property
    def changes(self) -> object:
        """A value that differs whenever `missing` may have changed for the same view."""
        return self._puts, len(self._sizes or ()), len(self._damaged)

    async def list_files(self) -> dict[str, int]:
        """List the store again, which finds files that have vanished or were written late."""
        before = set(self._sizes or ())
        listed = await self.store.sizes(self.cluster.hex())
        # Keep the files that were written during the listing.
        added = {name: size for name, size in (self._sizes or {}).items() if name not in before}
        self._sizes = listed | added
        return self._sizes

    async def _known_sizes(self) -> dict[str, int]:
        return await self.list_files() if self._sizes is None else self._sizes

    def missing(self, view: ArchiveView) -> list[StoredFile]:
        """Return the files of a view that are not known to be intact here."""
        files = files_of(view)
        if self.is_shared:
            return [file for file in files if file.name in self._damaged]
        return [file for file in files if not self._has(file)]

    def _has(self, file: StoredFile) -> bool:
        return (self._sizes or {}).get(file.name) == file.size and file.name not in self._damaged

    def on_damage(self, error: BadFileError) -> None:
        """Record that a file has failed a read, so that it is copied again."""
        if self.is_shared or error.name in (self._sizes or ()):
            self._damaged.add(error.name)

    async def put(self, file: StoredFile, data: bytes, *, frees_space: bool) -> None:
        """Store a file. For a manifest with starts of partitions, first store its starts file."""
        is_manifest = file.name.endswith(MANIFEST)
        if is_manifest and (starts := Manifest.decode(file, data).partition_starts):
            copy = encode_starts(file, starts)
            await self._put(starts_name(file.name), copy, frees_space=frees_space)
        await self._put(file.name, data, frees_space=frees_space)

    async def _put(self, name: str, data: bytes, *, frees_space: bool) -> None:
        await self._known_sizes()
        await self.store.put(name, data, frees_space=frees_space)
        (await self._known_sizes())[name] = len(data)
        self._damaged.discard(name)
        self._puts += 1

    async def load_manifest(self, file: StoredFile) -> Manifest:
        """Return a manifest, which is copied from a peer if necessary."""
        for is_last in (self.is_shared, True):
            if not self.is_shared:
                await self.fetch(file, self.peers(), frees_space=True)
            try:
                return Manifest.decode(file, await self.store.get(file.name, 0, file.size))
            except BadFileError as error:
                self.on_damage(error)
                if is_last:
                    raise
        raise AssertionError("the last attempt returns or raises")

    # Copies between folders.

    def peers(self) -> list[Address]:
        """Return the addresses of the other live archivers."""
        return [each.address for each in self._log.archive.archivers if each.id != self._own_id]

    async def fetch(
        self, file: StoredFile, sources: Sequence[Address], *, frees_space: bool
    ) -> None:
        """Copy a file from the first source that has it intact, unless it is here."""
        await self._known_sizes()
        while (copying := self._copying.get(file.name)) is not None:
            await copying.wait()
        if self._has(file):
            return
        done = self._copying[file.name] = asyncio.Event()
        try:
            for source in sources:
                if (data := await self._read_from(source, file)) is not None:
                    await self.put(file, data, frees_space=frees_space)
                    return
        finally:
            del self._copying[file.name]
            done.set()
        raise BadFileError(file.name, "is missing or damaged, and no running archiver has a copy")

    async def _read_from(self, source: Address, file: StoredFile) -> bytes | None:
        try:
            return await read_file(self._log, source, file)
        except (UnansweredError, StoreError):
            return None

    async def repair(self, view: ArchiveView, is_current: Callable[[], bool]) -> None:
        """Copy the missing files of a view, newest first, for as long as it is the current one."""
        if self.is_shared:
            await self._check_damaged(view)
            return
        await self._known_sizes()
        failure: StoreError | None = None
        for file in reversed(self.missing(view)):
            was_damaged = file.name in self._damaged
            try:
                await self.fetch(file, self.peers(), frees_space=False)
            except StoreError as error:
                if not is_current():
                    return
                failure = failure or error
            else:
                if was_damaged:
                    self._warn(f"{file.name} was damaged, and is repaired from another archiver")
        if failure is not None:
            raise failure

    async def _check_damaged(self, view: ArchiveView) -> None:
        """Verify the files that have failed a read. An operator may have put them back."""
        for file in self.missing(view):
            await self._verify(file, is_paced=False)
            self._damaged.discard(file.name)

    async def replicate(
        self, files: Sequence[StoredFile], own: Address, copies_min: int, *, frees_space: bool
    ) -> None:
        """Have every live peer copy new files (rule `stored-before-named`)."""
        if self.is_shared:
            return
        asks = [
            self._ask_to_copy(peer, files, own, frees_space=frees_space) for peer in self.peers()
        ]
        problems = await asyncio.gather(*asks)
        if (copies := 1 + problems.count(None)) < copies_min:
            why = next(filter(None, problems), "start more archivers")
            raise StoreError(
                f"a new file has {copies} of the {copies_min} copies that it needs: {why}"
            )

    async def _ask_to_copy(
        self, peer: Address, files: Sequence[StoredFile], own: Address, *, frees_space: bool
    ) -> str | None:
        """Return why a peer has not copied the files; None if it has."""
        asking = asyncio.ensure_future(
            self._log.archive.connection.query(
                peer,
                lambda request, burst: CopyArchiveFiles(
                    request, burst, own, tuple(files), frees_space
                ),
                _COPY_BUDGET_S,
            )
        )
        try:
            while not asking.done() and peer in self.peers():
                await asyncio.wait([asking], timeout=_POLL_S)
            result = asking.result() if asking.done() else None
        except UnansweredError:
            result = None
        finally:
            asking.cancel()
        if isinstance(result, ArchiveProblem):
            return f"the archiver at {peer} reports: {result.text}"
        return None if isinstance(result, Completed) else f"the archiver at {peer} did not answer"

    # Deletion and scrub.

    async def delete_garbage(self, view: ArchiveView) -> None:
        """Delete the files that no later manifest can list (rule `garbage-by-number`)."""
        listed = {file.name for file in files_of(view)}
        kept = listed | {key_index_name(file.name) for file in view.manifest.files}
        kept |= {starts_name(name) for name in listed if name.endswith(MANIFEST)}
        garbage = [name for name in await self._known_sizes() if name not in kept]
        if self.is_shared:
            # Another archiver may have built an index since the last listing.
            garbage = [key_index_name(name) for name in garbage if name.endswith(DATA)] + garbage
        leased = self.leases.highest_number()
        for name in dict.fromkeys(garbage):
            number = number_in(name, self.cluster)
            if number is not None and number > leased and number <= view.manifest.number:
                await self.delete(name)
        self._damaged &= listed

    async def delete(self, name: str) -> None:
        """Delete a file, if it exists."""
        await self.store.delete(name)
        (await self._known_sizes()).pop(name, None)

    async def scrub(self, current: Callable[[], Awaitable[ArchiveView]]) -> None:
        """Verify each file once, at a limited rate. An object store is only listed."""
        view = await current()
        sizes = await self.list_files()
        for file in files_of(view):
            try:
                if self.is_shared:
                    _check_listed(file, sizes)
                elif self._has(file):
                    await self._verify(file, is_paced=True)
            except BadFileError as error:
                # The worker may have replaced and deleted the file since.
                if file in files_of(await current()):
                    self._warn(str(error))
                    self.on_damage(error)

    async def _verify(self, file: StoredFile, *, is_paced: bool) -> None:
        digest = xxh3_64()
        for position in range(0, file.size, CHUNK_BYTES):
            length = min(CHUNK_BYTES, file.size - position)
            digest.update(await self.store.get(file.name, position, length, fresh=not position))
            if is_paced:
                await self._log.endpoint.sleep(length / _SCRUB_BYTES_PER_S)
        if digest.intdigest() != file.digest:
            raise BadFileError(file.name, "is damaged: it fails its digest")


def _check_listed(file: StoredFile, sizes: dict[str, int]) -> None:
    if sizes.get(file.name) != file.size:
        raise BadFileError(file.name, "is missing from the store, or has another size")


async def read_file(log: LogClient, source: Address, file: StoredFile) -> bytes:
    """Return a whole, verified file from an archiver. May raise UnansweredError and StoreError."""
    buffer, chunk = io.BytesIO(), TransferSize(CHUNK_BYTES)
    while (position := buffer.tell()) < file.size:
        length, began = min(chunk.size, file.size - position), log.endpoint.now()
        make = partial(ReadArchiveFile, name=file.name, position=position, length=length)
        result = await log.archive.connection.query(source, make, _CHUNK_BUDGET_S)
        if isinstance(result, ArchiveProblem) and not result.file:
            raise StoreError(f"the archiver at {source} reports: {result.text}")
        if not isinstance(result, FileChunk) or len(result.data) != length:
            raise BadFileError(file.name, f"is missing at the archiver at {source}")
        buffer.write(result.data)
        chunk.record(length, log.endpoint.now() - began)
    data = buffer.getvalue()
    check_digest(file, data)
    return data
