"""The format of starts files."""

import pytest
from msgspec.structs import replace

from corfu.archiver.files.manifest import MANIFEST, Manifest, stored_file
from corfu.archiver.files.starts_file import decode_starts, starts_name
from corfu.archiver.stores.store import BadFileError
from tests.integration.releases import unpacked


def test_stored_starts_file_is_valid_only_for_its_manifest(tmp_path):
    (path,) = unpacked("c18b4955", tmp_path).glob("*.manifest")
    file = stored_file(bytes(8), 1, MANIFEST, path.read_bytes())
    starts = decode_starts(file, data := (tmp_path / starts_name(path.name)).read_bytes())
    assert starts == Manifest.decode(file, path.read_bytes()).partition_starts
    assert {partition: start for (_, partition), start in starts.items()} == {0: 3, 1: 1}
    with pytest.raises(BadFileError):
        decode_starts(replace(file, digest=1), data)
