"""The state of a partition: offsets, producers and index pages."""

import pytest
from msgspec.structs import replace

from corfu.formats.labels import BATCH_TRANSACTIONAL, BatchLabel
from corfu.gateway.kafka.state.commands import (
    CreateIndexPage,
    encode_command,
    next_index_command,
    replace_with_page,
)
from corfu.gateway.kafka.state.errors import Code
from corfu.gateway.kafka.state.extents import ExtentList
from corfu.gateway.kafka.state.partitions import (
    ALL_PRODUCERS,
    NEVER,
    PAGE_EXTENTS_MAX,
    PRODUCER_IDLE_MS,
    PRODUCERS_MAX,
    BatchExtent,
    GapExtent,
    IndexPage,
    NativeExtent,
    NativeSlice,
    Partition,
    make_page,
    reconstruct_page,
)
from corfu.types import Position

KEY, HERE = (1, 0), Position(9, 0)
OUT_OF_ORDER = Code.OUT_OF_ORDER_SEQUENCE_NUMBER


def append(partition, sequence=0, records=1, *, producer=7, epoch=0, flags=0, now_ms=0, level=4):
    label = BatchLabel(1, 0, 1, *KEY, 1, records, 100, 5, producer, epoch, sequence, flags)
    return partition.append_batch(label, HERE, now_ms, level)


def test_batches_without_a_producer_id_are_never_duplicates():
    partition = Partition()
    assert [append(partition, -1, 3, producer=-1) for _ in range(3)] == [0, 3, 6]
    assert not partition.producers


def test_duplicates_of_the_last_five_batches_get_their_original_offsets():
    partition = Partition()
    offsets = [append(partition, 2 * n, 2) for n in range(6)]
    assert [append(partition, 2 * n, 2) for n in range(6)] == [OUT_OF_ORDER, *offsets[1:]]
    assert append(partition, 10, 3) is append(partition, 13) is OUT_OF_ORDER
    assert partition.end == 12


def test_new_producer_or_epoch_starts_at_sequence_zero_and_old_epoch_is_fenced():
    partition = Partition()
    assert append(partition, 1) is OUT_OF_ORDER
    assert append(partition, 0) == 0
    assert append(partition, 1, epoch=1) is OUT_OF_ORDER
    assert append(partition, 0, epoch=1) == 1
    assert append(partition, 0) is Code.INVALID_PRODUCER_EPOCH


@pytest.mark.parametrize(("records", "last", "following"), [(2, 2**31 - 1, 0), (5, 2, 3)])
def test_sequence_wraps_behind_or_inside_a_batch(records, last, following):
    partition = Partition(forgotten=ALL_PRODUCERS)
    assert append(partition, 2**31 - 2, records) == 0
    assert partition.producers[7].last_sequence == last
    assert append(partition, following) == records


def test_idle_producer_expires_and_may_resume_with_any_sequence():
    partition = Partition()
    append(partition, producer=1, flags=BATCH_TRANSACTIONAL)
    append(partition, producer=2)
    append(partition, producer=3)
    append(partition, 1, producer=2, now_ms=1)
    append(partition, producer=4, now_ms=PRODUCER_IDLE_MS, level=3)
    assert list(partition.producers) == [1, 2, 4]
    assert append(partition, 1, producer=3) == 5
    assert append(partition, 1, producer=5) is OUT_OF_ORDER


@pytest.mark.rule("timeouts-are-monotonic")
def test_step_of_the_clock_expires_no_producer_but_a_day_of_other_producers_does():
    partition = Partition()
    first = append(partition, producer=1)
    for hour in range(23):
        append(partition, producer=2 + hour, now_ms=30 * PRODUCER_IDLE_MS + hour * 3_600_000)
    assert append(partition, producer=1) == first
    append(partition, producer=99, now_ms=31 * PRODUCER_IDLE_MS)
    assert list(partition.producers)[:2] == [2, 3]


def test_producers_are_bounded():
    partition = Partition()
    for producer in range(PRODUCERS_MAX + 5):
        append(partition, producer=producer)
    assert list(partition.producers) == list(range(5, PRODUCERS_MAX + 5))


