"""The trees of files and of summaries, and the pages of manifests, against plain lists."""

import math
import random
from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from xxhash import xxh3_64_intdigest

from corfu.archiver.files import file_tree
from corfu.archiver.files.catalog import Caches, Catalog
from corfu.archiver.files.data_file import Contents
from corfu.archiver.files.file_tree import DataFile, FileTree
from corfu.archiver.files.manifest import DATA, Fingerprint, Manifest, files_digest, stored_file
from corfu.archiver.files.manifest_loader import ManifestLoader
from corfu.archiver.files.stream_index import Indexer
from corfu.archiver.files.view import ArchiveView
from corfu.archiver.stores.settings import ArchiverSettings
from corfu.archiver.stores.store import BadFileError
from corfu.archiver.worker.inventory import Inventory
from corfu.archiver.worker.merges import MergePlanner
from corfu.messages import StoredFile, StreamState
from tests.integration.releases import unpacked

CLUSTER = bytes(8)


@pytest.fixture(autouse=True)
def small_nodes(monkeypatch):
    monkeypatch.setattr(file_tree, "NODE_ITEMS_MAX", 5)


def random_file(rng, records):
    """Return a file with one record of some streams, and add those to `records`."""
    start = rng.randrange(300)
    contents = Contents(start, start + rng.choice([0, 3, 80]))
    for stream in rng.sample(range(4), 2):
        at = rng.randint(start, contents.last)
        contents.add_stream(stream, at, at, rng.randint(1, 9))
    contents.last = max(each.last for each in contents.streams.values())
    stored = stored_file(CLUSTER, 1, DATA, rng.randbytes(rng.choice([8, 20, 90, 90])))
    file = DataFile(
        stored, start, contents.last + 1, 0, 0, rng.random() < 0.3, contents.outline(400)
    )
    records[file] = contents.streams
    return file


def random_edits(rng, records):
    """Yield the added and removed files of steps that grow an archive, and then shrink it."""
    for step in range(50):
        count = min(len(records), rng.randint(0, 2 if step < 30 else 16))
        for file in (removed := rng.sample(list(records), count)):
            del records[file]
        yield (
            [random_file(rng, records) for _ in range(rng.randint(0, 8 if step < 30 else 1))],
            removed,
        )


@pytest.mark.more
@pytest.mark.parametrize("seed", range(3))
async def test_edited_and_reloaded_tree_equals_a_sorted_list(seed):
    rng, records, store, reads = random.Random(seed), {}, {}, []
    versions, loader = [FileTree()], ManifestLoader()

    async def read(file):
        reads.append(file)
        return store[file]

    for number, edit in enumerate(random_edits(rng, records), 1):
        manifest, pages = Manifest(number, 9, versions[-1].edited(*edit)), {}
        if number > 10:
            manifest, pages = manifest.with_pages(CLUSTER)
        root, data = manifest.stored(CLUSTER)
        store |= {**pages, root: data}
        reads.clear()
        tree, old = (await loader.load(root, read)).files, rng.choice(versions)
        assert {*reads} == {root, *pages}
        for page in tree.pages_since(versions[-1]).removed:
            del store[page]
        assert Manifest.decode(root, data, store.__getitem__) == manifest
        del store[root]
        assert store == {page: loader.page_content(page) for page in tree.pages()}
        files, at = sorted(records, key=lambda file: (file.start, file.name)), rng.randrange(300)
        assert list(tree) == tree[:] == list(reversed(tree))[::-1] == files
        assert [f in tree for f in old] == [f in records for f in old]
        assert [*map(set, tree.changes_since(old))] == [{*files} - {*old}, {*old} - {*files}]
        assert [*tree.overlapping(at, at + 1)] == [f for f in files if f.start <= at < f.end]
        assert [*reversed([*tree.starting_below(at)]), *tree.starting_from(at)] == files
        assert Fingerprint.of(root).files == files_digest(files)
        versions.append(tree)
    assert max(each.root.height for each in versions) >= 2


