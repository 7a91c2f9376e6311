"""The gateways' holds on trims and retention, and the header that asks for the disk reserve."""

import pytest

from corfu.cluster.trim_holds import (
    UNLIMITED,
    LimitReason,
    TopicRetention,
    TopicRetentions,
    TrimHolds,
)
from corfu.formats import schema
from corfu.formats.disk_reserve import Reserve, reserve_of
from corfu.formats.entry import encode_entry
from corfu.formats.labels import Label, encode_headers
from corfu.messages import CELL_BYTES_MAX, Cell, Retention


def holds(trim_mark=0, **values):
    cells = {name.replace("_", "-"): Cell(name, 1, value) for name, value in values.items()}
    return TrimHolds.from_cells(cells, trim_mark)


def test_stored_cells_are_decoded():
    found = holds(
        trim_limit=bytes.fromhex("82 1864 02"),
        topic_retention=bytes.fromhex("82 81 84 6174 1903e8 00 f4 01"),
    )
    assert (found.allowed(500), found.limit.reason) == (100, LimitReason.TRANSACTION)
    assert found.topics == TopicRetentions((TopicRetention("t", 1000, 0),), 1)
    assert holds(trim_limit=bytes.fromhex("82 00 00")) == TrimHolds()


def test_unreadable_cells_keep_everything():
    found = holds(7, trim_limit=b"?", topic_retention=b"?")
    assert found.allowed(500) == 7
    assert not found.topics.extend(Retention(1, 60, 1000)).trims


def test_pointer_of_older_gateways_is_the_limit_unless_its_checkpoint_is_trimmed():
    pointer = bytes(18) + (40).to_bytes(8) + bytes(16)
    assert [holds(mark, ledger=pointer).allowed(500) for mark in (40, 41)] == [40, 500]


@pytest.mark.parametrize(
    ("topic", "log", "enforced"),
    [
        ((60_000, 0), (60, 500), (60, 500)),
        ((60_001, 0), (60, 500), (61, 500)),
        ((1, 0), (0, 500), (0, 0)),
        ((UNLIMITED, 0), (60, 500), (0, 0)),
        ((0, UNLIMITED), (60, 0), (60, 0)),
        ((0, UNLIMITED), (60, 500), (60, 0)),
        ((0, 501), (0, 500), (0, 501)),
    ],
)
def test_enforced_retention_covers_every_topic(topic, log, enforced):
    topics = TopicRetentions.summarize([TopicRetention("t", *topic)])
    assert topics.extend(Retention(1, *log)) == Retention(1, *enforced)
    assert (topics.refusal(Retention(1, *log)) is None) == (log == enforced)


def test_summary_of_many_topics_fits_a_cell_and_keeps_the_extremes():
    many = [TopicRetention(f"{n:0249}", 2**40 + n, 2**50 - n) for n in range(1000)]
    topics = TopicRetentions.summarize(many)
    assert len(schema.pack(topics)) <= CELL_BYTES_MAX
    assert {many[0], many[-1]} <= {*topics.topics}
    assert "possibly more" in topics.refusal(Retention(1, 1, 0))


def test_only_the_exact_header_asks_for_the_reserve():
    def entry(**label):
        return encode_entry([b"corfu.reserve"], 0, encode_headers([Label(1, **label)]))

    assert [reserve_of(entry(headers=each.headers)) for each in Reserve] == [*Reserve]
    asking = entry(headers=Reserve.TRIM.headers)
    others = entry(), entry(key=b"corfu.reserve"), entry(headers=(("corfu.reserve", b"all"),))
    for other in (*others, *(asking[:end] for end in range(len(asking) - 13))):
        assert reserve_of(other) is None