def test_skip_to_floor_still_detects_duplicates_and_accepts_one_sequence_gap():
    partition = Partition()
    append(partition)
    partition.skip_to_floor(1000)
    assert [append(partition, n) for n in (0, 8, 10, 9)] == [0, 1000, OUT_OF_ORDER, 1001]


def test_stable_offset_waits_for_the_oldest_open_transaction():
    partition = Partition()
    for producer in (1, 2):
        append(partition, producer=producer, flags=BATCH_TRANSACTIONAL)
    assert append(partition, 1, producer=1) is Code.INVALID_TXN_STATE
    assert partition.last_stable_offset == 0
    partition.append_marker(1, 0, True, 9, 0, 4)
    assert partition.last_stable_offset == 1
    partition.append_marker(2, 1, False, 9, 0, 4)
    assert partition.last_stable_offset == partition.end == 4
    assert [extent.aborted_from for extent in partition.extents()[2:]] == [NEVER, 1]
    assert append(partition, 1, producer=2) is Code.INVALID_PRODUCER_EPOCH


def test_index_pages_keep_a_partition_small_and_its_extents_contiguous():
    partition = Partition()
    for sequence in range(999):
        append(partition, sequence)
        while command := next_index_command(partition, KEY, 10, 10**6):
            assert replace_with_page(partition, command, HERE)
            assert replace_with_page(partition, command, HERE) is None
    extents = partition.extents()
    assert [len(level) for level in partition.levels] == [9, 9, 9]
    assert [0, *(each.end for each in extents)] == [*(each.offset for each in extents), 999]
    assert Partition.unpack(partition.pack()) == partition


@pytest.mark.parametrize(("level", "listed"), [(0, slice(0)), (0, slice(1, 3)), (-1, slice(3))])
def test_mismatched_index_command_changes_nothing(level, listed):
    partition = Partition()
    for sequence in range(3):
        append(partition, sequence)
    before = partition.extents()
    assert replace_with_page(partition, CreateIndexPage(*KEY, level, before[listed]), HERE) is None
    assert partition.levels == (ExtentList.of(before),)


def test_index_command_with_the_largest_extents_fits_its_size_limit():
    partition = Partition(
        levels=(ExtentList.of([IndexPage(*[NEVER] * 7, Position(NEVER, 4095))] * 200),)
    )
    assert 4000 < len(encode_command(next_index_command(partition, (NEVER, 1023), 2, 5000))) <= 5000


def test_native_extents_are_collapsed_without_index_commands():
    partition = Partition()
    append(partition)
    for at in range(10, 3 * PAGE_EXTENTS_MAX + 11):
        partition.append_native(NativeSlice([0, 1], 5, 10), at)
    assert [type(each) for each in partition.extents()] == [
        BatchExtent,
        IndexPage,
        IndexPage,
        IndexPage,
        NativeExtent,
    ]


NATIVES = [NativeExtent(100 + 2 * n, 102 + 2 * n, 10 * n, 5, 9) for n in range(1, 6)]


def found(extents, missing=()):
    present = [replace(each, offset=0, end=2) for each in extents if each.at not in missing]
    return sorted(
        [*present, *(GapExtent(0, 0, at, -1) for at in missing)], key=lambda each: each.at
    )


@pytest.mark.parametrize(
    ("missing", "expected"),
    [
        ([], NATIVES),
        ([15, 35], NATIVES),
        ([10, 20], [GapExtent(102, 106, 20, -1), *NATIVES[2:]]),
        ([20, 40], [NATIVES[0], GapExtent(104, 110, 40, -1), NATIVES[4]]),
        ([10, 20, 30, 40, 50], [GapExtent(102, 112, 50, -1)]),
    ],
)
def test_collapsed_page_is_reconstructed_from_both_ends(missing, expected):
    assert reconstruct_page(make_page(NATIVES, None), found(NATIVES, missing)) == expected


def test_page_with_a_lost_listing_is_reconstructed_only_if_the_sums_agree():
    page, refused = make_page(NATIVES, HERE), BatchExtent(0, 2, 15, 5, 0, 9)
    assert reconstruct_page(page, found(NATIVES)) == NATIVES
    for doubtful in (found([*NATIVES, refused]), found([*NATIVES, refused], missing=[30])):
        assert reconstruct_page(page, doubtful) == [GapExtent(102, 112, 50, -1)]
