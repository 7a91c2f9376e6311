"""Lists and identifies the files in a journal's folder, and finds the newest valid one.

Used by recovery. It calls the `Disk` directly.
"""

from __future__ import annotations

import contextlib

from msgspec import Struct

from corfu.journal.files import LiveFile
from corfu.journal.format import (
    BATCH_HEADER_BYTES,
    FILE_BYTES_MIN,
    RECORD_HEADER_BYTES,
    SECTOR_BYTES,
    SPARE_ALLOCATED,
    VERSION_NAME,
    CutFileError,
    ForeignFileError,
    JournalIdentity,
    JournalSettings,
    Origin,
    body_of,
    decode_file_header,
    decode_record_header,
    file_seed,
    journal_serial,
    spare_name,
    spare_number,
)
from corfu.journal.scan import FoundRecord, ScannedBatch, scan_file
from corfu.journal.state import RUN_ENDS, STATE_KINDS, JournalState, decode_state
from corfu.ports import Disk
from corfu.types import Incarnation

READ_BYTES = 4096
"""Block size for reading a file that has unreadable parts: the unit of disk read errors."""


class FileOnDisk(Struct, frozen=True):
    """An identified journal file, with its bytes and the positions of unreadable blocks."""

    serial: int
    incarnation: Incarnation
    origin: Origin
    seed: int
    data: bytes
    unreadable: tuple[int, ...] = ()


def body_in(file: FileOnDisk, record: FoundRecord) -> bytes:
    """Return the body of a record found in the file."""
    start = record.position + RECORD_HEADER_BYTES
    return file.data[start : start + record.header.body_bytes]


