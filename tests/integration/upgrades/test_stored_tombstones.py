"""The stored manifest of an embedded log whose tombstones have two delays."""

import time
from types import SimpleNamespace

import pytest

import corfu.sync
from corfu.embedded import opening
from tests.integration.releases import unpacked

DELAY_US = 3_000_000_000 * 10**6
FIRST_SINCE_US, SECOND_SINCE_US = 1_798_942_080_957_788, 1_798_942_081_065_371


@pytest.mark.parametrize(
    ("now_us", "keys"),
    [
        (SECOND_SINCE_US, [b"kept", b"a", b"b"]),
        (FIRST_SINCE_US + DELAY_US, [b"kept", b"b"]),
        (SECOND_SINCE_US + DELAY_US, [b"kept"]),
    ],
)
def test_each_stored_tombstone_goes_after_its_own_delay(tmp_path, monkeypatch, now_us, keys):
    clocks = SimpleNamespace(time_ns=lambda: 1000 * now_us, monotonic=time.monotonic)
    monkeypatch.setattr(opening, "time", clocks)
    with corfu.sync.local(unpacked("f549fcfa", tmp_path) / "log", file_bytes=4 << 20) as log:
        log.purge()
        assert [each.key for each in log.stream("prices").scan()] == keys
