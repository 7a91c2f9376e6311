"""The catalog entries, the owner that follows from them, and the cell of deleted topics."""

import random

import pytest
from msgspec.json import encode
from msgspec.structs import replace

from corfu.gateway.core.catalog_entries import CatalogEntry, Interface, catalog_entry
from corfu.gateway.core.deleted_topics import decode_deleted_topics, encode_deleted_topics
from corfu.gateway.core.kinesis_rows import encode_row
from corfu.gateway.core.ownership import Actor, StreamOwnership
from corfu.gateway.core.pulsar_rows import TopicRow
from corfu.gateway.kinesis.rows import DEFAULT_ROW
from corfu.messages import CELL_BYTES_MAX, Cell, PolicyOwner, StreamState

KINESIS, PULSAR = Interface.KINESIS, Interface.PULSAR
CREATED, DELETED = CatalogEntry(True, False, 0), CatalogEntry(True, True, 0)


def stream(entries, **state):
    return StreamOwnership(
        "s", 1, StreamState(1, owner=PolicyOwner.GATEWAY, **state), None, entries
    )


def test_entries_are_read_from_the_rows_of_both_gateways():
    created = replace(DEFAULT_ROW, created_ms=1, is_managed=True)
    topic = TopicRow(namespace="a/b", partition_counts=((0, 2), (9, 3)))
    assert catalog_entry(KINESIS, {b"s": encode_row(DEFAULT_ROW)}, "s") == (False, False, 0)
    assert catalog_entry(KINESIS, {b"s": encode_row(created)}, "s") == (True, False, 4)
    assert catalog_entry(PULSAR, {b"topic/s": encode(topic)}, "s") == (False, False, 3)
    assert catalog_entry(PULSAR, {b"topic/s": b'{"format":9}'}, "s") == CREATED


@pytest.mark.parametrize(
    ("entries", "deleters"),
    [
        ({PULSAR: CREATED, KINESIS: DELETED}, [PULSAR]),
        ({PULSAR: CatalogEntry(False, False, 0), KINESIS: CREATED}, [KINESIS]),
        ({PULSAR: CREATED, KINESIS: CREATED}, []),
        ({}, []),
    ],
)
def test_only_a_sole_creator_deletes_records(entries, deleters):
    actors = [Actor(each, True, True) for each in (Interface.KAFKA, KINESIS, PULSAR)]
    assert [each.interface for each in actors if stream(entries).deletes_records(each)] == deleters


def test_former_owner_does_not_regain_a_stream_that_was_written_after_its_deletion():
    deleted = {"entries": {PULSAR: DELETED}, "version": 2, "start": 9}
    assert stream(**deleted, is_hidden=True).is_owned_after_creation(PULSAR)
    assert not stream(**deleted).is_owned_after_creation(PULSAR)
    assert not stream({KINESIS: CREATED}, is_hidden=True).is_owned_after_creation(PULSAR)


def test_cell_of_deleted_topics_keeps_the_newest_that_fit():
    stored = bytes.fromhex("789c6360606065606060060000240009")
    assert decode_deleted_topics(Cell("c", 1, stored)) == {5, 8}
    assert decode_deleted_topics(Cell("c", 1, b"damaged")) == decode_deleted_topics(None) == set()
    ids = sorted(random.Random(1).sample(range(10**7), 3000))
    value = encode_deleted_topics(ids)
    kept = sorted(decode_deleted_topics(Cell("c", 1, value)))
    assert len(value) <= CELL_BYTES_MAX
    assert len(kept) > 1000
    assert kept == ids[-len(kept) :]
