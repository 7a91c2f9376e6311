"""`corfu entry`: what readers get at an offset, given the replies of its units."""

from __future__ import annotations

from dataclasses import replace

import pytest

from corfu.admin.hole_search import Age
from corfu.cluster.layout import Segment
from corfu.formats.compression import CodecName, Compression, EntryCodec
from corfu.formats.entry import encode_entry
from corfu.formats.entry_ids import ClientId, EntryIds
from corfu.messages import InspectedOffset
from corfu.tools.cli.cluster.entry import (
    EntryInfo,
    OffsetReport,
    UnitCopy,
    entry_info,
    read_outcome_text,
)
from corfu.types import JUNK_ID, Digest, EntryId, Offset, State, UnitId
from tests.unit.corfu.client_world import make_layout

ID = EntryId(b"i" * 16)
DATA, JUNK, EMPTY, DAMAGED, LOST = (
    State.DATA, State.JUNK, State.EMPTY, State.DAMAGED, State.LOST,
)  # fmt: skip


def at(unit: int, state: State | str | None) -> UnitCopy:
    if state is None:
        return UnitCopy(UnitId(unit), responded=False, inspected=None)
    if state is EMPTY:
        return UnitCopy(UnitId(unit), responded=True, inspected=None)
    tentative = state == "tentative"
    known = DATA if tentative else state
    assert isinstance(known, State)
    name = (ID, Digest(7), 30) if known is DATA else (JUNK_ID, Digest(0), 0)
    return UnitCopy(
        UnitId(unit), True, InspectedOffset(Offset(9), known, *name, tentative=tentative)
    )


def found(
    *states: State | str | None, offset: int = 9, tail: int | None = 20, trim_mark: int = 3
) -> OffsetReport:
    units = tuple(at(number, state) for number, state in enumerate(states, 1))
    layout = make_layout(segments=(Segment(Offset(0), None, (tuple(u.unit for u in units),)),))
    return OffsetReport(
        Offset(offset), layout, None if tail is None else Offset(tail), Offset(trim_mark),
        Offset(5), units, None, Age(1500, at_least=False),
    )  # fmt: skip


@pytest.mark.parametrize(
    ("states", "text"),
    [
        ((DATA, DATA, DATA), "the entry, from the tail unit 3"),
        ((JUNK, JUNK, JUNK), "it holds junk"),
        ((EMPTY, EMPTY, EMPTY), "no unit holds it, granted 1.5 s ago"),
        ((DATA, "tentative", EMPTY), "the head holds it, but unit 2 does not yet"),
        ((DATA, DATA, None), "unit 3 does not yet"),
        ((DATA, DAMAGED, DATA), "the copy of unit 1: it is damaged at unit 2"),
        ((DAMAGED, DAMAGED), "no other unit holds it"),
        ((None, EMPTY, EMPTY), "unit 1, the head, does not answer"),
        ((LOST, LOST), "it is lost"),
        ((), "was abandoned"),
    ],
)
def test_readers_get_what_the_chain_can_give(
    states: tuple[State | str | None, ...], text: str
) -> None:
    assert text in read_outcome_text(found(*states))


def test_readers_get_nothing_below_the_trim_mark_and_above_the_tail() -> None:
    assert "below 10 is trimmed" in read_outcome_text(found(DATA, trim_mark=10))
    assert "the tail is 9" in read_outcome_text(found(EMPTY, tail=9))
    assert "only readers fill it" in read_outcome_text(found(EMPTY, tail=None))


def test_client_is_reported_only_for_entry_ids_that_contain_one() -> None:
    assert found(DATA, DATA).client is None
    id_ = EntryIds(ClientId(b"client"), bytes).new()
    unit = UnitCopy(UnitId(1), True, InspectedOffset(Offset(9), DATA, id_, Digest(7), 30))
    assert replace(found(DATA), units=(unit,)).client == b"client".hex()
    # Readers get the tail unit's.
    assert replace(found(DATA, DATA), units=(unit, at(2, DATA))).client is None
    assert found(JUNK, JUNK).client is None


def test_durable_distinguishes_tentative_entries() -> None:
    assert [at(1, state).durable for state in (DATA, JUNK, "tentative", EMPTY, DAMAGED, None)] == [
        *("yes", "yes", "here", "", "", ""),
    ]


@pytest.mark.parametrize("codec", [None, "zstd", "lz4"])
def test_entry_info_needs_no_decompression(codec: CodecName | None) -> None:
    if codec == "lz4":
        pytest.importorskip("lz4")
    body = EntryCodec(Compression(codec), None).encode([b"abc" * 50] * 7, 1_500_000)
    assert entry_info(body) == EntryInfo(7, len(body), codec or "none", 1_500_000)


def test_content_of_a_later_format_is_not_guessed() -> None:
    assert entry_info(b"") is None
    plain = encode_entry([b"a"], 5)
    assert entry_info(plain[:1] + b"\x09" + plain[2:]) is None