async def test_load_that_fails_at_a_damaged_page_continues_from_there():
    rng, reads, loader = random.Random(0), [], ManifestLoader()
    files = FileTree(random_file(rng, {}) for _ in range(200))
    manifest, store = Manifest(1, 9, files).with_pages(CLUSTER)
    damaged = {list(store)[-1]: b"damaged"}
    root, store[root] = manifest.stored(CLUSTER)

    async def read(file):
        reads.append(file)
        return damaged.pop(file, store[file])

    with pytest.raises(BadFileError, match="page is damaged"):
        await loader.load(root, read)
    assert await loader.load(root, read) == manifest
    assert len(reads) == len(store) + 2


def test_stored_pages_are_read_and_encoded_to_the_same_bytes(tmp_path, monkeypatch):
    monkeypatch.setattr(file_tree, "NODE_ITEMS_MAX", 3)
    store = {}
    for path in unpacked("36ff9ed1", tmp_path).iterdir():
        data = path.read_bytes()
        store[StoredFile(path.name, len(data), xxh3_64_intdigest(data))] = data
    (root,) = (file for file in store if file.name.endswith(".manifest"))
    manifest = Manifest.decode(root, store[root], store.__getitem__)
    assert [file.start for file in manifest.files] == list(range(0, 200, 10))
    again, pages = Manifest(2, 200, FileTree(manifest.files), {(3, 0): 7}).with_pages(CLUSTER)
    assert again == manifest
    assert {again.stored(CLUSTER)[0], *pages, *(file.stored for file in again.files)} == {*store}


def test_files_with_equal_content_count_once_in_the_fingerprint():
    file = random_file(random.Random(0), {})
    same = [replace(file, stored=replace(file.stored, name=str(n))) for n in range(10)]
    assert files_digest(FileTree(same)) == files_digest([file])


@pytest.mark.more
@pytest.mark.parametrize("bytes_max", [1, 60_000, 10**9])
async def test_updated_inventory_has_the_sizes_of_its_files(bytes_max):
    rng, records, tree, starts = random.Random(bytes_max), {}, FileTree(), [0] * 4
    indexer = Indexer(Catalog(None, Caches(ArchiverSettings()), print), bytes_max)
    for edit in random_edits(rng, records):
        tree, stream, at = tree.edited(*edit), rng.randrange(4), rng.randrange(300)
        starts[rng.randrange(4)] += rng.randrange(30)
        states = {each: StreamState(each, start=start) for each, start in enumerate(starts)}
        view = ArchiveView(SimpleNamespace(log_start=0), Manifest(1, 9, tree), states, 0)
        inventory = await Inventory.of(indexer, None, view, {})
        own = {file: each[stream] for file, each in records.items() if stream in each}
        kept = [each for each in own.values() if starts[stream] <= each.first < at]
        assert {*indexer.catalog.files_of(view.manifest, (stream,))} == {*own}
        assert await inventory.kept_bytes(stream, 0, at) == sum(each.size for each in kept)
        after = max([starts[stream], *(each.last + 1 for each in kept)])
        assert await inventory.start_for(stream, at) == after
        shares = {
            file: sum(r.size for s, r in each.items() if r.last < starts[s])
            / sum(r.size for r in each.values())
            for file, each in records.items()
        }
        found = await inventory.dead_bytes(0.5)
        assert {e.file for e in found} == {f for f in records if shares[f] >= 0.5}
        found = await inventory.dead_bytes(math.inf, lambda each: 0 in each.streams)
        due = {f for f, share in shares.items() if share == 1 or (share and 0 in records[f])}
        assert {e.file for e in found} == due


class CountingCatalog(Catalog):
    """Counts the summaries that are read, and the batches in which they are read concurrently."""

    reads = batches = 0

    def summaries(self, files):
        self.reads += len(files)
        self.batches += bool(files)
        return super().summaries(files)


async def test_dead_bytes_reads_each_evicted_summary_once_and_concurrently():
    rng, catalog = random.Random(0), CountingCatalog(None, Caches(ArchiverSettings()), print)
    indexer, tree = Indexer(catalog, 1), FileTree(random_file(rng, {}) for _ in range(70))
    view = ArchiveView(SimpleNamespace(log_start=1000), Manifest(1, 9, tree), {}, 0)
    await indexer.index(tree)
    for expected in (70, 1), (0, 0):
        catalog.reads = catalog.batches = 0
        found = await (await Inventory.of(indexer, None, view, {})).dead_bytes(0.5)
        assert [each.file.start for each in found] == [file.start for file in tree]
        assert (catalog.reads, catalog.batches) == expected


