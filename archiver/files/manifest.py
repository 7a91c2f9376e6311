"""The manifest, which lists the archive's data files, and the names of all files. No I/O.

A large manifest is stored as a *root* file and *pages*, the nodes of its `FileTree`. The root
includes the last node of each level, so a commit that changes only the newest files writes no page.

Field names are a stored format; see docs/internals/formats.md.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from msgspec import DecodeError, Raw, Struct, field, msgpack
from msgspec.structs import asdict, replace
from xxhash import xxh3_64_intdigest

from corfu.archiver.stores.store import BadFileError
from corfu.errors import UsageError
from corfu.messages import EVERY_START, StoredFile
from corfu.types import ClusterId, Offset, Range, StreamId

from .file_tree import DataFile as DataFile
from .file_tree import FileTree, Node

PartitionKey = tuple[int, int]
"""A Kafka topic's generation, and a partition number."""

DATA, MANIFEST, PAGE, KEY_INDEX, ERASURES = "data", "manifest", "page", "keys", "erasures"

_HEAD = struct.Struct("<8sH")
_MAGIC, _PAGE_MAGIC = b"CORFUMAN", b"CORFUPAG"
_VERSION, _VERSION_WITH_PAGES, _VERSION_WITH_ERASURES = 1, 2, 3
"""Older programs would drop the erasure files from the next manifest, and from a backup."""
_ORIGINAL_FIELDS = 6
"""Later fields of a manifest are stored only if they are set, so old manifests keep their bytes."""

_NAME = re.compile(
    r"([0-9a-f]{16})-([0-9]{12})-[0-9a-f]{16}\.(?:data|manifest|page|keys|starts|erasures)"
)


class CompactionProgress(Struct, frozen=True, gc=False):
    """How far a stream is compacted.

    Attributes:
        until: The last complete compaction covered the offsets below this one.
        passed: Records may have been removed because of later ones below this offset.
        due_ms: The cluster time at which the next tombstone can be dropped; 0 if there is none.
        dropped_until: The offset after the highest tombstone that was dropped.
        dropped_in: The number of the manifest in which a tombstone was last dropped.
    """

    until: Offset = Offset(0)
    passed: Offset = Offset(0)
    due_ms: int = 0
    dropped_until: Offset = Offset(0)
    dropped_in: int = 0


class PartitionCutoff(Struct, frozen=True, array_like=True, gc=False):
    """The log offset below which retention or DeleteRecords has deleted a partition.

    Attributes:
        offset: The offset after the last deleted record.
        revision: Like `StreamState.start_revision`. It is `EVERY_START` until the worker has
            obtained a revision that no reader can have accepted before the deletion. It is 0 if
            the cutoff deletes nothing that native readers get.
    """

    offset: Offset
    revision: int = EVERY_START


