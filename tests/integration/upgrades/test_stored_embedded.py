"""The stored folders of embedded logs."""

from collections import defaultdict

import pytest

import corfu.sync
from tests.integration.releases import unpacked

pytestmark = [pytest.mark.processes, pytest.mark.more]

FILE_BYTES = 4 << 20


def has_secret(folder):
    return any(b"secret" in path.read_bytes() for path in folder.iterdir())


def test_stored_folder_keeps_its_records_policies_and_pending_erasure(tmp_path):
    folder = unpacked("e43e315a", tmp_path) / "local"
    assert has_secret(folder)
    with corfu.sync.local(folder, file_bytes=FILE_BYTES) as log:
        prices = log.stream("prices")
        assert log.streams() == ["prices", "users"]
        assert log.table("users").items() == [(b"bob", b"2")]
        assert [(each.position.index, each.data) for each in prices.scan()] == [(1, b"2")]
        prices.append("3", key="tea")
        log.purge()
        assert [each.data for each in prices.scan()] == [b"3"]
        assert not has_secret(folder)


def test_stored_folder_keeps_its_large_records_and_skips_an_incomplete_one(tmp_path):
    with corfu.sync.local(unpacked("1f944475", tmp_path) / "local", file_bytes=FILE_BYTES) as log:
        found = [(each.key, each.data) for each in log.scan()]
    assert found == [(b"segment", b"a" * 2_000_000), (b"journal", b"b" * 2_000_000)]


def test_stored_folder_with_compact_state_records_keeps_its_records(tmp_path):
    """The stored log has 600 records in files of 8 KiB, and its process was killed."""
    folder = unpacked("b0279785", tmp_path) / "local"
    for count in (600, 601):
        with corfu.sync.local(folder, file_bytes=FILE_BYTES) as log:
            assert [int(record.data) for record in log.scan()] == list(range(count))
            log.append(b"%d" % count)


def test_stored_folder_without_indexes_answers_reads_by_key(tmp_path):
    compared = 0
    with corfu.sync.local(unpacked("3368f5f5", tmp_path) / "embedded") as log:
        for stream in map(log.stream, log.streams()):
            by_key = defaultdict(list)
            for record in stream.scan():
                by_key[record.key].append(record)
            by_key.pop(None, None)
            for key, records in by_key.items():
                assert list(stream.scan(key=key)) == records
                assert stream.last(key=key) == records[-1]
                compared += 1
    assert compared
