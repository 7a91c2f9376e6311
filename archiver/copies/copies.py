"""Keeps an archiver's store in line with the manifest: copies, repairs, scrubs and deletes files.

With folders, each archiver fetches from its peers the listed files that it owns and lacks intact.
That one loop is repair, rebuild and rebalancing. An object store is shared, and needs no copies.
"""

from __future__ import annotations

import asyncio
import io
from collections.abc import AsyncIterator, Awaitable, Callable, Container, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial

from xxhash import xxh3_64

from corfu.archiver.files.manifest import (
    DATA,
    MANIFEST,
    Manifest,
    ManifestRoot,
    check_digest,
    is_placeholder,
    key_index_name,
    number_in,
    placeholder_error,
)
from corfu.archiver.files.manifest_loader import PAGES_IN_FLIGHT_MAX, ManifestLoader
from corfu.archiver.files.placement import FilePlacement
from corfu.archiver.files.starts_file import encode_starts, starts_name
from corfu.archiver.files.view import ArchiveView
from corfu.archiver.stores.store import ArchiveStore, BadFileError, DiskFullError, StoreError
from corfu.archiver.stores.transfer_size import TransferSize
from corfu.client.log_client import LogClient
from corfu.messages import ArchiverInfo, StoredFile
from corfu.ports import UnansweredError
from corfu.types import Address, ClusterId, Incarnation

from .damaged_copies import ReadCopy, assemble_file
from .leases import FileLeases
from .local_files import LocalFiles
from .peers import CHUNK_BYTES, NO_COPY, Peers, PlacedFileReader, read_chunk

PASS_S = 10.0
"""Repairs and handovers pause after this long, so that garbage is deleted in between."""

_SCRUB_BYTES_PER_S = 8 << 20

_DELETIONS_IN_FLIGHT_MAX = 32


def files_of(view: ArchiveView) -> list[StoredFile]:
    """Return the manifest's root and pages, and the files that it lists."""
    own, manifest = view.status.manifest, view.manifest
    return [] if own is None else [own, *manifest.pages(), *(e.stored for e in manifest.files)]