class Manifest(Struct, frozen=True):
    """One immutable version of the archive.

    Attributes:
        number: Counts the manifests of a cluster, from 1.
        end: The files have all kept records below this offset.
        files: The data files, sorted by their start.
        partition_starts: The Kafka offset after the last record of each partition that retention
            or a trim has removed from the files.
        compactions: The progress of each stream that was ever compacted.
        partition_cutoffs: The cutoffs that are above the start of their topic's stream.
        partition_ends: The next Kafka offset of each partition, until the first gateway starts.
        erasures: The files of the list of erasures, oldest first; see `erasure_list.py`.
        repeats_after: If not None, the data files may have records of the erasures that were listed
            after the manifest with this number, because of a restore or a rebuild.
    """

    number: int = 0
    end: Offset = Offset(0)
    files: FileTree = field(default_factory=FileTree)
    partition_starts: dict[PartitionKey, int] = field(default_factory=dict)
    compactions: dict[StreamId, CompactionProgress] = field(default_factory=dict)
    partition_cutoffs: dict[PartitionKey, PartitionCutoff] = field(default_factory=dict)
    partition_ends: dict[PartitionKey, int] = field(default_factory=dict)
    erasures: tuple[StoredFile, ...] = ()
    repeats_after: int | None = None

    def pages(self) -> list[StoredFile]:
        """Return the files that every archiver has beside the root: pages and erasure files."""
        return [*self.files.pages(), *self.erasures]

    def encode(self, previous: ManifestRoot | None = None) -> bytes:
        """Return the bytes of the manifest's file. It lists all files unless they have pages.

        The fields that equal those of a `previous` root are not encoded again.
        """
        fields, defaults = asdict(self), asdict(Manifest())
        for name in self.__struct_fields__[_ORIGINAL_FIELDS:]:
            if fields[name] == defaults[name]:
                del fields[name]
        if previous is not None:
            for name in fields.keys() & previous.encoded.keys():
                if fields[name] == getattr(previous.fields, name):
                    fields[name] = previous.encoded[name]
        levels, last = [], self.files.root
        while last.children:
            *others, last = last.children
            levels.append([node.page for node in others])
        if levels and all(map(all, levels)):
            version, fields = _VERSION_WITH_PAGES, fields | {"files": last.files, "pages": levels}
        else:
            version, fields = _VERSION, fields | {"files": list(self.files)}
        head = _HEAD.pack(_MAGIC, _VERSION_WITH_ERASURES if self.erasures else version)
        return head + msgpack.encode(fields)

    def with_pages(self, cluster: ClusterId) -> tuple[Manifest, dict[StoredFile, bytes]]:
        """Return the manifest with a page for each node outside its root, and the new pages."""
        pages = {}

        def stored(node: Node) -> Node:
            if node.page is not None:
                return node
            children = [stored(child) for child in node.children]
            data = ManifestPage.of(Node(node.files, children)).encode()
            pages[file := stored_file(cluster, self.number, PAGE, data)] = data
            return Node(node.files, children, file)

        def in_root(node: Node) -> Node:
            others, last = node.children[:-1], node.children[-1:]
            return Node(node.files, [*map(stored, others), *map(in_root, last)])

        return replace(self, files=FileTree(in_root(self.files.root))), pages

    def stored(
        self, cluster: ClusterId, previous: ManifestRoot | None = None
    ) -> tuple[StoredFile, bytes]:
        """Return the manifest's file and its content. The name also encodes a `Fingerprint`."""
        digest = xxh3_64_intdigest(data := self.encode(previous))
        listed = files_digest(self.files) | bool(self.partition_cutoffs)
        name = _name(cluster, self.number, digest ^ listed, MANIFEST)
        return StoredFile(name, len(data), digest), data

    @staticmethod
    def decode(
        file: StoredFile, data: bytes, read_page: Callable[[StoredFile], bytes] | None = None
    ) -> Manifest:
        """Decode a manifest's file and its pages. `read_manifest` reads them asynchronously.

        Raises:
            BadFileError: A file is damaged.
            UsageError: A later version has written it.
        """

        def node_of(stored: StoredFile) -> Node:
            assert read_page is not None, "the manifest has pages"
            page = ManifestPage.decode(stored, read_page(stored))
            return Node(page.files, [node_of(each) for each in page.pages], stored)

        root = ManifestRoot.decode(file, data)
        return root.manifest([[node_of(each) for each in level] for level in root.pages])


class _RootFiles(Struct):
    files: tuple[DataFile, ...] = ()
    pages: tuple[tuple[StoredFile, ...], ...] = ()


class ManifestRoot(NamedTuple):
    """The content of a manifest's own file.

    Attributes:
        fields: The manifest without its data files.
        files: The files of the tree's last leaf, or all files if there are no pages.
        pages: The other children of each branch above that leaf, from the top down.
        encoded: The stored form of the fields, some of which have an item for each stream.
    """

    fields: Manifest
    files: Sequence[DataFile]
    pages: Sequence[Sequence[StoredFile]]
    encoded: Mapping[str, Raw]

    @staticmethod
    def decode(file: StoredFile, data: bytes, previous: ManifestRoot | None = None) -> ManifestRoot:
        """Decode a manifest's file. Raises like `Manifest.decode`.

        The result shares its unchanged fields with a `previous` root.
        """
        with _decoding(file, data, _VERSION_WITH_ERASURES) as body:
            stored = msgpack.decode(body, type=dict[str, Raw])
            lists = {name: stored.pop(name) for name in ("files", "pages") if name in stored}
            listed = msgpack.decode(msgpack.encode(lists), type=_RootFiles)
            encoded = {name: stored[name] for name in Manifest.__struct_fields__ if name in stored}
            same = {
                name: getattr(previous.fields, name)
                for name, raw in encoded.items()
                if previous is not None and previous.encoded.get(name) == raw
            }
            changed = {name: raw for name, raw in encoded.items() if name not in same}
            fields = msgpack.decode(msgpack.encode(changed), type=Manifest)
        return ManifestRoot(replace(fields, **same), listed.files, listed.pages, encoded)

    def manifest(self, levels: Sequence[Sequence[Node]]) -> Manifest:
        """Return the whole manifest, given the nodes of `pages`."""
        if not levels:
            return replace(self.fields, files=FileTree(self.files))
        node = Node(self.files)
        for others in reversed(levels):
            node = Node((), [*others, node])
        return replace(self.fields, files=FileTree(node))


