"""An archiver's handlers for `corfu archive rebuild`. They work without a manifest."""

from __future__ import annotations

from corfu.archiver.copies.copies import Copies
from corfu.archiver.copies.shared_store import check_shared_store
from corfu.archiver.files.follower import StateFollower, request_deadline
from corfu.archiver.files.manifest import ManifestRoot, check_digest, digest_in, number_in
from corfu.archiver.files.manifest_loader import read_manifest
from corfu.archiver.stores.store import BadFileError, StoreError
from corfu.client.log_client import LogClient
from corfu.errors import UsageError
from corfu.formats.archive_results import Completed, FileList
from corfu.messages import (
    ArchiveStatus,
    CommitManifest,
    ManifestCommit,
    StoredFile,
    WriteArchiveFile,
)


class ManifestRebuildHandler:
    """Lists and receives files. Every call may raise StoreError and UnavailableError."""

    def __init__(self, log: LogClient, follower: StateFollower, copies: Copies) -> None:
        self._log = log
        self._follower = follower
        self._copies = copies
        self._file: StoredFile | None = None
        self._received = bytearray()
        """The first bytes of `_file`. One file is received at a time."""

    async def list_files(self) -> FileList:
        """List the store. Also return the loaded manifest, whose file may be lost."""
        view = self._follower.latest
        await self._copies.list_files()
        if view is not None:
            await self._copies.restore_pages(view)
        sizes = dict(self._copies.local.sizes)
        return FileList(sizes, b"" if view is None else view.manifest.encode())

    async def write(self, query: WriteArchiveFile) -> Completed:
        """Receive a part of a file. After the last, store the file and have it copied."""
        file, copies = query.file, self._copies
        if number_in(file.name, copies.cluster) is None:
            raise StoreError(f"{file.name!r} is not the name of a file of this archive")
        if file != self._file and not query.position:
            self._file, self._received = file, bytearray()
        if file != self._file or query.position > len(self._received):
            raise StoreError(f"the transfer of {file.name} was interrupted: try again")
        self._received += query.data[len(self._received) - query.position :]
        if len(self._received) < file.size:
            return Completed()
        data, self._file, self._received = bytes(self._received), None, bytearray()
        check_digest(file, data)
        status = await self._log.archive.status(request_deadline(self._log))
        if status.config.store != self._follower.store:
            raise StoreError("it is changing to the archive's new store: try again")
        if file != status.manifest and not query.replaces and digest_in(file.name) != file.digest:
            raise StoreError(f"{file.name} is no data file with this content, nor the manifest")
        try:
            commit = await self._commit_of(query, data, status) if query.replaces else None
            await copies.store_new(file, data, status.copies_min, frees_space=False)
            if commit is not None:
                message = CommitManifest(self._log.endpoint.new_request(), commit)
                await self._log.archive.expect_report(
                    message, request_deadline(self._log), "commit"
                )
        except UsageError as error:
            raise StoreError(str(error)) from error
        return Completed()

    async def _commit_of(
        self, query: WriteArchiveFile, data: bytes, status: ArchiveStatus
    ) -> ManifestCommit:
        """Return the commit of a rebuilt manifest, if the one that it replaces is still lost."""
        if (root := ManifestRoot.decode(query.file, data)).pages:
            raise StoreError(f"{query.file.name} has pages: a rebuilt manifest must list its files")
        new, old = root.manifest([]), status.manifest
        if old is None or old.name != query.replaces or new.number != status.number + 1:
            raise StoreError(f"{query.replaces} is no longer the current manifest")
        if new.stored(self._copies.cluster)[0] != query.file or new.end > status.archived:
            raise StoreError(f"{query.file.name} has a wrong name, or ends beyond the archive")
        try:
            await read_manifest(old, self._copies.read_whole)
        except BadFileError:
            if url := status.config.store:
                # The manifest may be missing only from this archiver's bucket.
                await check_shared_store(self._log, self._copies.store, url, self._copies.own_id)
            return ManifestCommit(new.number, query.file, new.end)
        raise StoreError(f"the manifest {old.name} is intact, so it is not replaced")