class Copies:
    """The files of one archiver. Every call may raise StoreError.

    Attributes:
        store: The archiver's folder, or the object store.
        is_shared: Whether all archivers use the same store.
        leases: The leases of backups, which delay the deletion of replaced files.
        local: What the store has, lacks and does not need.
        remote: The other archivers.
        reader: Reads any file, wherever it is stored.
        suspects: The files of other owners that have failed a read here.
        without_source: The files of which the last `repair` has found no intact copy.
        new_files: The files for one manifest of which `store_new` has stored a copy in any folder.
        repaired: Counts the files that were copied here after their commit.
    """

    def __init__(
        self,
        log: LogClient,
        store: ArchiveStore,
        own_id: Incarnation,
        warn: Callable[[str], None],
        leases: FileLeases,
        *,
        own: Callable[[], Address],
        require_room: Callable[[str, int], None],
        is_shared: bool,
    ) -> None:
        """`require_room` raises StoreError if the folder has no room to repair a file of a size."""
        self._require_room = require_room
        self.store = store
        self.is_shared = is_shared
        self.leases = leases
        self.cluster = ClusterId(bytes.fromhex(log.cluster))
        self._log = log
        self.own_id = own_id
        self._warn = warn
        self.local = LocalFiles(own_id, is_shared=is_shared)
        self.remote = Peers(log, self.local, own_id, own)
        self.reader = PlacedFileReader(log, store, self.local, self.remote)
        self.suspects: dict[str, StoredFile] = {}
        self.without_source: set[str] = set()
        self.new_files: set[str] = set()
        self.repaired = 0
        self._has_listed = False
        self._manifests = ManifestLoader()
        self._unstored: set[StoredFile] = set()
        """The parts of manifests that were loaded while the disk had no room for them."""
        self._staged: list[tuple[str, bytes]] = []
        """The new files that peers are copying from this archiver's memory."""
        self._busy: dict[str, asyncio.Event] = {}
        self._repairing = asyncio.Lock()
        """Limits the memory of repairs to one file."""

    @property
    def placement(self) -> FilePlacement:
        """The placement that this archiver follows."""
        return self.local.placement

    @property
    def is_retiring(self) -> bool:
        """Whether an operator has retired this archiver."""
        return self.placement.is_retiring(self.own_id)

    @property
    def in_transfer(self) -> list[str]:
        """The files that are being copied, verified or deleted. A listing may omit them."""
        return list(self._busy)

    def has_room_for_index(self, name: str) -> bool:
        """Return False if a file's key index would take space that appends and cuts need."""
        if not self.is_shared:
            try:
                self._require_room(key_index_name(name), 0)
            except DiskFullError:
                return False
        return True

    async def list_files(self) -> dict[str, int]:
        """List the store again, which finds files that have vanished or were written late."""
        before = set(self.local.sizes)
        # Other archivers write to a shared store, so only files committed by now must be listed.
        expected = self.local.listed_files if self.is_shared else []
        listed = await self.store.sizes(self.cluster.hex())
        # Keep the files that were written during the listing.
        added = {name: size for name, size in self.local.sizes.items() if name not in before}
        self.local.on_listing(listed | added)
        for file in expected:
            if listed.get(file.name) != file.size and self.local.listed(file.name):
                self.local.on_damage(file.name)
        self._has_listed = True
        return self.local.sizes

    async def _known_sizes(self) -> dict[str, int]:
        return self.local.sizes if self._has_listed else await self.list_files()

    def on_damage(self, error: BadFileError) -> None:
        """Record that a file has failed a read, so that it is copied again."""
        name, local = error.name, self.local
        self.reader.on_damage(name)
        if local.listed(name) if self.is_shared else name in local.sizes:
            local.on_damage(name)
        elif (file := local.listed(name)) is not None and not local.owns(name):
            self.suspects[name] = file

    async def read_own(self, name: str, position: int, length: int) -> bytes:
        """Return a range of this archiver's own copy of a file."""
        for staged, data in self._staged:
            if staged == name and position + length <= len(data):
                return data[position : position + length]
        return await self.store.get(name, position, length)

    async def put(self, file: StoredFile, data: bytes, *, frees_space: bool) -> None:
        """Store a file. For a manifest with starts of partitions, first store its starts file."""
        if file.name.endswith(MANIFEST):
            root = ManifestRoot.decode(file, data, self.last_root)
            if root.fields.partition_starts:
                copy = encode_starts(file, root.encoded["partition_starts"])
                await self._put(starts_name(file.name), copy, frees_space=frees_space)
        await self._put(file.name, data, frees_space=frees_space)

    async def _put(self, name: str, data: bytes, *, frees_space: bool) -> None:
        await self._known_sizes()
        await self.store.put(name, data, frees_space=frees_space)
        self.local.on_stored(name, len(data))

    # Manifests.

    @property
    def last_root(self) -> ManifestRoot | None:
        """The root of the last manifest that was loaded."""
        return self._manifests.root

    async def put_pages(self, pages: Mapping[StoredFile, bytes], *, frees_space: bool) -> None:
        """Store pages and read them back. A peer copies them when it receives their manifest."""

        async def put(file: StoredFile) -> None:
            async with self.locked(file.name):
                await self._put(file.name, pages[file], frees_space=frees_space)
                await self._read_back(file)

        files = list(pages)
        await self._known_sizes()
        for at in range(0, len(files), PAGES_IN_FLIGHT_MAX):
            puts = map(put, files[at : at + PAGES_IN_FLIGHT_MAX])
            for error in filter(None, await asyncio.gather(*puts, return_exceptions=True)):
                raise error

    async def restore_pages(self, view: ArchiveView) -> None:
        """Store the pages again that a listing after `view` has not found.

        No running archiver reads them again, so their loss would show only after a restart.
        """
        for page in view.manifest.files.pages():
            if self.local.listed(page.name) and not self.local.has(page):
                await self._restore_page(page)

    async def _restore_page(self, page: StoredFile) -> bool:
        """Store a page from memory. Return False if the file is no page of the loaded manifest."""
        if (data := self._manifests.page_content(page)) is not None:
            await self.put_pages({page: data}, frees_space=True)
            self._warn(
                f"{page.name} was missing or damaged, and is rebuilt; "
                "check the disk if this repeats"
            )
        return data is not None

    async def load_manifest(
        self,
        file: StoredFile,
        source: Address | None = None,
        *,
        verified: Mapping[StoredFile, bytes] | None = None,
    ) -> Manifest:
        """Return a manifest. Its files are copied if necessary, preferably from `source`.

        `verified` has the pages that `put_pages` has just read back.
        """

        async def read(part: StoredFile) -> bytes:
            return (verified or {}).get(part) or await self.read_whole(part, source)

        manifest = await self._manifests.load(file, read)
        if unstored := set(self._unstored):
            for page in filter(unstored.__contains__, manifest.files.pages()):
                await self.read_whole(page, source)
            self._unstored -= unstored
        return manifest

    async def follow_manifest(self, file: StoredFile) -> Manifest:
        """Like `load_manifest`, but also on a full disk, which needs it to delete its garbage."""

        async def read(part: StoredFile) -> bytes:
            try:
                return await self.read_whole(part)
            except DiskFullError:
                for source in self.peers():
                    if (data := await self._read_from(source, part)) is not None:
                        self._unstored.add(part)
                        return data
                raise

        if self.is_shared and (manifest := self._manifests.loaded(file)) is not None:
            return manifest
        return await self._manifests.load(file, read)

    async def read_whole(self, file: StoredFile, source: Address | None = None) -> bytes:
        """Return a manifest's root or one of its `pages`, copied from a peer if necessary."""
        for is_last in (self.is_shared, True):
            if not self.is_shared:
                others = [each for each in self.peers() if each != source]
                await self.fetch(file, [source, *others] if source else others, frees_space=True)
            try:
                check_digest(file, data := await self.store.get(file.name, 0, file.size))
            except BadFileError as error:
                self.on_damage(error)
                if is_last:
                    raise
            else:
                return data
        raise AssertionError("the last attempt returns or raises")

    # Copies between folders.

    def peers(self) -> list[Address]:
        """Return the addresses of the other live archivers."""
        return [each.address for each in self._log.archive.archivers if each.id != self.own_id]

    def owners(self, name: str) -> list[Address]:
        """Return the addresses of the live owners of a file, in the order of their rank."""
        return [e.address for e in self.remote.ranked(name) if self.placement.owns(e.id, name)]

    @asynccontextmanager
    async def locked(self, name: str) -> AsyncIterator[None]:
        """Exclude other work on a file, and list it as `in_transfer`."""
        while (busy := self._busy.get(name)) is not None:
            await busy.wait()
        self._busy[name] = asyncio.Event()
        try:
            yield
        finally:
            self._busy.pop(name).set()

    async def fetch(
        self, file: StoredFile, sources: Sequence[Address], *, frees_space: bool
    ) -> None:
        """Copy a file, unless it is here. If no source has it intact, combine the copies."""
        await self._known_sizes()
        async with self.locked(file.name):
            if self.local.has(file):
                return
            for source in sources:
                if (data := await self._read_from(source, file)) is not None:
                    await self.put(file, data, frees_space=frees_space)
                    return
            await self.put(file, await self._assemble(file, sources), frees_space=frees_space)

    async def _assemble(self, file: StoredFile, sources: Sequence[Address]) -> bytes:
        """Return a file of which no source has sent an intact copy. Raises BadFileError."""
        silent = [each for each in sources if each in self.remote.unreachable]
        if (listed := self.local.data_file(file.name)) is not None:
            own = [self.store.get] if file.name in self.local.sizes else []
            others = copies_at(self._log, [each for each in sources if each not in silent])
            with suppress(BadFileError):
                return await assemble_file(listed, [*own, *others])
        if silent:
            why = f"is missing or damaged, and the archiver at {silent[0]} is unreachable from here"
            raise BadFileError(file.name, why)
        raise BadFileError(file.name, NO_COPY)

    async def _read_from(self, source: Address, file: StoredFile) -> bytes | None:
        if source in self.remote.unreachable:
            return None
        try:
            return await read_file(self._log, source, file)
        except UnansweredError:
            self.remote.unreachable.add(source)
            return None
        except StoreError:
            return None

    async def repair(self, is_current: Callable[[], bool], urgent: Container[str] = ()) -> None:
        """Copy missing files, for a limited time. A failure counts only if the view is current.

        Evictions wait for the `urgent` files, so those may use as much of the disk as a cut.
        """
        local, until = self.local, self._log.endpoint.now() + PASS_S
        failure: StoreError | None = None
        failed: dict[str, StoredFile] = {}
        self.without_source = set()
        for file in reversed(list(local.missing.values())):
            if self._log.endpoint.now() > until:
                break
            try:
                if file.name in local.missing:
                    await self._repair(file, is_urgent=file.name in urgent)
            except StoreError as error:
                failure, failed[file.name] = failure or error, file
                if isinstance(error, BadFileError):
                    self.without_source.add(file.name)
        if failure is not None:
            # The next pass tries them last.
            local.missing = {k: v for k, v in failed.items() if k in local.missing} | local.missing
            if is_current() and not local.missing.keys().isdisjoint(failed):
                raise failure

    async def _repair(self, file: StoredFile, *, is_urgent: bool = False) -> None:
        if is_placeholder(file):
            raise placeholder_error(file)
        if await self._restore_page(file):
            return
        if self.is_shared:
            # An operator may have put the file back.
            await self.verify(file)
            self.local.on_stored(file.name, file.size)
            return
        async with self._repairing:
            if not is_urgent and file.name.endswith(DATA):
                self._require_room(file.name, file.size)
            was_damaged = file.name in self.local.damaged
            await self.fetch(file, self.remote.sources(file.name), frees_space=False)
        self.repaired += 1
        if was_damaged:
            self._warn(
                f"{file.name} was damaged, and is repaired from another archiver; "
                "check the disk if this repeats"
            )

    async def verify_or_repair(self, file: StoredFile) -> None:
        """Return once the disk has returned an intact copy of a file."""
        await self._known_sizes()
        for is_last in (False, True):
            if not self.local.has(file):
                await self._repair(file)
            try:
                # The lock waits for a deletion that began under an earlier placement.
                async with self.locked(file.name):
                    return await self.verify(file)
            except BadFileError as error:
                self.on_damage(error)
                if is_last:
                    raise
        raise AssertionError("the last attempt returns or raises")

    # New files.

    async def store_new(
        self, file: StoredFile, data: bytes, copies_min: int, *, frees_space: bool
    ) -> None:
        """Store a new file on its owners. The next archivers substitute for those that fail."""
        placement, number = self.placement, number_in(file.name, self.cluster)
        self.new_files = {e for e in self.new_files if number_in(e, self.cluster) == number}
        if placement.state is None or not placement.places(file.name):
            await self._put_new(file, data, frees_space=frees_space)
            await self._read_back(file)
            await self.replicate([file], copies_min, frees_space=frees_space)
            return

        async def store_on(archiver: ArchiverInfo) -> str | None:
            if archiver.id != self.own_id:
                return await self.remote.ask_to_copy(archiver, [file], frees_space=frees_space)
            try:
                await self._put_new(file, data, frees_space=frees_space)
                await self._accept(file)
            except StoreError as error:
                return str(error)
            return None

        left = [e for e in self.remote.ranked(file.name) if not placement.is_retiring(e.id)]
        left.sort(key=self.remote.is_slow)
        wanted, problems = max(copies_min, placement.state.copies), list[str | None]()
        self._staged.append(staged := (file.name, data))
        try:
            while left and (count := wanted - problems.count(None)):
                problems += await asyncio.gather(*map(store_on, left[:count]))
                del left[:count]
        finally:
            self._staged.remove(staged)
        if None in problems:
            self.new_files.add(file.name)
        self._require_copies(problems, copies_min)

    async def _put_new(self, file: StoredFile, data: bytes, *, frees_space: bool) -> None:
        """Store a new file, unless a failed attempt has. Replacing it would need room for both."""
        if not (file.name in self.new_files and self.local.has(file)):
            await self.put(file, data, frees_space=frees_space)
        if not self.is_shared:
            self.new_files.add(file.name)

    def on_shared_write(self, files: Sequence[StoredFile] | None) -> None:
        """Record the files that tasks have put in an object store; None if they are unknown.

        Only the worker deletes from that store, and only the files that it knows of.
        """
        if self.is_shared:
            self._has_listed &= files is not None
            for file in files or ():
                self.local.on_stored(file.name, file.size)

    async def receive(self, file: StoredFile, source: Address, *, frees_space: bool) -> None:
        """Copy a new file from the archiver that has written it."""
        await self.fetch(file, [source], frees_space=frees_space)
        if file.name.endswith(MANIFEST):
            # Rule `manifest-is-whole`: this archiver may also have missed earlier commits' pages.
            await self.load_manifest(file, source)
        if self.placement.places(file.name):
            await self._accept(file)

    async def _accept(self, file: StoredFile) -> None:
        """Raise StoreError unless the copy that was just stored counts towards a commit."""
        await self._read_back(file)
        if self.is_retiring:
            # It may already have reported that it can be stopped.
            raise StoreError("it is retiring")

    async def _read_back(self, file: StoredFile) -> None:
        """Raise BadFileError unless the store returns what was written (`checked-before-named`)."""
        try:
            await self.verify(file, fresh=False)
        except BadFileError as error:
            self.on_damage(error)
            raise

    async def replicate(
        self, files: Sequence[StoredFile], copies_min: int, *, frees_space: bool
    ) -> None:
        """Have the live peers copy new files that are stored here and belong on all archivers.

        Slow peers are asked only if the placement's copies need them. They fetch the files later.
        """
        if self.is_shared:
            return
        remote, placement = self.remote, self.placement
        peers = [each for each in remote.ranked(files[0].name) if each.id != self.own_id]
        slow = [each for each in peers if placement.state and remote.is_slow(each)]
        problems: dict[Incarnation, str | None] = {self.own_id: None}
        counted: list[str | None] = []
        for group in ([each for each in peers if each not in slow], slow):
            asks = [remote.ask_to_copy(each, files, frees_space=frees_space) for each in group]
            problems.update(zip([e.id for e in group], await asyncio.gather(*asks), strict=True))
            counted = [why for id_, why in problems.items() if not self.placement.is_retiring(id_)]
            if not placement.state or counted.count(None) >= max(
                copies_min, placement.state.copies
            ):
                break
        self._require_copies(counted, copies_min)

    def _require_copies(self, problems: list[str | None], copies_min: int) -> None:
        """Raise StoreError unless enough archivers had no problem (rule `stored-before-named`)."""
        if (copies := problems.count(None)) < copies_min:
            why = next(filter(None, problems), "start more archivers")
            raise StoreError(
                f"a new file has {copies} of the {copies_min} copies that it needs: {why}"
            )

    # Deletion and scrub.

    async def delete_garbage(self, view: ArchiveView) -> None:
        """Delete the files that no later manifest can list (rule `garbage-by-number`)."""
        await self._known_sizes()
        self.local.follow(view)
        leased, garbage = self.leases.highest_number(), list[str]()
        for name in self.local.unlisted:
            number = number_in(name, self.cluster)
            if number is not None and number > leased and number <= view.manifest.number:
                garbage.append(name)
        first = dict.fromkeys(name for name in garbage if name.endswith(MANIFEST))
        if self.is_shared:
            # Another archiver may have built an index since the last listing.
            first |= dict.fromkeys(key_index_name(name) for name in garbage if name.endswith(DATA))
        await self._delete_all(list(first))
        await self._delete_all([name for name in garbage if name not in first])

    async def _delete_all(self, names: Sequence[str]) -> None:
        """Delete files. An object store has a high latency, so it gets concurrent requests."""
        if not self.is_shared:
            for name in names:
                await self.delete_unlisted(name)
            return
        for at in range(0, len(names), _DELETIONS_IN_FLIGHT_MAX):
            deletions = map(self.delete_unlisted, names[at : at + _DELETIONS_IN_FLIGHT_MAX])
            for error in filter(None, await asyncio.gather(*deletions, return_exceptions=True)):
                raise error

    async def delete_unlisted(self, name: str) -> None:
        """Delete a file, unless it is listed. Only `FileHandover.drop_copy` deletes such a file."""
        if self.local.listed(name) is None:
            await self.store.delete(name)
            self.local.on_deleted(name)

    async def scrub(self, current: Callable[[], Awaitable[ArchiveView]]) -> None:
        """Verify each file once, at a limited rate. An object store is only listed."""
        view = await current()
        sizes = await self.list_files()
        for file in files_of(view):
            try:
                if self.is_shared:
                    _check_listed(file, sizes)
                elif self.local.has(file):
                    await self.verify(file, is_paced=True)
            except BadFileError as error:
                await self.report_damage(error, current)

    async def report_damage(
        self, error: BadFileError, current: Callable[[], Awaitable[ArchiveView]]
    ) -> None:
        """Log and record a failed verification, unless the file was replaced or has moved."""
        await current()
        if self.local.listed(error.name) and self.local.owns(error.name):
            self._warn(str(error))
            self.on_damage(error)

    async def verify(self, file: StoredFile, *, is_paced: bool = False, fresh: bool = True) -> None:
        """Raise BadFileError unless the store returns a whole file with the right digest."""
        digest = xxh3_64()
        for position in range(0, file.size, CHUNK_BYTES):
            length = min(CHUNK_BYTES, file.size - position)
            is_fresh = fresh and not position
            digest.update(await self.store.get(file.name, position, length, fresh=is_fresh))
            if is_paced:
                await self._log.endpoint.sleep(length / _SCRUB_BYTES_PER_S)
        if digest.intdigest() != file.digest:
            raise BadFileError(file.name, "is damaged: it fails its digest")


def _check_listed(file: StoredFile, sizes: dict[str, int]) -> None:
    if sizes.get(file.name) != file.size:
        raise BadFileError(file.name, "is missing from the store, or has another size")


async def read_file(log: LogClient, source: Address, file: StoredFile) -> bytes:
    """Return a whole, verified file from an archiver. May raise UnansweredError and StoreError."""
    check_digest(file, data := await _read_range(log, source, file.name, 0, file.size))
    return data


def copies_at(log: LogClient, sources: Sequence[Address]) -> list[ReadCopy]:
    """Return the readers of some archivers' copies, for `assemble_file`."""
    return [partial(_read_range, log, source) for source in sources]


async def _read_range(
    log: LogClient, source: Address, name: str, position: int, size: int
) -> bytes:
    buffer, chunk = io.BytesIO(), TransferSize(CHUNK_BYTES)
    while (done := buffer.tell()) < size:
        length, began = min(chunk.size, size - done), log.endpoint.now()
        buffer.write(await read_chunk(log, source, name, position + done, length))
        chunk.record(length, log.endpoint.now() - began)
    return buffer.getvalue()
