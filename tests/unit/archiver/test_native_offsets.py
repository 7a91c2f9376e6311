"""The counts of Kafka offsets before the first gateway, and their cell."""

from corfu.archiver.worker.native_offsets import count_rows
from corfu.cluster.archive_counts import ArchiveCounts
from corfu.formats.archived_entry import NO_DETAILS, Row
from corfu.formats.compression import Compression, EntryCodec, MissingCodec
from corfu.formats.entry import encode_entry
from corfu.formats.labels import Label, encode_headers
from corfu.messages import Cell


def row(offset, *labels):
    return Row(offset, NO_DETAILS, encode_entry([b""] * len(labels), 5000, encode_headers(labels)))


def test_cell_has_its_golden_encoding():
    cell = Cell("archive-counts", 1, bytes.fromhex("0000000000000005 0000000000000100"))
    assert ArchiveCounts(5, 256).to_cell(None) == cell
    assert ArchiveCounts.from_cell(cell) == (5, 256)


async def test_runs_of_one_stream_share_a_span_and_malformed_entries_get_none():
    malformed = Row(1, NO_DETAILS, encode_entry([b"", b""], 0, encode_headers([Label(7)])))
    rows = [row(0, Label(7), Label(0), Label(7, 1023), Label(7)), malformed, row(2, Label(7))]
    counts = await count_rows(rows, EntryCodec(Compression()))
    spans = (await counts.offsets({(7, 0): 10})).spans
    found = [(at, each.partition, each.offset, each.end) for at in spans for each in spans[at]]
    assert found == [(0, 0, 10, 12), (0, 3, 0, 1), (2, 0, 12, 13)]
    assert counts.ends_after({(7, 0): 10}) == {(7, 0): 13, (7, 3): 1}
    assert not counts.missing_until


async def test_labels_that_need_a_dictionary_are_recorded_as_missing():
    class WithoutDictionary:
        def columns(self, _headers):
            return MissingCodec("zstandard", 1)

    counts = await count_rows([row(8, Label(7, key=b"k"))], WithoutDictionary())
    assert (counts.totals, counts.missing_until) == ({}, 9)
