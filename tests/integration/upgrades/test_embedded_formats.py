"""The embedded log in real folders: stored ones, and one that an earlier release shares."""

import subprocess
import sys
from collections import defaultdict

import pytest

import corfu.sync
from corfu.journal.format import VERSION_NAME
from tests.integration.releases import old_environment, unpacked

pytestmark = [pytest.mark.processes, pytest.mark.more]

FILE_BYTES = 4 << 20

PUT = """
import sys, corfu.sync
with corfu.sync.local(sys.argv[1], file_bytes=4 << 20) as log:
    log.table("users").put("ada", "secret")
    log.table("users").put("bob", "kept")
"""

READ_AND_APPEND = """
import sys, corfu.sync
with corfu.sync.local(sys.argv[1], file_bytes=4 << 20) as log:
    found = [int(record.data) for record in log.scan()]
    assert found == list(range(len(found)))
    log.append(b"%d" % len(found))
    print(len(found))
"""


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


def test_stored_folder_with_compact_state_records_is_shared_again_after_a_clean_stop(tmp_path):
    """The stored log has 600 records in files of 8 KiB, and its process was killed."""
    folder = unpacked("b0279785", tmp_path) / "local"
    old = old_environment("8c6af613") | {"CORFU_LANE": "off"}

    def run(env):
        argv = sys.executable, "-c", READ_AND_APPEND, folder
        return subprocess.run(argv, env=env, capture_output=True, text=True, check=False)

    assert f"{VERSION_NAME}: format version 2, known is 1" in run(old).stderr
    for count, env in enumerate((None, old, None), 600):
        done = run(env)
        assert done.stdout == f"{count}\n", done.stderr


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


def test_old_release_shares_a_folder_until_the_first_deletion(tmp_path):
    folder = tmp_path / "local"
    env = old_environment("8c6af613") | {"CORFU_LANE": "off"}

    def run_old():
        argv = sys.executable, "-c", PUT, folder
        options = {"capture_output": True, "text": True, "timeout": 100, "cwd": tmp_path}
        return subprocess.run(argv, env=env, check=False, **options)

    for _ in range(2):
        assert run_old().returncode == 0
        with corfu.sync.local(folder, file_bytes=FILE_BYTES) as log:
            assert log.table("users").get("ada") == b"secret"
            log.stream("plain").append(b"x", unchanged_since=log.tail())
            log.stream("guarded", guarded=True).append(b"x")
            assert log.transact(lambda tx: tx.scan("plain"))
    with corfu.sync.local(folder, file_bytes=FILE_BYTES) as log:
        log.table("users").erase_key("ada", purge=True)
    assert not has_secret(folder)
    assert "format version 3; this program knows up to 2" in run_old().stderr
    with corfu.sync.local(folder, file_bytes=FILE_BYTES) as log:
        assert log.table("users").items() == [(b"bob", b"kept")]