class ManifestPage(Struct, frozen=True):
    """The stored form of a node: a leaf's data files, or the pages of a branch's children."""

    files: tuple[DataFile, ...]
    pages: tuple[StoredFile, ...]

    @staticmethod
    def of(node: Node) -> ManifestPage:
        """Return the page of a node whose children have pages."""
        pages = tuple(child.page for child in node.children if child.page)
        assert len(pages) == len(node.children)
        return ManifestPage(node.files, pages)

    def encode(self) -> bytes:
        """Return the bytes of the page's file."""
        return _HEAD.pack(_PAGE_MAGIC, _VERSION) + msgpack.encode(self)

    @staticmethod
    def decode(file: StoredFile, data: bytes) -> ManifestPage:
        """Decode a page's file. Raises like `Manifest.decode`."""
        with _decoding(file, data, _VERSION) as body:
            return msgpack.decode(body, type=ManifestPage)


@contextmanager
def _decoding(file: StoredFile, data: bytes, newest: int) -> Iterator[bytes]:
    """Check a file's digest and version, and yield its body."""
    check_digest(file, data)
    if len(data) > _HEAD.size and not _VERSION <= (version := _HEAD.unpack_from(data)[1]) <= newest:
        raise UsageError(
            f"{file.name} has format version {version}, and this program knows {newest}: "
            "upgrade corfu-log"
        )
    try:
        yield data[_HEAD.size :]
    except DecodeError as error:
        raise BadFileError(file.name, f"is malformed: {error}") from error


def check_digest(file: StoredFile, data: bytes) -> None:
    """Raise BadFileError unless `data` is the content of the file."""
    if (len(data), xxh3_64_intdigest(data)) != (file.size, file.digest):
        raise BadFileError(file.name, "is damaged: it fails its digest")


def stored_file(cluster: ClusterId, number: int, kind: str, data: bytes) -> StoredFile:
    """Describe a new file for the manifest with this number (rule `garbage-by-number`).

    The name includes the digest, so a repeated attempt leaves no second file behind.
    """
    digest = xxh3_64_intdigest(data)
    return StoredFile(_name(cluster, number, digest, kind), len(data), digest)


def placeholder(cluster: ClusterId, number: int, offsets: Range) -> DataFile:
    """Describe a file that is never stored, for offsets that must be cut again.

    Like any missing file, it stops their eviction (rule `archive-is-derived`).
    """
    assert offsets.start < offsets.end
    digest = xxh3_64_intdigest(struct.pack("<QQ", *offsets))
    stored = StoredFile(_name(cluster, number, digest, DATA), 0, digest)
    return DataFile(stored, *offsets, footer_at=0, footer_digest=0)


def is_placeholder(file: StoredFile) -> bool:
    """Return True for the file of a `placeholder`. Every other file has a footer or a header."""
    return not file.size


def placeholder_error(file: StoredFile) -> BadFileError:
    """Return the error of an attempt to read a placeholder."""
    return BadFileError(file.name, "has yet to be written again from the storage units")


def _name(cluster: ClusterId, number: int, digest: int, kind: str) -> str:
    return f"{cluster.hex()}-{number:012}-{digest:016x}.{kind}"


def key_index_name(data_file: str) -> str:
    """Return the name of a data file's key index. No manifest lists it."""
    return data_file.removesuffix(DATA) + KEY_INDEX


def digest_in(name: str) -> int:
    """Return the last number in the valid name of a file. For a data file, that is its digest."""
    return int(name.rpartition(".")[0][-16:], 16)


def files_digest(files: Iterable[DataFile]) -> int:
    """Return an even digest of a set of data files and their footers, whatever their names are."""
    node = files.root if isinstance(files, FileTree) else Node(list(files))
    return (2 ^ node.digest) & ~1


class Fingerprint(Struct, frozen=True):
    """The `files_digest` of a manifest, and whether it has cutoffs of partitions."""

    files: int
    has_cutoffs: bool

    @staticmethod
    def of(manifest: StoredFile) -> Fingerprint | None:
        """Return a manifest's fingerprint; None if an earlier version has named the file.

        The sequencer stores the name and the digest, so this survives the loss of the file.
        """
        bits = digest_in(manifest.name) ^ manifest.digest
        return Fingerprint(bits & ~1, bool(bits & 1)) if bits else None


def number_in(name: str, cluster: ClusterId) -> int | None:
    """Return the manifest number in a file's name; None if it is no file of this archive."""
    found = _NAME.fullmatch(name)
    return int(found[2]) if found and found[1] == cluster.hex() else None