async def test_evicted_summaries_of_one_level_are_read_concurrently():
    rng, catalog = random.Random(0), CountingCatalog(None, Caches(ArchiverSettings()), print)
    indexer, tree = Indexer(catalog, 1), FileTree(random_file(rng, {}) for _ in range(70))
    root = (await indexer.index(tree)).root
    catalog.reads = catalog.batches = 0
    assert len(await indexer.parts_of(root, {})) == 5
    assert (catalog.reads, catalog.batches) == (70, 1)
    catalog.batches = 0
    await indexer.index(tree.edited([random_file(rng, {})], []))
    assert catalog.batches <= 3, "starts below 512 have three levels"


async def test_streams_with_one_cutoff_share_the_reads_of_evicted_summaries():
    def file_at(start):
        contents = Contents(start, start)
        for stream in range(10):
            contents.add_stream(stream, start, start, 10)
        stored = stored_file(CLUSTER, start, DATA, b"")
        return DataFile(stored, start, start + 1, 0, 0, False, contents.outline(400))

    catalog = CountingCatalog(None, Caches(ArchiverSettings()), print)
    manifest = Manifest(1, 64, FileTree(map(file_at, range(64))))
    view = ArchiveView(SimpleNamespace(log_start=0), manifest, {}, 0)
    inventory = await Inventory.of(Indexer(catalog, 1), None, view, {})
    # Only the latest path is kept.
    for cutoff, reads in (20, 64 + 8), (50, 8), (20, 8):
        catalog.reads = 0
        assert {await inventory.start_for(stream, cutoff) for stream in range(10)} == {cutoff}
        assert catalog.reads == reads


@pytest.mark.more
async def test_index_beyond_its_memory_reads_few_summaries_per_commit():
    def file_at(start):
        (contents := Contents(start, start)).add_stream(1, start, start, 10)
        stored = stored_file(CLUSTER, start, DATA, b"")
        return DataFile(stored, start, start + 1, 0, 0, False, contents.outline(400))

    catalog = CountingCatalog(None, Caches(ArchiverSettings()), print)
    indexer, tree = Indexer(catalog, 60_000), FileTree(map(file_at, range(5000)))
    assert len(next((await indexer.index(tree)).root.leaves()).files) > 100
    catalog.reads = 0
    for oldest in range(100):
        tree = tree.edited([file_at(5000 + oldest)], [file_at(oldest)])
        view = ArchiveView(SimpleNamespace(log_start=oldest + 2), Manifest(1, 9, tree), {}, 0)
        inventory = await Inventory.of(indexer, None, view, {})
        assert [each.file.start for each in await inventory.dead_bytes(0.5)] == [oldest + 1]
    assert catalog.reads < 40 * 100


@pytest.mark.more
def test_merge_is_found_whenever_a_search_of_all_files_finds_one():
    rng, records, tree, planner, merges = random.Random(0), {}, FileTree(), MergePlanner(100, 3), 0
    for edit in random_edits(rng, records):
        tree = tree.edited(*edit)
        skipped = {file.name for file in tree if rng.random() < 0.2}
        while files := planner.next_merge(tree, skipped):
            assert all(file in tree and file.name not in skipped for file in files)
            tree, merges = tree.edited((), files), merges + 1
        assert not MergePlanner(100, 3).next_merge(tree, skipped)
    assert merges > 5


def test_merge_takes_fewer_files_if_their_footers_are_large():
    def merged(footer_bytes):
        data, outline = bytes(2 << 20), Contents().outline(0)
        footer_at = len(data) - footer_bytes
        files = [
            DataFile(stored_file(CLUSTER, n, DATA, data), n, n + 1, footer_at, 0, False, outline)
            for n in range(10)
        ]
        return len(MergePlanner(64 << 20, 8).next_merge(FileTree(files), ()))

    assert (merged(1000), merged(1 << 20)) == (10, 4)