class JournalFolder:
    """The journal files and spares in a folder. Creating it removes leftover partial files."""

    def __init__(self, disk: Disk, identity: JournalIdentity, settings: JournalSettings) -> None:
        self.disk = disk
        self.identity = identity
        self.settings = settings
        self.files: dict[int, str] = {}
        self.spares: list[str] = []
        self.next_spare = SPARE_ALLOCATED
        self.has_version_file = False
        for name in disk.names():
            serial = journal_serial(name)
            number = spare_number(name)
            if serial is not None:
                self.files[serial] = name
            elif number is not None:
                self.next_spare = max(self.next_spare, number + 1)
                self._take_spare(name)
            elif name == VERSION_NAME:
                self.has_version_file = True
            elif name.endswith(".tmp"):
                disk.remove(name)

    def _take_spare(self, name: str) -> None:
        # The size is wrong if allocation was interrupted or `file_bytes` has changed.
        if self.disk.size(name) == self.settings.file_bytes:
            self.spares.append(name)
        else:
            self.disk.remove(name)

    def free(self, serials: list[int]) -> list[str]:
        """Turn unneeded journal files into spares or remove them. Return the new spares."""
        made: list[str] = []
        for serial in serials:
            name = self.files.pop(serial)
            if (
                len(self.spares) + len(made) <= self.settings.spares_wanted
                and self.disk.size(name) == self.settings.file_bytes
            ):
                self.disk.rename(name, spare_name(serial))
                made.append(spare_name(serial))
            else:
                self.disk.remove(name)
        return made

    def find_newest(self) -> tuple[FileOnDisk, list[ScannedBatch]] | None:
        """Return the newest valid file and its batches, or None if there is none.

        A newer file in which nothing verifies was never synced, so nothing in it was acknowledged.
        A file started by recovery is valid only if that recovery completed. Otherwise it holds only
        copies, and the originals still exist.

        Raises:
            CutFileError: That file, or a newer one, is truncated.
        """
        for serial in sorted(self.files, reverse=True):
            self._refuse_cut(serial)
            file = self.open(serial)
            if file is None:
                continue
            batches = scan_file(file.data, file.seed, None)
            if batches and not is_incomplete_recovery(file, batches):
                return file, batches
        return None

    def open(self, serial: int) -> FileOnDisk | None:
        """Read and identify a journal file. Return None if nothing in it has that serial.

        Raises:
            ForeignFileError: The file belongs to another cluster, owner or incarnation.
        """
        name = self.files[serial]
        data, unreadable = self._read(name)
        writer = self._writer(name, serial, data[:SECTOR_BYTES])
        if writer is not None:
            incarnation, origin = writer
            seed = file_seed(incarnation, serial, origin)
            return FileOnDisk(serial, incarnation, origin, seed, data, unreadable)
        # The header is damaged, or the file was recycled and never got one. Try each possible seed:
        # any data that verifies identifies the writer.
        for incarnation in self.identity.bounds():
            for origin in Origin:
                seed = file_seed(incarnation, serial, origin)
                if scan_file(data, seed, None):
                    return FileOnDisk(serial, incarnation, origin, seed, data, unreadable)
        return None

    def header_of(self, serial: int) -> LiveFile | None:
        """Describe a file from its header alone, without its end. Return None if it is bad."""
        name = self.files[serial]
        try:
            sector = self.disk.read(name, 0, SECTOR_BYTES)
        except OSError:
            # The caller then reads the whole file and reports any damage.
            return None
        writer = self._writer(name, serial, sector)
        if writer is None:
            return None
        return LiveFile(None, file_seed(writer[0], serial, writer[1]), self.disk.size(name))

    def ends_of(self, state: JournalState) -> dict[int, int | None]:
        """Return the end of every live file, reading those that a compact record omits.

        An end is None if all the files that recorded it are missing or damaged.
        """
        ends = dict(state.ends)
        for run in reversed(state.runs):
            for serial in reversed(run):
                for successor in range(serial + 1, serial + 1 + RUN_ENDS):
                    if serial in ends:
                        break
                    assert successor in run
                    for listed, end in self._first_ends(successor).items():
                        ends.setdefault(listed, end)
        return {serial: ends.get(serial) for run in state.runs for serial in run}

    def _first_ends(self, serial: int) -> dict[int, int | None]:
        """Return the ends in the state record that starts a file, or none if it is unreadable."""
        file = self.header_of(serial) if serial in self.files else None
        if file is None:
            return {}
        name = self.files[serial]
        position = SECTOR_BYTES + BATCH_HEADER_BYTES
        try:
            data = self.disk.read(name, position, RECORD_HEADER_BYTES)
            header = decode_record_header(memoryview(data), 0, position, file.seed)
            if header is None or header.kind not in STATE_KINDS:
                return {}
            data += self.disk.read(name, position + len(data), header.body_bytes)
        except OSError:
            # The caller tries the next file.
            return {}
        body = body_of(memoryview(data), 0, header)
        return {} if body is None else decode_state(bytes(body), header.kind).ends

    def _refuse_cut(self, serial: int) -> None:
        """Raise CutFileError if one of the newest files is shorter than when it was created.

        A file is synced at full length before it gets its name, so no crash can shorten it. The
        missing end may have held acknowledged records, yet the rest would look intact. This does
        not apply to older files: their end is recorded, so truncation is reported as damage.
        """
        name = self.files[serial]
        length = self.disk.size(name)
        made = FILE_BYTES_MIN
        with contextlib.suppress(OSError):
            # The old header of a recycled file also gives the right length.
            header = decode_file_header(name, self.disk.read(name, 0, SECTOR_BYTES))
            made = FILE_BYTES_MIN if header is None else header.file_bytes
        if length < made:
            raise CutFileError(name, length, made)

    def _writer(self, name: str, serial: int, sector: bytes) -> tuple[Incarnation, Origin] | None:
        header = decode_file_header(name, sector)
        # A recycled file starts with a valid header that has another serial.
        if header is None or header.serial != serial:
            return None
        identity = self.identity
        if header.cluster != identity.cluster:
            raise ForeignFileError(name, f"cluster {header.cluster.hex()}")
        if (header.owner_kind, header.owner_id) != (identity.owner_kind, identity.owner_id):
            raise ForeignFileError(name, f"owner {header.owner_kind}/{header.owner_id}")
        if header.incarnation not in identity.bounds():
            raise ForeignFileError(name, f"unknown incarnation {header.incarnation.hex()}")
        return header.incarnation, header.origin

    def _read(self, name: str) -> tuple[bytes, tuple[int, ...]]:
        """Return a file's bytes with unreadable blocks zeroed, and those blocks' positions."""
        size = self.disk.size(name)
        try:
            return self.disk.read(name, 0, size), ()
        except OSError:
            chunks: list[bytes] = []
            unreadable: list[int] = []
            for position in range(0, size, READ_BYTES):
                length = min(READ_BYTES, size - position)
                try:
                    chunks.append(self.disk.read(name, position, length))
                except OSError:
                    # The caller reports the missing records as damaged or in doubt.
                    unreadable.append(position)
                    chunks.append(bytes(length))
            return b"".join(chunks), tuple(unreadable)


def is_incomplete_recovery(file: FileOnDisk, batches: list[ScannedBatch]) -> bool:
    """Return True if the file was written by a recovery that did not complete.

    A second batch is written only after recovery has returned, so a file with two batches is valid
    whatever damage it has. With a single damaged batch it does not matter whether recovery
    returned: nothing was acknowledged since, and the files that it copied from are freed only after
    a second batch, so they still hold everything.
    """
    if file.origin is not Origin.RECOVERED or len(batches) > 1:
        return False
    return not batches[0].completes_recovery
