"""The stored format of a table's checkpoint, and its use in the embedded log."""

import zlib

import pytest
from msgspec import msgpack

import corfu
from corfu.errors import WireError
from corfu.formats.large import LARGE_BYTES_MAX
from corfu.formats.table_checkpoint import TableCheckpointPointer, decode_part, decode_pointer
from tests.integration.releases import unpacked


def test_records_match_their_golden_vectors():
    pointer = TableCheckpointPointer(258, 1, 3, None, has_drop_marker=True)
    value = bytes.fromhex("01 0000000000000102 00000001 0000000000000003 ffffffffffffffff 01")
    assert (pointer.encode(), decode_pointer(value)) == (value, pointer)
    assert decode_pointer(b"\2" + value[1:]) is None
    suffix = bytes.fromhex("0000000000000102 00000000")
    assert pointer.part_keys() == [b"\xffcorfu.checkpoint.part" + suffix]
    assert decode_part(bytes.fromhex("78016b3cc2e876849111000b920253")) == {b"F": b"\1"}


@pytest.mark.more
def test_part_may_expand_to_the_largest_row_but_not_far_beyond():
    rows = {b"a": bytes(LARGE_BYTES_MAX)}
    assert decode_part(zlib.compress(msgpack.encode(rows), 1)) == rows
    with pytest.raises(WireError, match="expands beyond"):
        decode_part(zlib.compress(msgpack.encode(rows | {b"b": rows[b"a"]}), 1))


@pytest.mark.more
def test_stored_queue_loads_from_its_checkpoint(tmp_path):
    """All 4,000 jobs have had rows, and every hundredth is unfinished."""
    with corfu.sync.local(unpacked("5cc1ce7d", tmp_path) / "embedded") as log:
        assert log.queue_stats("work").waiting == 40
        assert log.stats.bytes_read < 50_000
        with log.queue("work", streams=["jobs"]) as queue:
            assert sorted(int(next(queue).data) for _ in range(40)) == list(range(0, 4000, 100))
