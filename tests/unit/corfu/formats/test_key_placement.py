"""The ids that select Java's key hash."""

from itertools import product

from corfu.formats.key_placement import id_after, is_murmur2_id, placement_of
from corfu.messages import KeyHash, Shape

FIRST = 1 << 30


def test_ids_rise_and_select_the_requested_hash():
    for last, murmur2 in product((0, 1, 2, *range(FIRST - 2, FIRST + 3)), (False, True)):
        id_ = id_after(last, murmur2=murmur2)
        assert id_ > last
        assert is_murmur2_id(id_) == murmur2


def test_ids_stay_consecutive_until_a_stream_needs_javas_hash():
    assert [id_after(last, murmur2=False) for last in range(4)] == [1, 2, 3, 4]
    assert id_after(4, murmur2=True) == FIRST


def test_id_replaces_only_the_native_hash():
    native, crc32 = Shape(7, KeyHash.NATIVE, True, 3), Shape(7, KeyHash.CRC32, True, 3)
    assert placement_of(FIRST, None) == Shape(4, KeyHash.MURMUR2, False, 0)
    assert placement_of(FIRST, native) == Shape(7, KeyHash.MURMUR2, True, 3)
    for id_, shape in (FIRST, crc32), (2, None), (FIRST + 1, None), (FIRST + 1, native):
        assert placement_of(id_, shape) == shape
