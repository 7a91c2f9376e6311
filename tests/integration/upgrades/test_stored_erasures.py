"""Stored folders with a list of erasures, a recorded purge and an erased dead letter."""

import pytest

import corfu.sync
from corfu.archiver.files.erasure_list import read_erasure_files
from corfu.archiver.files.manifest import Manifest
from corfu.messages import ErasedKey
from corfu.sequencer.state.archive import ReplaceManifest
from corfu.sequencer.state.erasures import AddErasuresAt, RecordPurge
from tests.integration.releases import read_replica, unpacked

pytestmark = pytest.mark.more


async def test_archive_lists_two_erasures_of_which_the_first_is_purged(tmp_path):
    folder = unpacked("erasures", tmp_path)
    _, _, commands = read_replica(folder / "sequencer-1")
    added = [each.erasures[0].key for each in commands if isinstance(each, AddErasuresAt)]
    assert added == [ErasedKey.of(added[0].stream, key) for key in (b"ann", b"eve")]
    assert [each.purged for each in commands if isinstance(each, RecordPurge)] == [1]

    async def read(file):
        return (folder / "archiver-1" / file.name).read_bytes()

    root = [each for each in commands if isinstance(each, ReplaceManifest)][-1].commit.manifest
    files = Manifest.decode(root, await read(root)).erasures
    assert [each.key async for rows in read_erasure_files(files, read) for each in rows] == added


def test_embedded_log_hides_an_erased_letter_and_purges_it(tmp_path):
    folder = unpacked("erasures", tmp_path) / "embedded"

    def has_value():
        return any(b"erased" in each.read_bytes() for each in folder.iterdir())

    assert has_value()
    with corfu.sync.local(folder) as log:
        assert [each.data for each in log.stream("q.dead").scan()] == [b"kept"]
        log.purge()
    assert not has_value()
